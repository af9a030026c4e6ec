"""The table command: bad input gives a message, and an interrupted sweep resumes."""

import json
import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from experiments import table
from experiments import tables as named_tables
from gossip_jax.runner.storage.saver import Saver
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.tasks.images import models
from gossip_jax.runner.util.interrupts import StopRequest
from tests.support.commands import PATIENCE
from tests.support.shallow import ShallowMLP
from tests.support.timings import untimed


def command(out: Path, *arguments: str, of: str = "mnist_protocols") -> list[str]:
    return [of, "--out", str(out), *arguments]


@pytest.fixture
def fail(called) -> Callable[..., str]:
    """Runs a failing command in this process, and returns its one-line message."""

    def fail_in_process(*arguments: Any, **options: Any) -> str:
        code, shown, message = called(table.main, *command(*arguments, **options))
        assert (code, shown) == (2, "")
        (line,) = message.splitlines()
        assert line.startswith("error: ")
        return line

    return fail_in_process


BAD_INPUT = {
    "unknown row": (["--rows", "EG-5"], ["mnist_protocols has no row 'EG-5'", "AR-4, SW-1, NC-4"]),
    "no seed": (["--seeds", "0"], ["--seeds", "1 or more", "got 0"]),
    "no run at once": (["--runs-at-once", "0"], ["--runs-at-once", "from 1 to", "got 0"]),
    "no job": (["--jobs", "0"], ["--jobs", "auto, or from 1", "got 0"]),
    "negative epochs": (["--epochs", "-1"], ["--epochs", "1 or more", "got -1"]),
    "no epoch": (["--epochs", "0"], ["--epochs", "1 or more", "got 0"]),
    "no example": (["--train-examples", "0"], ["--train-examples", "1 or more", "got 0"]),
}


@pytest.mark.parametrize(("arguments", "words"), BAD_INPUT.values(), ids=BAD_INPUT.keys())
def test_bad_input_ends_in_a_message_and_writes_nothing(arguments, words, fail, tmp_path):
    message = fail(tmp_path / "out", *arguments)
    for word in words:
        assert word in message
    assert not list(tmp_path.iterdir())


def test_an_unknown_table_is_refused_with_the_known_names(fail, tmp_path):
    message = fail(tmp_path / "out", of="mnist")
    for name in ("'mnist'", *named_tables.names()):
        assert name in message
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("out", ["file", "file/below", "/proc/gossip_jax"])
def test_an_unwritable_folder_is_named(out, fail, tmp_path):
    (tmp_path / "file").write_text("content")
    out = tmp_path / out  # an absolute path replaces tmp_path
    assert f"--out {out} cannot be used: " in fail(out, "--rows", "SW-1")
    assert (tmp_path / "file").read_text() == "content"


def test_a_damaged_record_is_named_and_left_alone(fail, tmp_path):
    mnist = named_tables.load("mnist_protocols")
    (run,) = SweepOptions(epochs=3).runs(mnist, mnist.select(["AR-4"]), [0])
    path = run.record_path(tmp_path)
    path.parent.mkdir(parents=True)
    path.write_text('{"format": 1, "res')
    message = fail(tmp_path, "--rows", "AR-4", "--epochs", "3")
    assert f"{path} is damaged" in message
    assert "move it elsewhere" in message
    assert path.read_text() == '{"format": 1, "res'


def figures(path: Path) -> dict[str, Any]:
    """Returns a record without its timings."""
    content = json.loads(path.read_text(encoding="utf-8"))
    del content["result"]["updates_per_second"]
    content["metrics"] = [*map(untimed, content["metrics"])]
    return {key: content[key] for key in ("settings", "result", "metrics")}


def start_of(path: Path) -> list[int]:
    return [start["from_epoch"] for start in json.loads(path.read_text(encoding="utf-8"))["provenance"]]


DIGITS = """
title = "Digits"
group = "digits"
[settings]
width = 8
epochs = 6
[rows]
GS = { protocol = "gossiping_sgd", p = 0.125 }
"""


def signalled(arguments: list[str], number: int, epoch: int, stderr: Path) -> None:
    """Runs the command, which gets a signal after an epoch. The first epoch is always saved."""
    recorded, add = threading.Event(), StopRequest.add

    def record(request: StopRequest, received: int) -> bool:
        must_exit = add(request, received)
        recorded.set()
        return must_exit

    def save_and_wait(saver, runs, save=Saver.__call__):
        if (is_due := runs[0].epoch == epoch) and number != signal.SIGKILL:
            signal.raise_signal(number)
            assert recorded.wait(PATIENCE)  # by another thread
        save(saver, runs)
        saver.finish()
        if is_due and number == signal.SIGKILL:
            signal.raise_signal(number)

    StopRequest.add, Saver.__call__ = record, save_and_wait
    models.MLP, sys.argv = ShallowMLP, ["table", *arguments]
    os.dup2(os.open(stderr, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), sys.stderr.fileno())
    runpy.run_path(table.__file__, run_name="__main__")


@pytest.mark.slow
def test_the_same_command_resumes_killed_and_interrupted_runs_bit_exactly(
    shallow_mlp, called, fork, tmp_path
):
    file = tmp_path / "digits.toml"
    file.write_text(DIGITS, encoding="utf-8")
    digits = named_tables.load(str(file))
    (run,) = SweepOptions(train_examples=1024).runs(digits, digits.select(["GS"]), [0])
    whole, stopped = tmp_path / "whole", tmp_path / "stopped"
    checkpoints, stderr = run.checkpoints(stopped), tmp_path / "stderr"

    def arguments(out: Path) -> list[str]:
        return command(out, "--train-examples", "1024", "--backend", "vmap", of=str(file))

    def finish(out: Path) -> str:
        code, shown, message = called(table.main, *arguments(out))
        assert code == 0, message
        return shown

    killed = fork(signalled, arguments(stopped), signal.SIGKILL, 1, stderr)
    assert killed.wait() == -signal.SIGKILL, stderr.read_text()
    interrupted = fork(signalled, arguments(stopped), signal.SIGINT, 3, stderr)
    assert interrupted.wait() == 130, stderr.read_text()
    assert "saving and stopping; Ctrl-C stops at once" in interrupted.output.splitlines()
    assert stderr.read_text() == "error: interrupted; run the same command to resume\n"

    finish(stopped)
    finish(whole)
    record = run.record_path(stopped)
    assert figures(record) == figures(run.record_path(whole))
    assert start_of(record) == [0, 1, 3]
    assert not checkpoints.path.exists()

    before = record.read_bytes(), record.stat().st_mtime_ns
    assert "1 of 1 runs are there already" in finish(stopped)
    assert (record.read_bytes(), record.stat().st_mtime_ns) == before
