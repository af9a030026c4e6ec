"""Makes an optimizer that gets a schedule's value follow it, even if it keeps that in its state.

A function that computes with the learning rate, such as `lambda rate: optax.adam(rate / 10)`, cannot
take a schedule. It is called at each step with a number, but its state is initialised only once.
"""

import jax
import jax.numpy as jnp
from jax import Array
from jax.tree_util import GetAttrKey, KeyPath, keystr
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.optimizer import Inputs, Usage, like_a_number, local_optimizer
from gossip_jax.runner.trainer.traces import Trace
from gossip_jax.schedules.rounds import silent_round

_RATE = jax.ShapeDtypeStruct((), jnp.float32)


def with_injected(config: Resolved, usage: Usage, params: PyTree, inputs: Inputs) -> Usage:
    """Returns the usage with the paths of the hyperparameters that are computed from the rate.

    Args:
      config: the settings.
      usage: what is known so far of the task's optimizer.
      params: the shapes of the parameters that it gets.
      inputs: stand-ins for those of a step.

    Raises:
      ValueError: the rate of the first step reaches later steps through another part of the state.
    """
    if usage.schedule != "value":
        return usage

    def init(rate: Array, params: PyTree) -> PyTree:
        return local_optimizer(config, like_a_number(rate), usage).init(params)

    initial = Trace(init, _RATE, params)

    def reads_rate(path: KeyPath) -> bool:
        is_wanted = jax.tree.map_with_path(lambda other, _: other == path, initial.result)
        return initial.part(is_wanted)[1][0]

    paths = (path for path, _ in jax.tree.leaves_with_path(initial.result))
    injected = (path for path in paths if GetAttrKey("hyperparams") in path and reads_rate(path))
    usage = usage._replace(injected=frozenset(map(keystr, injected)))

    def step(first_rate: Array, rate: Array, params: PyTree, grads: PyTree) -> PyTree:
        later = local_optimizer(config, lambda _: rate, usage, inputs)
        return later.update(grads, init(first_rate, params), params, round=silent_round(1, 1))

    _, (reads_first_rate, *_) = Trace(step, _RATE, _RATE, params, params).part(True)
    if reads_first_rate:
        raise ValueError(
            "the task's optimizer takes no schedule, and a part of it reads its learning rate only at "
            "the start, as rprop does: give it a constant learning rate"
        )
    return usage
