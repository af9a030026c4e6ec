"""On accelerators, one launch takes many steps, and the data and the replicas stay on the devices."""

import dataclasses
import itertools
import json
import signal
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax._base import axis, keys
from gossip_jax._base.keys import Purpose
from gossip_jax.runner import Dataset
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import states
from gossip_jax.runner.trainer import loop, mean_replica
from gossip_jax.runner.trainer.data import order
from gossip_jax.runner.trainer.devices import capacity, resident
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.util import memory, shuffling
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.messages import log, redirected
from tests.runner.trainer.steps.test_steps import CASES, by_the_library
from tests.support.regression import TASK, X, assert_close, configured, set_up, trained
from tests.support.timings import untimed_metrics


@pytest.fixture(autouse=True)
def on_gpu(monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: "gpu")
    monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)


@pytest.fixture
def launches(monkeypatch):
    """The number of steps in each launch. A step seems to take `launches.seconds`."""
    found, take = SimpleNamespace(steps=[], seconds=1e-3), Compiled.take

    def counted(self, carry, *rest):
        after = take(self, carry, *rest)
        found.steps.append(after.step - carry.step)
        return after

    monkeypatch.setattr(Compiled, "take", counted)
    monkeypatch.setattr(
        "gossip_jax.runner.trainer.steps.compiled.awake_clock",
        SimpleNamespace(seconds=lambda: sum(found.steps) * found.seconds),
    )
    return found


def is_resident(setup):
    return setup.engine.resident.get(setup.batches) is not None


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("number", "name"),
    [*enumerate(["elastic_gossip", "all_reduce", "choco", "streaming_diloco", "slowmo", "push_sum"])],
)
def test_many_steps_on_resident_data_equal_the_librarys_epoch(number, name, launches, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: ("gpu", "tpu")[number % 2])
    setup = set_up(**CASES[name], backend="pmap")
    (progress, metrics), (state, losses) = trained(setup), by_the_library(setup)
    assert_close(progress.state, state)
    assert metrics.training_loss == pytest.approx(float(losses.mean()), rel=1e-5)
    assert (launches.steps, is_resident(setup)) == ([1, 8, 3], True)


@pytest.mark.slow
def test_that_comparison_notices_one_wrong_index(monkeypatch):
    indices = order.Order.places

    def planted(self, worker, steps):
        found = indices(self, worker, steps).copy()
        found[-1, 0] = found[0, 0] if worker == 2 else found[-1, 0]
        return found

    monkeypatch.setattr(order.Order, "places", planted)
    setup = set_up()
    with pytest.raises(AssertionError, match="Not equal"):
        assert_close(trained(setup).progress.state, by_the_library(setup)[0])


@pytest.mark.slow_but_one
@pytest.mark.parametrize("size", [1, 2, 1625, 1626, 70_000])
def test_the_order_of_examples_is_that_of_jax(size):
    """From 1,626 examples on, JAX sorts twice. Of 70,000 random numbers, some are equal."""
    key, workers = keys.run_key(3), [0, 2, 5]
    orders = shuffling.permutations(key, Purpose.SHUFFLE, np.array([(7, one) for one in workers]), size)
    for worker, found in zip(workers, orders, strict=True):
        expected = jax.random.permutation(keys.derive(key, Purpose.SHUFFLE, 7, worker), size)
        np.testing.assert_array_equal(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize("most", ["auto", 1000])
def test_launches_take_about_one_and_a_half_seconds_and_change_no_bit(most, launches):
    setup, found = set_up(p=0.25, steps=100, eval_every=100, steps_per_launch=most), {}
    for launches.seconds in (1e-3, 0.05, 2.0):
        launches.steps.clear()
        state = loop.train_to(setup, initial_progress(setup), 100).state
        found[launches.seconds] = [*launches.steps], jax.device_get(state)
        next(iter(setup.engine.program.steps.values()))._affordable = 1
    assert found[1e-3][0] == [1, 8, 64, 27]
    assert max(found[0.05][0]) in (29, 30)
    assert found[2.0][0] == [1] * 100
    for _, state in found.values():
        assert_close(state, found[2.0][1], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"steps_per_launch": 1}, [1] * 12),
        ({"steps_per_launch": 5}, [1, 5, 5, 1]),
        ({"LARGE": 0}, [1] * 12),
    ],
)
def test_the_setting_bounds_a_launch_and_so_does_a_large_model(
    settings, expected, launches, monkeypatch
):
    if "LARGE" in settings:
        monkeypatch.setattr(workload, "_LARGE_OPERATIONS", 0)
    setup = set_up(p=0.25, **{name: value for name, value in settings.items() if name.islower()})
    assert_close(trained(setup).progress.state, by_the_library(setup)[0])
    assert (launches.steps, is_resident(setup)) == (expected, len(expected) < 12)


def test_a_convolution_counts_its_multiplications():
    def is_large(side):
        images, filters = (
            jax.ShapeDtypeStruct(one, "f") for one in ((32, 512, side, side), (512, 512, 3, 3))
        )
        traced = jax.make_jaxpr(lambda *both: jax.lax.conv(*both, (1, 1), "SAME"))(images, filters)
        return workload.of(traced.jaxpr, 0).is_large

    assert [is_large(32), is_large(64)] == [False, True]


@pytest.mark.slow
def test_a_run_that_is_stopped_within_a_launch_resumes_bit_exactly(
    launches, monkeypatch, tmp_path, capsys
):
    config = configured(p=0.25, steps=40, eval_every=20, backend="pmap")
    whole = runner.train(TASK, config.replace(out=tmp_path / "whole"))
    launches.steps.clear()
    with monkeypatch.context() as patched:
        arrived = property(lambda _: signal.SIGTERM if sum(launches.steps) >= 3 else None)
        patched.setattr(Interrupts, "received", arrived)
        with pytest.raises(KeyboardInterrupt):
            runner.train(TASK, config.replace(out=tmp_path / "run"))
    resumed = runner.train(TASK, runner.Config(resume=tmp_path / "run", steps_per_launch=7))
    assert "resumed at step 9 of 40" in capsys.readouterr().out
    assert launches.steps == [1, 8, 1, 7, 3, 7, 7, 6]
    assert_close(runner.load_model(resumed), runner.load_model(whole), 0)
    assert untimed_metrics(resumed.path) == untimed_metrics(whole.path)
    assert json.loads((resumed.path / "config.json").read_text())["steps_per_launch"] == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"shards": "dirichlet_unequal"},
        {"steps": 30, "eval_every": 20},
        {"backend": "shard_map", "workers": 16, "batch_size": 32},
        {"protocol": "all_reduce", "SEEDS": 2},
    ],
)
def test_resident_images_of_any_shards_equal_those_that_are_sent(settings):
    images = {"pixels": X.reshape(-1, 2, 3), "label": (X[:, 0] > 0).astype(int)}
    task = dataclasses.replace(
        TASK,
        data=Dataset(images, jax.tree.map(lambda leaf: leaf[:10], images)),
        loss=lambda params, batch, key: TASK.loss(params, batch["pixels"].reshape(-1, 6), key),
        score=lambda params, batch: TASK.score(params, batch["pixels"].reshape(-1, 6)),
        labels=lambda batch: batch["label"],
    )
    given, found = {name: value for name, value in settings.items() if name.islower()}, []
    for steps in ("auto", 1):
        seeds = range(settings.get("SEEDS", 1))
        setups = [set_up(task, **given, seed=seed, steps_per_launch=steps) for seed in seeds]
        group = RunGroup(setups)
        *_, last = loop.epochs(group, [*map(initial_progress, setups)])
        found.append([(progress.state, metrics.scores) for progress, metrics in last])
        assert (group.engine.resident.get(*(one.batches for one in setups)) is None) == (steps == 1)
    assert_close(*found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "protocol"), [*itertools.product(("pmap", "vmap"), ("all_reduce", "elastic_gossip"))]
)
def test_an_epoch_fetches_only_scores_and_sends_no_examples(backend, protocol, monkeypatch):
    task = dataclasses.replace(
        TASK,
        init=lambda key: (TASK.init(key) | {"wide": jnp.ones(5000)}, jnp.ones(5000)),
        loss=lambda params, batch, state: (TASK.score(params, batch)["loss"], state + batch.mean()),
        data=Dataset(X, X, validation=np.tile(X, (10, 1))[:-1]),
        eval_batch_size=100,
    )
    setup, sizes = set_up(task, protocol=protocol, backend=backend, epochs=2), []
    epochs = loop.epochs_of_one(setup, initial_progress(setup))
    next(epochs)
    kind, device_put = type(jnp.zeros(1)), jax.device_put

    def put(tree, *rest):
        sizes.extend(one.size for one in jax.tree.leaves(tree) if isinstance(one, np.ndarray))
        return device_put(tree, *rest)

    with monkeypatch.context() as patched:
        value = kind._value
        patched.setattr(kind, "_value", property(lambda one: sizes.append(one.size) or value.fget(one)))
        patched.setattr(jax, "device_put", put)
        patched.setattr(np, "broadcast_to", _noting(np.broadcast_to, sizes))
        progress, metrics = next(epochs)
    assert 0 < max(sizes) < 600  # the rounds of 128 steps
    params = jax.device_get(progress.state.params)
    rows = [state.params for state in states.to_host(setup.engine, progress.state).values()]
    rows.append(jax.tree.map(lambda x: x.mean(axis=0), params))
    expected = [float(TASK.score(one, setup.validation)["loss"]) for one in rows]
    found = [*metrics.worker_scores["loss"], metrics.scores["validation_loss_aggregate"]]
    assert found == pytest.approx(expected, rel=1e-5)
    assert (metrics.consensus_distance == 0) == (protocol == "all_reduce")


def _noting(function, sizes):
    return lambda array, *rest: sizes.append(np.size(array)) or function(array, *rest)


@pytest.mark.slow
def test_replicas_are_equal_only_if_all_active_ones_are_finite_and_the_same():
    setup = set_up(backend="pmap")
    start = initial_progress(setup)

    def equals(value, row, isolated):
        state = jax.device_get(start.state)
        state.params["w"] = state.params["w"].copy()
        state.params["w"][row, 3] = value
        progress = start._replace(
            state=setup.engine.program.placement.scatter(state), isolated=isolated
        )
        return mean_replica.of(setup, progress).equals

    assert equals(1.0, 0, {}) == (0, 1, 2, 3)
    assert equals(np.nan, 0, {0: 1}) == (1, 2, 3)
    assert equals(1 + 2**-23, 3, {}) == equals(np.inf, slice(None), {}) == ()


@pytest.mark.slow
def test_data_that_does_not_fit_beside_the_run_is_sent_with_the_same_result(monkeypatch):
    """The shards take 2.4 MB, the validation set 0.24 MB, and a step's activations about 4 MB."""
    data = np.tile(X, (1000, 1))
    task = dataclasses.replace(
        TASK,
        data=Dataset(data, X, validation=data[:10_000]),
        loss=lambda params, batch: jnp.sort(batch @ params["w"][:, None] * jnp.ones((1, 10**5))).mean(),
        eval_batch_size=100,
    )

    def run(limit, steps_per_launch="auto"):
        monkeypatch.setattr(memory, "host_limit", lambda: limit)
        setup = set_up(task, steps=3, eval_every=3, steps_per_launch=steps_per_launch)
        progress, metrics = trained(setup)
        assert sum(setup.engine.program.memory[0]) <= limit
        kept = is_resident(setup), setup.engine.resident.get(setup.validation) is not None
        return kept, sum(setup.engine.program.memory[0]), (progress.state, metrics.scores)

    kept, needed, expected = run(10**9)
    assert kept == (True, True)
    _, least, _ = run(10**9, steps_per_launch=1)
    for limit, is_kept in ((needed - 1, True), (least + 10_000, False)):
        kept, _, found = run(limit)
        assert kept == (False, is_kept)
        assert_close(found, expected)


def test_a_device_without_a_limit_keeps_only_small_data():
    assert [resident.fits(size, np.inf) for size in (2**30, 2**31)] == [True, False]
    assert capacity.free(set_up().engine.program.local, capacity.Host(100, 1000), 200) == 700


@pytest.mark.slow
def test_a_setting_that_cannot_take_effect_is_named():
    said, setup = [], set_up(protocol="local_sgd", shares=(2, 1, 1, 1), steps_per_launch=4)
    with redirected(log, said.append):
        Loop(RunGroup([setup])).prepare([initial_progress(setup)])
    assert said[0].startswith("warning: --steps-per-launch 4 has no effect, since --balance")


@pytest.mark.parametrize("value", [0, -1, 2.5, True, "all", 2**31])
def test_a_bad_number_of_steps_is_refused(value):
    with pytest.raises(ValueError, match="--steps-per-launch must be auto, or a whole number"):
        resolve(runner.Config(steps_per_launch=value))
