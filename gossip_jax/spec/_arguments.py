"""Checks of the arguments of a protocol's `update`.

`owner` is the public name of the protocol, with which error messages begin.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from gossip_jax._base import axis
from gossip_jax._base._typing import PyTree
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import _order

_SHARE_ROUND = "If the step is mapped (jax.vmap, Placement.map), give the round in_axes=None"


def checked_round(owner: str, params: PyTree, round: Any, axis_name: str) -> Round:
    """Returns `round` after checking it and `params` against the worker axis.

    Raises:
      ValueError: `params` or `round` is missing, the round is for another number of workers, or the
        axis is not bound.
      TypeError: `round` is not a `Round`, or a parameter is not floating point.
    """
    if params is None:
        raise ValueError(
            f"{owner}: update needs params, as in update(grads, state, params, round=round)"
        )
    if round is None:
        raise ValueError(
            f"{owner}: update needs round: give gossip_jax.decentralise a communication schedule, such "
            f"as draw=uniform_peers(num_workers, p), or pass round=Round(peer, step=t) at step t"
        )
    if not isinstance(round, Round):
        raise TypeError(f"{owner}: round must be a gossip_jax.Round; got {type(round).__name__}")
    num_workers = axis.bound(axis_name).size
    if round.peer is not None and round.peer.shape != (num_workers,):
        raise ValueError(
            f"{owner}: the axis {axis_name!r} has {num_workers} workers, so round.peer must have "
            f"shape {(num_workers,)}; got {round.peer.shape}. {_SHARE_ROUND}"
        )
    if round.peer is None and (round.num_workers != num_workers or round.routes.ndim != 1):
        raise ValueError(
            f"{owner}: the axis {axis_name!r} has {num_workers} workers, and the round is for "
            f"{round.num_workers}, on {round.graph.name}, with routes of shape {round.routes.shape}. "
            f"{_SHARE_ROUND}"
        )
    check_floating(owner, params)
    check_readable(params, axis_name)
    _order.check_not_scaled()
    return round


def check_rate_is_known(owner: str, learning_rate: optax.ScalarOrSchedule | None) -> None:
    """Raises ValueError unless the learning rate is a schedule or a Python number.

    A protocol whose state follows the learning rate has to know how the rate changes. An array does not
    tell that, since it may be a different one at each step.
    """
    if learning_rate is None or isinstance(learning_rate, jax.Array):
        raise ValueError(
            f"{owner}: its state follows the local optimizer's learning rate. Pass its schedule as "
            f"learning_rate=, or a Python number if it is constant. In inject_hyperparams, list it in "
            f"static_args; got {'none' if learning_rate is None else 'an array'}"
        )


def check_readable(params: PyTree, axis_name: axis.AxisName) -> None:
    """Raises ValueError if the workers' replicas are sharded so that single ones cannot be read.

    The error is that of `axis.replica_rows`, which is tried on the first leaf. This must happen before
    an exchange, since inside a conditional that function no longer sees the sharding.
    """
    workers = axis.bound(axis_name)
    for leaf in jax.tree.leaves(params)[:1]:
        axis.replica_rows(leaf, workers)


def refuse_masked(owner: str, round: object) -> None:
    """Raises ValueError if the round may mark workers as inactive, which the protocol cannot handle."""
    if getattr(round, "inactive", None) is not None:
        raise ValueError(
            f"{owner} counts all workers, and the round marks some as inactive; local_sgd and diloco "
            f"can leave them out"
        )


def check_floating(owner: str, tree: PyTree) -> None:
    """Raises TypeError, naming the leaf, unless every leaf has a floating-point dtype."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        dtype = getattr(leaf, "dtype", None)
        if dtype is None or not jnp.issubdtype(dtype, jnp.floating):
            name = jax.tree_util.keystr(path) or "the only leaf"
            remedy = (
                "Keep other values out of the parameters, or wrap the transformation in optax.masked"
            )
            if dtype is not None and jnp.issubdtype(dtype, jnp.complexfloating):
                remedy = "Put optax.contrib.split_real_and_imaginary around the whole optimizer"
            actual = dtype or type(leaf).__name__
            raise TypeError(
                f"{owner}: every parameter must be an array of floating point; {name} is "
                f"{actual}. {remedy}"
            )


def check_all_trained(updates: PyTree, params: PyTree) -> None:
    """Raises ValueError if a parameter has no update, as equinox has none for frozen layers."""
    trained = {path for path, _ in jax.tree.leaves_with_path(updates)}
    for path, _ in jax.tree.leaves_with_path(params):
        if path not in trained:
            raise ValueError(
                f"there is no update for the parameter {jax.tree_util.keystr(path)}: give the "
                f"optimizer only the parameters that are trained (with equinox, split the model "
                f"with eqx.partition)"
            )


def refuse_chaining(owner: str) -> Callable[..., Any]:
    """Returns an `update` that raises, for a protocol that has to wrap the local optimizer."""

    def update(*_: Any, **__: Any) -> Any:
        raise ValueError(
            f"{owner}: cannot be chained with an optimizer, since it wraps it: use "
            f"gossip_jax.decentralise(optimizer, {owner}(...))"
        )

    return update


def require_fixed(owner: str, round: Round, may_be_silent: bool) -> None:
    """Raises ValueError unless the round is statically known to use all routes of its graph.

    Args:
      owner: the protocol's public name.
      round: the round.
      may_be_silent: whether a round that uses no route is allowed too.
    """
    num_routes = round.graph.num_routes
    allowed_counts = {0, num_routes} if may_be_silent else {num_routes}
    if (
        round.peer is not None
        or round.inactive is not None
        or not set(round.num_routes) <= allowed_counts
    ):
        or_none = " or none" if may_be_silent else ""
        period = "" if may_be_silent else ", with a period of 1"
        raise ValueError(
            f"{owner}: every round must use all routes{or_none} of one "
            f"and the same graph, with no worker missing: use the schedule "
            f"gossip_jax.schedules.static(graph){period}"
        )
