"""Finds the columns of the data that a task reads. Only those must be arrays that JAX can hold."""

import jax
from jax.tree_util import KeyPath
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.user import indexed
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.tracing.traces import Trace


def used(program: Program, batch: PyTree, scored: PyTree) -> set[KeyPath]:
    """Returns the paths of the leaves that training reads of `batch`, and scoring of `scored`."""
    loss_columns = _read_by(program.gradient(batch), batch, num_later=1)  # The key follows the batch.
    return (
        loss_columns
        | _read_by(program.trace("count", batch), batch)
        | _read_by_scoring(program, scored)
    )


def require_scored(program: Program, examples: PyTree) -> None:
    """Raises ValueError, now or when they are read, unless JAX can hold the columns that are scored."""
    columns = _read_by_scoring(program, examples)
    if isinstance(examples, data.LazyExamples):
        examples.require(columns)  # A source checks them whenever it is read.
    else:
        indexed.require_32_bits(examples, columns, "the scored set", range(data.number_of(examples)))


def _read_by_scoring(program: Program, examples: PyTree) -> set[KeyPath]:
    batch_size = min(program.learner(program.frozen).eval_batch_size or 1, data.number_of(examples))
    batch = data.batch_shapes(examples, batch_size)
    score_columns = _read_by(program.trace("score", *program.initial_model.result, batch), batch)
    return score_columns | _read_by(program.trace("count", batch), batch)


def _read_by(trace: Trace, batch: PyTree, num_later: int = 0) -> set[KeyPath]:
    """Returns the columns of `batch` that a trace reads.

    `num_later` is the number of leaves that follow the batch in the trace's arguments.
    """
    paths = [path for path, _ in jax.tree.leaves_with_path(batch)]
    _, is_read = trace.part(True)  # for each leaf of the arguments, whether any result needs it
    batch_and_later = is_read[-len(paths) - num_later :]
    return {path for path, is_used in zip(paths, batch_and_later, strict=False) if is_used}
