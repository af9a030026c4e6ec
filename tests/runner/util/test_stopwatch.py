"""The time that a command spends in each phase."""

import subprocess
import sys
from pathlib import Path

import pytest

from gossip_jax.runner.util import awake
from gossip_jax.runner.util.awake import Stopwatch

ROOT = Path(__file__).parents[3]


def test_the_stopwatch_reports_the_time_of_each_phase(monkeypatch):
    now = [10.0]
    monkeypatch.setattr(awake, "seconds", lambda: now[0])
    watch = Stopwatch("reading", seconds_before=2.0)
    for seconds, phase in ((1.0, "training"), (4.0, "scoring"), (0.5, "training"), (2.0, "saving")):
        now[0] += seconds
        watch.enter(phase)
    assert str(watch) == "9.5 s: starting 2.0, reading 1.0, training 6.0, scoring 0.5, saving 0.0"


@pytest.mark.slow
def test_the_age_of_the_process_is_measured():
    code = "import time; time.sleep(0.3); from gossip_jax.runner.util import awake as s; "
    code += "print(s.seconds_of_process())"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert float(done.stdout) > 0.29
