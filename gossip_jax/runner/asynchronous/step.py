"""One worker's local training step, and the batches that it reads."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array

from gossip_jax._base import keys
from gossip_jax._base._typing import Jitted
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.provenance import identity
from gossip_jax.runner.tasks.data import batch_shapes
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.trainer import scoring, usage
from gossip_jax.runner.trainer.optimizer import GRADIENTS_ONLY
from gossip_jax.runner.trainer.partition import ShardStream, partition, read_stream
from gossip_jax.runner.trainer.program import make_learner
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.step import FROZEN, Step
from gossip_jax.runner.util import xla
from gossip_jax.schedules.rounds import silent_round

_STEPS_PER_READ = 32


class LocalTraining(NamedTuple):
    """The task as a worker sees it."""

    config: Resolved
    step: Jitted[[WorkerState, Any, Any, int, int, int], tuple[WorkerState, Array]]
    """(state, frozen, batch, worker, the worker's step, the schedule's step) -> (state, measured),
    as `Step.on_batch` returns them"""
    frozen: Any
    stream: Stream
    validate: Callable[[WorkerState, Any], tuple[dict[str, float], float]] | None = None
    """(state, frozen) -> the validation scores and what they average over; None if the driver scores"""

    @classmethod
    def of_setup(cls, setup: Setup) -> "LocalTraining":
        """Shares the data and the model that this process has loaded."""
        program = setup.program
        stream = setup.stream or ShardStream(setup.shards)
        step = _compiled(
            Step(setup.config, program.learner, setup.updates_per_epoch, program.step.usage)
        )
        return cls(setup.config, step, program.frozen, stream)

    @classmethod
    def load(cls, config: Resolved, about: dict[str, Any]) -> "LocalTraining":
        """Loads the task on this machine.

        Args:
          config: the checked settings.
          about: identifies the data that the driver has read; empty to skip the comparison.

        Raises:
          ValueError: this machine has other data.
          OSError: a file cannot be read.
        """
        dataset, frozen = config.load(), config.task.frozen()
        if about and identity(dataset.about) != identity(about):
            raise ValueError(f"the driver has read {about}, but this machine has {dataset.about}")
        parts = partition(config, dataset, keys.run_key(config.training.seed))
        fixed = make_learner(config, dataset) if frozen is None else None

        def learner(frozen: Any) -> Learner:
            return fixed or make_learner(config, None, frozen)

        stream, used = parts.stream or ShardStream(parts.shards), GRADIENTS_ONLY
        if config.data.task is not None:
            settings = config.training
            size = settings.batch_size // settings.workers // settings.accumulate
            batch = batch_shapes(read_stream(stream, settings, 0, range(1, 2)), size)

            def shapes(frozen: Any, batch: Any, key: Array) -> tuple[Any, Array]:
                model = learner(frozen).init(key)
                return model[0], learner(frozen).loss(*model, batch, key)[0]

            params, loss = jax.eval_shape(shapes, frozen, batch, keys.run_key(0))
            used = usage.find(config, parts.updates_per_epoch, params, loss)
        step = _compiled(Step(config, learner, parts.updates_per_epoch, used))
        return cls(config, step, frozen, stream, _make_validation(config, learner, parts.validation))

    def batches(self, worker: int, steps_done: int) -> Iterator[Any]:
        """Yields a worker's batches after `steps_done` of its own steps, without end."""
        settings = self.config.training
        block, skipped = divmod(steps_done, _STEPS_PER_READ)
        for first in itertools.count(block * _STEPS_PER_READ + 1, _STEPS_PER_READ):
            examples = read_stream(self.stream, settings, worker, range(first, first + _STEPS_PER_READ))
            order = np.arange(len(jax.tree.leaves(examples)[0]))
            if settings.shuffle_intervals:
                order = np.random.default_rng([settings.seed, worker, first]).permutation(len(order))
            for chosen in order.reshape(_STEPS_PER_READ, -1)[skipped:]:
                yield jax.tree.map(lambda leaf, chosen=chosen: leaf[chosen], examples)
            skipped = 0


def _make_validation(
    config: Resolved, learner: Callable[[Any], Learner], examples: Any
) -> Callable[[WorkerState, Any], tuple[dict[str, float], float]]:
    score = jax.jit(lambda frozen, *arguments: scoring.score_batch(learner(frozen), *arguments))

    def validate(state: WorkerState, frozen: Any) -> tuple[dict[str, float], float]:
        model, metrics = (state.params, state.model_state), config.task.metrics
        batches = scoring.batches_of(learner(frozen), examples)
        scored, task = [score(frozen, model, one) for one in batches], learner(frozen)
        sums = scoring.sums_of(None if task.finish else metrics, scored)
        return scoring.finished(task, metrics, sums, scored[0].scores), float(sums[-1])

    return validate


def _compiled(whole: Step) -> Any:
    """Returns the synchronous trainer's step in a round without communication.

    The optimizer's state therefore has the same structure, and checkpoints the same format.
    """

    def step(state: WorkerState, frozen: Any, batch: Any, worker: Any, own: Any, shared: Any) -> Any:
        key, traced = keys.run_key(whole.config.training.seed), {**whole.config.traced, FROZEN: frozen}
        inputs = state, batch, silent_round(1, shared), keys.derive(key, Purpose.MODEL, own, worker)
        # The protocol needs a worker axis, even one of size 1.
        return jax.vmap(
            lambda: whole.on_batch(traced, key, *inputs),
            out_axes=None,
            axis_size=1,
            axis_name="workers",
        )()

    options = xla.compiler_options(jax.default_backend())
    return jax.jit(step, donate_argnums=0, compiler_options=options)
