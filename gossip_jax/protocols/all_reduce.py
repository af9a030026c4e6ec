"""All-reduce SGD: the mean gradient over all workers, at every step.

g_i ← (1/W) Σ_k g_k,    then the local optimizer
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import axis, checks
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import WIRE_DTYPE, Spec, _accumulation, _arguments, _order
from gossip_jax.spec._protocol import Protocol, built_in

_LOCAL_VALUES = ("value", "grad")
"""The extra arguments in which optax's optimizers take a worker's loss and gradient."""


@built_in
def all_reduce(axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """All-reduce SGD (data parallelism): replaces each worker's gradient by the mean over workers.

    `g ← (1/W) Σ_i g_i`. It goes before the optimizer, so that the optimizer state stays equal on all
    workers, and so do replicas that start equal.

    `gj.decentralise` does two things that `optax.chain` cannot. It also averages the loss and the other
    inputs that some optimizers take from a worker's batch (`value=`, `grad=`, `obj_fn=`), as
    `reduce_on_plateau`, `polyak_sgd`, `momo` and `sophia` do. And if the optimizer is an
    `optax.MultiSteps`, it runs one all-reduce per accumulated gradient, not one per micro-batch; except
    with a `should_skip_update_fn`, which must see the same gradients on all workers.

    Args:
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", to halve the bytes sent. Each worker's gradient is rounded to
        it, and the sum is taken in float32; between devices, the mean is rounded too. Default: the
        gradients' own dtype.

    Returns:
      A stateless protocol. Its `update` ignores `params` and `round`.

    Raises:
      TypeError: in `update`, a gradient is not floating point.
      ValueError: `wire_dtype` is another dtype. In `update`: the axis is not bound.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.all_reduce())
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # the mean gradient is 4
      [-2.0, -2.0]
    """
    wire_dtype = checks.wire_dtype("all_reduce", wire_dtype)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra_args: Any):
        del params
        axis.bound(axis_name)  # raises ValueError if there is no such axis
        _arguments.check_floating("all_reduce", updates)
        _arguments.refuse_masked("all_reduce", extra_args.get("round"))
        _order.warn_if_after_local_step()
        return exchange.mean(updates, axis_name, wire_dtype), state

    protocol = _AllReduce(optax.init_empty_state, update, "before", axis_name)
    protocol.wire_dtype = wire_dtype
    return protocol


class _AllReduce(Protocol):
    """All-reduce, whose `join` also averages the optimizer's other inputs."""

    wire_dtype: np.dtype | None = None

    def join(self, local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        return behind_all_reduce("all_reduce", local, self.axis_name, wire_dtype=self.wire_dtype)


def behind_all_reduce(
    owner: str,
    local: optax.GradientTransformation,
    axis_name: AxisName,
    is_active: Callable[[Any, dict[str, Any]], Array] | None = None,
    wire_dtype: np.dtype | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Returns an optimizer that averages the workers' gradients, and then runs `local`.

    Its state has the same structure as the state of `optax.chain(all_reduce(), local)`.
    The loss, and the other extra arguments that depend on a worker's batch, are averaged too. If
    `local` is an `optax.MultiSteps`, each worker accumulates its own gradients, and only the result is
    averaged.

    Args:
      owner: the protocol's public name, for error messages.
      local: the local optimizer.
      axis_name: the worker axis.
      is_active: maps `(params, extra_args)` to whether this step is averaged. Default: all are.
      wire_dtype: the dtype in which the gradients are sent.
    """
    multi_steps = _accumulation.as_multi_steps(local)
    local = optax.with_extra_args_support(local)

    def init(params: PyTree) -> PyTree:
        return optax.EmptyState(), local.init(params)

    def update(
        updates: PyTree, state: PyTree, params: PyTree = None, **extra_args: Any
    ) -> tuple[PyTree, PyTree]:
        empty_state, local_state = state
        _arguments.check_floating(owner, updates)
        _arguments.refuse_masked(owner, extra_args.get("round"))
        # Whether this step averages; None if every step does.
        is_due = None if is_active is None else is_active(params, extra_args)
        if multi_steps is not None:
            # `MultiSteps` calls its inner optimizer at every micro-step, but uses only the result of
            # the last one. So only that one needs the all-reduce.
            is_last = _accumulation.is_last_micro_step(multi_steps, local_state)
            is_last = axis.shared(is_last.astype(jnp.int32), axis_name) > 0
            is_due = is_last if is_due is None else is_due & is_last

        def average(carry: PyTree) -> PyTree:
            grads, values = carry
            return exchange.mean(grads, axis_name, wire_dtype), _mean_of_floats(values, axis_name)

        def averaged_update(grads: PyTree, state: PyTree, params: PyTree = None, **_: Any) -> PyTree:
            values = {name: extra_args[name] for name in _LOCAL_VALUES if name in extra_args}
            grads, values = _when_due(is_due, average, (grads, values), axis_name)
            if callable(extra_args.get("obj_fn")):
                values["obj_fn"] = _averaged_objective(extra_args["obj_fn"], is_due, axis_name)
            inner = local if multi_steps is None else multi_steps.inner_opt
            return inner.update(grads, state, params, **(extra_args | values))

        if multi_steps is None:
            step = averaged_update
        else:
            step = _accumulation.with_inner_update(multi_steps, averaged_update).update
        updates, local_state = step(updates, local_state, params)
        return updates, (empty_state, local_state)

    return optax.GradientTransformationExtraArgs(init, update)


def _when_due(
    is_due: Array | None, change: Callable[[Any], Any], tree: PyTree, axis_name: AxisName
) -> PyTree:
    """Applies `change` to the tree if `is_due` is true, or without a conditional if it is None."""
    return change(tree) if is_due is None else exchange.when(is_due, change, tree, axis_name)


def _mean_of_floats(tree: PyTree, axis_name: AxisName) -> PyTree:
    """Averages the floating-point leaves over workers, and returns the others unchanged."""
    leaves, structure = jax.tree.flatten(tree)
    floats = [leaf if jnp.issubdtype(jnp.result_type(leaf), jnp.floating) else None for leaf in leaves]
    # The user may have averaged a value already. `exchange.mean` refuses one that shard_map knows to be
    # equal on all workers, so all are typed as varying.
    means = exchange.mean(exchange.varying(floats, axis_name), axis_name)
    pairs = zip(leaves, means, strict=True)
    return structure.unflatten([leaf if mean is None else mean for leaf, mean in pairs])


def _averaged_objective(
    objective: Callable[[Any], Array], is_due: Array | None, axis_name: AxisName
) -> Callable[[Any], Array]:
    """Returns an objective whose derivatives are averaged. Sophia estimates its Hessian from them."""

    @jax.custom_vjp
    def identity(params: PyTree) -> PyTree:
        return params

    def backward(_: None, grads: PyTree) -> tuple[Any]:
        return (_when_due(is_due, lambda grads: _mean_of_floats(grads, axis_name), grads, axis_name),)

    identity.defvjp(lambda params: (params, None), backward)
    return lambda params: objective(identity(params))


def _traffic(rounds: Round, params: PyTree, wire_dtype: Any = None) -> traffic.Traffic:
    return traffic.all_reduce(rounds, traffic.as_sent(params, wire_dtype))


SPEC = Spec(
    factory=all_reduce,
    label="All-reduce SGD",
    summary="all workers average their gradients at every step",
    when="When the network keeps up with the workers, or as a baseline.",
    averages_gradients=True,
    rounds="none",
    options=(WIRE_DTYPE,),
    traffic=_traffic,
    needs_all=True,
)
