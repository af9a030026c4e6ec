"""Stochastic gradient push (Assran et al., 2019, https://arxiv.org/abs/1811.10792).

x_i ← Σ_k p_ik (w_k z_k + u_k),    w_i ← Σ_k p_ik w_k,    z_i = x_i / w_i

z are a worker's parameters, w is its weight, and x its mass. Worker k sends the share p_ik to worker i.
"""

from typing import Any

import jax
from jax import Array

from gossip_jax._base._typing import PyTree
from gossip_jax.protocols import _pushing
from gossip_jax.spec import WIRE_DTYPE, Spec
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def push_sum(axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """Stochastic gradient push (SGP): workers push weighted shares of their parameters, one way.

    Each worker has a weight w and a mass `x = w z`, where z are its parameters. A worker k with d
    receivers keeps the share p_kk = 1 / (1 + d) of both, and sends as much (p_ik) to each receiver. So
    in-degree and out-degree need not match: graphs can be directed, a worker can send to several peers
    at once, workers can be inactive, and all still converge to the mean. `Σ w = W` is preserved, and so
    is `Σ w z` apart from the local updates.

    The local update u is added to x before it is sent, and thus moves z by u / w. A worker that keeps
    sending without receiving gets a small w, and may diverge. So use a schedule in which senders mostly
    receive too, such as a graph's. For `uniform_peers`, and for `pairing` with p < 1, use `gosgd`,
    which does not divide by w.

    With a peer schedule, a worker pushes to the peer that it selected. If every worker has d senders
    and d receivers (rings, exponential graphs, matchings with all workers active), all weights stay 1,
    and this equals `dpsgd("atc")` on a graph with uniform weights. The overlap SGP in the authors' code
    equals `dpsgd("awc")`; `delayed(push_sum())` is one step staler.

    Args:
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent. Default: their own.
        Weights are not rounded. A sender keeps what rounding removes, so the sums are still preserved.
        Replicas whose weights change then agree only up to the wire dtype's precision.

    Returns:
      A protocol that goes after the optimizer and needs a communication schedule. Its state is a
      `PushState`.

    Raises:
      ValueError: `wire_dtype` is not supported. In `update`: `params` or `round` is missing, or the
        round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.round_robin(gj.graphs.exponential(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.push_sum(), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # the mean of -1 and 1
      [0.0, 0.0]

    References:
      Assran, Loizou, Ballas, Rabbat, *Stochastic Gradient Push for Distributed Deep Learning*, 2019
      (https://arxiv.org/abs/1811.10792)
    """

    def scale(updates: PyTree, weight: Array) -> PyTree:
        return jax.tree.map(lambda u: u / weight.astype(u.dtype), updates)

    return _pushing.pushing("push_sum", scale, axis_name, wire_dtype)


SPEC = Spec(
    factory=push_sum,
    label="SGP",
    summary="workers push weighted shares of their parameters, and need no reply",
    when="When links are one-way, or workers are sometimes inactive.",
    rounds="graph",
    traffic=_pushing.count_traffic,
    options=(WIRE_DTYPE,),
    can_be_late=True,
    conserved=(_pushing.PushState,),
    revision=2,  # a wire_dtype conserves the weighted sum
)
