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
    of_loss = _read_by(program.gradient(batch), batch, num_later=1)  # The key follows the batch.
    return of_loss | _read_by(program.trace("count", batch), batch) | _read_by_scoring(program, scored)


def require_scored(program: Program, examples: PyTree) -> None:
    """Raises ValueError, now or when they are read, unless JAX can hold the columns that are scored."""
    columns = _read_by_scoring(program, examples)
    if isinstance(examples, data.LazyExamples):
        examples.require(columns)
    else:
        indexed.require_32_bits(examples, columns, "the scored set", range(data.number_of(examples)))


def _read_by_scoring(program: Program, examples: PyTree) -> set[KeyPath]:
    size = min(program.learner(program.frozen).eval_batch_size or 1, data.number_of(examples))
    batch = data.batch_shapes(examples, size)
    of_score = _read_by(program.trace("score", *program.initial_model.result, batch), batch)
    return of_score | _read_by(program.trace("count", batch), batch)


def _read_by(trace: Trace, batch: PyTree, num_later: int = 0) -> set[KeyPath]:
    """Returns the columns that a trace reads. `num_later` leaves of its arguments follow the batch."""
    paths = [path for path, _ in jax.tree.leaves_with_path(batch)]
    _, is_read = trace.part(True)
    from_batch_on = is_read[-len(paths) - num_later :]
    return {path for path, is_used in zip(paths, from_batch_on, strict=False) if is_used}
