"""The trainer as a Python API."""
