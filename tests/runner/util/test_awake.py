"""The clock that leaves out suspensions."""

from types import SimpleNamespace

import pytest

from gossip_jax.runner.util import awake


@pytest.mark.parametrize(
    ("wall", "cpu", "counted"),
    [(1.0, 0.0, 1.0), (600.0, 0.5, 0.5), (30.0, 29.5, 30.0), (30.0, 60.0, 30.0)],
    ids=["a late tick", "a suspension", "a call that holds the lock", "several busy threads"],
)
def test_only_a_long_gap_without_cpu_time_is_left_out(wall, cpu, counted, monkeypatch):
    readings = [(1e9, 0.0)]
    fake = SimpleNamespace(monotonic=lambda: readings[-1][0], process_time=lambda: readings[-1][1])
    with awake._lock:
        for name, value in {"time": fake, "_last": None, "_suspended": 0.0}.items():
            monkeypatch.setattr(awake, name, value)
    before = awake.seconds()
    with awake._lock:
        readings.append((1e9 + wall, cpu))
    assert awake.seconds() - before == counted
    with awake._lock:
        monkeypatch.undo()
