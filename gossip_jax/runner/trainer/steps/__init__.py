"""Launches steps: their `interface`, its implementations, and the `workload` of a step."""
