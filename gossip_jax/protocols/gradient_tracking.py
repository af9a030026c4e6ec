"""Gradient tracking (Pu and Nedić, 2021, https://arxiv.org/abs/1805.11454) for non-IID data.

s_i = u_i + c_i,    θ_i ← Σ_k w_ik (θ_k + s_k),    c_i ← Σ_k w_ik s_k - u_i

u is the local update, c the correction, s the corrected *direction*, and w the graph's mixing matrix.
"""

from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from gossip_jax import exchange
from gossip_jax._base import axis
from gossip_jax._base._finite import is_finite
from gossip_jax._base._typing import PyTree
from gossip_jax.mixing import edge_weights, preserves_sum
from gossip_jax.protocols._outer import at_least_float32, float32_shapes, updated_params
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import point_to_point
from gossip_jax.spec import Option, Spec, _arguments
from gossip_jax.spec._protocol import Protocol, built_in

Tracked = Literal["updates", "gradients"]


class TrackingState(NamedTuple):
    """State of `gradient_tracking`."""

    # c: this worker's estimate of the mean update minus its own; it sums to zero over workers. It
    # has the parameters' structure, in float32 or wider, because rounding errors would accumulate.
    # With track="gradients", gradients take the place of the updates.
    correction: PyTree


@built_in
def gradient_tracking(track: Tracked = "updates", axis_name: str = "workers") -> Protocol:
    """Gradient tracking: workers mix parameters and directions, to follow the mean direction.

    On non-IID data, D-PSGD misses the optimum at any constant step size, because the workers' own
    gradients are not zero there. Here a worker moves by `s = u + c`, where the correction c approaches
    the mean update minus the worker's own: `θ ← Σ_k w_ik (θ_k + s_k)` and `c ← Σ_k w_ik s_k - u`. The
    sum of c over workers stays 0. This sends two replicas where `dpsgd` sends one. A worker that leaves
    for good takes its c along, so the others drift unless they restart from the state of `init`.

    Tracking "updates" works with any local optimizer, and converges to where the mean update is zero.
    For SGD that is the optimum; with Adam or per-worker gradient clipping it is not. Tracking
    "gradients" corrects them before the local optimizer sees them. Then a drop of the learning rate
    takes effect at once, and an adaptive optimizer adapts to the tracked gradient. That form wraps the
    local optimizer, so it needs `gj.decentralise`. In it, a non-finite gradient counts as zero for the
    other workers, and the worker itself can continue if its optimizer skips the step, as
    `optax.apply_if_finite` does.

    Workers should communicate at every step, or nearly so. With a momentum in the local optimizer and a
    period of 16 or more, training can diverge.

    Args:
      track: "updates" or "gradients".
      axis_name: the worker axis.

    Returns:
      A protocol that needs a communication schedule, whose graph may change from round to round. Its
      state is a `TrackingState`. All replicas must start equal.

    Raises:
      ValueError: `track` is unknown. In `update`: `params` or `round` is missing, the round is for
        another number of workers, or its weights do not preserve the sum over workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.static(gj.graphs.ring(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.gradient_tracking(), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # the mean update
      [-2.0, -2.0]

    References:
      Pu, Nedić, *Distributed Stochastic Gradient Tracking Methods*, 2021
      (https://arxiv.org/abs/1805.11454)
    """
    name = "gradient_tracking"
    if track not in get_args(Tracked):
        raise ValueError(f"{name}: track must be 'updates' or 'gradients'; got {track!r}")

    def init(params: PyTree) -> TrackingState:
        return TrackingState(jax.tree.map(jnp.zeros_like, at_least_float32(params)))

    def checked(params: PyTree, round: Any) -> Round:
        round = _arguments.checked_round(name, params, round, axis_name)
        may_miss = round.inactive is not None
        if not preserves_sum(round, may_miss):
            condition = " while a worker is missing" if may_miss else ""
            raise ValueError(
                f"{name}: mixing must not change the sum of all workers' parameters, and on "
                f"{round.graph.name} it does{condition}; "
                f"use an undirected graph"
            )
        return round

    def mixed(
        updates: PyTree, point: PyTree, directions: PyTree, round: Round
    ) -> tuple[PyTree, PyTree]:
        """Mixes the parameters `point` and the directions in one exchange.

        Returns `updates` plus the move that mixes `point`, and the mixed directions.
        """
        totals = (updates, directions)
        sent = (point, directions)
        return exchange.mix(totals, sent, round, edge_weights(round), axis_name)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any):
        round = checked(params, round)
        params = at_least_float32(params)
        local_updates = optax.tree.cast_like(updates, params)
        directions = jax.tree.map(jnp.add, local_updates, state.correction)
        point = jax.tree.map(jnp.add, params, directions)
        moves, mixed_directions = mixed(directions, point, directions, round)
        correction = jax.tree.map(jnp.subtract, mixed_directions, local_updates)
        return optax.tree.cast_like(moves, updates), TrackingState(correction)

    def wrap_optimizer(local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        local = optax.with_extra_args_support(local)

        def init_both(params: PyTree) -> tuple[TrackingState, Any]:
            return init(params), local.init(params)

        def update_both(
            updates: PyTree,
            state: PyTree,
            params: PyTree = None,
            *,
            round: Any = None,
            **extra_args: Any,
        ):
            tracking, local_state = state
            round = checked(params, round)
            gradient = optax.tree.cast_like(updates, at_least_float32(params))
            tracked = jax.tree.map(jnp.add, gradient, tracking.correction)
            tracked = optax.tree.cast_like(tracked, updates)
            moves, local_state = local.update(tracked, local_state, params, round=round, **extra_args)
            # Only the local optimizer sees a non-finite gradient: a correction would never recover.
            is_usable = axis.on_all_shards(is_finite(gradient), axis_name)
            gradient = jax.tree.map(lambda leaf: jnp.where(is_usable, leaf, 0), gradient)
            directions = jax.tree.map(jnp.add, gradient, tracking.correction)
            moves, mixed_directions = mixed(moves, updated_params(params, moves), directions, round)
            correction = jax.tree.map(jnp.subtract, mixed_directions, gradient)
            return moves, (TrackingState(correction), local_state)

        return optax.GradientTransformationExtraArgs(init_both, update_both)

    if track == "gradients":
        return Protocol(init, _arguments.refuse_chaining(name), wrap_optimizer, axis_name)
    return Protocol(init, update, "after", axis_name)


SPEC = Spec(
    factory=gradient_tracking,
    label="gradient tracking",
    summary="neighbours average parameters and directions, so that each follows the mean direction",
    when=(
        "For non-IID data: it reaches the global optimum at a constant step size. It sends two "
        "replicas to each neighbour."
    ),
    rounds="graph",
    is_of_every_update=True,
    traffic=lambda rounds, params: point_to_point(rounds, (float32_shapes(params),) * 2),
    options=(
        Option(
            "track",
            Tracked,
            "Track the updates, or the gradients before the local optimizer.",
            "updates",
        ),
    ),
    needs_all=True,  # the corrections must sum to 0, which they no longer do if a worker is lost
)
