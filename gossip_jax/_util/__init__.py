"""Helpers for non-finite values, meshes and type annotations."""
