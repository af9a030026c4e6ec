"""Runs killed at each stage of a save resume to the uninterrupted result."""

import os
import shutil
import signal
import threading
from pathlib import Path

import pytest

from gossip_jax.runner.storage import checkpoint_files
from tests.support import shallow
from tests.support.forked import forking
from tools.repeat_faults import outcome

EPOCHS = 6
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


# For each moment: a call, and the end of the path with which it is made.
MOMENTS = {
    "before any file": (os, "replace", "config.json.partial"),
    "within the first save": (checkpoint_files, "_write_file", "1.unfinished/notes.json"),
    "within a later save": (checkpoint_files, "_write_file", "3.unfinished/notes.json"),
    "before a save is renamed": (os, "replace", "4.unfinished"),
    "within a deletion": (shutil, "rmtree", ".old.unfinished"),
}


def pausing(moment: str, arguments: list[str]) -> None:
    """Runs the command, whose writer stops for good at that moment."""
    module, name, end = MOMENTS[moment]
    original = getattr(module, name)

    def pause_or_call(path, *others, **keywords):
        if str(path).endswith(end):
            print("paused", flush=True)
            threading.Event().wait()
        return original(path, *others, **keywords)

    setattr(module, name, pause_or_call)
    shallow.main(arguments)


@pytest.mark.slow
@pytest.mark.parametrize("moment", MOMENTS)
def test_a_run_killed_while_it_writes_resumes_bit_exactly(moment, unbroken, fork, train_cli, tmp_path):
    path = tmp_path / "run"
    start = ["train", *RUN, "--out", str(path)]
    started = fork(pausing, moment, start)
    started.expect("paused")
    started.kill()
    assert started.wait() == -signal.SIGKILL, started.output
    assert [*path.rglob("*.unfinished"), *path.glob("*.partial")]
    assert not (path / "result.json").exists()
    code, shown, message = train_cli(
        *(["--resume", path] if (path / "config.json").exists() else start[1:])
    )
    assert code == 0, message
    assert "Traceback" not in shown + message
    assert not list(path.rglob("*.unfinished*"))
    assert outcome(path) == outcome(unbroken)
