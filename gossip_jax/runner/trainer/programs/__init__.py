"""Owns the compiled functions of a run."""
