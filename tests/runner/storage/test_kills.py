"""Runs killed at random moments, also during a save, resume to the uninterrupted result."""

import signal
import time
from typing import Any

import numpy as np
import pytest

from tests.support.commands import run_module, start_module, wait_for
from tools.repeat_faults import outcome

KILLS, EPOCHS = 4, 12
RUN = ["--width", "32", "--epochs", str(EPOCHS), "--p", "0.5", "--backend", "vmap"]
RUN += ["--checkpoint-every", "1"]


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory) -> tuple[Any, ...]:
    path = tmp_path_factory.mktemp("unbroken") / "run"
    done = run_module("train", *RUN, "--out", str(path))
    assert done.returncode == 0, done.stderr
    return outcome(path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(KILLS))
def test_a_run_killed_at_a_random_moment_resumes_bit_exactly(seed, unbroken, tmp_path):
    """Every other kill is while a checkpoint is being written, the others at any time."""
    rng, path = np.random.default_rng(seed), tmp_path / "run"
    epoch, delay = int(rng.integers(1, EPOCHS - 4)), float(rng.uniform(0, 0.05))
    saved = path / "checkpoints"

    def is_time() -> bool:
        if seed % 2:
            return any(saved.glob(f"{epoch}.unfinished*")) or (saved / str(epoch)).exists()
        return seed == 0 or (saved / str(epoch - 1)).exists() or (epoch == 1 and path.exists())

    started = start_module("train", *RUN, "--out", str(path))
    try:
        wait_for(is_time)
        time.sleep(delay)
    finally:
        started.kill()
        started.communicate()
    assert started.returncode == -signal.SIGKILL, "it was over before it could be killed"
    if (path / "config.json").exists():
        done = run_module("train", "--resume", str(path))
    else:
        done = run_module("train", *RUN, "--out", str(path))
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert not list(path.rglob("*.unfinished*"))
    assert outcome(path) == unbroken
