"""No communication: every worker trains alone, the lower bound in every comparison.

θ_i ← θ_i + u_i
"""

import functools

import optax

from gossip_jax.schedules import traffic
from gossip_jax.spec import Spec
from gossip_jax.spec._optimizer import Apply, apply_gradients
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def no_communication() -> Protocol:
    """No communication: every worker trains alone, `θ_i ← θ_i + u_i`.

    Returns:
      A protocol that changes nothing. Its `update` ignores `round`.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.no_communication())
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # plain SGD
      [-1.0, -3.0]
    """
    identity = optax.with_extra_args_support(optax.identity())

    def make_apply(local: optax.GradientTransformation) -> Apply:
        return functools.partial(apply_gradients, optax.chain(local, identity))

    return Protocol(identity.init, identity.update, make_apply=make_apply)


SPEC = Spec(
    factory=no_communication,
    label="no communication",
    summary="every worker trains alone",
    when="To measure what communication gains, or to train the members of an ensemble.",
    rounds="none",
    traffic=lambda rounds, params: traffic.Traffic.zero(rounds.num_workers),
)
