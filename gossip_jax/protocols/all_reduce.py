"""All-reduce SGD: the mean gradient over all workers, at every step.

g_i ← (1/W) Σ_k g_k,    then the local optimizer
"""

from typing import Any

import optax

from gossip_jax import exchange
from gossip_jax._base import axis
from gossip_jax.protocols._gradient_mean import behind_all_reduce
from gossip_jax.schedules import traffic
from gossip_jax.spec import Spec, _arguments, _order
from gossip_jax.spec._protocol import Protocol


def all_reduce(axis_name: str = "workers") -> Protocol:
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

    Returns:
      A stateless protocol. Its `update` ignores `params` and `round`.

    Raises:
      TypeError: in `update`, a gradient is not floating point.
      ValueError: in `update`, the axis is not bound.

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

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any):
        del params
        axis.bound(axis_name)
        _arguments.check_floating("all_reduce", updates)
        _arguments.refuse_masked("all_reduce", extra_args.get("round"))
        _order.warn_if_after_local_step()
        return exchange.mean(updates, axis_name), state

    return _AllReduce(optax.init_empty_state, update, "before", axis_name)


class _AllReduce(Protocol):
    def join(self, local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        return behind_all_reduce("all_reduce", local, self.axis_name)


SPEC = Spec(
    factory=all_reduce,
    label="All-reduce SGD",
    summary="all workers average their gradients at every step",
    when="When the network keeps up with the workers, or as a baseline.",
    color="black",
    line="-",
    averages_gradients=True,
    rounds="none",
    traffic=traffic.all_reduce,
    needs_all=True,
)
