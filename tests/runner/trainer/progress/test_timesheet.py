"""A validation records each worker's loss, and where the time went. Only the tests move the clock."""

import itertools
import json
import os
import threading
from types import SimpleNamespace

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.cli import watch
from gossip_jax.runner import Config, Dataset, Metric, Task
from gossip_jax.runner.trainer.progress.results import COMPUTING, PEERS
from gossip_jax.runner.trainer.progress.timesheet import SpeedMeter, Timesheet, Work
from gossip_jax.runner.trainer.steps import observed
from gossip_jax.runner.trainer.steps.compiled import Looped, Split
from gossip_jax.runner.trainer.steps.interface import Block, Carry
from gossip_jax.runner.trainer.update.step import Tally
from gossip_jax.runner.util import awake_clock

LOSSES = -np.arange(1, 17, dtype=np.float32).reshape(2, 8)  # of each worker in each step
LOSSES[1, 1] = 50


@pytest.fixture(autouse=True)
def _in_own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    readings = itertools.count()  # a run's steps must take some time
    monkeypatch.setattr(awake_clock, "seconds", lambda: clock.now + 1e-10 * next(readings))
    return clock


class Losses:
    def __init__(self, on_read=lambda: None):
        self._on_read = on_read

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        self._on_read()
        own = LOSSES[worker, np.arange(first_step - 1, first_step - 1 + num_steps) % 8]
        return np.tile(own[:, None], batch_size)


def train(stream=None, callback=None, task=(), **settings):
    """Trains two workers, whose losses are the numbers in the stream."""
    own = Task(
        data=Dataset(stream or Losses(), np.ones(2, np.float32), about={"sha256": "1"}),
        init=lambda key: jnp.zeros(()),
        loss=lambda x, batch: batch.mean() + 0 * x,
        **dict(task),
    )
    usual = {"protocol": "no_communication", "workers": 2, "batch_size": 6, "steps": 8, "eval_every": 4}
    config = Config(**usual | {"backend": "vmap"} | settings)
    return runner.train(own, config, quiet=True, callback=callback).record.metrics


def test_each_worker_has_its_own_mean_and_largest_loss_also_if_gradients_are_pooled(tmp_path):
    counted = {"count": lambda batch: 5.0 * len(batch)}
    first, second = train(task=counted, protocol="all_reduce", out="run")
    for metrics, losses in ((first, LOSSES[:, :4]), (second, LOSSES[:, 4:])):
        assert metrics.worker_training_loss == losses.mean(axis=1).tolist()
        assert metrics.worker_largest_loss == losses.max(axis=1).tolist()
    assert (first.examples, second.examples) == (24, 48)
    assert second.speed["examples_per_second"] == pytest.approx(24 / (second.seconds - first.seconds))
    assert second.speed["units_per_second"] == pytest.approx(5 * second.speed["examples_per_second"])
    assert json.loads((tmp_path / "run/metrics.jsonl").read_text().splitlines()[1]) == second.flat()


@pytest.mark.slow
def test_skipped_steps_have_no_loss_and_no_examples():
    (metrics,) = train(pace=(2, 16), eval_every=8)
    assert metrics.examples == 4 * 3
    np.testing.assert_equal(metrics.worker_training_loss, [LOSSES[0, 1::2].mean(), np.nan])
    np.testing.assert_equal(metrics.worker_largest_loss, [LOSSES[0, 1], np.nan])


@pytest.mark.slow
@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_spike_in_an_epoch_without_validation_is_recorded(asynchronous):
    x = np.ones(64, np.float32)
    task = Task(
        data=Dataset(x, x),
        init=lambda key: jnp.zeros(()),
        loss=lambda w, batch: jnp.mean((w - batch) ** 2),  # 1 in the first step, and then less
    )
    settings = {"workers": 2, "batch_size": 8, "epochs": 4, "validate_every": 2, "momentum": 0.0}
    config = Config(asynchronous=asynchronous, learning_rate=0.1, p=0.5, **settings)
    first, second = runner.train(task, config, quiet=True).record.metrics
    assert np.nanmax(first.worker_largest_loss) == 1
    assert asynchronous or max(second.worker_largest_loss) < 1
    assert second.examples >= 8 * second.updates
    assert len(second.speed["process_seconds_computing"]) == 1 + asynchronous


@pytest.mark.slow
def test_reading_scoring_and_saving_are_told_apart_and_the_time_left_has_them_all(
    clock, called, monkeypatch
):
    shown = []

    def finish(totals):
        clock.now += 100  # once for the two workers, whose totals are equal, and for their mean
        return {"loss": totals["sum"]}

    def callback(metrics):
        clock.now += 20
        os.utime("run/metrics.jsonl", (2**33, 2**33))  # no time has passed since
        shown.append(called(watch.main, "run")[1])

    monkeypatch.setenv("COLUMNS", "300")
    task = {"score": lambda x, batch: {"sum": x}, "finish": finish, "metrics": [Metric(name="loss")]}
    speed = train(callback=callback, task=task, steps=16, out="run")[2].speed
    assert speed["process_seconds_scoring"] == [200]
    assert speed["process_seconds_saving"] == [20]
    assert speed["process_seconds_computing"] == speed["process_seconds_waiting_for_peers"] == [0]
    assert "0:10:40 left" in shown[1]  # two more intervals, and the test


@pytest.mark.slow
def test_time_in_a_stream_that_the_steps_wait_for_is_waiting_for_data(clock):
    def read():
        clock.now += 7

    first, _ = train(Losses(read))
    assert first.speed["process_seconds_waiting_for_data"][0] >= 2 * 7  # each worker's first piece


@pytest.mark.slow
def test_all_reading_of_a_source_is_training_time(clock):
    class Slow:
        def __len__(self):
            return 600

        def __getitem__(self, index):
            clock.now += 1
            return np.float32(1)

    *_, last = train(Slow(), steps=64, eval_every=32)
    assert last.seconds >= last.examples == 64 * 6


def test_a_wait_at_a_barrier_is_for_peers_and_an_absent_process_has_no_seconds(clock):
    processes = SimpleNamespace(seconds_waited=0.0, num_processes=3, ids=(0, 2))
    timesheet = Timesheet(processes)
    clock.now, processes.seconds_waited = 60, 50  # while the others compile
    timesheet.enter("scoring")
    clock.now, processes.seconds_waited = 70, 54
    assert timesheet.totals() == pytest.approx([0, 0, 4, 6, 0])
    meter = SpeedMeter()
    for scored in (10, 30):
        meter.add(Work(steps=5, examples=40, seconds=2.0))
        speed = timesheet.report(meter, [timesheet.totals(), [0, 0, 0, scored, 0]])
    np.testing.assert_equal(speed["process_seconds_scoring"], [0, np.nan, 20])
    assert (speed["wall_seconds_per_update"], speed["examples_per_second"]) == pytest.approx((4, 20))
    assert timesheet.report(meter, [timesheet.totals()] * 2) is None


@pytest.mark.parametrize(
    ("kind", "is_on_cpu", "waited"), [(Split, False, 8), (Looped, False, 8), (Looped, True, 9)]
)
def test_a_compiled_exchange_is_timed_without_a_wait_in_the_steps(
    kind, is_on_cpu, waited, clock, monkeypatch
):
    """The second gradient is ready after 4 seconds, and the exchange after it takes 8 more."""
    all_launched = threading.Event()

    def clocks_after(ready_at):
        assert all_launched.wait(60)
        return ready_at, float(ready_at == 12)  # the second step uses a second of CPU time

    class Planted(kind):
        def __init__(self):
            pass

        def take(self, carry, block, limit):
            if carry.step and kind is Split:
                self._on_gradient(4)
            return carry._replace(step=carry.step + 1, tally=Tally([2, 12][carry.step]))

    monkeypatch.setattr(observed, "_clocks_after", clocks_after)
    monkeypatch.setattr(observed.axis, "is_on_cpu", lambda: is_on_cpu)
    timesheet = Timesheet(SimpleNamespace(seconds_waited=0.0))
    timesheet.enter(COMPUTING)
    steps, carry = observed.Observed(Planted(), timesheet), Carry(None, Tally(0), 0)
    block = Block(range(2), np.array([False, True]), None, None)
    carry = steps.take(steps.take(carry, block, 2), block, 2)
    all_launched.set()
    clock.now = 12
    with timesheet.during(PEERS):
        steps.close(carry)
    assert timesheet.totals() == pytest.approx([12 - waited, 0, waited, 0, 0])
