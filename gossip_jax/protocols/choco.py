"""CHOCO-SGD (Koloskova et al., 2019, https://arxiv.org/abs/1902.00340): compressed gossip.

y_i = θ_i + u_i,    q_i = C(y_i - x_i),    x_i ← x_i + q_i,    θ_i ← y_i + γ Σ_k w_ik (x_k - x_i)

Here u is the local update, C the compressor, x a worker's public copy, and w a mixing weight.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array
from jax.tree_util import Partial
from jax.typing import ArrayLike
from jaxtyping import Key

from gossip_jax import exchange
from gossip_jax._base import _buckets, axis, checks, keys
from gossip_jax._base._finite import without_masks
from gossip_jax._base._mesh import with_auto_axes
from gossip_jax._base._typing import PyTree
from gossip_jax.compression import Compressor
from gossip_jax.compression._bucketed import bucketed
from gossip_jax.mixing import graph_weights
from gossip_jax.protocols._compressed import (
    COMPRESSION,
    assembled,
    check_compressor,
    compression_options,
    encoded,
    make_compressor,
)
from gossip_jax.protocols._outer import float32_copy, float32_shapes, updated_params, updates_towards
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round, routes_in_use
from gossip_jax.spec import Option, Spec, _arguments
from gossip_jax.spec._protocol import Protocol, built_in


class ChocoState(NamedTuple):
    """State of `choco`. Both fields have the parameters' structure, in float32 or wider."""

    public: PyTree  # x_i: the copy of this worker's parameters that its neighbours can reconstruct
    pull: PyTree  # Σ_k w_ik (x_k - x_i): the weighted difference to the neighbours' public copies


@built_in
def choco(
    compressor: Compressor, gamma: float, axis_name: str = "workers", key: Key[Array, ""] | None = None
) -> Protocol:
    """CHOCO-SGD: gossip with compressed messages and implicit error feedback.

    Each worker has a public copy x of its parameters. It sends the compressed difference
    `q = C(θ + u - x)`, which keeps that copy up to date at its neighbours. Then it moves by γ towards
    the neighbours' public copies. The compression error stays in the difference and is sent later.
    Mixing conserves the sum of the parameters over workers. With `compression.identity()` and γ = 1
    this is `dpsgd("atc")`. The gradient is taken after the consensus step; the authors' code takes it
    before.

    Stronger compression needs a smaller γ, or training diverges: 0.2 for the top quarter of the
    entries, about 0.04 for the top 1%, and at most f / 2 for `random_k(f)`. `sign()` allows any γ if
    the weights are symmetric (w_ik = w_ki), as on a ring, but at most 0.1 on the directed exponential
    graph. Each array is compressed separately. The state is two copies of the parameters, for any
    number of neighbours.

    Args:
      compressor: a compressor from `gj.compression`.
      gamma: the consensus step size γ, in (0, 1].
      axis_name: the worker axis.
      key: the key of random compressors, equal on all workers. Default: `gj.keys.run_key(0)`.

    Returns:
      A protocol whose state is a `ChocoState`. It goes after the optimizer, and needs the schedule
      `gj.schedules.static(graph)`, with any period.

    Raises:
      ValueError: γ is out of range. In `update`: `params` or `round` is missing, the round is for
        another number of workers, or the graph may change, which would put public copies out of sync.
      TypeError: `compressor` is not a `Compressor`. In `update`: a parameter is not floating point.

    Examples:
      >>> import optax
      >>> import gossip_jax as gj
      >>> protocol = choco(gj.compression.top_k(0.5), gamma=0.5)
      >>> ring = gj.schedules.static(gj.graphs.ring(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.1), protocol, ring)
      >>> params = jnp.array([[4.0, 1.0], [0.0, 0.0]])  # two workers
      >>> step = jax.jit(jax.vmap(optimizer.update, axis_name="workers"))
      >>> updates, _ = step(0 * params, jax.vmap(optimizer.init)(params), params)
      >>> (params + updates).tolist()  # only the larger entry was sent
      [[3.0, 1.0], [1.0, 0.0]]

    References:
      Koloskova, Stich, Jaggi, *Decentralized Stochastic Optimization and Gossip Algorithms with
      Compressed Communication*, 2019 (https://arxiv.org/abs/1902.00340)
    """
    check_compressor("choco", compressor)
    gamma = checks.in_range("choco", "gamma", gamma, "(0, 1]")

    def init(params: PyTree) -> ChocoState:
        zeros = jax.tree.map(jnp.zeros_like, float32_copy(params))
        return ChocoState(zeros, jax.tree.map(jnp.zeros_like, zeros))

    def advance(point: PyTree, state: ChocoState, round: Round, step_key: Array) -> ChocoState:
        """Exchanges the compressed differences q, and updates the public copy and the pull with them.

        `point` is y, the parameters after the local step. No worker stores a neighbour's public copy:
        each x_k grows by q_k, so the pull grows by Σ_k w_ik (q_k - q_i).
        """
        weights = exchange.select_worker(graph_weights(round), axis_name)

        public, structure = jax.tree.flatten(state.public)
        buckets, compressors = bucketed(compressor, public, _buckets.part_bytes(public))
        changes = [without_masks(y) - x for y, x in zip(jax.tree.leaves(point), public, strict=True)]

        def make_encoder(compressor: Compressor) -> Callable[[Array], PyTree]:
            @axis.per_leaf
            def decode(message: Array, like: Array) -> Array:
                whole = assembled(compressor, message, like)
                return compressor.decode(whole, like.shape, like.dtype, step_key)

            @axis.per_leaf
            def encode(change: Array) -> tuple[Array, Array, Partial]:
                """Returns the message, what it decodes to, and the decoder as a leafless pytree."""
                message = encoded(compressor, change, step_key)
                return message, decode(message, change), Partial(decode)

            return encode

        # The buckets with the plain compressor share an encoder, which is traced once for each shape.
        encode_single_leaf = make_encoder(compressor)
        messages = []
        decoded_changes = []  # q_i
        decoders = []
        for bucket_compressor, change in zip(compressors, buckets.join(changes), strict=True):
            encode = (
                encode_single_leaf
                if bucket_compressor is compressor
                else make_encoder(bucket_compressor)
            )
            message, decoded, decoder = encode(change)
            messages.append(message)
            decoded_changes.append(decoded)
            decoders.append(decoder)

        # `exchange.receive` passes `add` only one message and its accumulator. So beside a bucket's
        # pull, the accumulator holds this worker's q_i and the bucket's decoder.
        def add(accumulator: PyTree, mine: Array, theirs: Array, route: ArrayLike) -> PyTree:
            pull, my_change, decode = accumulator
            weight = weights[route].astype(pull.dtype)
            return pull + weight * (decode(theirs, pull) - my_change), my_change, decode

        # This runs only in a round that is not silent, and such a round uses all routes. Saying so
        # spares `exchange.receive` its conditionals.
        num_routes = round.graph.num_routes
        all_in_use = round.replace(num_routes=range(num_routes, num_routes + 1))
        old_pulls = buckets.join(jax.tree.leaves(state.pull))
        accumulators = list(zip(old_pulls, decoded_changes, decoders, strict=True))
        accumulators = exchange.receive(messages, all_in_use, axis_name, add, accumulators)
        pulls = [pull for pull, _, _ in accumulators]
        new_public = [
            jnp.add(x, q) for x, q in zip(public, buckets.split(decoded_changes), strict=True)
        ]
        return ChocoState(structure.unflatten(new_public), structure.unflatten(buckets.split(pulls)))

    def update(updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round("choco", params, round, axis_name)
        if round.num_workers == 1 or round.is_silent:
            return updates, state
        _arguments.require_fixed("choco", round, may_be_silent=True)
        rate = jnp.asarray(gamma, float)

        def gossip(carry: tuple[Any, ChocoState]) -> tuple[Any, ChocoState]:
            updates, state = carry
            point = updated_params(params, updates)
            step_key = keys.for_compression(round.step, key)
            # The key is equal on all workers, which this tells `jax.vmap`.
            step_key = axis.of_first_replica(step_key, axis.bound(axis_name))
            state = with_auto_axes(advance, (point, state, round, step_key), like=state)
            new_params = jax.tree.map(
                lambda y, pull: y + rate.astype(y.dtype) * pull, point, state.pull
            )
            return updates_towards(new_params, params, updates), state

        if 0 not in round.num_routes:  # no round of this schedule is silent
            return gossip((updates, state))
        return exchange.when(routes_in_use(round).any(), gossip, (updates, state), axis_name)

    return Protocol(init, update, "after", axis_name)


def _make(gamma: float, key: Array | None = None, **compression: Any) -> Protocol:
    return choco(make_compressor(**compression), gamma, key=key)


def _traffic(rounds: Round, params: PyTree, compressor: Any, **options: Any) -> traffic.Traffic:
    codec = make_compressor(compressor, **compression_options(options))
    return traffic.point_to_point(rounds, codec.message(float32_shapes(params)))


def _check(round: Round, compressor: str, fraction: float, gamma: float, **_: Any) -> None:
    if compressor == "random_k":
        checks.in_range("choco", "gamma with random_k", gamma, f"(0, {fraction:g}]")


SPEC = Spec(
    factory=choco,
    label="CHOCO-SGD",
    summary="neighbours average their parameters, with compressed messages",
    when=(
        "When the links of a fixed graph are slow, so that messages must be small. Tune γ: if it is"
        " too large, training diverges; if it is too small, the replicas drift apart."
    ),
    rounds="fixed graph",
    traffic=_traffic,
    options=(*COMPRESSION, Option("gamma", float, "Consensus step size.", 0.2, is_traced=True)),
    check=_check,
    make=_make,
)
