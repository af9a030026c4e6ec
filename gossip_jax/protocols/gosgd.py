"""GoSGD (Blot et al., 2016, https://arxiv.org/abs/1611.09726).

Each sender s halves its weight w_s, and pushes its parameters with that weight to a receiver r:

θ_r ← (w_r θ_r + Σ_s w_s θ_s) / (w_r + Σ_s w_s),   w_r ← w_r + Σ_s w_s
"""

from typing import Any

from gossip_jax.protocols import _pushing
from gossip_jax.spec import WIRE_DTYPE, Spec
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def gosgd(axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """GoSGD: a worker occasionally pushes its parameters, with half of its weight, to a random peer.

    After its local step, a worker that initiates a contact halves its weight, and sends its parameters
    with the other half to the peer that it selected. A receiver takes the weighted mean of its own
    parameters and all that it received, and adds up the weights. Messages preserve `Σ w = W` (the paper
    divides the weights by W) and `Σ w θ`. The model to use is the weighted mean; the plain mean is
    nearly the same.

    This is `push_sum`, except that a local update u moves the parameters by u, not by u / w. It is the
    synchronous form: a message arrives in the round in which it is sent. With a peer schedule, each
    contact sends one replica in each direction, although the rule needs only one. On a graph, workers
    with more neighbours count more; `push_sum` has no such bias.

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
      >>> schedule = gj.schedules.uniform_peers(2, p=1.0)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.gosgd(), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([0.0, 0.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # each pushes to the other
      [2.0, 2.0]

    References:
      Blot, Picard, Cord, Thome, *Gossip training for deep learning*, 2016
      (https://arxiv.org/abs/1611.09726)
    """
    return _pushing.pushing("gosgd", lambda updates, weight: updates, axis_name, wire_dtype)


SPEC = Spec(
    factory=gosgd,
    label="GoSGD",
    summary="a worker pushes its parameters to a random peer, which takes a weighted mean",
    when="To compare with work that uses it. A contact costs as much as in Elastic Gossip.",
    rounds="peers",
    traffic=_pushing.count_traffic,
    options=(WIRE_DTYPE,),
    can_be_late=True,
    conserved=(_pushing.PushState,),
    revision=2,  # a wire_dtype conserves the weighted sum
)
