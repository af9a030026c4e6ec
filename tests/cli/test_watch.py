"""`gossip-jax watch` shows the files of runs, also while they are being written."""

import json
import os
import time
from pathlib import Path

import pytest
from rich.console import Console

from gossip_jax.cli import watch
from gossip_jax.runner.config import Config, resolve, to_stored
from gossip_jax.runner.trainer.progress.results import EpochMetrics

FUTURE = (2**33, 2**33)  # no time has passed since a file with this date was written


@pytest.fixture
def watched(called, monkeypatch, tmp_path):
    """Runs the command, and returns its exit code, its output with single spaces, and its error."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        code, shown, message = called(watch.main, *arguments)
        return code, " ".join(shown.split()), message

    return run


def line(epoch, **changes):
    scores = {f"validation_accuracy_{name}": 0.5 for name in ("mean", "min", "max")}
    metrics = EpochMetrics(epoch, 10 * epoch, 1.0, scores, 0.25, 3, 2e6, 10.0 * epoch)
    return json.dumps(metrics.flat() | changes) + "\n"


def make_run(metrics="", name="a", **settings):
    (path := Path("runs", name)).mkdir(parents=True)
    (path / "config.json").write_text(json.dumps(to_stored(resolve(Config(epochs=3, **settings)))))
    (path / "metrics.jsonl").write_text(metrics)
    os.utime(path / "metrics.jsonl", FUTURE)
    return path


@pytest.mark.slow
def test_a_finished_run_shows_its_last_metrics(trained, watched):
    flags = ("--width", "8", "--epochs", "3", "--backend", "vmap", "--checkpoint-every", "1")
    run = trained(Path("runs/a"), *flags)
    (run / "model").mkdir()
    (run / "model/config.json").write_text('{"model_type": "llama"}')  # an export is no run
    last = json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])
    mean, least, most = (last[f"validation_accuracy_{of}"] for of in ("mean", "min", "max"))
    code, shown, _ = watched()
    assert code == 0
    assert f"runs/a epoch 3/3 {mean:.4f} {least:.4f}-{most:.4f} " in shown
    assert "finished" in shown
    assert "model" not in shown


def test_an_incomplete_line_is_ignored_and_the_remaining_time_estimated(watched):
    make_run(line(1) + line(2) + line(3)[:20])
    assert "runs/a epoch 2/3 0.5000 0.5000-0.5000 0.25 2 1.0 0:00:10 left" in watched("runs/a")[1]


def timed(epoch, largest=(1.0, 1.5), pace=3.0):
    """A line of two workers and three processes. The second is absent, and the third reads slowly."""
    seconds = {"computing": [2, None, 2], "waiting_for_data": [0, None, 6], "saving": [1, None, 1]}
    seconds |= {"waiting_for_peers": [6, None, 0], "scoring": [1, None, 1]}
    return line(
        epoch,
        worker_training_loss=[0.75, 0.5],
        worker_largest_loss=largest,
        examples_per_second=1234.5,
        wall_seconds_per_update=pace,
        **{f"process_seconds_{name}": values for name, values in seconds.items()},
    )


def test_each_process_shows_what_it_waits_for(watched):
    make_run(timed(1))
    rows = "runs/a 0 10.0 20% 0% 60% 10% 10% runs/a 1 absent runs/a 2 10.0 20% 60% 0% 10% 10%"
    assert rows in watched()[1]


def test_an_earlier_spike_of_one_worker_is_named(watched):
    make_run(timed(1, largest=(99.0, 98.0)) + timed(2, largest=(1.0, 40.0)) + timed(3, (None, 1.0)))
    assert "runs/a 1,234 0.5 to 0.75 40 1 20 1 " in watched()[1]


def test_the_time_left_follows_the_later_validations_and_includes_the_test(watched):
    make_run(timed(1, pace=50.0) + timed(2, pace=3.0))
    assert "0:00:31 left" in watched()[1]


def test_a_run_with_steps_is_shown_in_steps(watched):
    make_run(line(1) + line(2), steps=25, eval_every=10)
    assert "runs/a step 20/25 0.5000 0.5000-0.5000 0.25 2 1.0 0:00:05 left" in watched()[1]


@pytest.mark.parametrize(("step", "cell"), [(0, "not measured"), (10, "not measured"), (20, "0.25")])
def test_an_earlier_consensus_distance_is_not_shown(step, cell, watched):
    make_run(line(2, mean_updates=step))
    assert f"0.5000-0.5000 {cell} 2 " in watched()[1]


def test_what_a_run_has_set_aside_is_shown_only_if_it_is_named(watched):
    make_run(line(1))
    aside = make_run(line(2), "a/set-aside-1")
    assert "set-aside" not in watched()[1]
    assert "set-aside-1 epoch 2/3" in watched(aside)[1]


def test_a_diverged_run_shows_nan(watched):
    make_run(line(1, validation_accuracy_mean=None, consensus_distance=None))
    assert "runs/a epoch 1/3 nan" in watched()[1]


def test_a_run_without_recent_output_is_marked(watched):
    run = make_run()
    assert "runs/a epoch 0/3 not validated yet" in watched()[1]
    os.utime(run / "config.json", (0, 0))
    assert "epoch 0/3 no output for" in watched()[1]
    (run / "metrics.jsonl").write_text(line(1))
    os.utime(run / "metrics.jsonl", (0, time.time() - 60))  # a stopped run has no time left to count
    assert "1.0 no output for" in watched()[1]


DAMAGED = {
    "not metrics": "{}\n[]\n",
    "no time": line(1, seconds=0),
    "no epoch": line(0),
    "text": line(1, updates="many"),
    "huge": line(1, updates=10**400),
    "text among the seconds": line(1, process_seconds_saving=["long"]),
    "no list": line(1, worker_largest_loss=3),
    "nested": "[" * 100_000,
    "another metric": line(1).replace("accuracy", "f1"),
}


@pytest.mark.parametrize("metrics", DAMAGED.values(), ids=DAMAGED)
def test_a_damaged_run_is_named_and_does_not_hide_the_others(metrics, watched):
    make_run(metrics)
    code, _, message = watched()
    assert code == 2
    assert "runs/a/metrics.jsonl" in message
    make_run(line(1), name="b")
    code, shown, _ = watched()
    assert code == 0
    assert all(words in shown for words in ("unreadable", "runs/a/metrics.jsonl", "runs/b epoch 1/3"))


def test_names_are_printed_as_text(watched):
    make_run(line(1), name="[bold]a:smile:[/x]\x1b[2J\n")
    assert "runs/[bold]a:smile:[/x] [2J epoch 1/3" in watched()[1]


@pytest.mark.usefixtures("watched")
def test_a_terminal_refreshes_until_all_runs_have_finished(monkeypatch):
    run, pauses = make_run(line(1)), []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 3:
            (run / "result.json").touch()

    monkeypatch.setattr(watch.time, "sleep", sleep)
    console = Console(force_terminal=True, force_interactive=True, width=100, record=True)
    watch.watch(watch.Options(every=0.5), console)
    assert pauses == [0.5] * 3
    assert "finished" in console.export_text()


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["nowhere"], "nowhere is not a directory"),
        (["empty"], "there is no run in empty"),
        (["gs://bucket/runs"], "is a URL"),
        (["empty", "--every", "0"], "--every"),
        (["empty", "--every", "nan"], "--every"),
    ],
)
def test_bad_input_is_refused(watched, arguments, cause):
    Path("empty").mkdir()
    code, _, message = watched(*arguments)
    assert code == 2
    assert cause in message
