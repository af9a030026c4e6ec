"""One command or call starts a run, continues it or returns it, also from a read-only folder."""

import dataclasses
import os
import signal

import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.storage.run_directory import RunDirectory
from tests.support.regression import TASK, X, configured, error

pytestmark = pytest.mark.slow


def train(task=TASK, callback=None, **settings):
    return runner.train(task, configured(**{"epochs": 3} | settings), quiet=True, callback=callback)


def interrupt(metrics):
    if metrics.epoch == 1:
        signal.raise_signal(signal.SIGINT)


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return train(out=tmp_path_factory.mktemp("whole"), p=0.5)


def test_one_call_starts_continues_returns_and_extends_a_run(whole, tmp_path):
    same = {"out": tmp_path, "p": 0.5, "if_exists": "resume"}
    with pytest.raises(KeyboardInterrupt):
        train(callback=interrupt, **same)
    assert train(**same).scores == whole.scores
    before = files(tmp_path)
    assert train(callback=pytest.fail, **same).scores == whole.scores
    assert files(tmp_path) == before
    assert [one.epoch for one in train(**same, epochs=4).record.metrics] == [1, 2, 3, 4]


def test_a_run_that_its_callback_ended_counts_as_finished(tmp_path):
    for _ in range(2):
        assert len(train(callback=lambda _: True, out=tmp_path, if_exists="resume").record.metrics) == 1


EDITED = dataclasses.replace(TASK, loss=lambda params, batch: 2 * error(params, batch))
OTHER_DATA = dataclasses.replace(TASK, data=dataclasses.replace(TASK.data, train=X + np.float32(1)))


@pytest.mark.parametrize(
    ("task", "settings", "message"),
    [
        (TASK, {}, "`p` is 0.03125, but 0.5"),
        (EDITED, {"p": 0.5}, "the loss has changed"),
        (EDITED, {"p": 0.5, "epochs": 4}, "the loss has changed"),
        (OTHER_DATA, {"p": 0.5}, "the training data has changed"),
    ],
)
def test_another_run_is_not_taken_for_the_stored_one(whole, task, settings, message):
    before = files(whole.path)
    with pytest.raises(ValueError, match=message):
        train(task, out=whole.path, if_exists="resume", **settings)
    assert files(whole.path) == before


def test_a_run_continues_in_another_folder_and_its_own_stays_as_it_is(whole, tmp_path):
    before, out = files(whole.path), tmp_path / "working"
    moved = {"resume": whole, "out": out, "epochs": 4}
    assert train(**moved).scores == train(out=tmp_path / "whole", p=0.5, epochs=4).scores
    assert files(whole.path) == before
    with pytest.raises(ValueError, match="give if_exists='resume' to continue it there"):
        train(**moved)
    assert train(**moved, if_exists="resume", callback=pytest.fail).path == out
    with pytest.raises(ValueError, match="holds another run than"):
        train(**moved | {"out": tmp_path / "whole"}, if_exists="resume")


def test_a_read_only_run_is_refused_with_the_way_to_continue_it(whole, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, mode: path != whole.path)
    with pytest.raises(ValueError, match="together with `out`"):
        train(resume=whole, epochs=4)


def test_the_command_starts_extends_and_shows_a_run(train_cli, tmp_path):
    flags = ["--dataset", "quadratic", "--backend", "vmap", "--if-exists", "resume"]
    assert "needs --out" in train_cli(*flags)[2]
    flags += ["--out", "run"]
    for epochs, expected in (("1", "training"), ("2", "resumed at epoch 1"), ("2", "finished already")):
        code, shown, message = train_cli(*flags, "--epochs", epochs)
        assert (code, expected in shown) == (0, True), message
    assert len(RunDirectory(tmp_path / "run").read_result().provenance) == 2
    assert train_cli(*flags, "--epochs", "2", "--export", "model.safetensors")[0] == 0
    assert (tmp_path / "model.safetensors").is_file()
    code, _, message = train_cli(*flags, "--epochs", "2", "--seed", "1")
    assert (code, "--seed is 1, but 0" in message) == (2, True)


def test_a_run_that_counts_steps_is_extended_in_a_copy(tmp_path):
    first = train(out=tmp_path / "first", epochs=20, steps=2, eval_every=2)
    longer = runner.train(TASK, runner.Config(resume=first, steps=4, out=tmp_path / "copy"), quiet=True)
    assert [one.updates for one in longer.record.metrics] == [2, 4]
