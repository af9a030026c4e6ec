"""All-reduce holds one model on each device, and trains as it does with a replica for each worker."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.storage import states
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from tests.support.regression import TASK, X, assert_close, configured, error, set_up, trained

MASK = (np.arange(len(X)) % 3 == 0).astype(np.float32)  # many batches of two have no unit


def masked_loss(params, batch, state, key, step):
    inputs, mask = batch
    predictions = (inputs - state["mean"][None]) @ params["w"] + params["b"]
    errors = (predictions + jax.random.uniform(key) / (1 + step.astype(float)) - inputs[:, 0]) ** 2
    new_state = {"mean": 0.9 * state["mean"] + 0.1 * inputs.mean(axis=0), "last": inputs[0]}
    return jnp.sum(mask * errors) / mask.sum(), new_state, {"largest": errors.max()}


WITH_STATE = Task(
    data=Dataset((X, MASK), (X[:9], MASK[:9]), validation=(X[9:18], MASK[9:18])),
    init=lambda key: (TASK.init(key), {"mean": jnp.zeros(6), "last": jnp.zeros(6)}),
    loss=masked_loss,
    score=lambda params, batch, state: {"loss": error(params, batch[0] - state["last"][None])},
    count=lambda batch: batch[1].sum(),
    defaults={"learning_rate": 0.01},
    eval_batch_size=9,
)
COUNTED = dataclasses.replace(
    WITH_STATE,
    loss=lambda params, batch, state, key, step: masked_loss(
        params, batch, {"mean": jnp.zeros(6)}, key, step
    ),
)
BY_THE_LOSS = dataclasses.replace(TASK, defaults={}, optimizer=optax.polyak_sgd(max_learning_rate=0.01))


@pytest.fixture(autouse=True)
def standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # which optax needs
        yield


@jax.custom_vjp
def with_clipped_gradient(x):
    return x


with_clipped_gradient.defvjp(lambda x: (x, None), lambda _, grad: (jnp.clip(grad, -0.1, 0.1),))


def clipping_loss(params, batch):
    return error(jax.tree.map(with_clipped_gradient, params), batch)


@pytest.mark.slow_but_one
@pytest.mark.every_platform
@pytest.mark.parametrize(
    ("task", "settings", "is_heavy"),
    [
        (TASK, {"optimizer": "adam"}, False),
        (WITH_STATE, {"share_statistics": True}, False),
        (WITH_STATE, {"share_statistics": False}, True),
        (COUNTED, {"accumulate": 2}, True),
        (COUNTED, {"accumulate": 2, "workers": 16, "batch_size": 32, "backend": "auto"}, False),
        (BY_THE_LOSS, {"workers": 16, "batch_size": 16, "backend": "auto"}, True),
    ],
)
def test_one_model_ends_where_separate_replicas_do(task, settings, is_heavy, monkeypatch):
    if is_heavy:
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
    setup = set_up(task, protocol="all_reduce", **settings)
    progress, metrics = trained(setup)
    monkeypatch.setattr(Program, "can_hold_one_model", lambda *_: False)
    separate = set_up(task, protocol="all_reduce", **settings)
    expected, expected_metrics = trained(separate)

    assert setup.engine.program.step.holds_one_model
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(progress.state))
    assert_close(
        states.to_host(setup.engine, progress.state), states.to_host(separate.engine, expected.state)
    )
    for name in ("training_loss", "scores", "worker_scores", "worker_training_loss", "measurements"):
        assert_close(getattr(metrics, name), getattr(expected_metrics, name))
    assert metrics.bytes_sent_per_worker == expected_metrics.bytes_sent_per_worker


def test_128_workers_hold_one_copy_of_the_parameters_and_of_adams_state():
    task = dataclasses.replace(TASK, data=Dataset(np.tile(X, (4, 1)), X[:4], validation=X[4:8]))
    setup = set_up(task, protocol="all_reduce", optimizer="adam", workers=128, batch_size=128)
    state = trained(setup).progress.state
    assert {len(leaf) for leaf in jax.tree.leaves((state.params, state.opt_state))} == {1}
    for _, stored in states.local_leaves(setup.engine, state):
        assert len(stored) == 128
        assert stored.strides[0] == 0


def test_the_checkpoint_of_one_model_does_not_grow_with_the_workers(tmp_path):
    def stored_bytes(workers):
        out = tmp_path / str(workers)
        config = configured(protocol="all_reduce", workers=workers, batch_size=16, epochs=1, out=out)
        runner.train(TASK, config, quiet=True)
        assert_close(runner.load_model(out, worker=workers - 1), runner.load_model(out))
        return (out / "checkpoints/1/arrays.bin").stat().st_size

    assert stored_bytes(16) == stored_bytes(2)


def test_the_memory_check_counts_one_model_for_a_checkpoint():
    task = dataclasses.replace(TASK, data=Dataset(np.tile(X, (4, 1)), X[:4], validation=X[4:8]))
    engine = set_up(task, protocol="all_reduce", workers=128, batch_size=128).engine
    assert engine.host.needed == capacity.num_bytes(engine.worker_state)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("parts", "settings"),
    [
        ({}, {"wire_dtype": "bfloat16"}),
        ({}, {"layer_metrics": True}),
        ({"loss": clipping_loss}, {}),
        ({"defaults": {}, "optimizer": optax.MultiSteps(optax.sgd(0.01), 2)}, {}),
    ],
)
def test_what_reads_a_single_workers_gradient_keeps_separate_replicas(parts, settings):
    setup = set_up(dataclasses.replace(TASK, **parts), protocol="all_reduce", **settings)
    assert len(initial_progress(setup).state.params["w"]) == 4


@pytest.mark.slow
def test_a_run_continues_and_branches_between_one_model_and_a_device_for_each_worker(tmp_path):
    def train(out, **settings):
        config = configured(
            protocol="all_reduce", share_statistics=True, out=tmp_path / out, **settings
        )
        return runner.train(WITH_STATE, config, quiet=True)

    def model(out):
        return runner.load_model(tmp_path / out, worker=3)

    train("moved", epochs=1, backend="pmap")
    train("moved", epochs=2, backend="vmap", if_exists="resume")
    train("moved", epochs=3, backend="pmap", if_exists="resume")
    train("straight", epochs=3)
    assert_close(model("moved"), model("straight"))
    for backend in ("vmap", "pmap"):
        train(backend, backend=backend, init_from=tmp_path / "straight")
    assert_close(model("vmap"), model("pmap"))
