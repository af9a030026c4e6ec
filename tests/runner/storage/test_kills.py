"""Runs killed at random moments, also during a save, resume to the uninterrupted result."""

import signal
import threading
import time
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.storage.run_directory import RunDirectory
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


def until_killed(arguments: list[str]) -> None:
    """Runs the command, which cannot finish however late the kill comes."""
    RunDirectory.write_result = lambda *_: threading.Event().wait()
    shallow.main(arguments)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(KILLS))
def test_a_run_killed_at_a_random_moment_resumes_bit_exactly(seed, unbroken, fork, tmp_path):
    """Every other kill is while a checkpoint is being written, the others at any time."""
    rng, path = np.random.default_rng(seed), tmp_path / "run"
    epoch, delay = int(rng.integers(1, EPOCHS - 4)), float(rng.uniform(0, 0.05))
    saved = RunDirectory(path).checkpoints

    def is_time() -> bool:
        latest = max(saved.epochs(), default=0) if saved.path.exists() else 0
        if seed % 2:
            return any(saved.path.glob(f"{epoch}.unfinished*")) or latest >= epoch
        return seed == 0 or (path.exists() and latest >= epoch - 1)

    start = ["train", *RUN, "--out", str(path)]
    started = fork(until_killed, start)
    wait_for(is_time)
    time.sleep(delay)
    started.kill()
    assert started.wait() == -signal.SIGKILL, started.output
    again = fork(
        shallow.main, ["train", "--resume", str(path)] if (path / "config.json").exists() else start
    )
    assert again.wait() == 0, again.output
    assert "Traceback" not in again.output
    assert not list(path.rglob("*.unfinished*"))
    assert outcome(path) == outcome(unbroken)
