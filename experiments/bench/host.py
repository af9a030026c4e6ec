"""What a step of the thesis's rows costs the host, which no accelerator can undercut.

The model has the thesis's number of arrays, and the data its shapes, but there is almost no arithmetic.
The trainer takes its path for GPUs, also if CPU devices stand in. The baseline is plain JAX: one
`lax.scan` an epoch, with the data on the devices.
"""

import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Literal, NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from gossip_jax import functional, runner
from gossip_jax._base import axis
from gossip_jax.runner.trainer.steps import workload

_BATCH, _EPOCHS, _P, _MOMENTUM = 128, 7, 1 / 32, 0.9


class Model(NamedTuple):
    """The sizes of a row of the thesis."""

    shape: tuple[int, int, int]  # of an image
    train: int
    validation: int
    arrays: int


MODELS = {
    "mnist": Model((28, 28, 1), 51_200, 8_800, arrays=8),
    "cifar10": Model((32, 32, 3), 44_800, 5_200, arrays=62),
}


class Row(NamedTuple):
    """Seconds of a step, with its share of the validation: medians over the repeats."""

    dataset: str
    workers: int
    single: float  # the trainer with --steps-per-launch 1
    trainer: float
    scan: float
    over_scan: float  # the trainer's ratio to the scan of the same repeat


def measure(dataset: str, num_workers: int, repeats: int) -> Row:
    """Runs the three programs in turn, each for some epochs."""
    model, random = MODELS[dataset], np.random.default_rng(0)
    sizes = model.train - model.train % num_workers, model.validation
    train, held_out = (random.integers(256, size=(n, *model.shape), dtype=np.uint8) for n in sizes)
    batch_size = max(_BATCH // num_workers, 1) * num_workers

    def init(key: Array) -> list[Array]:
        return [jnp.full(4, 0.01 * index) for index in range(model.arrays)]

    data = runner.Dataset(train, held_out, validation=held_out)
    task = runner.Task(data=data, init=init, loss=_loss)
    config = runner.Config(workers=num_workers, batch_size=batch_size, backend="pmap")

    def seconds(times: list[float]) -> float:
        return float(np.median(np.diff(times)[1:])) / (len(train) // batch_size)

    found = [
        (
            seconds(_trainer(task, config, 1)),
            seconds(_trainer(task, config, "auto")),
            seconds(_scan(init, train, held_out, num_workers, batch_size)),
        )
        for _ in range(repeats)
    ]
    ratio = statistics.median(trainer / scan for _, trainer, scan in found)
    single, trainer, scan = map(statistics.median, zip(*found, strict=True))
    return Row(dataset, num_workers, single, trainer, scan, ratio)


def _loss(params: list[Array], images: Array) -> Array:
    mean = sum(params[1:], start=params[0]) / len(params)
    return jnp.mean((images[:, 0, :4, 0] / 255 - mean[None]) ** 2)


def _trainer(task: runner.Task, config: runner.Config, steps: int | Literal["auto"]) -> list[float]:
    """Returns the time at which each epoch ended."""
    times, platform = list[float](), axis._platform().replace("cpu", "gpu")
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(axis, "_platform", return_value=platform),
        mock.patch.object(workload, "_LIGHT_STATE", 0),  # the real models are not light
    ):
        config = config.replace(
            p=_P, momentum=_MOMENTUM, epochs=_EPOCHS, steps_per_launch=steps, out=folder, cache=False
        )
        runner.train(task, config, callback=lambda _: times.append(time.perf_counter()), quiet=True)
    return times


def _scan(
    init: Callable[[Array], PyTree], train: np.ndarray, held_out: np.ndarray, workers: int, batch: int
) -> list[float]:
    """Like `_trainer`."""
    optimizer, steps = optax.sgd(0.001, _MOMENTUM, nesterov=True), len(train) // batch

    def epoch(state: PyTree, shard: Array, order: Array, rounds: PyTree) -> PyTree:
        def step(state: PyTree, inputs: PyTree) -> tuple[PyTree, None]:
            (params, opt_state), (indices, (peer, active)) = state, inputs
            updates, opt_state = optimizer.update(jax.grad(_loss)(params, shard[indices]), opt_state)
            params = functional.elastic_exchange(params, peer, active, 0.5)
            return (optax.apply_updates(params, updates), opt_state), None

        return jax.lax.scan(step, state, (order, rounds))[0]

    def validate(params: PyTree, images: Array) -> tuple[Array, Array]:
        return _loss(params, images), _loss(jax.lax.pmean(params, "workers"), images)

    def draw(step: Array) -> PyTree:
        return functional.draw_peers(jax.random.fold_in(jax.random.key(0), step), workers, _P)

    params, place = jax.pmap(init)(jnp.arange(workers)), jax.pmap(lambda rows: rows)
    state, shards = (
        (params, jax.pmap(optimizer.init)(params)),
        train.reshape(workers, -1, *train.shape[1:]),
    )
    places = np.tile(np.arange(shards.shape[1], dtype=np.int32), (workers, 1))
    shards, validation = place(shards), place(np.stack([held_out] * workers))
    all_epochs = jax.pmap(epoch, "workers", in_axes=(0, 0, 0, None), donate_argnums=0)
    all_scores, all_rounds = jax.pmap(validate, "workers"), jax.jit(jax.vmap(draw))
    random, times = np.random.default_rng(0), list[float]()
    for number in range(_EPOCHS):
        order = random.permuted(places, axis=1)[:, : steps * batch // workers].reshape(
            workers, steps, -1
        )
        rounds = jax.device_get(all_rounds(number * steps + jnp.arange(steps)))
        state = all_epochs(state, shards, order, rounds)
        jax.device_get(all_scores(state[0], validation))
        times.append(time.perf_counter())
    return times
