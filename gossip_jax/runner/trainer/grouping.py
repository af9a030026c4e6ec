"""Finds scores that would come out wrong when the results of several batches are combined.

Without `finish`, a score must be a mean over examples; with it, a sum.

If two batches exchange half of their examples, the total of a mean stays the same. One of the two holds
copies of a single example, since F1 or a root would differ too little between two random batches. Each
example keeps its row and the compiled program, so only the last reductions round differently.
"""

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import scoring
from gossip_jax.runner.trainer.program import Program
from gossip_jax.runner.trainer.scoring import Model

_SAMPLED_BATCHES = 8  # spread over the set, which may be ordered by class
_COPIED_EXAMPLES = 4
_NEGLIGIBLE = 1e-4  # relative; a smaller difference needs no estimate of the rounding
_MARGIN = 2  # on that estimate


def dependent_scores(program: Program, model: Model, examples: PyTree, seed: int) -> list[str]:
    """Returns the names of the scores that depend on the grouping of several batches of examples."""
    sample, last_size = _sample(program, examples, seed)
    probe, size = _Probe(program, model, sample), data.number_of(sample)
    copied = np.arange(size)[:_COPIED_EXAMPLES]
    is_dependent = np.any([probe.changes_by_exchange(row) for row in copied], axis=0)
    if last_size < size:
        is_dependent |= probe.is_sum(copied, last_size)
    return [name for name, found in zip(probe.names, is_dependent, strict=True) if found]


def means_among_sums(program: Program, model: Model, examples: PyTree, seed: int) -> list[str]:
    """Returns the paths of the results for `finish` that do not grow with the copies of an example."""
    sample, last_size = _sample(program, examples, seed)
    size = data.number_of(sample)
    fewer = last_size if last_size <= 0.9 * size else size // 2  # the first needs no further program

    def of_copies(count: int) -> np.ndarray:
        copies = (data.take(sample, np.full(count, row)) for row in range(size)[:_COPIED_EXAMPLES])
        return np.array([program.scorer.of_one(model, batch) for batch in copies])

    full, part = of_copies(size), of_copies(fewer)
    is_mean = np.isclose(part, full, rtol=0.01, atol=0).all(axis=0)
    is_mean &= (np.isfinite(full) & (full != 0)).any(axis=0)
    like = program.trace("score", *program.initial_model.result, sample).result
    by_path = jax.tree.leaves_with_path(scoring.totals_of(is_mean, like))
    return [f"score{jax.tree_util.keystr(path)}" for path, found in by_path if found.any()]


def _sample(program: Program, examples: PyTree, seed: int) -> tuple[PyTree, int]:
    """Returns a full batch of random examples, and the size of the last batch of the set."""
    batches = scoring.batches_of(program.learner(program.frozen), examples)
    spread = np.unique(np.linspace(0, len(batches) - 1, _SAMPLED_BATCHES).astype(int))
    read = (data.read(batches[index]) for index in spread)
    pool = jax.tree.map(lambda *leaves: np.concatenate(leaves), *read)
    chosen = np.random.default_rng(seed).permutation(data.number_of(pool))[: data.number_of(batches[0])]
    return data.take(pool, chosen), data.number_of(batches[-1])


class _Probe:
    """Scores a model on batches that consist of rows of one sample.

    Attributes:
      names: those of the scores, in the order of all arrays that the methods return.
    """

    def __init__(self, program: Program, model: Model, sample: PyTree):
        self._program, self._model, self._sample = program, model, sample
        self._rows = (*range(data.number_of(sample)),)
        scores = program.trace("score", *program.initial_model.result, sample).result
        self.names = [one.name for one in scoring.recorded(program.scorer.metrics, scores)]
        self._sums = dict[tuple[int, ...], np.ndarray]()

    def changes_by_exchange(self, row: int) -> np.ndarray:
        """Returns whether each total changes if the sample and copies of a row exchange halves."""
        half, copies = len(self._rows) // 2, (row,) * len(self._rows)
        mixed = self._rows[:half] + copies[half:], copies[:half] + self._rows[half:]
        batches = self._rows, copies, *mixed
        totals = np.array([self._sums_of(rows)[:-1] for rows in batches])
        with np.errstate(invalid="ignore"):
            change = np.abs(totals[0] + totals[1] - totals[2] - totals[3])
        differs = change > _NEGLIGIBLE * np.abs(totals).sum(axis=0)
        if differs.any():
            differs &= change > _MARGIN * sum(map(self._rounding, batches))
        # A mean that is finite on the sample is not 0 / 0 on some of its examples. It may overflow.
        return differs | (np.isfinite(totals[0]) & np.isnan(totals[1:]).any(axis=0))

    def is_sum(self, copied: np.ndarray, fewer: int) -> np.ndarray:
        """Returns whether each score grows in proportion to the number of copies of an example.

        Another batch size needs another program, which may round each example differently. So a mere
        difference would prove nothing.
        """
        size = len(self._rows)
        full, part = (
            np.array([self._mean((row,) * count) for row in copied]) for count in (size, fewer)
        )
        is_proportional = np.isclose(part * size / fewer, full, rtol=_NEGLIGIBLE, atol=0).all(axis=0)
        is_equal = np.isclose(part, full, rtol=100 * _NEGLIGIBLE, atol=0).all(axis=0)
        return np.asarray(is_proportional & ~is_equal)

    def _sums_of(self, rows: tuple[int, ...]) -> np.ndarray:
        """Returns `scoring.sums_of` a batch: each score times the batch's units, and then the units."""
        if rows not in self._sums:
            batch = data.take(self._sample, np.array(rows))
            self._sums[rows] = self._program.scorer.of_one(self._model, batch)
        return self._sums[rows]

    def _mean(self, rows: tuple[int, ...]) -> np.ndarray:
        sums = self._sums_of(rows)
        return sums[:-1] / (sums[-1] or 1)

    def _rounding(self, rows: tuple[int, ...]) -> np.ndarray:
        """Returns a bound on the rounding error of each total of a batch."""
        return self._program.scorer.rounding(self._model, data.take(self._sample, np.array(rows)))[:-1]
