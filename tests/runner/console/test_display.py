"""The progress display."""

import io
import re
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from gossip_jax.cli import main
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.run import display as console
from gossip_jax.runner.run.display import EpochProgress
from gossip_jax.runner.trainer import evaluation
from gossip_jax.runner.trainer.engine import SharedSettings
from gossip_jax.runner.trainer.progress.state import Epoch


class Clock:
    now = 100.0

    def seconds(self) -> float:
        return self.now


def engine_of(config: Config) -> Any:
    """What the display reads of a run with ten steps in an epoch."""
    return SimpleNamespace(
        settings=SharedSettings.of(resolve(config)),
        steps_after=lambda epoch: 10 * epoch,
        processes=SimpleNamespace(size=1),
    )


def test_progress_is_shown_from_the_start_and_advances_within_an_epoch(monkeypatch):
    clock, terminal = Clock(), io.StringIO()
    monkeypatch.setattr(console, "awake_clock", clock)
    engine = engine_of(Config(epochs=4))
    shown = EpochProgress(
        Console(file=terminal, force_terminal=True, width=120), "elastic_gossip", engine
    )

    def line() -> str:
        shown._bar.refresh()
        *_, last = re.sub(r"\x1b\[[^a-zA-Z]*[a-zA-Z]", "\n", terminal.getvalue()).split(
            "elastic_gossip"
        )
        return " ".join(last.split())

    with shown:
        assert "epoch 0/4" in line()
        shown.enter("compiling")
        clock.now += 7
        assert "compiling 0:00:07" in line()
        shown.enter("training")
        clock.now += 60
        assert "training 0:01:00" in line()
        progress: Any = SimpleNamespace(epoch=1, seconds=60.0)
        shown.update([Epoch(progress, None)])
        shown.enter("training")
        clock.now += 30
        assert "epoch 1/4" in line()
        shown.step(15, [0.25])
        assert shown._current_status().position == 1.5
        assert "step 15, loss 0.25, 0.17 steps/s, left 0:02:30" in line()


def test_the_line_of_a_group_gives_ranges_over_its_runs(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(console, "awake_clock", clock)
    engine = engine_of(Config(dataset="quadratic", epochs=2))
    shown = EpochProgress(Console(quiet=True), "group", engine)
    clock.now += 1
    shown.step(10, [2e14, 0.5, 3.0])
    progress: Any = SimpleNamespace(epoch=1)
    validations: list[Any] = [
        SimpleNamespace(scores={"validation_distance_mean": score}, diverged=score > 1e9, updates=10)
        for score in (1e14, 0.25, 4.0)
    ]
    shown.update([Epoch(progress, metrics) for metrics in validations])
    assert "loss 0.5 to 2e+14," in shown._current_status().text
    assert "optimum 0.25 to 4 (1 diverged)," in shown._current_status().text


def test_the_remaining_time_excludes_compilation(monkeypatch):
    clock, log = Clock(), io.StringIO()
    monkeypatch.setattr(console, "awake_clock", clock)
    engine = engine_of(Config(epochs=300))
    with EpochProgress(Console(file=log, width=120), "dpsgd", engine, done=1000) as shown:
        shown.enter("compiling")
        clock.now += 90
        for epoch, took in ((101, 4), (102, 3), (103, 3)):  # it also compiles the evaluation
            shown.enter("training")
            clock.now += took
            progress: Any = SimpleNamespace(epoch=epoch, seconds=1.0 * epoch)
            shown.update([Epoch(progress, None)])
    left = [line.rpartition(" ")[2] for line in log.getvalue().splitlines() if "left" in line]
    assert left == ["0:13:16", "0:09:54", "0:09:51"]


def test_a_log_gets_lines_during_a_long_evaluation(monkeypatch):
    clock, printed = Clock(), threading.Event()
    monkeypatch.setattr(console, "awake_clock", clock)
    monkeypatch.setattr(console, "_LONGEST_SILENCE", 0.1)

    class Log(io.StringIO):
        def flush(self):
            if self.getvalue():
                printed.set()

    log = Log()
    engine = engine_of(Config(epochs=4))
    with EpochProgress(Console(file=log, width=120), "dpsgd", engine) as shown:
        shown.enter("scoring")
        clock.now += 90
        assert printed.wait(60)
    assert log.getvalue() == "dpsgd, epoch 0/4, scoring 0:01:30\n"


@pytest.mark.parametrize("command", ["train", "table"])
@pytest.mark.slow
def test_the_test_set_is_evaluated_in_the_scoring_phase(
    command, shallow_mlp, called, monkeypatch, tmp_path
):
    events, result = [], evaluation.result

    def noting(*arguments):
        events.append("test set")
        return result(*arguments)

    monkeypatch.setattr(evaluation, "result", noting)
    monkeypatch.setattr(EpochProgress, "enter", lambda _, phase: events.append(phase))
    table = tmp_path / "tiny.toml"
    table.write_text('[settings]\ndataset = "digits"\nwidth = 16\n[rows]\nA.protocol = "all_reduce"')
    what = [table] if command == "table" else ["--dataset", "digits", "--width", 16]
    code, _, errors = called(
        main, command, *what, "--epochs", 1, "--backend", "vmap", "--out", tmp_path / "out"
    )
    assert code == 0, errors
    assert events[-3:] == ["scoring", "test set", "saving"]
