"""`python -m experiments.watch` shows what runs' files hold, while they are being written."""

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from gossip_jax.cli import watch

RUN = ("--width", "8", "--epochs", "3", "--backend", "vmap", "--checkpoint-every", "1")


@pytest.fixture
def watched(called, monkeypatch) -> Callable[..., tuple[int, str, str]]:
    """Runs the command here: its exit code, what it showed with single spaces, and its message."""
    monkeypatch.setenv("COLUMNS", "200")

    def run(*arguments: str) -> tuple[int, str, str]:
        code, shown, message = called(watch.main, *arguments)
        return code, " ".join(shown.split()), message

    return run


def test_runs_are_shown_as_their_files_have_them(train_cli, watched):
    assert train_cli(*RUN, "--out", "runs/a")[0] == 0
    path = Path("runs/a/metrics.jsonl")
    lines = path.read_text().splitlines(keepends=True)
    last = json.loads(lines[-1])
    mean, least, most = (last[f"validation_accuracy_{of}"] for of in ("mean", "min", "max"))
    line = f"runs/a 3/3 {mean:.4f} {least:.4f}-{most:.4f} {last['consensus_distance']:.3g}"
    code, shown, _ = watched()
    assert code == 0
    assert line in shown
    assert "finished" in shown

    # One that diverged, and is to go on for longer.
    config = json.loads(Path("runs/a/config.json").read_text())
    Path("runs/a/config.json").write_text(json.dumps(config | {"epochs": 9}))
    diverged = last | dict.fromkeys(("validation_accuracy_mean", "consensus_distance"))
    path.write_text("".join(lines[:2]) + json.dumps(diverged) + "\n")
    code, shown, _ = watched()
    assert code == 0
    assert "runs/a 3/9 nan" in shown
    Path("runs/a/config.json").write_text(json.dumps(config))

    # One that goes on: what is being written is not yet a line.
    Path("runs/a/result.json").unlink()
    second = json.dumps(json.loads(lines[1]) | {"seconds": 20.0}) + "\n"
    path.write_text(lines[0] + second + lines[2][:20])
    os.utime(path, (2**31, 2**31))  # in the future: no time has passed since
    code, shown, _ = watched("runs/a")
    assert code == 0
    assert "runs/a 2/3" in shown
    assert "left 0:00:10" in shown
    os.utime(path, (0, 0))
    assert "silent" in watched("runs")[1]

    path.unlink()
    assert "runs/a 0/3 not validated yet" in watched("runs")[1]
    os.utime("runs/a/config.json", (0, 0))
    assert "runs/a 0/3 silent" in watched("runs")[1]

    other = {name.replace("accuracy", "f1"): figure for name, figure in last.items()}
    path.write_text(json.dumps(other) + "\n")
    assert "runs/a is of before its task had the metric accuracy" in watched("runs")[1]

    path.write_text("{}\n[]\n")
    Path("runs/b").mkdir()
    Path("runs/b/config.json").write_text("{")
    code, shown, _ = watched("runs")
    assert code == 0
    assert shown.count("unreadable") == 2
    assert "runs/a/metrics.jsonl is damaged" in shown
    assert "runs/b/config.json is damaged" in shown


def test_on_a_terminal_it_looks_again_until_all_have_finished(train_cli, monkeypatch, tmp_path):
    assert train_cli(*RUN, "--out", "runs/a")[0] == 0
    result = Path("runs/a/result.json")
    result.rename(tmp_path / "kept")
    looks = []

    def sleep(seconds: float) -> None:
        looks.append(seconds)
        if len(looks) == 3:
            (tmp_path / "kept").rename(result)

    monkeypatch.setattr(watch.time, "sleep", sleep)
    console = Console(force_terminal=True, width=100, record=True)
    watch.watch(watch.Options(every=0.5), console)
    assert looks == [0.5] * 3
    assert "finished" in console.export_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nowhere"], "nowhere is no directory"),
        (["empty"], "there is no run in empty"),
        (["empty", "--every", "0"], "--every must be a positive number of seconds; got 0.0"),
        (["empty", "--every", "nan"], "--every must be a positive number of seconds; got nan"),
    ],
)
def test_where_there_is_nothing_to_see_it_says_so(watched, monkeypatch, tmp_path, arguments, message):
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()
    code, _, said = watched(*arguments)
    assert code == 2
    assert said.startswith(f"error: {message}")
