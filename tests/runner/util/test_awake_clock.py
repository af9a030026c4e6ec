"""The clock that leaves out suspensions."""

import os
import threading
from types import SimpleNamespace

import pytest

from gossip_jax.runner.util import awake_clock, children


@pytest.fixture
def wall(monkeypatch) -> SimpleNamespace:
    """The time as this thread's clocks see it. That of `awake_clock.seconds` keeps running."""
    real, here = awake_clock.time, threading.current_thread()
    wall = SimpleNamespace(now=100.0, process_time=real.process_time)
    wall.monotonic = lambda: wall.now if threading.current_thread() is here else real.monotonic()
    monkeypatch.setattr(awake_clock, "time", wall)
    return wall


@pytest.mark.parametrize(
    ("gap", "busy", "counted"),
    [(1.0, 0.0, 1.0), (600.0, 0.5, 0.5), (30.0, 29.5, 30.0), (30.0, 60.0, 30.0)],
    ids=["a late tick", "a suspension", "a call that holds the lock", "several busy threads"],
)
def test_only_a_long_gap_without_cpu_time_is_left_out(gap, busy, counted, wall):
    clock = awake_clock.Clock()
    wall.now += gap
    assert clock.update(4.0, busy) == counted


@pytest.mark.parametrize(("timeout", "passes"), [(1, 2.04), (20, 6.04)])
def test_waiting_for_a_heartbeat_is_no_suspension_even_with_the_shortest_timeout(timeout, passes, wall):
    clock = awake_clock.Clock()
    for seconds in (0.51, 0.51, 4.0, 300.0, 0.51, 0.51, 0.0):
        wall.now += seconds
        clock.update(timeout)
    assert clock.now == pytest.approx(passes)
    assert clock.resumed_at == pytest.approx(passes - 1.02)


def threads_of_a_child() -> None:
    def names() -> list[str]:
        awake_clock.seconds()
        return [thread.name for thread in threading.enumerate()]

    awake_clock.seconds()
    os._exit(children.ask(names, "the test").count("awake"))


@pytest.mark.slow
def test_the_clock_also_ticks_in_a_forked_process(fork):
    """Otherwise a trainer would take every wait for its devices for a suspension."""
    assert fork(threads_of_a_child).wait() == 1
