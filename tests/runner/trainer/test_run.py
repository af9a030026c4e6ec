"""Whole runs on digits: reproducible, equal on all backends, and driven by their settings."""

import dataclasses
import functools
import json
import threading
from typing import Any, get_args

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from experiments import tables
from gossip_jax.protocols import SPECS
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.config import Config, ProtocolName, resolve
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.tasks.images.classification import classification
from gossip_jax.runner.tasks.images.models import MLP
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.update.optimizer import make_optimizer
from tests.support.fabricated import accuracy_of
from tests.support.trainer import set_up, shards_of

SMALL = Config(width=16, epochs=2, backend="vmap")
pytestmark = pytest.mark.usefixtures("compiled_once", "shallow_mlp")


@pytest.fixture(scope="module")
def digits():
    return datasets.load("digits")


def finish(config: Config, dataset) -> tuple[Result, list[EpochMetrics]]:
    """A finished run, cached by its settings."""
    assert dataset is not None
    return finish_once(config)


def workers(result: Result) -> list[float]:
    return result.scores["worker_accuracy"]


@functools.cache
def finish_once(config: Config) -> tuple[Result, list[EpochMetrics]]:
    setup = set_up(config, datasets.load("digits"))
    start = progress = initial_progress(setup)
    metrics = []
    for progress, epoch in loop.epochs_of_one(setup, start):  # noqa: B007
        metrics.append(epoch)
    return evaluation.result(setup, progress), metrics


def test_the_command_line_offers_every_protocol_of_the_library():
    factories = "gossip_jax.protocols."
    exported = {
        name
        for name in gj.__all__
        if getattr(getattr(gj, name), "__module__", "").startswith(factories)
    }
    assert set(SPECS) == set(get_args(ProtocolName)) == {name for name in exported if name.islower()}


@pytest.mark.slow
def test_the_mlp_has_the_parameter_count_and_initialisation_of_the_thesis():
    params = MLP(num_classes=10).init(jax.random.key(0), jnp.zeros((1, 28, 28, 1)), train=False)[
        "params"
    ]
    leaves = jax.tree.leaves(params)
    assert sum(leaf.size for leaf in leaves) == 2_913_290  # as in the thesis
    for layer in params.values():
        fan_in = layer["kernel"].shape[0]
        kernel, bias = np.asarray(layer["kernel"]), np.asarray(layer["bias"])
        # He-normal: standard deviation √(2 / fan-in), and normal, so that some lie beyond 3 of it.
        np.testing.assert_allclose(kernel.std(), (2 / fan_in) ** 0.5, rtol=0.03)
        assert np.abs(kernel).max() > 3 * (2 / fan_in) ** 0.5
        assert np.abs(bias).max() <= fan_in**-0.5
    hidden_bias = np.asarray(params["Dense_1"]["bias"]) * 1024**0.5
    np.testing.assert_allclose(hidden_bias.std(), 3**-0.5, rtol=0.05)  # of uniform(±1)


@pytest.mark.slow
def test_dropout_works_in_training_only():
    model = MLP(num_classes=10, width=64)
    images = jnp.ones((2, 8, 8, 1))
    variables = model.init(jax.random.key(0), images, train=False)

    def trained(seed) -> Any:
        return model.apply(variables, images, train=True, rngs={"dropout": jax.random.key(seed)})

    assert not np.array_equal(trained(0), trained(1))
    np.testing.assert_array_equal(trained(0), trained(0))
    scored: Any = model.apply(variables, images, train=False)
    np.testing.assert_array_equal(scored[0], scored[1])


@pytest.mark.slow
def test_a_run_is_the_same_on_every_backend(digits):
    config = dataclasses.replace(SMALL, p=0.25, period=2)
    results = [
        finish(dataclasses.replace(config, backend=backend), digits) for backend in ("vmap", "pmap")
    ]
    (first, first_metrics), *others = results
    for result, metrics in others:
        assert result.exchanges == first.exchanges
        assert result.bytes_sent_per_worker == first.bytes_sent_per_worker
        # Replicas are equal to rounding; of 360 images, an accuracy may then differ by one.
        np.testing.assert_allclose(workers(result), workers(first), atol=1.5 / 360)
        aggregate, first_aggregate = (of.scores["aggregate_accuracy"] for of in (result, first))
        np.testing.assert_allclose(aggregate, first_aggregate, atol=1.5 / 360)
        np.testing.assert_allclose(
            result.consensus_distance, first.consensus_distance, rtol=1e-3, atol=1e-5
        )
        losses = [[epoch.training_loss for epoch in m] for m in (metrics, first_metrics)]
        np.testing.assert_allclose(*losses, rtol=1e-4)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run_and_another_seed_another():
    (first, again, other) = (
        finish_once.__wrapped__(dataclasses.replace(SMALL, seed=seed))[1] for seed in (0, 0, 1)
    )
    losses = [[epoch.training_loss for epoch in metrics] for metrics in (first, again, other)]
    assert losses[0] == losses[1] != losses[2]


@pytest.mark.slow
def test_replicas_agree_under_all_reduce_and_drift_without_communication(digits):
    together, _ = finish(dataclasses.replace(SMALL, protocol="all_reduce"), digits)
    apart, _ = finish(dataclasses.replace(SMALL, protocol="no_communication"), digits)
    assert together.consensus_distance < 1e-5 < 0.1 < apart.consensus_distance
    assert len(set(workers(together))) == 1
    scores = together.scores
    assert scores["rank0_accuracy"] == scores["worker_accuracy"][0] == scores["aggregate_accuracy"]


@pytest.mark.slow
def test_the_bytes_of_a_run_follow_from_its_rounds_and_add_up(digits):
    config = dataclasses.replace(SMALL, p=0.5, epochs=3)
    result, metrics = finish(config, digits)
    size = 4 * ((64 + 1) * 16 + (16 + 1) * 10)  # bytes of the MLP on 64 pixels
    assert result.bytes_sent_per_worker == result.exchanges * 2 / 4 * size
    assert result.updates == 3 * (1200 // 128)
    assert [epoch.updates for epoch in metrics] == [9, 18, 27]
    assert metrics[-1].bytes_sent_per_worker == result.bytes_sent_per_worker
    all_reduce, _ = finish(dataclasses.replace(config, protocol="all_reduce"), digits)
    assert all_reduce.bytes_sent_per_worker == 27 * 2 * 3 / 4 * size
    assert all_reduce.share_of_all_reduce_bytes == 1
    assert (
        result.share_of_all_reduce_bytes
        == result.bytes_sent_per_worker / all_reduce.bytes_sent_per_worker
    )


def test_a_run_directory_contains_only_valid_json_numbers(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    directory.make()
    nan = float("nan")
    figures = Result(
        accuracy_of([nan, 0.5], nan),
        float("inf"),
        1,
        2.0,
        0.5,
        3,
        4.0,
    )
    directory.write_result(Record(Config().settings(), figures, (), []))
    result = json.loads((tmp_path / "run" / "result.json").read_text(encoding="utf-8"))["result"]
    assert result["rank0_accuracy"] is None
    assert result["worker_accuracy"] == [None, 0.5]
    assert result["consensus_distance"] is None
    assert not list((tmp_path / "run").glob("*.partial"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("falls", "expected"),
    [
        ({"halve_after": (1, 3)}, [1, 1, 0.5, 0.5, 0.5, 0.5, 0.25, 0.25]),
        ({"tenth_after": (2,), "halve_after": (2, 3)}, [1, 1, 1, 1, 0.05, 0.05, 0.025, 0.025]),
    ],
)
def test_the_learning_rate_decays_after_the_given_epochs(falls, expected):
    config = resolve(
        dataclasses.replace(
            SMALL, protocol="no_communication", learning_rate=1.0, momentum=0.0, **falls
        )
    )
    with jax.numpy_dtype_promotion("standard"):  # which optax's schedule needs
        optimizer = make_optimizer(config, config.traced, updates_per_epoch=2)
        params = jnp.zeros(())
        state, steps = optimizer.init(params), []
        for update in range(1, 4 * 2 + 1):
            if update == 2:  # this worker skipped a step, so its optimizer is one behind
                steps.append(steps[-1])
                continue
            round = gj.Round([-1], step=update)
            updates, state = optimizer.update(jnp.ones(()), state, params, round=round)
            steps.append(-float(jnp.asarray(updates)))
    np.testing.assert_allclose(steps, expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("label", "workers"), [("DP-resnet-0.1", 4), ("QG-0.1", 2)])
def test_the_gpu_table_runs_scaled_down_on_a_cpu(label, workers, digits):
    """Its own rows, on CIFAR-10-sized images: two steps of both models, each worker separately."""
    ((row,),) = (tables.load("cifar_ring16").select([label]),)
    rng = np.random.default_rng(0)
    examples = [
        data.Examples(rng.integers(0, 256, (n, 32, 32, 3), np.uint8), np.arange(n, dtype=np.int32) % 10)
        for n in (6 * workers, 20)
    ]
    images = dataclasses.replace(
        digits, train=examples[0], test=examples[1], mean=(0.5,) * 3, std=(0.2,) * 3
    )
    config = dataclasses.replace(
        row.run(seed=0),
        workers=workers,
        batch_size=2 * workers,
        validation_examples=2 * workers,
        epochs=1,
    )
    with jax.numpy_dtype_promotion("standard"):  # which optax's schedule needs
        setup = set_up(dataclasses.replace(config, backend="vmap"), images)
        ((progress, metrics),) = loop.epochs_of_one(setup, initial_progress(setup))
        assert metrics is not None
        assert metrics.updates == 2
        assert 0 < evaluation.result(setup, progress).consensus_distance < np.inf


class Linear(nn.Module):
    """Without dropout, so that augmentation is the only source of randomness."""

    @nn.compact
    def __call__(self, images, train):
        return nn.Dense(10)(images.reshape(images.shape[0], -1))


@pytest.mark.parametrize("augment", [False, True])
@pytest.mark.slow
def test_augmentation_applies_to_training_and_not_to_evaluation(augment, digits):
    task = classification(Linear(), digits, augment)
    params, model_state = task.init(jax.random.key(0))
    batch = jax.tree.map(lambda leaf: jnp.asarray(leaf[:64]), digits.train)
    losses = {float(task.loss(params, model_state, batch, jax.random.key(s))[0]) for s in range(3)}
    assert len(losses) == (3 if augment else 1)
    plain = classification(Linear(), digits)
    assert task.score(params, model_state, batch) == plain.score(params, model_state, batch)


def test_training_on_a_subset_uses_the_given_number_of_examples(digits):
    setup = set_up(dataclasses.replace(SMALL, train_examples=256), digits)
    whole = set_up(SMALL, digits)
    assert shards_of(setup).image.shape[:2] == (4, 64)
    np.testing.assert_array_equal(
        shards_of(setup).label.reshape(-1), np.asarray(shards_of(whole).label).reshape(-1)[:256]
    )
    with pytest.raises(ValueError, match="1200 examples to train on; got --train-examples 1204"):
        set_up(dataclasses.replace(SMALL, train_examples=1204), digits)


@pytest.mark.slow
def test_validation_runs_at_its_interval_and_after_the_last_epoch(digits):
    config = dataclasses.replace(SMALL, epochs=5, validate_every=2)
    setup = set_up(config, digits)._replace(test=None)  # the test set is unused before the end
    metrics = [metrics for _, metrics in loop.epochs_of_one(setup, initial_progress(setup))]
    assert [one and one.epoch for one in metrics] == [None, 2, None, 4, 5]


def test_a_remainder_of_fewer_examples_than_workers_is_dropped(digits):
    setup = set_up(SMALL.replace(workers=7, batch_size=7), digits)
    assert shards_of(setup).label.shape == (7, 1200 // 7)


@pytest.mark.slow
def test_the_next_batches_are_read_during_an_epoch_and_their_error_waits_for_its_own():
    calls = []

    class Failing:
        def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
            calls.append((first_step, threading.current_thread()))
            if first_step > 4:
                raise OSError("gone")
            return np.ones((num_steps, batch_size), np.float32)

    task = Task(
        data=Dataset(Failing(), np.ones(2, np.float32)),
        init=lambda key: np.float32(0),
        loss=lambda x, batch: ((x - batch) ** 2).mean(),
    )
    config = Config(task="task", task_object=task, workers=2, steps=6, eval_every=2, backend="vmap")
    setup = set_up(config, dataset := resolve(config).load(), Programs(dataset))
    epochs = loop.epochs_of_one(setup, initial_progress(setup))
    next(epochs)
    assert {thread for _, thread in calls} == {threading.current_thread()}
    assert next(epochs).progress.epoch == 2
    assert [step for step, _ in calls].count(3) == 2  # once for each worker
    with pytest.raises(ValueError, match="gone"):
        next(epochs)
