"""The time that a command spends in each phase."""

from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.awake_clock import Stopwatch


def test_the_stopwatch_reports_the_time_of_each_phase(monkeypatch):
    now = [10.0]
    monkeypatch.setattr(awake_clock, "seconds", lambda: now[0])
    watch = Stopwatch("reading")
    for seconds, phase in ((1.0, "training"), (4.0, "scoring"), (0.5, "training"), (2.0, "saving")):
        now[0] += seconds
        watch.enter(phase)
    assert str(watch) == "7.5 s: reading 1.0, training 6.0, scoring 0.5, saving 0.0"
