"""NoLoCo (Kolehmainen et al., 2025, https://arxiv.org/abs/2506.10911): outer steps between pairs.

every τ steps, with g the pair:
δ_i ← a δ_i + b mean_g(θ + u - φ) + c (mean_g(φ) - φ_i),    φ_i ← φ_i + δ_i,    θ_i ← φ_i

φ_i are worker i's outer parameters, and δ_i is their last step. a, b and c are the rates of `noloco`.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import checks
from gossip_jax._base._typing import PyTree
from gossip_jax.mixing import edge_weights
from gossip_jax.protocols._outer import SGD_DEFAULTS, float32_copy, float32_shapes, periodic
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import Option, Spec, communication_period
from gossip_jax.spec._protocol import Protocol, built_in


class NolocoState(NamedTuple):
    """State of `noloco`. Both fields have the parameters' structure, in float32 or wider."""

    params: PyTree  # φ_i: this worker's outer parameters
    move: PyTree  # δ_i: their last step


@built_in
def noloco(
    period: int = 50,
    momentum: float = 0.5,
    learning_rate: float = 0.7,
    pull: float | None = None,
    axis_name: str = "workers",
) -> Protocol:
    """NoLoCo: DiLoCo between pairs of workers, with no all-reduce and no global barrier.

    Every worker has its own outer parameters φ_i. If `round.step % τ == 0`, the workers that the round
    pairs average their change `Δ = θ + u - φ` and their φ. With the rates a (`momentum`), b
    (`learning_rate`) and c (`pull`), `δ_i ← a δ_i + b mean(Δ) + c (mean(φ) - φ_i)` and
    `φ_i ← φ_i + δ_i`, and the worker continues from φ_i. Two replicas, Δ and φ, travel each way. A
    worker without a peer takes the outer step alone.

    Use the schedule `gj.schedules.pairing(W, p=1, period=τ)`, or another with the same period τ.
    Contacts at other steps are ignored, and with a different period, `round_robin` may pair the same
    workers every time. With several peers, or on a graph, means are weighted by `gj.mixing_matrix`. The
    model to use is the mean replica, or any replica: they agree approximately. Even a single worker
    trains differently than with the local optimizer alone.

    Keep the momentum at 0.8 or below: with 0.9, replicas can diverge.

    Args:
      period: the communication period τ, 1 or more.
      momentum: a, in [0, 1).
      learning_rate: b, above 0.
      pull: c, 0 or more. Default: b.
      axis_name: the worker axis.

    Returns:
      A protocol that goes after the optimizer and needs a communication schedule. Its state is a
      `NolocoState`. All replicas must start equal.

    Raises:
      ValueError: an argument is out of range. In `update`: `params` or `round` is missing, or the round
        is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.pairing(2, p=1.0)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.noloco(1, learning_rate=0.5), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # half the mean change
      [-1.0, -1.0]

    References:
      Kolehmainen, Blagoev, Donaghy, Ersoy, Nies, *NoLoCo: No-all-reduce Low Communication Training
      Method for Large Models*, 2025 (https://arxiv.org/abs/2506.10911)
    """
    a = checks.in_range("noloco", "momentum", momentum, "[0, 1)")
    b = checks.in_range("noloco", "learning_rate", learning_rate, "(0, inf)")
    c = b if pull is None else checks.in_range("noloco", "pull", pull, "[0, inf)")

    def init(params: PyTree) -> NolocoState:
        start = float32_copy(params)
        return NolocoState(start, jax.tree.map(jnp.zeros_like, start))

    def outer_step(change: PyTree, state: NolocoState, round: Round) -> tuple[PyTree, NolocoState]:
        """Returns the new parameters and state. `change` is Δ = θ + u - φ."""
        zeros = jax.tree.map(jnp.zeros_like, state.params)
        # Mixing adds each value's distance to the pair's mean: this gives mean(Δ) and mean(φ) - φ_i.
        mean_change, gap_to_mean = exchange.mix(
            (change, zeros), (change, state.params), round, edge_weights(round), axis_name
        )

        def accelerate(move: Array, mean: Array, gap: Array) -> Array:
            return a * move + b * mean + c * gap

        move = jax.tree.map(accelerate, state.move, mean_change, gap_to_mean)
        new_state = NolocoState(jax.tree.map(jnp.add, state.params, move), move)
        return new_state.params, new_state

    return periodic("noloco", period, axis_name, init, outer_step, has_outer=True, is_collective=False)


def _traffic(rounds: Round, params: PyTree, period: int) -> Traffic:
    shapes = float32_shapes(params)
    sync_rounds = traffic.select_rounds(rounds, traffic.is_sync_step(rounds, period))
    return traffic.point_to_point(sync_rounds, (shapes, shapes))


SPEC = Spec(
    factory=noloco,
    label="NoLoCo",
    summary="DiLoCo between pairs of workers, with no all-reduce",
    when="Like diloco, when no worker should have to wait for all the others.",
    rounds="pairs",
    traffic=_traffic,
    options=(
        communication_period(50),
        Option(
            "pair_momentum",
            float,
            "Momentum of the outer steps. Unless it is given, a run of fewer than 10 periods has none, "
            "and its pair learning rate defaults to 1.",
            0.5,
            is_traced=True,
        ),
        Option(
            "pair_learning_rate",
            float,
            "Rate at which workers follow their pair's mean change and mean parameters.",
            0.7,
            is_traced=True,
        ),
    ),
    make=lambda period, pair_momentum, pair_learning_rate: noloco(
        period, pair_momentum, pair_learning_rate
    ),
    defaults=SGD_DEFAULTS,
)
