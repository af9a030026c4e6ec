"""Compares the trainer's own programs with NumPy, and also the kernels that need cuBLAS and cuDNN.

The checked runs have a quadratic loss, under which each array of parameters stays a multiple of a fixed
array, its pattern. So NumPy needs to track only one factor for each worker.
"""

import enum
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax._base import axis, keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training import training
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress, set_up

KERNELS = ("matrix product", "convolution")
KERNEL_TOLERANCE = 0.02  # relative to the largest entry; bfloat16 has 8 significant bits
PROTOCOLS = ("elastic_gossip", "all_reduce", "diloco")
TOLERANCE = 1e-5  # the largest absolute error, for parameters of about 1

_STEPS = 6
_TIMED_STEPS = 128
_BATCH = 2  # examples for each worker
_LEARNING_RATE = 0.25
_MOMENTUM = 0.5
_LARGE_STATE = 2**20  # numbers in a model state, which make a step heavy and are never sent
_OPTIONS = {
    "elastic_gossip": {"p": 0.75, "period": 2, "alpha": 0.25},
    "all_reduce": {},
    "diloco": {"period": 3, "outer_learning_rate": 0.75, "outer_momentum": 0.0},
}
# Small arrays are joined into one message, and large ones sent alone. From 65,536 parameters on, a
# step is updated in place, and from a few MB on, in parts; those would take long on a slow link.
_SIZES = (7, 33, 33_000, 33_000)
_SIZES_ON_ONE_HOST = (7, 33, 600_000, 600_000)


class Steps(enum.Enum):
    """The kinds of step that are checked. Each compiles to different programs."""

    SINGLE = "one step a launch"
    MANY = "many steps a launch"
    LIGHT = "a small model"


def difference(
    protocol: str, num_workers: int, steps: Steps, processes: ProcessGroup = SINGLE_PROCESS
) -> float:
    """Returns the largest error of a parameter of this process's workers; NaN if one is NaN.

    With many steps a launch, the examples stay on the devices, and the validation is checked too. All
    processes call it.
    """
    settings = {"protocol": protocol, **_OPTIONS[protocol], "workers": num_workers}
    sizes = _SIZES if steps is Steps.LIGHT or processes.size > 1 else _SIZES_ON_ONE_HOST
    patterns = [np.sin(np.arange(size, dtype=np.float32)) for size in sizes]
    setup = _set_up(patterns, steps, _STEPS, settings, processes)
    factors = _train_in_numpy(setup)
    errors: list[float] = []
    if steps is Steps.MANY:
        ((progress, metrics),) = loop.epochs_of_one(setup, initial_progress(setup))
        assert metrics is not None
        assert metrics.worker_scores is not None
        scores = [*metrics.worker_scores["loss"], metrics.scores["validation_loss_aggregate"]]
        # A score is the parameter params[0][1] times the mean target; see `score` in `_set_up`.
        expected = (
            np.append(factors, factors.mean()) * patterns[0][1] * _target(setup.validation).mean()
        )
        errors.append(np.abs(scores - expected).max())
    else:
        progress = loop.train_to(setup, initial_progress(setup), _STEPS)
    # Each device's part of the parameters is read separately. Gathering the parts would rely on the
    # collectives, which are under test.
    errors += [
        np.abs(np.asarray(shard.data) - np.outer(factors, pattern)[shard.index]).max()
        for leaf, pattern in zip(progress.state.params, patterns, strict=True)
        for shard in leaf.addressable_shards
    ]
    return float(np.max(errors))


def seconds_per_step(num_workers: int, steps: Steps) -> float:
    """Times Elastic Gossip with p = 1/32, in the second of two epochs."""
    settings = {"p": 1 / 32, "workers": num_workers, "epochs": 2}
    setup = _set_up(
        [np.ones(size, np.float32) for size in _SIZES], steps, _TIMED_STEPS, settings, SINGLE_PROCESS
    )
    after_first_epoch = loop.train_to(setup, initial_progress(setup), _TIMED_STEPS)
    return (
        loop.train_to(setup, after_first_epoch, 2 * _TIMED_STEPS).seconds - after_first_epoch.seconds
    ) / _TIMED_STEPS


def _set_up(
    patterns: list[np.ndarray],
    steps: Steps,
    length: int,
    settings: dict[str, Any],
    processes: ProcessGroup,
) -> RunSpec:
    """Returns a run with epochs of `length` steps, whose parameters stay multiples of the patterns."""

    def init(key: Array) -> tuple[list[Array], Array]:
        params = [jnp.zeros(pattern.shape, jnp.float32) for pattern in patterns]
        return params, jnp.zeros(1 if steps is Steps.LIGHT else _LARGE_STATE, jnp.float32)

    def loss(params: list[Array], batch: Array, state: Array) -> tuple[Array, Array]:
        """Returns a loss whose gradient is params - target * pattern, for the batch's mean target."""
        target = _target(batch).mean()
        errors = jax.tree.map(lambda leaf, pattern: leaf - target * pattern, params, patterns)
        return optax.tree.norm(errors, squared=True) / 2, state

    def score(params: list[Array], batch: Array) -> dict[str, Array]:
        """Returns a number that depends on one parameter and on the batch, and is easy to predict."""
        return {"loss": params[0][1] * _target(batch).mean()}

    batch_size = _BATCH * settings["workers"]
    random = np.random.default_rng(0)
    train = random.random((length * batch_size, 2, 3), np.float32)
    held_out = random.random((5, 2, 3), np.float32)
    data = Dataset(train, held_out, validation=held_out)
    task = Task(data=data, init=init, loss=loss, score=score, eval_batch_size=2)
    if steps is Steps.SINGLE:
        steps_per_launch = 1
    elif steps is Steps.LIGHT or (processes.size == 1 and not axis.is_on_cpu()):
        steps_per_launch = "auto"
    else:
        steps_per_launch = max(length - 2, 2)
    settings = {"epochs": 1, **settings}
    config = Config(
        task=task.name,
        task_object=task,
        batch_size=batch_size,
        learning_rate=_LEARNING_RATE,
        momentum=_MOMENTUM,
        steps_per_launch=steps_per_launch,
        **settings,
    )
    resolved = resolve(config)
    return set_up(resolved, resolved.load(), processes=processes)


def _target[Examples: (Array, np.ndarray)](examples: Examples) -> Examples:
    """Returns the entry of each example that serves as its target: [N] for examples [N, 2, 3]."""
    return examples[:, 1, 0]


def _train_in_numpy(setup: RunSpec) -> np.ndarray:
    """Repeats the run's first epoch, and returns each worker's factor of the patterns: [W].

    All updates are linear, so one number for each worker stands for its parameters.
    """
    config = setup.config
    targets: list[np.ndarray] = []  # [W, steps]: the mean target of each batch
    protocol = config["protocol"]
    workers = np.arange(config["workers"])
    for worker, shard in enumerate(setup.batches.train[setup.batches.shards]):
        order = jax.random.permutation(keys.derive(setup.key, Purpose.SHUFFLE, 1, worker), len(shard))
        targets.append(_target(shard[np.asarray(order)]).reshape(_STEPS, _BATCH).mean(axis=1))
    params, velocity, outer_params = np.zeros((3, len(workers)))
    rounds = jax.device_get(training.draw_rounds(config.draw, setup.key, 1, _STEPS))
    for step in range(1, _STEPS + 1):
        grads = params - np.array(targets)[:, step - 1]
        if protocol == "all_reduce":
            grads = grads.mean()
        if protocol == "elastic_gossip":
            # Each worker moves by α towards every worker that it selected, or that selected it.
            selected = rounds.peer[step - 1][:, None] == workers
            contact = (selected | selected.T).astype(float)
            params = params - config["alpha"] * (np.diag(contact.sum(axis=1)) - contact) @ params
        # The local optimizer is SGD with Nesterov momentum.
        velocity = _MOMENTUM * velocity + grads
        params = params - _LEARNING_RATE * (grads + _MOMENTUM * velocity)
        if protocol == "diloco" and step % config["period"] == 0:
            outer_params = outer_params - config["outer_learning_rate"] * (outer_params - params).mean()
            params = outer_params
    return params


def kernel_error(kernel: str) -> float:
    """Returns the largest relative error on this process's devices; NaN if a result holds NaN."""
    random = np.random.default_rng(0)
    if kernel == "convolution":
        inputs = random.normal(size=(4, 16, 12, 12)), random.normal(size=(16, 16, 3, 3))
        patches = np.lib.stride_tricks.sliding_window_view(inputs[0], (3, 3), axis=(2, 3))
        expected = np.einsum("nchwij,ocij->nohw", patches, inputs[1])
        function = jax.jit(lambda images, filters: jax.lax.conv(images, filters, (1, 1), "VALID"))
    else:
        inputs = random.normal(size=(2, 128, 128))
        expected = inputs[0] @ inputs[1]
        function = jnp.matmul
    results = []
    for device in jax.local_devices():
        for dtype in (jnp.float32, jnp.bfloat16):
            operands = [jax.device_put(array.astype(dtype), device) for array in inputs]
            results.append(np.asarray(function(*operands)))
    return float(np.abs(np.array(results, float) - expected).max() / np.abs(expected).max())
