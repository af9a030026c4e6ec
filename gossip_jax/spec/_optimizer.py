"""`apply_gradients` and its implementations, in which a silent step runs only the local optimizer."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import axis
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName
from gossip_jax.exchange._conditional import cond, when_in_stages
from gossip_jax.schedules.rounds import Round, axes_of_runs, routes_in_use
from gossip_jax.spec import _arguments

Apply = Callable[..., tuple[Any, Any]]
"""(grads, state, params, **extra_args) -> (new params, new state)"""
Synchronise = Callable[..., tuple[Any, Any]]
"""(params after the local step, protocol state, round=, **extra_args) -> (params, protocol state)"""
Update = Callable[[Any, Any, Any], tuple[Any, Any]]
"""(grads, state, params) -> (updates, state)"""

_MIN_SPLIT_SIZE = 2**16  # the number of parameters from which a silent step is compiled separately
_MIN_LOOPED_SIZE = 2**15  # the mean size of a leaf from which the loops of `exchange.when` pay


class Optimizer(optax.GradientTransformationExtraArgs):
    """An optax transformation with a faster way to compute the new parameters than through `update`.

    Args:
      init: as in optax.
      update: as in optax.
      apply: equivalent to `update` followed by `optax.apply_updates`; `apply_gradients` calls it.
    """

    # `_replace` bypasses `__new__`, so its result has this default, and `apply_gradients` then calls
    # the `update` that may have been replaced.
    apply: Apply | None = None

    def __new__(cls, init: Callable[..., Any], update: Callable[..., Any], apply: Apply | None = None):
        """Creates the pair `(init, update)`, with `apply` as an attribute."""
        optimizer = super().__new__(cls, init, update)
        optimizer.apply = apply
        return optimizer


def apply_gradients(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    grads: PyTree,
    state: PyTree,
    params: PyTree,
    **extra_args: Any,
) -> tuple[PyTree, PyTree]:
    """Runs one optimizer step, and returns the new parameters and the new state.

    The result is that of `optimizer.update` followed by `optax.apply_updates`, up to rounding, and the
    state is the same, so the two can be mixed. The difference is speed. `update` has to write the
    updates to memory, in case the protocol changes them. Here the protocol changes the parameters in
    place, so a step without communication costs as much as a step of the local optimizer alone. Donate
    the parameters and the state to the jitted step to get this gain.

    Args:
      optimizer: the result of `decentralise`. Any other optax optimizer works too, such as a wrapper
        around that result, at the speed of its `update`.
      grads: this worker's gradients.
      state: the optimizer's state.
      params: this worker's parameters.
      extra_args: other arguments of `optimizer.update`, such as `round=` or `value=`.

    Returns:
      `(params, state)` after the step.

    Examples:
      >>> import jax.numpy as jnp
      >>> import gossip_jax as gj
      >>> optimizer, workers = gj.decentralise(optax.sgd(0.5), gj.local_sgd(period=1)), gj.place(2)
      >>> def step(params, state, target):
      ...     return apply_gradients(optimizer, params - target, state, params)
      >>> params, state = workers.replicate((0.0, optimizer.init(0.0)))
      >>> params, state = workers.map(step, donate_argnums=(0, 1))(params, state, jnp.array([1.0, 3.0]))
      >>> params.tolist()
      [1.0, 1.0]
    """
    if isinstance(optimizer, Optimizer) and optimizer.apply is not None:
        return optimizer.apply(grads, state, params, **extra_args)
    updates, state = optimizer.update(grads, state, params, **extra_args)
    return optax.apply_updates(params, updates), state


def then(first: Any, synchronise: Synchronise) -> Apply:
    """Returns the `apply` of `optax.chain(first, protocol)`, which updates the parameters in place.

    That suits a protocol that needs only the parameters after the step of `first`, not its updates.
    """

    def apply(grads: PyTree, state: PyTree, params: PyTree, **extra_args: Any) -> tuple[PyTree, PyTree]:
        _arguments.check_all_trained(grads, params)
        first_state, protocol_state = state
        params, first_state = apply_gradients(first, grads, first_state, params, **extra_args)
        params, protocol_state = synchronise(params, protocol_state, **extra_args)
        return params, (first_state, protocol_state)

    return apply


def apply_by_round(
    optimizer: optax.GradientTransformation,
    axis_name: AxisName,
    grads: PyTree,
    state: PyTree,
    params: PyTree,
    **extra_args: Any,
) -> tuple[PyTree, PyTree]:
    """Runs a step that is compiled twice: for a silent round, and for any other.

    Unless `_may_split` allows that, it is a plain `update` followed by `optax.apply_updates`.
    """
    update = functools.partial(optimizer.update, **extra_args)
    round = extra_args.get("round")
    if not _may_split(round, params, axis_name):
        return step(update, grads, state, params)
    assert round is not None
    # `num_routes` holds the possible numbers of routes in use, which here begin with 0.
    silent = functools.partial(update, round=round.replace(num_routes=range(1)))
    active = functools.partial(update, round=round.replace(num_routes=round.num_routes[1:]))
    is_active = routes_in_use(round).any()
    loops = _loops_pay(params, axis_name)
    apply = either(is_active, active, silent, axis_name, loops)
    return apply(grads, state, params)


def step(update: Update, grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
    """Returns the parameters and the state after an update."""
    updates, state = update(grads, state, params)
    return optax.apply_updates(params, updates), state


def either(
    is_active: Array, active: Update, silent: Update, axis_name: AxisName, loops: bool = True
) -> Apply:
    """Returns a step that uses one of two updates, like `lax.cond` but in place.

    Args:
      is_active: whether this step communicates.
      active: the update of a step that does.
      silent: the update of a step that does not.
      axis_name: the worker axis.
      loops: whether each branch runs in a loop of one iteration, as in `exchange.when`. Otherwise the
        step has two plain conditionals. It is ignored on a GPU, and if the step changes a dtype.
    """

    @functools.partial(jax.jit, inline=True)  # traced once, for its types and for the step
    def silent_step(carry: PyTree) -> PyTree:
        grads, state, params = carry
        params, state = step(silent, grads, state, params)
        return grads, state, params

    def active_step(carry: PyTree) -> PyTree:
        grads, state, params = carry
        updates, state = active(grads, state, params)
        # The updates are held during the exchange. They are returned in the gradients' place, although
        # nothing reads them there, so that they can use the gradients' memory.
        held = updates if _types(updates) == _types(grads) else grads
        return held, state, optax.apply_updates(params, updates)

    def apply(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
        carry = grads, state, params
        types_after = _types(jax.eval_shape(silent_step, carry))
        types_before = _types(jax.eval_shape(lambda: carry))
        # A step may widen the state, as float32 gradients do with a bfloat16 momentum. It then cannot
        # run in place.
        if types_after != types_before:
            _, state, params = jax.lax.cond(is_active, active_step, silent_step, carry)
        elif axis.is_on_gpu():
            # Each conditional and loop waits for the host, so a silent step gets only one.
            _, state, params = when_in_stages(is_active, [active_step], carry, axis_name, silent_step)
        elif not loops:
            varying = functools.partial(exchange.varying, axis_name=axis_name)
            carry = cond(~is_active, lambda carry: varying(silent_step(carry)), varying(carry))
            _, state, params = cond(is_active, lambda carry: varying(active_step(carry)), carry)
        else:
            carry = exchange.when(~is_active, silent_step, carry, axis_name)
            _, state, params = exchange.when(is_active, active_step, carry, axis_name)
        return params, state

    return apply


def is_small(params: PyTree) -> bool:
    """Whether one more pass over the parameters costs less than compiling the step twice."""
    return sum(getattr(leaf, "size", 1) for leaf in jax.tree.leaves(params)) < _MIN_SPLIT_SIZE


def _loops_pay(params: optax.Params, axis_name: AxisName) -> bool:
    """Whether the loops of `exchange.when` are worth their compile time, which grows with the leaves.

    On a CPU device with one worker they only save memory, that of the updates.
    """
    if not axis.is_on_cpu() or axis.bound(axis_name).replicas is not None:
        return True
    sizes = [getattr(leaf, "size", 1) for leaf in jax.tree.leaves(params)]
    return sum(sizes) >= len(sizes) * _MIN_LOOPED_SIZE


def _types(tree: PyTree) -> PyTree:
    """Returns the structure of a tree, and the shape and dtype of each leaf."""
    return jax.tree.structure(tree), [(leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(tree)]


def _may_split(round: Any, params: PyTree, axis_name: AxisName) -> bool:
    """Whether a silent round should get a branch of its own.

    It should if only the running program knows whether this round is silent, and if the parameters are
    large enough to repay the compilation. It must not if other runs on the mesh may have other rounds,
    because all devices of a mesh enter a `ppermute` together.
    """
    if not isinstance(round, Round) or round.step.ndim > 0:
        return False
    if round.is_silent or 0 not in round.num_routes:
        return False
    if is_small(params):
        return False
    try:
        _arguments.check_readable(params, axis_name)
        return not axes_of_runs(round, axis_name)
    except ValueError:
        # The axis is not bound, or the replicas cannot be read. That is no error if a wrapped protocol
        # uses another axis; otherwise `update` reports it.
        return False
