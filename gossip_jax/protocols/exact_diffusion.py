"""Exact diffusion (Yuan et al., 2019, https://arxiv.org/abs/1702.05122), and D².

D² (Tang et al., 2018, https://arxiv.org/abs/1803.07068) differs only in its weights.

θ'_i = Σ_k w̄_ik (θ_k + u_k + c_k),    c_i ← θ'_i - θ_i - u_i,    w̄ = (I + w) / 2, or w for D²

θ' are the new parameters, u is the local update, c the correction, and w the graph's mixing matrix.
"""

import functools
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossip_jax import exchange
from gossip_jax._base._typing import PyTree
from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.measures import mixing_matrix_of
from gossip_jax.mixing import edge_weights
from gossip_jax.protocols._outer import at_least_float32, float32_shapes
from gossip_jax.schedules.contacts import EdgeWeights
from gossip_jax.schedules.traffic import point_to_point
from gossip_jax.spec import Option, Spec, _arguments
from gossip_jax.spec._protocol import Protocol, built_in

Weights = Literal["half", "whole"]


class DiffusionState(NamedTuple):
    """State of `exact_diffusion`."""

    # c: the last step minus the local update; it sums to zero over workers. It has the parameters'
    # structure, in float32 or wider, because rounding errors would accumulate.
    correction: PyTree


@built_in
def exact_diffusion(weights: Weights = "half", axis_name: str = "workers") -> Protocol:
    """Exact diffusion: D-PSGD without its bias on non-IID data, with one message, on a static graph.

    `θ' = Σ_k w̄_ik (θ_k + u_k + c_k)` and `c ← θ' - θ - u`: the effect of mixing is carried over to the
    next step. The sum of c over workers stays 0, and workers reach the optimum at a constant step size
    even on non-IID data. With w̄ = (I + w) / 2 ("half") this is exact diffusion, also known as NIDS,
    for any symmetric w. With w̄ = w ("whole") it is D², for which w must have no eigenvalue of -1/3 or
    below; a ring with an even number of workers has one.

    Use SGD as the local optimizer. With Adam or per-worker gradient clipping, the mean update vanishes
    at another point than the optimum; use `gradient_tracking("gradients")` for those.

    It needs the same symmetric weights at every step. A silent round or an inactive worker would make
    it diverge, so `update` refuses schedules that allow either.

    Args:
      weights: "half" or "whole".
      axis_name: the worker axis.

    Returns:
      A protocol that goes after the optimizer and needs the schedule `gj.schedules.static(graph)`. Its
      state is a `DiffusionState`. All replicas must start equal.

    Raises:
      ValueError: `weights` is unknown. In `update`: `params` or `round` is missing, the round is for
        another number of workers, its graph may change, or the graph's weights are not symmetric or,
        for "whole", have too low an eigenvalue.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.static(gj.graphs.ring(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.exact_diffusion(), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # -1 and -3, half mixed
      [-1.5, -2.5]

    References:
      Yuan, Ying, Zhao, Sayed, *Exact Diffusion for Distributed Optimization and Learning*, 2019
      (https://arxiv.org/abs/1702.05122); Tang, Lian, Yan, Zhang, Liu, *D²: Decentralized Training over
      Decentralized Data*, 2018 (https://arxiv.org/abs/1803.07068)
    """
    name = "exact_diffusion"
    if weights not in get_args(Weights):
        raise ValueError(f"{name}: weights must be 'half' or 'whole'; got {weights!r}")

    def init(params: PyTree) -> DiffusionState:
        return DiffusionState(jax.tree.map(jnp.zeros_like, at_least_float32(params)))

    def update(updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round(name, params, round, axis_name)
        _arguments.require_fixed(name, round, may_be_silent=False)
        _check_graph(round.graph, weights)
        divisor = 2 if weights == "half" else 1
        mixing_weights = EdgeWeights(lambda edges: edge_weights(round).at(edges) / divisor)
        params = at_least_float32(params)
        local_updates = optax.tree.cast_like(updates, params)
        directions = jax.tree.map(jnp.add, local_updates, state.correction)
        point = jax.tree.map(jnp.add, params, directions)
        moves = exchange.mix(directions, point, round, mixing_weights, axis_name)
        correction = jax.tree.map(jnp.subtract, moves, local_updates)
        return optax.tree.cast_like(moves, updates), DiffusionState(correction)

    return Protocol(init, update, "after", axis_name)


@functools.cache
def _check_graph(graph: Graph, weights: str) -> None:
    """Raises ValueError unless the method converges with the weights of this graph."""
    matrix = mixing_matrix_of(graph, graph.weights)
    if not np.allclose(matrix, matrix.T):
        raise ValueError(
            f"exact_diffusion: the weights of {graph.name} are not symmetric; use an undirected graph, "
            f"or gradient_tracking"
        )
    min_eigenvalue = np.linalg.eigvalsh(matrix).min()
    if weights == "whole" and min_eigenvalue <= -1 / 3 + 1e-9:
        raise ValueError(
            f"exact_diffusion: with weights='whole' (D²) the mixing matrix must have no eigenvalue of "
            f"-1/3 or below, and that of {graph.name} has {min_eigenvalue:.4f}; use weights='half'"
        )


SPEC = Spec(
    factory=exact_diffusion,
    label="exact diffusion",
    summary="neighbours average their parameters, with a correction that removes the bias",
    when=(
        "For SGD on non-IID data, if the graph never changes. It sends half as much as "
        "gradient_tracking."
    ),
    rounds="fixed graph",
    is_of_every_update=True,
    traffic=lambda rounds, params: point_to_point(rounds, float32_shapes(params)),
    options=(
        Option(
            "weights",
            Weights,
            "Mix with half of the graph's weights (exact diffusion) or with the whole (D²).",
            "half",
        ),
    ),
)
