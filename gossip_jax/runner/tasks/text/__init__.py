"""Byte-level language modelling."""
