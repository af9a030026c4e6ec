"""A resumed run equals an uninterrupted one, and settings that would change it are refused."""

import io
import json
import re
import shutil
import signal
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest
from rich.console import Console

from gossip_jax.cli import train
from gossip_jax.runner.config import Config
from gossip_jax.runner.config.config import FIELDS
from gossip_jax.runner.run import frontend
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.migrations.settings import BEFORE_0_9_0, REQUIRED
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.images.datasets import load
from gossip_jax.runner.trainer.progress.state import Epoch
from gossip_jax.runner.util.interrupts import Interrupted
from gossip_jax.runner.util.messages import log, redirected
from tests.support.commands import stop_train, wait_for
from tests.support.timings import untimed_metrics
from tests.support.trainer import set_up

SMALL = Config(width=8, epochs=4, p=0.5, backend="vmap", checkpoint_every=1)
FLAGS = ["--width", "8", "--epochs", "4", "--p", "0.5", "--backend", "vmap"]
FLAGS += ["--checkpoint-every", "1"]
pytestmark = pytest.mark.usefixtures("compiled_once")


@pytest.fixture(scope="module")
def digits():
    return load("digits")


def result_of(directory: Path) -> dict[str, Any]:
    result = json.loads((directory / "result.json").read_text(encoding="utf-8"))["result"]
    del result["updates_per_second"]
    return result


def last_state(directory: Path) -> list[bytes]:
    """The bytes of every leaf of the last checkpoint."""
    config = RunDirectory(directory).read_config()
    setup = set_up(config, load("digits"))
    (progress,) = restore.latest([Journal(setup, RunDirectory(directory).checkpoints)])
    assert progress.epoch == config.training.epochs
    return [np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(progress.state)]


def rewind(directory: Path, epoch: int) -> None:
    """Leaves the run as a kill after `epoch` would, with one more line of metrics."""
    (directory / "result.json").unlink(missing_ok=True)
    lines = (directory / "metrics.jsonl").read_text(encoding="utf-8").splitlines(keepends=True)
    (directory / "metrics.jsonl").write_text("".join(lines[: epoch + 1]), encoding="utf-8")
    for path in (directory / "checkpoints").iterdir():
        if int(path.name) > epoch:
            shutil.rmtree(path)


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory, digits) -> Path:
    """A finished run that has kept all its checkpoints."""
    out = tmp_path_factory.mktemp("unbroken") / "run"
    go(SMALL, out, digits, keep_all=True)
    return out


def go(config: Config, out: Path, dataset: Any, keep_all: bool = False) -> str:
    """Trains the run in `out` to its end, and returns the output."""
    shown = io.StringIO()
    console = Console(file=shown, width=300)
    directory = RunDirectory(out)
    setup = set_up(config, dataset)
    with redirected(log, console):
        course = Run.open(setup, directory)
    if keep_all:
        checkpoints = course.journals[0].checkpoints
        save = checkpoints.start_save_parts
        checkpoints.start_save_parts = lambda epoch, state, notes, spared: save(  # pyright: ignore
            epoch, state, notes, spared=checkpoints.positions()
        )
    with redirected(log, console):
        frontend.train(course, console)
    return shown.getvalue()


@pytest.fixture
def stopped(unbroken, tmp_path):
    """A copy of the run as it was after an epoch."""

    def copy(epoch: int) -> Path:
        out = tmp_path / "stopped"
        shutil.copytree(unbroken, out)
        rewind(out, epoch)
        return out

    return copy


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "epoch", [0, pytest.param(1, marks=pytest.mark.slow), 3, pytest.param(4, marks=pytest.mark.slow)]
)
def test_a_run_resumes_bit_exactly(epoch, stopped, unbroken, train_cli):
    out = stopped(epoch)
    code, shown, _ = train_cli("--resume", str(out))
    assert code == 0
    assert f"see {out}" in shown
    assert untimed_metrics(out) == untimed_metrics(unbroken)
    assert result_of(out) == result_of(unbroken)
    assert last_state(out) == last_state(unbroken)
    config = json.loads((out / "config.json").read_text())
    assert [start["from_epoch"] for start in config["resumed"]] == [epoch][epoch == 0 :]


@pytest.mark.slow
def test_a_run_resumes_on_another_backend_up_to_rounding(stopped, unbroken, train_cli):
    out = stopped(2)
    assert train_cli("--resume", str(out), "--backend", "pmap")[0] == 0
    assert json.loads((out / "config.json").read_text())["backend"] == "pmap"
    for ours, theirs in zip(untimed_metrics(out), untimed_metrics(unbroken), strict=True):
        assert ours["exchanges"] == theirs["exchanges"]
        assert ours["bytes_sent_per_worker"] == theirs["bytes_sent_per_worker"]
        assert ours["training_loss"] == pytest.approx(theirs["training_loss"], rel=1e-4)
    assert untimed_metrics(out)[:2] == untimed_metrics(unbroken)[:2]
    for ours, theirs in zip(last_state(out), last_state(unbroken), strict=True):
        # Parameters and momenta up to 1 after 18 steps: the documented 1e-6, for float32.
        if len(ours) > 16:  # not the steps that the optimizer counts
            ours, theirs = (np.frombuffer(b, np.float32) for b in (ours, theirs))
            np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_an_extended_run_equals_a_long_one(stopped, digits, train_cli, tmp_path):
    out = stopped(4)
    assert train_cli("--resume", str(out), "--epochs", "6")[0] == 0
    whole = tmp_path / "whole"
    assert train_cli(*FLAGS, "--epochs", "6", "--out", str(whole))[0] == 0
    assert untimed_metrics(out) == untimed_metrics(whole)
    assert result_of(out) == result_of(whole)
    assert last_state(out) == last_state(whole)


@pytest.mark.slow
def test_the_last_two_checkpoints_are_kept_and_the_best(train_cli, tmp_path):
    accuracies, kept = [], []
    for epochs in range(1, 7):
        flags = [*FLAGS, "--out", "run"] if epochs == 1 else ["--resume", "run"]
        assert train_cli(*flags, "--epochs", str(epochs))[0] == 0
        accuracies = [line["validation_accuracy_mean"] for line in untimed_metrics(tmp_path / "run")]
        kept = Checkpoints(tmp_path / "run" / "checkpoints").epochs()
        best = 1 + accuracies.index(max(accuracies))
        assert kept == sorted({max(epochs - 1, 1), epochs, best})


@pytest.mark.slow
def test_checkpoints_are_saved_at_the_interval_and_at_the_end(train_cli, tmp_path):
    assert train_cli(*FLAGS, "--epochs", "5", "--checkpoint-every", "3", "--out", "run")[0] == 0
    assert Checkpoints(tmp_path / "run" / "checkpoints").epochs() == [3, 5]
    assert train_cli(*FLAGS, "--checkpoint-every", "0", "--out", "none")[0] == 0
    assert not (tmp_path / "none" / "checkpoints").exists()
    code, shown, _ = train_cli("--resume", "none", "--epochs", "5")
    assert code == 0
    assert "there is no checkpoint to resume from: the run begins again at epoch 0" in shown


def test_a_truncated_checkpoint_falls_back_to_the_previous_one(stopped, unbroken, train_cli):
    out = stopped(3)
    file = max((out / "checkpoints" / "3").rglob("*"), key=lambda path: path.stat().st_size)
    file.write_bytes(file.read_bytes()[:-1])
    code, shown, _ = train_cli("--resume", str(out))
    assert code == 0
    assert "3 is damaged: its file" in shown
    assert "is damaged; trying the one before it, or starting from epoch 0" in shown
    assert json.loads((out / "config.json").read_text())["resumed"][0]["from_epoch"] == 2
    assert result_of(out) == result_of(unbroken)
    assert untimed_metrics(out) == untimed_metrics(unbroken)


REFUSED = {
    "another W": (["--workers", "2"], ["--workers is 2, but 4 in the run"]),
    "another model": (["--model", "resnet18"], ["--model is resnet18, but mlp in the run"]),
    "another dataset": (["--dataset", "mnist"], ["--dataset is mnist, but digits"]),
    "another protocol": (["--protocol", "all_reduce"], ["--protocol is all_reduce, but elastic"]),
    "p at its default": (["--p", "0.03125"], ["--p is 0.03125, but 0.5 in the run"]),
    "fewer epochs": (["--epochs", "3"], ["--epochs is 3, but 4", "longer"]),
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("arguments", "words"), REFUSED.values(), ids=REFUSED.keys())
def test_changing_a_fixed_setting_is_refused(arguments, words, stopped, train_cli):
    out = stopped(2)
    before = {path: path.read_bytes() for path in out.rglob("*") if path.is_file()}
    code, _, message = train_cli("--resume", str(out), *arguments)
    assert code == 2
    for word in [*words, str(out)][: len(words) + 1]:
        assert word in message
    assert {path: path.read_bytes() for path in out.rglob("*") if path.is_file()} == before


@pytest.mark.slow
def test_a_config_without_later_settings_resumes(stopped, train_cli):
    out = stopped(3)
    config = json.loads((out / "config.json").read_text())
    later = FIELDS.keys() - {*REQUIRED, *BEFORE_0_9_0}
    older = {name: value for name, value in config.items() if name not in later}
    assert len(older) < len(config)
    (out / "config.json").write_text(json.dumps(older))
    assert train_cli("--resume", str(out))[0] == 0


HOW_OFTEN = ("checkpoint_every", "checkpoint_seconds")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "flags"),
    [
        ("checkpoint_seconds", ["--checkpoint-every", "1"]),
        ("checkpoint_every", ["--checkpoint-seconds", "9"]),
    ],
)
def test_one_checkpoint_interval_replaces_the_other(before, flags, stopped, train_cli):
    out = stopped(3)
    config = json.loads((out / "config.json").read_text())
    del config["sha256"]  # or the file would count as edited by the user
    (out / "config.json").write_text(json.dumps(config | dict.fromkeys(HOW_OFTEN) | {before: 2}))
    code, _, message = train_cli("--resume", str(out), *flags)
    assert (code, message) == (0, "")
    assert json.loads((out / "config.json").read_text())[before] is None


def test_a_finished_run_needs_more_epochs_to_resume(stopped, unbroken, train_cli):
    code, _, message = train_cli("--resume", str(unbroken))
    assert code == 2
    assert "has finished; give it more --epochs than 4 to continue it" in message


@pytest.mark.slow
def test_a_checkpoint_of_another_run_is_refused_and_the_difference_named(stopped, train_cli):
    out = stopped(2)
    config = json.loads((out / "config.json").read_text())
    (out / "config.json").write_text(json.dumps(config | {"workers": 2, "p": 0.25}))
    code, _, message = train_cli("--resume", str(out))
    assert code == 2
    assert re.search(r"checkpoints/2 .*: p 0\.5 there, 0\.25 here; workers 4 there, 2 here", message)


def test_a_directory_without_a_run_is_refused(train_cli, tmp_path):
    (tmp_path / "empty").mkdir()
    for name in ("empty", "nowhere"):
        code, _, message = train_cli("--resume", name)
        assert code == 2
        assert f"{name} holds no run" in message
        assert not list((tmp_path / "empty").iterdir())
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code"),
    [(signal.SIGINT, 130), (signal.SIGTERM, 143)],
)
def test_a_signal_saves_and_prints_the_resume_command(number, code, train_cli, tmp_path):
    out = tmp_path / "a run"
    found, shown, message = stop_train(
        *FLAGS,
        *("--epochs", "100000", "--checkpoint-every", "0", "--out", str(out)),
        signal=number,
        when=lambda: (out / "metrics.jsonl").exists() and len(untimed_metrics(out)) > 1,
    )
    assert found == code, message
    lines = shown.splitlines()
    after = lines[lines.index("saving and stopping; Ctrl-C stops at once") + 1 :]
    assert all(", epoch " in line for line in after)  # a line is shown every few seconds
    command = f"gossip-jax train --resume '{out}'"
    assert message == f"error: interrupted; resume with: {command}\n"
    (epoch,) = Checkpoints(out / "checkpoints").epochs()
    assert [line["epoch"] for line in untimed_metrics(out)] == list(range(1, epoch + 1))
    # The command that it printed works, and the run resumes where it stopped.
    config = json.loads((out / "config.json").read_text())
    (out / "config.json").write_text(json.dumps(config | {"epochs": epoch + 1}))
    assert train_cli("--resume", out)[0] == 0
    assert json.loads((out / "config.json").read_text())["resumed"][0]["from_epoch"] == epoch


def with_an_endless_step(arguments: list[str]) -> None:
    def endless(*_: Any, **__: Any) -> None:
        print("in a step", flush=True)
        threading.Event().wait()

    Run.train = endless
    train.main(arguments)


@pytest.mark.slow
def test_a_second_interrupt_does_not_wait(fork, tmp_path):
    out = tmp_path / "out"
    started = fork(with_an_endless_step, [*FLAGS, "--out", str(out)])
    for event in ("in a step", "Ctrl-C stops at once"):
        started.expect(event)
        started.signal(signal.SIGINT)
    assert started.wait() == 130
    how = f"resume with: gossip-jax train --resume {out}"
    assert (
        f"error: stopped at once: progress since the last checkpoint is lost; {how}\n" in started.output
    )
    assert untimed_metrics(out) == []


@pytest.mark.slow
def test_a_signal_in_the_last_epoch_stops_nothing(digits, tmp_path):
    class Received:
        received = signal.SIGINT

    directory, console = RunDirectory(tmp_path), Console(file=io.StringIO())
    short = set_up(Config(width=8, epochs=1, backend="vmap"), digits)
    course = Run.open(short, directory)
    frontend.train(course, console, Received())  # pyright: ignore[reportArgumentType]
    assert directory.has_result
    directory = RunDirectory(tmp_path)
    longer = set_up(Config(width=8, epochs=3, backend="vmap"), digits)
    course = Run.open(longer, directory)
    with pytest.raises(Interrupted, match=r"resume with: gossip-jax train --resume \S+ --epochs 3$"):
        frontend.train(course, console, Received())  # pyright: ignore[reportArgumentType]
    assert not directory.has_result
    assert Checkpoints(tmp_path / "checkpoints").epochs()[-1] == 2


@pytest.mark.slow
def test_a_run_stops_on_a_full_disk_and_resumes_when_there_is_room(
    small_disk, train_cli, monkeypatch, tmp_path
):
    out, ballast, update = small_disk / "run", small_disk / "ballast", frontend.EpochProgress.update

    def fill_up(shown: Any, after: Sequence[Epoch]) -> None:
        update(shown, after)
        if after[0].progress.epoch == 2:
            wait_for(lambda: 2 in Checkpoints(out / "checkpoints").epochs())  # it is written meanwhile
            ballast.write_bytes(bytes(shutil.disk_usage(small_disk).free - 200_000))

    with monkeypatch.context() as patched:
        patched.setattr(frontend.EpochProgress, "update", fill_up)
        code, _, message = train_cli(*FLAGS, "--width", "64", "--out", str(out))
    assert code == 2
    assert f"the checkpoint {out}/checkpoints/3 cannot be written: it takes " in message
    assert f"resume with: gossip-jax train --resume {out}" in message
    assert len(message.splitlines()) == 1
    assert Checkpoints(out / "checkpoints").epochs() == [1, 2]
    ballast.unlink()
    assert train_cli("--resume", str(out))[0] == 0
    whole = tmp_path / "whole"
    assert train_cli(*FLAGS, "--width", "64", "--out", str(whole))[0] == 0
    assert result_of(out) == result_of(whole)
    assert untimed_metrics(out) == untimed_metrics(whole)
