"""Divides the examples among the workers, and reads their batches on the host."""
