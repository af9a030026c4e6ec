"""Finds whether a task's optimizer reads the learning rate's schedule by the run's steps.

An optax transformation reads a schedule by a count in its state. Inside `optax.MultiSteps` or SAM, that
count falls behind the run, whose schedule would then never reach its end.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.core import eval_jaxpr
from jax.typing import ArrayLike
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.tracing.traces import Trace
from gossip_jax.runner.trainer.update import optimizer
from gossip_jax.runner.trainer.update.optimizer import Inputs, Optimizer, Usage
from gossip_jax.schedules.rounds import silent_round

_TRIED_COUNTS = 2**16  # `_grows_by_one` tries all values of a counter below this


def may_skip(config: Resolved) -> bool:
    """Returns whether a worker may take fewer steps than the run."""
    settings = config.communication
    is_partial = settings.balance or settings.participation < 1
    return bool(config.skips_steps or is_partial or config.asynchrony.asynchronous)


def differs_from_steps(
    config: Resolved, updates_per_epoch: int, usage: Usage, params: PyTree, inputs: Inputs
) -> bool:
    """Returns whether the optimizer or the wrapper reads the schedule by a count other than the run's.

    The count is the run's only if all leaves of the state that it depends on are numbers that grow by
    one in every step, and if no worker skips steps.

    Args:
      config: the settings.
      updates_per_epoch: converts the milestones of the learning rate to steps.
      usage: how the task's optimizer and wrapper are called.
      params: the shapes of the parameters.
      inputs: stand-ins for the loss and the functions that a step offers to the optimizer.
    """
    rate = optimizer.learning_rate(config, config.optimization.learning_rate, updates_per_epoch)
    if not callable(rate):
        return False

    def marked_rate(count: ArrayLike) -> Array:
        # The callback is an effect, so it survives in a trace from which all results are removed.
        jax.debug.callback(lambda count: None, count)
        return jnp.asarray(rate(count))

    def make_optimizer(schedule: optax.Schedule) -> Optimizer:
        local = functools.partial(optimizer.local_optimizer, config, schedule, usage)
        return optimizer.wrapped(config, schedule, usage, local, inputs)

    def next_state(schedule: optax.Schedule, state: PyTree, params: PyTree) -> list[Array]:
        _, state = make_optimizer(schedule).update(params, state, params, round=silent_round(1, 1))
        return jax.tree.leaves(state)

    state = Trace(make_optimizer(rate).init, params).result
    # `part(False)` removes all results, so only the arguments that decide the count are still read.
    # `is_read` has an entry for each leaf of the state, and then for each leaf of the parameters.
    _, is_read = Trace(functools.partial(next_state, marked_rate), state, params).part(False)
    count_leaves = [index for index, decides_count in enumerate(is_read) if decides_count]
    if not count_leaves:
        return False
    depends_on_params = max(count_leaves) >= len(jax.tree.leaves(state))
    if may_skip(config) or depends_on_params:
        return True
    step = Trace(functools.partial(next_state, rate), state, params)
    return not all(_grows_by_one(step, index) for index in count_leaves)


def _grows_by_one(step: Trace, index: int) -> bool:
    """Returns whether a step adds one to a leaf of the state, whatever the other leaves hold.

    `step` maps the state and the parameters to the leaves of the next state.
    """
    leaf = step.result[index]
    # This jaxpr computes only that leaf, and takes only the argument leaves that `is_read` marks.
    jaxpr, is_read = step.part([other == index for other in range(len(step.result))])
    is_number = leaf.ndim == 0 and jnp.issubdtype(leaf.dtype, jnp.number)
    if not is_number or sum(is_read) != 1 or not is_read[index]:
        return False
    counts = np.arange(_TRIED_COUNTS).astype(leaf.dtype)
    (next_counts,) = jax.vmap(functools.partial(eval_jaxpr, jaxpr, step.constants))(counts)
    return np.array_equal(next_counts, counts + 1)
