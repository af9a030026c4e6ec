"""Runs killed at random moments, also during a save, resume to the uninterrupted result."""

import signal
import time
from pathlib import Path

import numpy as np
import pytest

from tests.support import shallow
from tests.support.commands import wait_for
from tests.support.forked import forking
from tools.repeat_faults import outcome

KILLS, EPOCHS = 4, 12
RUN = ["--width", "32", "--epochs", str(EPOCHS), "--p", "0.5", "--backend", "vmap"]
RUN += ["--checkpoint-every", "1"]
pytestmark = pytest.mark.usefixtures("compiled_once", "shallow_mlp")


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory) -> Path:
    path = tmp_path_factory.mktemp("unbroken") / "run"
    with forking(path.parent) as fork:
        whole = fork(shallow.main, ["train", *RUN, "--out", str(path)])
        assert whole.wait() == 0, whole.output
    return path


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(KILLS))
def test_a_run_killed_at_a_random_moment_resumes_bit_exactly(seed, unbroken, fork, tmp_path):
    """Every other kill is while a checkpoint is being written, the others at any time."""
    rng, path = np.random.default_rng(seed), tmp_path / "run"
    epoch, delay = int(rng.integers(1, EPOCHS - 4)), float(rng.uniform(0, 0.05))
    saved = path / "checkpoints"

    def is_time() -> bool:
        if seed % 2:
            return any(saved.glob(f"{epoch}.unfinished*")) or (saved / str(epoch)).exists()
        return seed == 0 or (saved / str(epoch - 1)).exists() or (epoch == 1 and path.exists())

    start = ["train", *RUN, "--out", str(path)]
    started = fork(shallow.main, start)
    wait_for(is_time)
    time.sleep(delay)
    started.kill()
    assert started.wait() == -signal.SIGKILL, "it was over before it could be killed"
    again = fork(
        shallow.main, ["train", "--resume", str(path)] if (path / "config.json").exists() else start
    )
    assert again.wait() == 0, again.output
    assert "Traceback" not in again.output
    assert not list(path.rglob("*.unfinished*"))
    assert outcome(path) == outcome(unbroken)
