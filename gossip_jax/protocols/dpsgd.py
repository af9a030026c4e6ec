"""D-PSGD (Lian et al., 2017, https://arxiv.org/abs/1705.09056): mixing with all neighbours of a graph.

adapt while communicating (awc):  θ_i ← Σ_k w_ik θ_k + u_i
adapt, then communicate (atc):    θ_i ← Σ_k w_ik (θ_k + u_k)
"""

from typing import Any, Literal, get_args

from gossip_jax.mixing import edge_weights
from gossip_jax.protocols._pairwise import mixing
from gossip_jax.schedules import traffic
from gossip_jax.schedules.contacts import EdgeWeights
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import WIRE_DTYPE, Option, Spec
from gossip_jax.spec._protocol import Protocol, built_in

Order = Literal["awc", "atc"]


@built_in
def dpsgd(order: Order = "awc", axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """D-PSGD: every worker takes a weighted mean of itself and its neighbours, and adds its update.

    Worker i moves by `u_i + Σ_k w_ik (θ_k - θ_i)`, where `w` are the weights of the round's graph
    (`gj.mixing_matrix`). All built-in graphs are doubly stochastic, so mixing preserves the sum of the
    parameters over workers; equal replicas stay bit-identical. If workers can be inactive, the sum is
    preserved only with symmetric weights: in pairs, or on an undirected graph whose edges are all used
    at once. On `graphs.exponential`, or a ring used round-robin, some workers then count more than
    others; `push_sum` avoids that.

    Papers and frameworks differ in the order. *Adapt while communicating* (`"awc"`) mixes the
    parameters from before the local step, as the D-PSGD paper does. If the routes are known at compile
    time, the transfer overlaps with the gradient computation; the overlap SGP of Assran et al.'s code
    gives the same results. *Adapt, then communicate* (`"atc"`) mixes the parameters from after the
    local step. Nothing overlaps, but workers end closer to the optimum at the same step size, above all
    on non-IID data.

    Args:
      order: "awc" or "atc".
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent. Default: their own.
        Each worker rounds its own parameters in the same way before it averages.

    Returns:
      A stateless protocol that goes after the optimizer. It needs a communication schedule: `static`,
      `round_robin` or `random_turn` on a graph; or `uniform_peers` or `pairing`, whose contacts get
      Metropolis-Hastings weights.

    Raises:
      ValueError: the order is unknown, or `wire_dtype` is not supported. In `update`: `params` or
        `round` is missing, or the round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.static(gj.graphs.ring(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.dpsgd(), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # the mean, 2, plus the updates
      [1.0, -1.0]

    References:
      Lian, Zhang, Zhang, Hsieh, Zhang, Liu, *Can Decentralized Algorithms Outperform Centralized
      Algorithms?*, 2017 (https://arxiv.org/abs/1705.09056)
    """
    if order not in get_args(Order):
        raise ValueError(f"dpsgd: order must be 'awc' or 'atc'; got {order!r}")

    def weights(round: Round) -> tuple[Round, EdgeWeights]:
        return round, edge_weights(round)

    return mixing("dpsgd", weights, axis_name, wire_dtype, order)


SPEC = Spec(
    factory=dpsgd,
    label="D-PSGD",
    summary="every worker takes a weighted mean of its own parameters and its neighbours'",
    when=(
        "On a fast mesh such as a TPU's, with a one-peer exponential graph. Each worker then sends one "
        "message per step; with `gj.training.by_route`, while it computes the gradient."
    ),
    rounds="graph",
    traffic=traffic.point_to_point,
    options=(
        Option(
            "order",
            Order,
            "Mix the parameters from before the local step (awc) or from after it (atc).",
            "awc",
        ),
        WIRE_DTYPE,
    ),
    can_be_late=True,
)
