"""Unequal shares beside streams, replays, stored runs and warnings."""

import dataclasses
import json
import threading

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax._training.training import WorkerState
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.run import advice
from gossip_jax.runner.storage import checkpoint_files
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.devices.process_group import PauseRequest, Polls
from gossip_jax.runner.trainer.loop import Hooks, Loop
from gossip_jax.runner.trainer.options.balance import Balancer
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.update.step import SeparateState
from gossip_jax.runner.util import awake_clock
from tests.support.regression import TASK, configured, set_up, trained
from tests.support.stored import save

TWO = {"workers": 2, "period": 4, "steps": 24, "eval_every": 8}


def streaming(example):
    """A task whose examples in an interval all are `example(worker, first_step)`."""

    class Stream:
        def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
            return np.tile(np.float32(example(worker, first_step)), (num_steps, batch_size, 1))

    return Task(
        data=Dataset(Stream(), np.zeros((2, 1), np.float32)),
        init=lambda key: jnp.zeros(()),
        loss=lambda x, batch: jnp.mean((x - batch) ** 2),
    )


@pytest.mark.slow
def test_the_next_interval_is_read_during_the_steps():
    has_stepped, has_read, waits = threading.Event(), threading.Event(), []

    def example(worker, first_step):
        if first_step > 1:
            waits.append(has_stepped.wait(60))
        if len(waits) == 2:
            has_read.set()
        return 0

    def on_step(step, loss):
        has_stepped.set()
        assert has_read.wait(60)  # reading ends with the steps

    setup = set_up(streaming(example), **TWO, shares=(2, 1))
    Loop(RunGroup([setup]), Hooks(on_step=on_step)).train([initial_progress(setup)])
    assert waits[:2] == [True, True]


@pytest.mark.slow
def test_reading_that_outlasts_the_steps_counts_in_the_rate_and_in_the_speed(monkeypatch):
    now, has_ended, votes = [0.0], threading.Event(), []
    take_steps, vote = Loop._take_steps, Polls.vote

    def example(worker, first_step):
        if first_step == 9:
            assert has_ended.wait(60)
            now[0] += 5
        return 0

    def take_steps_and_tell(*arguments):
        result = take_steps(*arguments)
        has_ended.set()
        return result

    def vote_and_tell(self, step):
        vote(self, step)
        self.read()
        votes.append(self.timings[0].busy_seconds)

    monkeypatch.setattr(awake_clock, "seconds", lambda: now[0])
    monkeypatch.setattr(Loop, "_take_steps", take_steps_and_tell)
    monkeypatch.setattr(Polls, "vote", vote_and_tell)
    setup = set_up(streaming(example), **TWO)
    trainer = Loop(RunGroup([setup]))
    (progress,) = trainer.train(trainer.train([initial_progress(setup)]))
    assert (progress.seconds, votes) == (10, [0, 10])


@pytest.mark.slow
def test_the_training_time_is_that_of_the_slowest_process(monkeypatch):
    setup = set_up(streaming(lambda worker, step: 0), **TWO)

    def post(value, name):
        return lambda: [value, [[], 1e6]] if "losses" in name else [value]

    monkeypatch.setattr(setup.engine.processes, "post", post)
    assert Loop(RunGroup([setup])).train([initial_progress(setup)])[0].seconds == 1e6


@pytest.mark.slow
def test_after_a_signal_nothing_is_read_ahead():
    read = []
    setup = set_up(streaming(lambda worker, step: read.append(step) or 0), **TWO, shares=(2, 1))
    Loop(
        RunGroup([setup]),
        Hooks(pause_request=lambda: PauseRequest.STOP if 9 in read else PauseRequest.NONE),
    ).train([initial_progress(setup)])
    assert read.count(9) == 1


@pytest.mark.slow
def test_workers_in_intervals_of_different_shapes_name_the_stream():
    setup = set_up(streaming(lambda worker, step: np.ones(step)), **TWO, shares=(2, 1))
    with pytest.raises(ValueError, match=r"stream gives batches of the shapes .* --shares"):
        trained(setup)


@pytest.mark.slow
def test_a_replay_follows_the_shares_that_were_measured(monkeypatch, tmp_path, capsys):
    changes = {8: (1, 4)}  # measured only once

    def update_shares(self, shares, step, active, polls):
        return shares.changed(step, changes.pop(step)) if step in changes else None

    monkeypatch.setattr(Balancer, "update_shares", update_shares)
    task = streaming(lambda worker, step: np.nan if (worker, step) == (0, 17) else 1)
    settings = TWO | {"steps": 48, "balance": True, "on_nan": "isolate", "checkpoint_every": 0}
    runner.train(task, configured(**settings, out=tmp_path / "run"))
    assert "worker 0 became NaN or infinite at step 41," in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("shares", [(), (32, 32)])
def test_a_setting_that_0_5_0_overwrote_comes_back_from_the_checkpoints(shares, tmp_path):
    run = runner.train(TASK, configured(**TWO, balance=True, shares=shares, out=tmp_path / "run"))
    file = run.path / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"shares": [[0, [32, 32]]]}))
    assert RunDirectory(run.path).read_config()["shares"] == shares
    runner.train(TASK, runner.Config(resume=run.path, steps=32))
    assert json.loads(file.read_text())["shares"] == [*shares]


def test_a_correction_that_0_5_0_saved_without_overlap_is_dropped(monkeypatch, tmp_path):
    monkeypatch.setattr(checkpoint_files, "FORMAT", 4)
    damaged, right = (
        WorkerState(np.ones(()), ((), SeparateState((), one)), ()) for one in (np.ones(()), None)
    )
    checkpoints = Checkpoints(tmp_path)
    save(checkpoints, 1, damaged, {"settings": {"balance": True, "overlap": 0}})
    assert checkpoints.open(1).state(right) == right


def test_a_warning_says_what_the_slow_workers_data_counts_and_what_stays_unread():
    def said(task, **settings):
        return "\n".join(advice.warnings(set_up(task, workers=2, **settings)))

    assert (
        "worker 1 is 20% of the examples trained on, counts 5.9% in the model, and 75% of its"
        in said(streaming(max), steps=40, shares=(4, 1))
    )
    assert "25% of it stays unread" in said(TASK, epochs=3, shares=(4, 1))
    assert not said(TASK, shares=(4, 4))
    own = dataclasses.replace(streaming(max), optimizer=optax.sgd(optax.linear_schedule(1, 0, 9)))
    assert "a schedule inside the task's optimizer" in said(own, steps=40, shares=(4, 1))


@pytest.mark.slow
@pytest.mark.parametrize("weights", [(1, 8, 8, 8), (8, 1, 1, 1), (9, 1, 3, 2)])
def test_no_weights_make_an_accepted_moving_rate_diverge(weights):
    star = gj.graphs.from_edges(4, [(0, 1), (0, 2), (0, 3)])
    protocol, round = gj.elastic_gossip(0.45), gj.schedules.static(star)(gj.keys.run_key(0), 1)
    exchange = gj.place(4, "vmap").map(
        lambda x: gj.overlap.exchange(protocol, x, protocol.init(x), round, weights)[0]
    )
    matrix = np.asarray(exchange(jnp.eye(4)))
    np.testing.assert_allclose(weights @ matrix, weights, 1e-5)
    assert sorted(abs(np.linalg.eigvals(matrix)))[-2] < 1
