"""Leaves out what the clocks have measured, so that equal runs compare equal."""

import json


def untimed(values):
    """Returns a line of metrics or a result without the values that differ between equal runs."""
    return {name: value for name, value in values.items() if "second" not in name}


def untimed_metrics(run):
    """Returns the lines of a run's metrics.jsonl without those values."""
    lines = (run / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
    return [untimed(json.loads(line)) for line in lines]
