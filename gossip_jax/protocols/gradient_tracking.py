"""Gradient tracking (Pu and Nedić, 2021, https://arxiv.org/abs/1805.11454): mixing the directions, too.

s_i = u_i + c_i,    θ_i ← Σ_k w_ik (θ_k + s_k),    c_i ← Σ_k w_ik s_k - u_i
"""

from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from gossip_jax import axis, exchange
from gossip_jax.health import is_finite
from gossip_jax.mixing import graph_weights
from gossip_jax.protocols import _arguments
from gossip_jax.protocols._outer import moved, wide, wide_shapes
from gossip_jax.protocols._protocol import Protocol
from gossip_jax.rounds import Round
from gossip_jax.spec import Option, Spec
from gossip_jax.traffic import counted_routes

Tracked = Literal["updates", "gradients"]


class TrackingState(NamedTuple):
    """By how much others move differently, as far as a worker knows; the sum over workers is 0."""

    correction: Any  # as the parameters, in float32 or wider: what is rounded would add up


def gradient_tracking(
    track: Tracked = "updates", axis_name: str = "workers"
) -> optax.GradientTransformationExtraArgs:
    """Gradient tracking: workers mix parameters and directions, and each follows the mean direction.

    With unequal data D-PSGD ends away from the optimum at any constant step size, since at the optimum
    the workers' own gradients are not zero. Here a worker moves by `s = u + c`, in which the correction
    c approaches the mean update minus the worker's own: `θ ← Σ_k w_ik (θ_k + s_k)`,
    `c ← Σ_k w_ik s_k - u`. The sum of c over workers stays 0. It sends two replicas where `dpsgd` sends
    one. If a worker leaves for good, it takes its c along: begin anew with the state of `init`, or the
    others drift.

    It tracks updates, which go with any local optimizer; or gradients, before the local optimizer sees
    them: then a drop of the learning rate takes effect at once, and an adaptive optimizer adapts to the
    tracked gradient. That form goes *around* the local optimizer, which `gj.decentralise` sees to. If a
    worker's gradient is not finite, it counts as zero for the others in that round. The worker can go
    on if its local optimizer skips such updates, as `optax.apply_if_finite` does.

    With updates, workers come to where the mean update is zero. For SGD, that is the optimum for all
    their data. With Adam, or gradients that each worker clips, it is not: then track gradients.

    Workers should talk at every update, or nearly so. With a momentum in the local optimizer and a
    period of 16 or more, training can diverge.

    Args:
      track: "updates" or "gradients".
      axis_name: the worker axis.

    Returns:
      A transformation whose state is a `TrackingState`, to go *after* the optimizer in the chain, or
      for `gj.decentralise`. Its `update` needs `params` and `round=`; the graph may change from round
      to round. Start all replicas equal.

    Raises:
      ValueError: `track` is none of these; in `update`, `params` or `round` is missing, the round is
        for another number of workers, or the weights of its graph do not keep the sum over workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> optimizer = optax.chain(optax.sgd(0.1), gradient_tracking())

    References:
      Pu, Nedić, *Distributed Stochastic Gradient Tracking Methods*, 2021
      (https://arxiv.org/abs/1805.11454)
    """
    own = "gradient_tracking"
    if track not in get_args(Tracked):
        raise ValueError(f"{own}: track must be 'updates' or 'gradients'; got {track!r}")

    def init(params: Any) -> TrackingState:
        return TrackingState(jax.tree.map(jnp.zeros_like, wide(params)))

    def checked(params: Any, round: Any) -> Round:
        round = _arguments.checked_round(own, params, round, axis_name)
        _arguments.require_kept_sum(own, round)
        return round

    def mixed(updates: Any, point: Any, directions: Any, round: Round) -> tuple[Any, Any]:
        """Updates that mix the point, and mixed directions."""
        both, sent = (updates, directions), (point, directions)
        return exchange.mix(both, sent, round, graph_weights(round), axis_name)

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **_: Any):
        round, params = checked(params, round), wide(params)
        given = optax.tree.cast_like(updates, params)
        directions = jax.tree.map(jnp.add, given, state.correction)
        point = jax.tree.map(jnp.add, params, directions)
        moves, mean = mixed(directions, point, directions, round)
        correction = jax.tree.map(jnp.subtract, mean, given)
        return optax.tree.cast_like(moves, updates), TrackingState(correction)

    def around(local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        local = optax.with_extra_args_support(local)

        def init_both(params: Any) -> tuple[TrackingState, Any]:
            return init(params), local.init(params)

        def update_both(
            updates: Any, state: Any, params: Any = None, *, round: Any = None, **others: Any
        ):
            tracking, of_local = state
            round = checked(params, round)
            gradient = optax.tree.cast_like(updates, wide(params))
            tracked = optax.tree.cast_like(
                jax.tree.map(jnp.add, gradient, tracking.correction), updates
            )
            moves, of_local = local.update(tracked, of_local, params, round=round, **others)
            # What is not finite concerns the local optimizer alone: the corrections would stay so.
            is_known = axis.on_all_shards(is_finite(gradient), axis_name)
            gradient = jax.tree.map(lambda leaf: jnp.where(is_known, leaf, 0), gradient)
            directions = jax.tree.map(jnp.add, gradient, tracking.correction)
            moves, mean = mixed(moves, moved(params, moves), directions, round)
            return moves, (TrackingState(jax.tree.map(jnp.subtract, mean, gradient)), of_local)

        return optax.GradientTransformationExtraArgs(init_both, update_both)

    if track == "gradients":
        return Protocol(init, _arguments.only_around(own), around, axis_name)
    return Protocol(init, update, "after", axis_name)


SPEC = Spec(
    factory=gradient_tracking,
    label="gradient tracking",
    summary="neighbours average parameters and directions, so that each follows the mean direction",
    when=(
        "When workers see different data. At a constant step size, it reaches the optimum for all"
        " their data together. It sends two replicas to each neighbour."
    ),
    color="navy",
    line="-",
    rounds="graph",
    is_of_every_update=True,
    traffic=lambda rounds, params: counted_routes(rounds, (wide_shapes(params),) * 2),
    options=(
        Option(
            "track",
            Tracked,
            "Whether updates are tracked, or gradients before the local optimizer.",
            "updates",
        ),
    ),
    needs_all=True,  # the sum of the corrections is 0: who leaves would take a part with it
)
