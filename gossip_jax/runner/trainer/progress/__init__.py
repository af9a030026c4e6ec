"""Holds what a run has done: its state, its metrics and its times."""
