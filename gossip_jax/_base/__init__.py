"""What all of the library uses: checks, limits, keys, the worker axis and groups of arrays."""
