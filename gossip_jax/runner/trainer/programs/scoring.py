"""Scores replicas batch by batch, with one compiled function for workers and their mean alike."""

import dataclasses
import functools
import itertools
import operator
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.resident import Rows
from gossip_jax.runner.trainer.tracing import rounding_bounds
from gossip_jax.runner.trainer.tracing.traces import Cache, Traces, compiled_once
from gossip_jax.runner.util import xla

Model = tuple[PyTree, PyTree]
"""The parameters and the model's state."""


class Scored(NamedTuple):
    """The results of a task's `score` and `count` on a batch."""

    scores: PyTree
    units: ArrayLike
    examples: ArrayLike


def score_batch(learner: Learner, model: Model, batch: PyTree) -> Scored:
    """Scores one replica on one batch."""
    size = data.number_of(batch)
    return Scored(learner.score(*model, batch), learner.count(batch) if learner.count else size, size)


def batches_of(learner: Learner, examples: PyTree) -> list[PyTree]:
    """Cuts examples into the batches that are scored at once. The last may be smaller."""
    total = data.number_of(examples)
    size = learner.eval_batch_size or total
    return [data.take(examples, slice(start, start + size)) for start in range(0, total, size)]


def recorded(metrics: Sequence[Metric], names: Iterable[str]) -> list[Metric]:
    """Returns a task's metrics, and then one for each further score, in alphabetical order."""
    further = sorted({*names} - {metric.name for metric in metrics})
    return [*metrics, *(Metric(name=name) for name in further)]


def sums_of(metrics: Sequence[Metric] | None, batches: Iterable[Scored]) -> np.ndarray:
    """Returns each `recorded` score's sum over all units, and then their number. Sums can be added.

    Without `metrics`, the scores are sums already, and their entries are laid end to end. No batch at
    all gives a single 0.
    """
    total = np.zeros(1)
    for scores, *sizes in batches:
        units, examples = np.array(sizes, float)
        if metrics is None:
            sums = [np.asarray(leaf, float).ravel() for leaf in jax.tree.leaves(scores)]
        elif units > 0:
            sums = [
                float(scores[one.name]) * (units / examples if one.is_mean else units)
                for one in recorded(metrics, scores)
            ]
        else:  # the scores may be NaN
            sums = [0.0] * len(scores)
        total = total + np.hstack([*sums, units])
    return total


def totals_of(sums: np.ndarray, like: PyTree) -> PyTree:
    """Returns what `finish` gets, given `sums_of` a whole set and the shapes of a score."""
    leaves, structure = jax.tree.flatten(like)
    parts = np.split(sums[:-1].copy(), np.cumsum([leaf.size for leaf in leaves])[:-1])
    return structure.unflatten(
        part.reshape(leaf.shape) for part, leaf in zip(parts, leaves, strict=True)
    )


def _over_batches(
    learner: Learner, model: Model, rows: Rows, first: ArrayLike, total: int, is_chosen: Array | None
) -> Scored:
    """Scores the batches of `total` rows from the `first` on. One that is not chosen has no units."""

    def of_batch(index: ArrayLike, length: int) -> Scored:
        def scored() -> Scored:
            batch = rows.slice(first + index * size, length)
            return jax.tree.map(jnp.asarray, score_batch(learner, model, batch))

        if is_chosen is None:
            return scored()
        zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(scored))
        return lax.cond(is_chosen[index], scored, lambda: zeros)

    size = min(learner.eval_batch_size or total, total)
    full, rest = divmod(total, size)
    found = lax.map(lambda index: of_batch(index, size), jnp.arange(full, dtype=jnp.int32))
    if not rest:
        return found
    last = of_batch(full, rest)
    return jax.tree.map(lambda most, one: jnp.concatenate([most, one[None]]), found, last)


class Scorer:
    """Scores on this process's devices, each of which takes one replica and one batch at a time.

    A set of examples is either on the host, or the result of `place`.

    Attributes:
      metrics: those that the task lists.
      workers: the placement of this process's workers.
    """

    def __init__(
        self,
        local: gj.Placement,
        traces: Traces,
        frozen: PyTree,
        model: Model,
        metrics: Sequence[Metric],
        cache: Cache,
    ):
        """`local` holds this process's workers and `frozen`. `model` has the shapes of a replica."""
        self._traces, self._model, self._cache, learner = traces, model, cache, traces.learner
        self._rows, self._frozen, self.metrics = local.workers_per_device, frozen, metrics
        self._learner, self.workers = learner(frozen), local
        self._devices = dataclasses.replace(local, num_workers=len(local.devices))

        def score(model: Model, batch: PyTree, frozen: PyTree) -> Scored:
            return score_batch(learner(frozen), model, batch)

        def score_chosen(model: Model, rows: Rows, is_chosen: Array, frozen: PyTree) -> Scored:
            return _over_batches(learner(frozen), model, rows, 0, len(rows.leaves[0]), is_chosen)

        self._is_vmapped = local.mesh is None
        self._row_of_each_device = xla.Jits()(_row_of_each_device, static_argnums=2)
        self._score, self._score_chosen = self._mapped(score, 2), self._mapped(score_chosen, 3)
        self._copy = self._devices.map(lambda model: model, in_axes=None)

    def place(self, examples: PyTree) -> Rows:
        """Puts a set on every device, where one launch then scores all its batches."""
        return self._devices.scatter(jax.tree.map(self._broadcast, Rows.of(examples, 1)))

    def of_workers(self, models: Model, examples: Rows | PyTree) -> np.ndarray:
        """Returns `sums_of` each of this process's workers, given their stacked models."""
        if isinstance(examples, data.LazyExamples):  # each part is read once for all workers
            parts = examples.parts(self._batch_size(len(examples)))
            return sum((self.of_workers(models, data.read(one)) for one in parts), np.zeros(1))
        count, batches = self._devices.num_workers, range(len(self._sizes(examples)))
        found = []
        for row in range(self._rows):
            chosen = models if self._rows == 1 else self._row_of_each_device(models, row, self._rows)
            found.append(self._sums(chosen, examples, [[batch] * count for batch in batches]))
        return np.stack(found, axis=1).reshape(count * self._rows, -1)

    def all_batches(self, model: Model, rows: Rows, first: Array, total: int, frozen: PyTree) -> Scored:
        """Within a program, scores each batch of `total` rows, from the `first` on."""
        return _over_batches(self._traces.learner(frozen), model, rows, first, total, None)

    def sums_of_stacked(self, batches: Scored) -> np.ndarray:
        """Returns `sums_of` a result of `all_batches`, which is on the host."""
        rows = map(operator.itemgetter, range(np.size(batches.units)))
        return self._sums_of(jax.tree.map(row, batches) for row in rows)

    def finished(self, sums: np.ndarray, like: PyTree) -> dict[str, float]:
        """Returns all scores, given `sums_of` a whole set and the shapes of a user's score."""
        if self._learner.finish is None:
            names = [one.name for one in recorded(self.metrics, like or ())]
            return dict(zip(names, (sums[:-1] / sums[-1]).tolist(), strict=True))
        scores = self._learner.finish(totals_of(sums, like))
        return {one.name: float(scores[one.name]) for one in recorded(self.metrics, scores)}

    def of_one(self, model: Model, examples: Rows | PyTree, share: slice = slice(None)) -> np.ndarray:
        """Returns `sums_of` one model on a share of the batches, which the devices divide."""
        count, sizes = self._devices.num_workers, self._sizes(examples)
        by_size = [
            [*equal] for _, equal in itertools.groupby(range(len(sizes))[share], sizes.__getitem__)
        ]
        groups = [equal[i : i + count] for equal in by_size for i in range(0, len(equal), count)]
        return self._sums(self._copies(model), examples, groups).sum(axis=0)

    def of_each(self, model: Model, batches: Sequence[PyTree]) -> np.ndarray:
        """Returns `sums_of` one model on each of several batches, which the devices divide."""
        copies, count, found = self._place(self._copies(model)), self._devices.num_workers, []
        for _, of_size in itertools.groupby(batches, data.number_of):
            equal = [*of_size]
            for start in range(0, len(equal), count):
                found += self._scored(copies, equal[start : start + count])
        return np.array([self._sums_of([one]) for one in found])

    def rounding(self, model: Model, batch: PyTree) -> np.ndarray:
        """Like `of_one` on a batch, with a bound on the rounding error in place of each score."""
        trace = self._traces("score", self._frozen, *self._model, batch)
        errors = self._cache(
            ("rounding", trace.code), lambda: jax.jit(functools.partial(rounding_bounds.errors, trace))
        )
        frozen, model = (layout.on_local_worker(self._devices, one) for one in (self._frozen, model))
        size, count = data.number_of(batch), self._learner.count
        scored = Scored(errors(frozen, *model, batch), count(batch) if count else size, size)
        return sums_of(self.metrics, [scored])

    def activation_bytes(self, examples: PyTree) -> tuple[int, int]:
        """Compiles, and returns a device's memory for the first batch, and its length."""
        batch = data.read(data.take(examples, slice(self._batch_size(data.number_of(examples)))))
        key = "memory", self._code(batch)
        temporary = self._cache(key, functools.partial(self._temporary_bytes, batch))
        return temporary + capacity.num_bytes(batch), data.number_of(batch)

    def _temporary_bytes(self, batch: PyTree) -> int:
        count = self._devices.num_workers

        def zeros(leaf: jax.ShapeDtypeStruct) -> ArrayLike:
            if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
                return jnp.zeros((count, *leaf.shape), leaf.dtype)
            return np.broadcast_to(np.zeros((), leaf.dtype), (count, *leaf.shape))

        # Placed like the arguments of `_sums`, which then finds the compiled program.
        models = self._devices.scatter(jax.tree.map(zeros, self._model))
        batches = self._place(jax.tree.map(lambda leaf: np.stack([leaf] * count), batch))
        sizes = self._program(models, batches, batch).memory_analysis()
        return 0 if sizes is None else sizes.temp_size_in_bytes

    def _sums(self, models: Model, examples: Rows | PyTree, groups: list[list[int]]) -> np.ndarray:
        """Scores groups of at most one batch for each device, and returns the sums of each device."""
        count = self._devices.num_workers
        models, found = self._place(models), [list[Scored]() for _ in range(count)]
        if isinstance(examples, Rows):
            is_chosen = np.zeros((count, len(self._sizes(examples))), bool)
            for group in groups:
                is_chosen[range(len(group)), group] = True
            scored = self._score_chosen(models, examples, self._place(is_chosen), self._frozen)
            scored = jax.device_get(scored)
            for device, batch in np.argwhere(is_chosen).tolist():
                found[device].append(jax.tree.map(operator.itemgetter((device, batch)), scored))
        else:
            batches = batches_of(self._learner, examples)
            for group in groups:
                read = {batch: data.read(batches[batch]) for batch in dict.fromkeys(group)}
                for device, one in enumerate(self._scored(models, [read[batch] for batch in group])):
                    found[device].append(one)
        return np.array(np.broadcast_arrays(*map(self._sums_of, found)))

    def _scored(self, models: Model, batches: list[PyTree]) -> list[Scored]:
        """Scores at most one batch on each device. The batches have one size."""
        count = self._devices.num_workers
        stacked = self._place(
            jax.tree.map(lambda *leaves: np.stack(leaves), *(batches * count)[:count])
        )
        program = self._program(models, stacked, batches[0])
        scored = jax.device_get(program(models, stacked, self._frozen))
        return [jax.tree.map(operator.itemgetter(device), scored) for device in range(len(batches))]

    def _sums_of(self, batches: Iterable[Scored]) -> np.ndarray:
        return sums_of(None if self._learner.finish else self.metrics, batches)

    def _copies(self, model: Model) -> Model:
        """Returns a model on each device."""
        if axis.is_on_cpu():  # this compiles nothing
            return self._devices.scatter(jax.tree.map(self._broadcast, model))
        return self._copy(layout.for_all_workers(self._devices, model))

    def _program(self, models: Model, batches: PyTree, batch: PyTree) -> jax.stages.Compiled:
        return compiled_once(self._cache, self._code(batch), self._score, models, batches, self._frozen)

    def _code(self, batch: PyTree) -> Hashable:
        scores = self._traces("score", self._frozen, *self._model, batch)
        return scores.code, self._traces("count", self._frozen, batch).code

    def _mapped(self, function: Callable[..., Scored], num_stacked: int) -> Mapped:
        """Runs a function on each device. Its last argument is the frozen parameters."""

        def unbatched(*arguments: PyTree) -> Scored:
            found = function(*jax.tree.map(lambda leaf: leaf[0], arguments[:-1]), arguments[-1])
            return jax.tree.map(lambda leaf: jnp.asarray(leaf)[None], found)

        if self._is_vmapped:  # `jax.vmap` would run both branches of conditionals
            return jax.jit(unbatched)
        return self._devices.map(function, (*[0] * num_stacked, None))

    def _place(self, stacked: PyTree) -> PyTree:
        return stacked if self._is_vmapped else self._devices.scatter(stacked)

    def _broadcast(self, leaf: Array) -> ArrayLike:
        is_key = jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)  # which NumPy cannot hold
        return (jnp if is_key else np).broadcast_to(leaf, (self._devices.num_workers, *leaf.shape))

    def _batch_size(self, total: int) -> int:
        return min(self._learner.eval_batch_size or total, total)

    def _sizes(self, examples: Rows | PyTree) -> list[int]:
        """Returns the length of each batch."""
        total = examples.leaves[0].shape[1] if isinstance(examples, Rows) else data.number_of(examples)
        size = self._batch_size(total)
        return [min(size, total - start) for start in range(0, total, size)]


def _row_of_each_device(stacked: PyTree, row: int, rows: int) -> PyTree:
    return jax.tree.map(
        lambda leaf: leaf.reshape(len(leaf) // rows, rows, *leaf.shape[1:])[:, row], stacked
    )
