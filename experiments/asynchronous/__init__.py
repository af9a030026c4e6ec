"""Measurements of asynchronous gossip: `python -m experiments.asynchronous --help`."""
