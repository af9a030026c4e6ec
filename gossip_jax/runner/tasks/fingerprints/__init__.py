"""Digests of data and parameters, by which a run tells an edit from a difference in rounding."""
