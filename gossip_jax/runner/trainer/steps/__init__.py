"""How steps are launched: the `interface`, its implementations, and the `workload` of a step."""
