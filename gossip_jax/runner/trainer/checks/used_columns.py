"""Finds the columns of the data that a task reads. Only those must be arrays that JAX can hold."""

import jax
from jax.tree_util import KeyPath
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.tracing.traces import Trace


def used(program: Program, batch: PyTree, scored: PyTree) -> set[KeyPath]:
    """Returns the paths of the leaves that training reads of `batch`, and scoring of `scored`."""
    size = min(program.learner(program.frozen).eval_batch_size or 1, data.number_of(scored))
    model, scored = program.initial_model.result, data.batch_shapes(scored, size)
    found = _read_by(program.gradient(batch), batch, num_later=1)  # the key
    found |= _read_by(program.trace("score", *model, scored), scored)
    return found.union(*(_read_by(program.trace("count", one), one) for one in (batch, scored)))


def _read_by(trace: Trace, batch: PyTree, num_later: int = 0) -> set[KeyPath]:
    paths = [path for path, _ in jax.tree.leaves_with_path(batch)]
    _, is_read = trace.part(True)
    return {path for path, one in zip(paths, is_read[-len(paths) - num_later :], strict=False) if one}
