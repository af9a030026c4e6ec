"""Gossiping SGD (Jin et al., 2016, https://arxiv.org/abs/1611.04581).

pull:  θ_i ← θ_i + u_i - ½ (θ_i - θ_k)    for the one peer k that i selected
push:  θ_i ← u_i + mean of θ_i and of θ_k for every k that selected i
"""

from typing import Any, Literal

from jax import Array

from gossip_jax._base._typing import PyTree
from gossip_jax.protocols._pairwise import mixing
from gossip_jax.schedules import contacts, traffic
from gossip_jax.schedules.contacts import Edges, EdgeWeights
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE, Option, Spec
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def gossiping_sgd(
    variant: Literal["pull", "push"] = "pull", axis_name: str = "workers", wire_dtype: Any = None
) -> Protocol:
    """Gossiping SGD: a worker averages its parameters with those that it pulls or others push.

    *Pull*: worker i moves by `u_i - ½ (θ_i - θ_k)` towards the peer k that it selected; the peer does
    not move. *Push*: worker i sends θ_i to the peer that it selected; a worker that receives replicas
    takes the mean of them and its own, and adds its update `u_i`. θ are the parameters before the local
    step. Neither variant preserves the sum of the parameters over workers.

    With a peer schedule, each contact sends one replica in each direction, as in Elastic Gossip,
    although the rule needs only one. With a graph schedule, replicas travel one way along each route.

    Args:
      variant: "pull" or "push".
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent. Default: their own.
        Each worker rounds its own parameters in the same way, so equal replicas stay unchanged.

    Returns:
      A stateless protocol that goes after the optimizer. It needs a communication schedule.

    Raises:
      ValueError: the variant is unknown, or `wire_dtype` is not supported. In `update`: `params` or
        `round` is missing, the round is for another number of workers or, with "pull", may use several
        routes at once.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.uniform_peers(2, p=1.0)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.gossiping_sgd("pull"), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([0.0, 0.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # each pulls from the other
      [2.0, 2.0]

    References:
      Jin, Yuan, Iandola, Keutzer, *How to scale distributed deep learning?*, 2016
      (https://arxiv.org/abs/1611.04581)
    """
    if variant not in _WEIGHTS:
        raise ValueError(f"gossiping_sgd: variant must be 'pull' or 'push'; got {variant!r}")
    return mixing("gossiping_sgd", _WEIGHTS[variant], axis_name, wire_dtype)


def _pull_weights(round: Round) -> tuple[Round, EdgeWeights]:
    """Returns the round unchanged, and weights that are ½ for a pulled replica and otherwise 0."""
    # A route round names no peers: a worker would pull from its source on every route in use.
    if round.peer is None and max(round.num_routes) > 1:
        raise ValueError(
            f"gossiping_sgd: with 'pull' a worker fetches from one peer in a round, and rounds of "
            f"{round.graph.name} may use {max(round.num_routes)} routes at once; use the "
            f"schedule random_turn or round_robin, or the protocol dpsgd"
        )
    return round, EdgeWeights(lambda edges: contacts.is_pulled(round, edges).astype(float) / 2)


def _push_weights(round: Round) -> tuple[Round, EdgeWeights]:
    """Returns the round unchanged, and weights that are 1 / (1 + n) if n workers push to a receiver."""

    def weight_of_edges(edges: Edges) -> Array:
        # `edges` may be only some of the edges, so the senders are counted over the whole round.
        candidates = contacts.candidates(round)
        is_sent = contacts.is_pushed(round, candidates)
        num_senders = contacts.degrees(candidates.receiver, is_sent, round.num_workers)
        is_pushed = contacts.is_pushed(round, edges).astype(float)
        return is_pushed / (1 + num_senders[edges.receiver]).astype(float)

    return round, EdgeWeights(weight_of_edges)


_WEIGHTS = {"pull": _pull_weights, "push": _push_weights}


def _traffic(rounds: Round, params: PyTree, wire_dtype: Any, variant: traffic.Direction) -> Traffic:
    return traffic.point_to_point(rounds, params, wire_dtype, direction=variant)


SPEC = Spec(
    factory=gossiping_sgd,
    label="Gossiping SGD",
    summary="a worker averages its parameters with those that it pulls from a peer, or is pushed",
    when="In the same cases as elastic_gossip. It is simpler, and about as accurate on MNIST.",
    rounds="peers",
    traffic=_traffic,
    options=(
        Option(
            "variant",
            Literal["pull", "push"],
            "Whether a worker pulls its peer's parameters, or pushes its own.",
            "pull",
        ),
        WIRE_DTYPE,
    ),
    can_be_late=True,
)
