"""The foundation of the library: checks, limits, keys, the worker axis and buckets of arrays."""
