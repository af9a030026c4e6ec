"""Scores replicas batch by batch: the workers of a run or of a group of runs, and their mean.

One launch scores all replicas of a device. It scores them one after another, or a few at a time if they
are small. Only for convolutions on a CPU does each replica get a separate launch.

*Units* are what a task's `count` counts, such as tokens, and otherwise examples. A model's *sums* are
one vector: each score added up over the units, and last the number of units (`sums_of`).
"""

import functools
import itertools
import math
import operator
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.resident import Rows
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.tracing import rounding_bounds
from gossip_jax.runner.trainer.tracing.traces import Cache, Traces, compiled_once

Model = tuple[PyTree, PyTree]
"""The parameters and the model's state."""


class Scored(NamedTuple):
    """The results of a task's `score` and `count` on a batch."""

    scores: PyTree
    units: ArrayLike
    examples: ArrayLike


def score_batch(learner: Learner, model: Model, batch: PyTree) -> Scored:
    """Scores one replica on one batch."""
    num_examples = data.number_of(batch)
    scores = learner.score(*model, batch)
    units = learner.count(batch) if learner.count else num_examples
    return Scored(scores, units, num_examples)


def batches_of(learner: Learner, examples: PyTree) -> list[PyTree]:
    """Cuts examples into the batches that are scored at once. The last may be smaller."""
    num_examples = data.number_of(examples)
    batch_size = learner.eval_batch_size or num_examples
    return [
        data.take(examples, slice(start, start + batch_size))
        for start in range(0, num_examples, batch_size)
    ]


def _batch_size(learner: Learner, total: int) -> int:
    """Returns the length of the full batches of a set with `total` examples."""
    return min(learner.eval_batch_size or total, total)


def recorded(metrics: Sequence[Metric], names: Iterable[str]) -> list[Metric]:
    """Returns a task's metrics, and then one for each unlisted score, in alphabetical order."""
    unlisted = sorted(set(names) - {metric.name for metric in metrics})
    return [*metrics, *(Metric(name=name) for name in unlisted)]


def sums_of(metrics: Sequence[Metric] | None, batches: Iterable[Scored]) -> np.ndarray:
    """Returns the sum of each `recorded` score over all units, followed by the number of units.

    The results for several parts of a set can be added. `metrics` is None for a task with a `finish`
    function, which turns totals into scores such as F1. Its `score` returns sums already, and their
    entries are concatenated. If the batches hold the scores of n replicas, the result has a row for
    each. Without any batch, the result is a single 0.
    """
    total = np.zeros(1)
    for batch in batches:
        units = np.asarray(batch.units, float)[..., None]
        if metrics is None:
            leaves = jax.tree.leaves(batch.scores)
            sums = [np.asarray(leaf, float).reshape(*units.shape[:-1], -1) for leaf in leaves]
        else:
            sums = [_sum_over_units(metric, batch) for metric in recorded(metrics, batch.scores)]
        total = total + np.concatenate([*sums, units], axis=-1)
    return total


def _sum_over_units(metric: Metric, batch: Scored) -> np.ndarray:
    """Returns a score's sum over the units of a batch, as a column."""
    units = np.asarray(batch.units, float)
    # The score of a batch without units may be NaN.
    score = np.where(units > 0, np.asarray(batch.scores[metric.name], float), 0)
    # With `is_mean`, the score is a sum over the batch's examples. Otherwise it is a mean already.
    factor = units / np.maximum(batch.examples, 1) if metric.is_mean else units
    return (score * factor)[..., None]


def totals_of(sums: np.ndarray, like: PyTree) -> PyTree:
    """Returns what `finish` gets, given `sums_of` a whole set and the shapes of a score."""
    leaves, structure = jax.tree.flatten(like)
    ends = np.cumsum([leaf.size for leaf in leaves])
    parts = np.split(sums[:-1].copy(), ends[:-1])  # The last sum is the number of units.
    return structure.unflatten(
        part.reshape(leaf.shape) for part, leaf in zip(parts, leaves, strict=True)
    )


class Scorer:
    """Scores on this process's devices, each of which takes one batch at a time.

    A set of examples is arrays on the host, a source's `LazyExamples`, which are read when they are
    needed, or the `Rows` that `place` has put on the devices.

    Attributes:
      metrics: the metrics that the task lists.
    """

    def __init__(
        self,
        local: gj.Placement,
        traces: Traces,
        frozen: PyTree,
        model: Model,
        metrics: Sequence[Metric],
        cache: Cache,
        shares_params: bool = False,
    ):
        """Builds the functions. Each is compiled when it is first needed.

        Args:
          local: the placement of this process's workers.
          traces: the traces of the task's functions.
          frozen: the task's frozen parameters, placed by `local`.
          model: the shapes of a replica.
          metrics: the metrics that the task lists.
          cache: holds the compiled programs.
          shares_params: whether the workers of a device have one row of parameters together.
        """
        self.metrics = metrics
        self._traces = traces
        self._model = model
        self._cache = cache
        self._frozen = frozen
        self._learner = traces.learner(frozen)
        self._workers = local
        self._devices = layout.of_devices(local)  # the placement with one worker on each device
        self._shares_params = shares_params

        def score(models: Model, batch: PyTree, frozen: PyTree) -> Scored:
            return _of_replicas(traces, frozen, models, layout.first_row(batch))

        def score_chosen(models: Model, rows: Rows, is_chosen: Array, frozen: PyTree) -> Scored:
            rows = layout.first_row(rows)
            return _of_batches(traces, frozen, models, rows, 0, len(rows.leaves[0]), is_chosen[0])

        # Each of these runs once on a device, with all its rows of the arguments whose axis is 0.
        self._score = layout.over_devices(local, score, (0, 0, None))
        self._score_chosen = layout.over_devices(local, score_chosen, (0, 0, 0, None))
        self._take_row = layout.over_devices(
            local, lambda *inputs: layout.as_row(_row(*inputs)), (0, None)
        )
        self._copy = self._devices.map(lambda model: model, in_axes=None)

    def place(self, examples: PyTree) -> Rows:
        """Puts a set on every device, where one launch then scores all its batches."""
        return self._devices.scatter(jax.tree.map(self._broadcast, Rows.of(examples, 1)))

    def of_workers(self, models: Model, examples: Rows | PyTree) -> np.ndarray:
        """Returns `sums_of` each of this process's workers, given their stacked models."""
        if isinstance(examples, data.LazyExamples):  # Each part is read once for all devices.
            total = np.zeros(1)
            for part in examples.parts(_batch_size(self._learner, len(examples))):
                total = total + self.of_workers(models, data.read(part))
            return total
        # Every device scores every batch.
        num_batches = len(self._sizes(examples))
        launches = [[batch] * self._devices.num_workers for batch in range(num_batches)]
        if isinstance(examples, Rows) or self._can_loop(self._first_batch(examples)):
            sums = self._sums(models, examples, launches)
            # If the workers of a device share one model, its row is repeated for each of them.
            return layout.for_each_worker(sums, self._workers.num_workers)
        # Without a loop in the program, each of a device's replicas gets separate launches.
        row_sums = [
            self._sums(self._take_row(models, np.int32(row)), examples, launches)
            for row in range(self._workers.workers_per_device)
        ]
        return np.stack(row_sums, axis=1).reshape(self._workers.num_workers, -1)

    def in_program(
        self,
        models: Model,
        mean: Model,
        are_equal: Array,
        rows: Rows,
        first: Array,
        total: int,
        frozen: PyTree,
    ) -> tuple[Scored, Scored]:
        """Scores the workers and their mean within a larger program. `sums_in` adds up the results.

        Args:
          models: the stacked models of the workers.
          mean: their mean replica.
          are_equal: whether all workers have the mean's model. They are then not scored themselves.
          rows: examples that all devices share.
          first: the row at which the set begins.
          total: the number of its examples.
          frozen: the task's frozen parameters.
        """
        num_batches = math.ceil(total / _batch_size(self._learner, total))

        def on_device(models: Model, shared: PyTree) -> tuple[Scored, Scored]:
            mean, are_equal, rows, first, frozen = shared
            is_chosen = jnp.full(num_batches, ~are_equal)
            worker_scores = _of_batches(self._traces, frozen, models, rows, first, total, is_chosen)
            mean_scores = _of_batches(
                self._traces, frozen, layout.as_row(mean), rows, first, total, None
            )
            return worker_scores, mean_scores

        mapped = layout.over_devices(self._workers, on_device, (0, None))
        return mapped(models, (mean, are_equal, rows, first, frozen))

    def sums_in(self, scored: Scored) -> np.ndarray:
        """Returns `sums_of` each worker, given a result of `in_program` on the host."""
        return layout.for_each_worker(self._sums_over_batches(scored), self._workers.num_workers)

    def finished(self, sums: np.ndarray, like: PyTree) -> dict[str, float]:
        """Returns all scores, given `sums_of` a whole set: its means, or what `finish` makes of it.

        `like` holds the shapes of a user's score, and is None for a built-in task.
        """
        if self._learner.finish is None:
            names = [metric.name for metric in recorded(self.metrics, like or ())]
            return dict(zip(names, (sums[:-1] / sums[-1]).tolist(), strict=True))
        scores = self._learner.finish(totals_of(sums, like))
        return {metric.name: float(scores[metric.name]) for metric in recorded(self.metrics, scores)}

    def of_one(self, model: Model, examples: Rows | PyTree, share: slice = slice(None)) -> np.ndarray:
        """Returns `sums_of` one model on a slice of the batches, which the devices divide."""
        num_devices = self._devices.num_workers
        sizes = self._sizes(examples)
        batches = range(len(sizes))[share]
        launches: list[list[int]] = []
        for _, same_size_batches in itertools.groupby(batches, lambda batch: sizes[batch]):
            for launch in itertools.batched(same_size_batches, num_devices, strict=False):
                launches.append(list(launch))
        return self._sums(self._copies(model), examples, launches).sum(axis=0)

    def of_each(self, model: Model, batches: Sequence[PyTree]) -> np.ndarray:
        """Returns `sums_of` one model on each of several batches, which the devices divide."""
        copies = self._place(self._copies(model))
        sums = []
        for _, same_size_batches in itertools.groupby(batches, data.number_of):
            for launch in itertools.batched(same_size_batches, self._devices.num_workers, strict=False):
                sums.extend(self._sums_of([self._scored(copies, launch)]))
        return np.array(sums)

    def rounding(self, model: Model, batch: PyTree) -> np.ndarray:
        """Bounds the rounding error of each score of one model on a batch, in the form of its sums."""
        trace = self._traces("score", self._frozen, *self._model, batch)
        errors = self._cache(
            ("rounding", trace.code), lambda: jax.jit(functools.partial(rounding_bounds.errors, trace))
        )
        frozen = layout.on_local_worker(self._devices, self._frozen)
        model = layout.on_local_worker(self._devices, model)
        num_examples = data.number_of(batch)
        bounds = errors(frozen, *model, batch)
        units = self._learner.count(batch) if self._learner.count else num_examples
        return sums_of(self.metrics, [Scored(bounds, units, num_examples)])

    def activation_bytes(self, examples: PyTree) -> tuple[int, int]:
        """Returns the bytes that a device needs to score the first batch, and that batch's length.

        This compiles the programs for that batch.
        """
        batch = data.read(self._first_batch(examples))
        key = "memory", self._code(batch)
        temporary = self._cache(key, functools.partial(self._temporary_bytes, batch))
        return temporary + capacity.num_bytes(batch), data.number_of(batch)

    def _temporary_bytes(self, batch: PyTree) -> int:
        """Compiles the programs for the mean and for the workers, and returns the larger memory."""
        num_devices = self._devices.num_workers

        def zeros(leaf: jax.ShapeDtypeStruct) -> ArrayLike:
            if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
                return jnp.zeros((num_devices, *leaf.shape), leaf.dtype)
            return np.broadcast_to(np.zeros((), leaf.dtype), (num_devices, *leaf.shape))

        def of_all_workers(leaf: Array) -> jax.ShapeDtypeStruct:
            shape = (self._workers.num_workers, *leaf.shape[1:])
            return jax.ShapeDtypeStruct(shape, leaf.dtype, sharding=leaf.sharding)

        # The arguments are placed like those of `_scored`, which then finds the compiled programs.
        params, model_state = self._devices.scatter(jax.tree.map(zeros, self._model))
        batches = self._place(jax.tree.map(lambda leaf: np.stack([leaf] * num_devices), batch))
        mean_models = (params, model_state)
        worker_params = params if self._shares_params else jax.tree.map(of_all_workers, params)
        worker_models = (worker_params, jax.tree.map(of_all_workers, model_state))
        variants = [mean_models]
        if self._can_loop(batch):
            variants.append(worker_models)
        most_bytes = 0
        for models in variants:
            sizes = self._program(models, batches, batch).memory_analysis()
            if sizes is not None:
                most_bytes = max(most_bytes, sizes.temp_size_in_bytes)
        return most_bytes

    def _can_loop(self, batch: PyTree) -> bool:
        """Returns whether a program may loop over replicas. On a CPU, a loop slows convolutions."""
        if self._workers.workers_per_device == 1 or not axis.is_on_cpu():
            return True
        score = self._traces("score", self._frozen, *self._model, batch)
        return not workload.of(score.jaxpr, state_bytes=0).has_convolution

    def _sums(self, models: Model, examples: Rows | PyTree, launches: list[list[int]]) -> np.ndarray:
        """Returns `sums_of` each row of stacked models.

        Each of the `launches` lists the index of a batch for each of the first devices. Examples that
        are on the devices already need only one launch in all.
        """
        num_devices = self._devices.num_workers
        models = self._place(models)
        if isinstance(examples, Rows):
            is_chosen = np.zeros((num_devices, len(self._sizes(examples))), bool)
            for launch in launches:
                is_chosen[range(len(launch)), launch] = True
            scored = self._score_chosen(models, examples, self._place(is_chosen), self._frozen)
            return self._sums_over_batches(jax.device_get(scored))
        batches = batches_of(self._learner, examples)
        total = np.zeros((1, 1))
        for launch in launches:
            loaded = {batch: data.read(batches[batch]) for batch in dict.fromkeys(launch)}
            sums = self._sums_of([self._scored(models, [loaded[batch] for batch in launch])])
            num_idle = num_devices - len(launch)
            total = total + np.pad(sums, [(0, num_idle), (0, 0)])
        return total

    def _scored(self, models: Model, batches: Sequence[PyTree]) -> Scored:
        """Scores the replicas of the first devices on one batch each. The batches have one size."""
        num_devices = self._devices.num_workers
        dealt = itertools.islice(itertools.cycle(batches), num_devices)  # all devices run the program
        stacked = self._place(jax.tree.map(lambda *leaves: np.stack(leaves), *dealt))
        program = self._program(models, stacked, batches[0])
        scored = jax.device_get(program(models, stacked, self._frozen))
        # The devices beyond the given batches have scored repeats, so their rows are dropped.
        return jax.tree.map(lambda leaf: leaf[: len(leaf) * len(batches) // num_devices], scored)

    def _sums_over_batches(self, scored: Scored) -> np.ndarray:
        """Returns `sums_of` each replica, given their scores [replicas, batches, ...]."""
        batches = range(np.shape(scored.units)[1])
        columns = (operator.itemgetter(np.s_[:, batch]) for batch in batches)
        return self._sums_of(jax.tree.map(column, scored) for column in columns)

    def _sums_of(self, batches: Iterable[Scored]) -> np.ndarray:
        return sums_of(None if self._learner.finish else self.metrics, batches)

    def _copies(self, model: Model) -> Model:
        """Returns a model on each device."""
        if axis.is_on_cpu():  # this compiles nothing
            return self._devices.scatter(jax.tree.map(self._broadcast, model))
        return self._copy(layout.for_all_workers(self._devices, model))

    def _program(self, models: Model, batches: PyTree, batch: PyTree) -> jax.stages.Compiled:
        """Returns the compiled score. `batches` has a batch for each device, shaped like `batch`."""
        return compiled_once(self._cache, self._code(batch), self._score, models, batches, self._frozen)

    def _code(self, batch: PyTree) -> Hashable:
        """Returns a cache key for what the task's `score` and `count` compute on such a batch."""
        scores = self._traces("score", self._frozen, *self._model, batch)
        return scores.code, self._traces("count", self._frozen, batch).code

    def _place(self, stacked: PyTree) -> PyTree:
        """Divides the rows among the devices. Without a mesh, there is only one device."""
        return stacked if self._devices.mesh is None else self._devices.scatter(stacked)

    def _broadcast(self, leaf: Array) -> ArrayLike:
        is_key = jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)  # NumPy cannot hold keys.
        return (jnp if is_key else np).broadcast_to(leaf, (self._devices.num_workers, *leaf.shape))

    def _first_batch(self, examples: PyTree) -> PyTree:
        size = _batch_size(self._learner, data.number_of(examples))
        return data.take(examples, slice(0, size))

    def _sizes(self, examples: Rows | PyTree) -> list[int]:
        """Returns the length of each batch."""
        # The arrays that `place` returns are [devices, examples, ...].
        total = examples.leaves[0].shape[1] if isinstance(examples, Rows) else data.number_of(examples)
        batch_size = _batch_size(self._learner, total)
        return [min(batch_size, total - start) for start in range(0, total, batch_size)]


def _of_replicas(traces: Traces, frozen: PyTree, models: Model, batch: PyTree) -> Scored:
    """Scores each row of a device's models on a batch."""
    learner = traces.learner(frozen)

    def of_row(row: ArrayLike) -> Scored:
        return jax.tree.map(jnp.asarray, score_batch(learner, _row(models, row), batch))

    num_replicas = max((len(leaf) for leaf in jax.tree.leaves(models)), default=1)
    if num_replicas == 1:
        return layout.as_row(of_row(0))
    replicas_at_once = _replicas_at_once(traces, frozen, layout.first_row(models), batch, num_replicas)
    return lax.map(
        of_row, jnp.arange(num_replicas), batch_size=replicas_at_once if replicas_at_once > 1 else None
    )


def _replicas_at_once(traces: Traces, frozen: PyTree, model: Model, batch: PyTree, count: int) -> int:
    """Returns how many of `count` replicas to score at once. A single replica fills a CPU's cache."""
    if axis.is_on_cpu():
        return 1
    score = traces("score", frozen, *model, batch).jaxpr
    max_replicas = workload.of(score, capacity.num_bytes(model)).workers_at_once
    # The number divides `count`, since a remainder would be compiled separately.
    return max((size for size in range(1, max_replicas + 1) if count % size == 0), default=1)


def _of_batches(
    traces: Traces,
    frozen: PyTree,
    models: Model,
    rows: Rows,
    first: ArrayLike,
    total: int,
    is_chosen: Array | None,
) -> Scored:
    """Scores a device's models on `total` rows from the `first` on: [replicas, batches, ...].

    `is_chosen` is bool [batches], or None for all. A batch that is not chosen is skipped, and its
    scores and units are 0.
    """
    batch_size = _batch_size(traces.learner(frozen), total)

    def of_batch(index: ArrayLike, length: int) -> Scored:
        def scored() -> Scored:
            return _of_replicas(traces, frozen, models, rows.slice(first + index * batch_size, length))

        if is_chosen is None:
            return scored()
        zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(scored))
        return lax.cond(is_chosen[index], scored, lambda: zeros)

    num_full, remainder = divmod(total, batch_size)
    scored = lax.map(lambda index: of_batch(index, batch_size), jnp.arange(num_full, dtype=jnp.int32))
    if remainder:
        last = layout.as_row(of_batch(num_full, remainder))
        scored = jax.tree.map(lambda *parts: jnp.concatenate(parts), scored, last)
    return jax.tree.map(lambda leaf: leaf.swapaxes(0, 1), scored)


def _row(models: Model, row: ArrayLike) -> Model:
    """Returns one of a device's models. An array with a single row serves all of them."""
    return jax.tree.map(lambda leaf: leaf[row] if len(leaf) > 1 else leaf[0], models)
