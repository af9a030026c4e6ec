"""Finds scores that would come out wrong when the results of several batches are combined.

A score must be a mean over examples, or a sum if the task has a `finish` function, which turns totals
into scores. A metric is exempt if it is declared to depend on the batch.

If two batches exchange half of their examples, the total of a mean stays the same. One of the two holds
copies of a single example, since F1 or a root would differ too little between two random batches. Each
example keeps its row and the compiled program, so only the last reductions round differently.
"""

from collections.abc import Iterable

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.programs.scoring import Model

_SAMPLED_BATCHES = 8  # spread over the set, which may be ordered by class
_COPIED = range(4)  # the rows of a random batch that each fill a batch with their copies
_NEGLIGIBLE = 1e-4  # relative; a smaller difference needs no estimate of the rounding
_MARGIN = 2  # the factor by which a difference must exceed that estimate


def share_of(rank: int, num_processes: int) -> range:
    """Returns the rows that one process copies, if several divide a check."""
    return _COPIED[rank % len(_COPIED) :: num_processes]


def dependent_scores(
    program: Program, model: Model, examples: PyTree, seed: int, copied: range = _COPIED
) -> list[str]:
    """Returns the names of the scores that depend on how the examples are grouped into batches.

    It draws a sample of one batch, and fills a batch with copies of each of the sample's rows `copied`.
    """
    sample, smaller_size = _sample(program, examples, seed)
    rows = np.arange(data.number_of(sample))

    # Each batch is a selection of the sample's rows. The sample itself comes first, and every other
    # kind of batch exists once for each copied row.
    copies = [np.full_like(rows, row) for row in _within(copied, len(rows))]
    is_first_half = rows < len(rows) // 2
    first_halves = [np.where(is_first_half, rows, copy) for copy in copies]
    second_halves = [np.where(is_first_half, copy, rows) for copy in copies]
    fewer_copies = [copy[:smaller_size] for copy in copies] if smaller_size else []
    selections = [rows, *copies, *first_halves, *second_halves, *fewer_copies]
    batches = [data.take(sample, selection) for selection in selections]
    # The sums are [batches, scores + 1]. The last column counts the units, such as examples or tokens.
    sums = program.scorer.of_each(model, batches)

    num_copied = len(copies)
    is_dependent = np.zeros(sums.shape[1] - 1, bool)
    for copies_index in range(1, 1 + num_copied):
        compared = [0, copies_index, copies_index + num_copied, copies_index + 2 * num_copied]
        roundings = (program.scorer.rounding(model, batches[index])[:-1] for index in compared)
        is_dependent |= _changes_by_exchange(sums[compared, :-1], roundings)
    if fewer_copies:
        units = sums[:, -1:]
        means = sums[:, :-1] / np.where(units, units, 1)
        is_dependent |= _is_sum(
            means[1 : 1 + num_copied], means[-num_copied:], smaller_size / len(rows)
        )

    metrics = scoring.recorded(program.scorer.metrics, _shapes_of_score(program, sample))
    return [
        metric.name
        for metric, depends in zip(metrics, is_dependent, strict=True)
        if depends and metric.name not in _in_batch(program)
    ]


def means_among_sums(
    program: Program, model: Model, examples: PyTree, seed: int, copied: range = _COPIED
) -> list[str]:
    """Returns the paths of the results for `finish` that do not grow with the copies of an example.

    The arguments are those of `dependent_scores`.
    """
    if _in_batch(program):  # It is unknown from which of the sums `finish` computes those metrics.
        return []
    sample, smaller_size = _sample(program, examples, seed)
    if not smaller_size:
        return []
    full_size = data.number_of(sample)
    rows = _within(copied, full_size)
    full_batches = [data.take(sample, np.full(full_size, row)) for row in rows]
    smaller_batches = [data.take(sample, np.full(smaller_size, row)) for row in rows]
    full, part = np.split(program.scorer.of_each(model, full_batches + smaller_batches), 2)
    is_mean = np.isclose(part, full, rtol=0.01, atol=0).all(axis=0)
    is_mean &= (np.isfinite(full) & (full != 0)).any(axis=0)
    # `totals_of` drops the last column, which counts the units, and shapes the rest like the score.
    paths_and_flags = jax.tree.leaves_with_path(
        scoring.totals_of(is_mean, _shapes_of_score(program, sample))
    )
    return [f"score{jax.tree_util.keystr(path)}" for path, flags in paths_and_flags if flags.any()]


def _in_batch(program: Program) -> set[str]:
    """Returns the names of the metrics that are declared to depend on the batch."""
    return {
        metric.name for metric in program.step.config.task.import_task().metrics if metric.is_in_batch
    }


def _within(rows: range, size: int) -> set[int]:
    """Returns the rows, wrapped around to fit a batch of `size` examples."""
    return {row % size for row in rows}


def _sample(program: Program, examples: PyTree, seed: int) -> tuple[PyTree, int]:
    """Returns a full batch of random examples, and a clearly smaller size that can be scored.

    That size is 0 if the score takes only the set's batch sizes, as one that reshapes its batch may.
    """
    batches = scoring.batches_of(program.learner(program.frozen), examples)
    spread = np.unique(np.linspace(0, len(batches) - 1, _SAMPLED_BATCHES).astype(int))
    sampled_batches = (data.read(batches[index]) for index in spread)
    pool = jax.tree.map(lambda *leaves: np.concatenate(leaves), *sampled_batches)
    chosen = np.random.default_rng(seed).permutation(data.number_of(pool))[: data.number_of(batches[0])]
    sample = data.take(pool, chosen)
    last_size = data.number_of(batches[-1])
    # The size of the last batch is preferred, since it needs no additional program.
    smaller_size = last_size if last_size <= 0.9 * len(chosen) else len(chosen) // 2
    try:
        _shapes_of_score(program, data.batch_shapes(sample, smaller_size))
    except UserCodeError:
        return sample, 0
    return sample, smaller_size


def _shapes_of_score(program: Program, batch: PyTree) -> PyTree:
    return program.trace("score", *program.initial_model.result, batch).result


def _changes_by_exchange(totals: np.ndarray, roundings: Iterable[np.ndarray]) -> np.ndarray:
    """Returns whether each score's total changes if two batches exchange halves.

    Args:
      totals: [4, scores], for the sample, the copies, and the two batches after the exchange.
      roundings: a bound on the error of each of those rows. It is read only if a total has changed.
    """
    with np.errstate(invalid="ignore"):
        change = np.abs(totals[0] + totals[1] - totals[2] - totals[3])
    differs = change > _NEGLIGIBLE * np.abs(totals).sum(axis=0)
    if differs.any():
        differs &= change > _MARGIN * sum(roundings)
    # If a mean is finite on the sample, it is not NaN on a batch of some of those examples, whereas a
    # ratio can be 0 / 0 there. An infinity proves nothing, since a mean may overflow.
    return differs | (np.isfinite(totals[0]) & np.isnan(totals[1:]).any(axis=0))


def _is_sum(full: np.ndarray, part: np.ndarray, fraction: float) -> np.ndarray:
    """Returns whether each score of some copies shrinks in proportion, given a fraction of the copies.

    `full` and `part` are [copied rows, scores], for full batches of copies and for batches that are
    `fraction` times as large. Another batch size needs another program, which may round each example
    differently. So a mere difference would prove nothing.
    """
    is_proportional = np.isclose(part / fraction, full, rtol=_NEGLIGIBLE, atol=0).all(axis=0)
    is_equal = np.isclose(part, full, rtol=100 * _NEGLIGIBLE, atol=0).all(axis=0)
    return np.asarray(is_proportional & ~is_equal)
