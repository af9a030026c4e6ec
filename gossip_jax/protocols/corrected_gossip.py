"""Elastic Gossip with ProxSkip's control variate (Mishchenko et al., 2022, arXiv:2202.09357).

d_i = α Σ_{k ∈ K_i} (θ_k - θ_i),    c_i ← c_i + gain · d_i,    θ_i ← θ_i + u_i + d_i + c_i

K_i are the contacts of worker i, u is its local update, d its *pull*, and c its *correction*.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jax.typing import ArrayLike, DTypeLike

from gossip_jax import exchange
from gossip_jax._base import _finite, axis, checks
from gossip_jax._base._typing import PyTree
from gossip_jax.protocols import elastic_gossip
from gossip_jax.protocols._outer import at_least_float32, cast_like
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import WIRE_DTYPE, Option, _arguments, moving_rate
from gossip_jax.spec._protocol import Correcting, Protocol, built_in

_NAME = "corrected_gossip"
_LEAST_GAIN = 2**-20  # the learning rate is read 1 / gain steps ahead, and this bounds that distance


class CorrectionState(NamedTuple):
    """State of `corrected_gossip`. The correction times the weight sums to zero over workers."""

    # c, divided by the learning rate if that is a schedule. It has the parameters' structure, in
    # float32 or wider, because rounding errors would accumulate.
    correction: PyTree
    weight: Array  # float32: this worker's weight in the last exchange; 1 if all count equally
    gain: ArrayLike = 0.0  # float32, equal on all workers: the gain for which c is scaled; 0 at first


@built_in
def corrected_gossip(
    alpha: optax.ScalarOrSchedule,
    gain: optax.ScalarOrSchedule,
    axis_name: str = "workers",
    wire_dtype: DTypeLike | None = None,
    wire_bits: int | None = None,
    learning_rate: optax.ScalarOrSchedule | None = None,
) -> Protocol:
    """Corrected gossip: Elastic Gossip in which each worker learns its drift, and cancels it.

    On non-IID data, a worker drifts towards its own optimum between exchanges, and each pull d of
    Elastic Gossip undoes a part of that. So the sum of its pulls estimates the drift: with
    `c ← c + gain · d`, a worker moves by `u + d + c` at every step. This is the control variate of
    ProxSkip, with gossip in place of its global mean. With SGD, all workers reach the optimum at a
    constant step size. It sends the same as `elastic_gossip`, and equals it for a gain of 0.

    If the gain falls, c shrinks by the same factor, because rarer pulls would be slow to correct it.
    The corrections sum to zero, so they do not move the mean replica. A worker that leaves for good
    takes its part of that sum along: the others must then call `centre`, or they stay biased.

    Args:
      alpha: the moving rate α, as in `elastic_gossip`.
      gain: in [0, 1], or an optax schedule of it. Take an eighth of the share of steps at which a
        worker exchanges, such as 1/128 for every 16th step, and an α of at most 0.5 divided by its
        peers at such a step. From about twice that gain, or with a larger α, replicas can diverge.
      axis_name: the worker axis.
      wire_dtype: as in `elastic_gossip`.
      wire_bits: as in `elastic_gossip`.
      learning_rate: required: the local optimizer's schedule, or any number if its rate is constant.
        The drift scales with the rate, and so must c. A schedule is read at `round.step - 1`, so with
        `optax.MultiSteps(local, k)` pass `lambda count: schedule(count // k)`.

    Returns:
      A protocol that goes after the optimizer and needs a communication schedule. Its state is a
      `CorrectionState`.

    Raises:
      ValueError: the gain is out of range. In `init`: `learning_rate` is missing. Otherwise as
        `elastic_gossip`.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import gossip_jax as gj
      >>> protocol = gj.corrected_gossip(alpha=0.25, gain=0.125, learning_rate=0.5)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), protocol, gj.pairing(2, p=1.0))
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([0.0, 0.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # a pull of 1, and an eighth of it
      [1.125, 2.875]

    References:
      Mishchenko, Malinovsky, Stich, Richtárik, *ProxSkip: Yes! Local Gradient Steps Provably Lead to
      Communication Acceleration! Finally!*, 2022 (https://arxiv.org/abs/2202.09357)
    """
    gain = checks.number_or_schedule(_NAME, "gain", gain, "[0, 1]")
    gossip = elastic_gossip.pulling(_NAME, alpha, axis_name, wire_dtype, wire_bits)

    def rate_at(step: Array) -> Array:
        """Returns the learning rate that scales the stored correction, or 1 if the rate is constant."""
        return jnp.asarray(learning_rate(step - 1) if callable(learning_rate) else 1, float)

    def init(params: PyTree) -> CorrectionState:
        _arguments.check_rate_is_known(_NAME, learning_rate)
        zeros = optax.tree.zeros_like(at_least_float32(params))
        return CorrectionState(zeros, jnp.float32(1), jnp.float32(0))

    def learn(state: CorrectionState, pull: PyTree, step: Array, weight: Array) -> CorrectionState:
        """Adds a pull to the correction: `c ← c + gain · d`, with d divided by the learning rate.

        `weight` is how much this worker counted in the exchange, and replaces the state's `weight`.
        """
        current_gain = jnp.asarray(checks.at_step(gain, step), float)
        state = faded(state, current_gain)
        # A pull stays in the correction for about 1 / gain steps. If the rate rises meanwhile, as in a
        # warm-up or a warm restart, dividing by the present rate would magnify the pull without bound.
        # So the divisor is the larger of the rates now and then. If it is 0, the pull is not added.
        steps_ahead = (1 / jnp.maximum(current_gain, _LEAST_GAIN)).astype(step.dtype)
        rate = jnp.fmax(rate_at(step), rate_at(step + steps_ahead))
        factor = current_gain / jnp.where(rate > 0, rate, jnp.inf)
        rescaling = state.weight / weight  # so that the weighted sum stays zero if the weights change

        def add_pull(correction: Array, pull: Array) -> Array:
            dtype = correction.dtype
            return rescaling.astype(dtype) * correction + factor.astype(dtype) * pull.astype(dtype)

        return CorrectionState(jax.tree.map(add_pull, state.correction, pull), weight, state.gain)

    def correct(updates: PyTree, state: CorrectionState, step: Array) -> PyTree:
        """Adds the correction to the updates."""
        rate = rate_at(step)
        state = faded(state, checks.at_step(gain, step))

        def add_correction(update: Array, correction: Array) -> Array:
            dtype = correction.dtype
            return _finite.cast(update.astype(dtype) + rate.astype(dtype) * correction, update.dtype)

        return jax.tree.map(add_correction, updates, state.correction)

    def update(
        updates: PyTree,
        state: PyTree,
        params: PyTree = None,
        *,
        round: Round | None = None,
        **_: PyTree,
    ) -> tuple[PyTree, CorrectionState]:
        round = _arguments.checked_round(_NAME, params, round, axis_name)
        if round.is_silent:
            return correct(updates, state, round.step), faded(state, checks.at_step(gain, round.step))
        local_updates = at_least_float32(updates)  # u
        moves, _state = gossip.update(local_updates, optax.EmptyState(), params, round=round)  # u + d
        pull = jax.tree.map(_finite.difference, moves, local_updates)
        state = learn(state, pull, round.step, state.weight)
        return cast_like(correct(moves, state, round.step), updates), state

    protocol = Protocol(init, update, "after", axis_name)
    protocol.correcting = Correcting(gossip, learn, correct)
    protocol.allows_weights = True
    return protocol


def faded(state: PyTree, gain: ArrayLike) -> PyTree:
    """Shrinks any `CorrectionState` in a state by the factor by which the gain has fallen.

    All workers must do so at the same steps, also if they skip one, or the corrections' sum changes.
    """

    def fade(node: CorrectionState) -> CorrectionState:
        current_gain = jnp.full_like(node.weight, gain)
        has_fallen = current_gain < node.gain
        factor = jnp.where(has_fallen, current_gain / jnp.where(has_fallen, node.gain, 1), 1)
        return CorrectionState(optax.tree.scale(factor, node.correction), node.weight, current_gain)

    return _map_corrections(fade, state)


def centre(state: PyTree, is_active: ArrayLike = True, axis_name: str = "workers") -> PyTree:
    """Makes the corrections sum to zero again, after workers have left or joined.

    It runs under the worker axis, and sends as much as one all-reduce.

    Args:
      state: this worker's `CorrectionState`, or an optimizer's state that holds one.
      is_active: whether this worker still takes part. If not, or if it has diverged, it does not count,
        and its correction becomes zero.
      axis_name: the worker axis.
    """

    def centred(node: CorrectionState) -> CorrectionState:
        is_counted = is_active & axis.on_all_shards(_finite.is_finite(node), axis_name)
        zeros = optax.tree.zeros_like(node)
        # One all-reduce averages w c, w and w times the gain, whose ratios are the weighted means.
        weighted = optax.tree.scale(node.weight, node)._replace(weight=node.weight)
        mean = exchange.mean(optax.tree.where(is_counted, weighted, zeros), axis_name)
        correction = optax.tree.add_scale(node.correction, -1 / mean.weight, mean.correction)
        # The gain is averaged too, because a worker that joins has a different one.
        gain = jnp.where(is_counted, mean.gain / mean.weight, 0)
        return CorrectionState(
            optax.tree.where(is_counted, correction, zeros.correction), node.weight, gain
        )

    return _map_corrections(centred, state)


def _map_corrections(change: Callable[[CorrectionState], CorrectionState], state: PyTree) -> PyTree:
    return jax.tree.map(
        lambda node: change(node) if is_correction(node) else node, state, is_leaf=is_correction
    )


def is_correction(node: PyTree) -> bool:
    """Returns whether a part of an optimizer's state is a `CorrectionState`."""
    return isinstance(node, CorrectionState)


_GAIN = Option(
    "gain",
    float,
    "The part of each pull that a worker adds to its correction for drift.",
    default=1 / 256,  # stable from p = 1/32 on; the trainer derives its own
    shown="derived from how often workers exchange, --alpha and --overlap",
    is_traced=True,
)

SPEC = dataclasses.replace(
    elastic_gossip.SPEC,  # it has the same rounds and traffic
    factory=corrected_gossip,
    label="corrected gossip",
    summary="as in Elastic Gossip, and each worker cancels the drift that its pulls reveal",
    when=(
        "For non-IID data on a slow network. It sends as much as elastic_gossip, and needs the memory "
        "of one more replica."
    ),
    options=(moving_rate(0.5), _GAIN, WIRE_DTYPE, elastic_gossip.WIRE_BITS),
    check=functools.partial(elastic_gossip.check_options, owner=_NAME),
    can_be_late=False,
    conserved=(CorrectionState,),
    revision=2,  # the correction shrinks with the gain
)
