"""Makes an optimizer follow a schedule of which it gets only values, even if it stores the rate.

A function that computes with the learning rate, such as `lambda rate: optax.adam(rate / 10)`, cannot
take a schedule. It is called at each step with a number, but its state is initialised only once.
"""

import itertools

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jax.tree_util import GetAttrKey, KeyPath, keystr
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.tracing.traces import Trace
from gossip_jax.runner.trainer.update import optimizer
from gossip_jax.runner.trainer.update.optimizer import Inputs, Usage, like_a_number, local_optimizer
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import silent_round

_RATE = jax.ShapeDtypeStruct((), jnp.float32)
_RATE_STATES = optax.ScaleByScheduleState, optax.contrib.ReduceLROnPlateauState


def with_injected(config: Resolved, usage: Usage, params: PyTree, inputs: Inputs) -> Usage:
    """Returns the usage with the paths of the hyperparameters that are computed from the rate.

    Args:
      config: the settings.
      usage: what is known so far of the task's optimizer.
      params: the shapes of the parameters that it gets.
      inputs: stand-ins for the loss and the functions that a step offers to the optimizer.

    Raises:
      ValueError: the rate of the first step reaches later steps through another part of the state.
    """
    if usage.schedule != "value":  # The optimizer takes the schedule as a function.
        return usage

    def init(rate: Array, params: PyTree) -> PyTree:
        return local_optimizer(config, like_a_number(rate), usage).init(params)

    initial = Trace(init, _RATE, params)

    def reads_rate(path: KeyPath) -> bool:
        """Returns whether a leaf of the initial state depends on the first argument, the rate."""
        is_wanted = jax.tree.map_with_path(lambda other, _: other == path, initial.result)
        _, is_read = initial.part(is_wanted)  # whether the wanted results depend on each argument leaf
        return is_read[0]

    injected = [
        keystr(path)
        for path, _ in jax.tree.leaves_with_path(initial.result)
        if GetAttrKey("hyperparams") in path and reads_rate(path)
    ]
    usage = usage._replace(injected=frozenset(injected))

    def step(first_rate: Array, rate: Array, params: PyTree, grads: PyTree) -> PyTree:
        later = local_optimizer(config, lambda _: rate, usage, inputs)
        return later.update(grads, init(first_rate, params), params, round=silent_round(1, 1))

    # A step computes the injected leaves again, so none of its results should read `first_rate`.
    _, (reads_first_rate, *_) = Trace(step, _RATE, _RATE, params, params).part(True)
    if reads_first_rate:
        raise ValueError(
            "the task's optimizer takes no schedule, and a part of it reads its learning rate only at "
            "the start, as rprop does: give it a constant learning rate"
        )
    return usage


def require_known_rate(
    config: Resolved, updates_per_epoch: int, usage: Usage, params: PyTree, inputs: Inputs
) -> None:
    """Raises ValueError if the protocol follows the run's learning rate, and the optimizer has another.

    That is so if its updates depend on an optax schedule of the rate, or on `reduce_on_plateau`, even
    while the run's rate is constant. The other arguments are those of `with_injected`.
    """
    rate, protocol = optimizer.make_parts(config, config.traced, updates_per_epoch, usage=usage)
    if protocol.origin:  # the name and the arguments of the built-in factory that made it
        _, arguments = protocol.origin
    else:  # what a user's factory would get, with a dummy rate and no key
        arguments = optimizer.protocol_arguments(config, 1.0, None)
    if arguments.get("learning_rate") is None or optimizer.is_alone(config):
        return
    constant_rate = (lambda _: 1.0) if callable(rate) else 1.0
    local = local_optimizer(config, constant_rate, usage, inputs)
    state = Trace(local.init, params).result

    def step(state: PyTree, params: PyTree) -> PyTree:
        updates, _ = local.update(params, state, params, round=silent_round(1, 1))
        return updates

    # The state is the first argument, so `is_read` begins with an entry for each of its leaves.
    _, is_read = Trace(step, state, params).part(True)
    nodes = jax.tree.leaves_with_path(state, is_leaf=lambda node: isinstance(node, _RATE_STATES))
    holds_rate: list[bool] = []
    for path, node in nodes:
        is_injected = ".hyperparams_states['learning_rate']" in keystr(path)
        is_rate = is_injected or isinstance(node, _RATE_STATES)
        holds_rate.extend(is_rate for _ in jax.tree.leaves(node))
    if any(itertools.compress(is_read, holds_rate)):
        what = f"{flag('protocol', config.communication.protocol)} follows the run's learning rate"
        raise ValueError(
            f"{what}, and the task's optimizer changes its rate by itself. Keep the schedule outside, "
            f"as in Task(optimizer=optax.adamw, schedule=...)"
        )
