"""Overlapping an exchange with training: it runs on a snapshot, and its effect is added later.

    after step t:      s = θ,  s' = protocol(s)    # in the background
    after step t + D:  θ ← θ + (s' - s)

Here θ is a worker's parameters, s is the snapshot, and s' - s is the *correction*. The steps in between
are kept, and since the delay D is fixed, the result does not depend on timing. Apply a correction
before taking the next snapshot: with several in flight, replicas diverge. The rule suits
`elastic_gossip`, `local_sgd`, `diloco` and `sparse_loco`. An outer momentum tolerates only a delay of
about a quarter of the period.

Examples:
  >>> import gossip_jax as gj
  >>> protocol, workers = gj.local_sgd(period=8), gj.place(2, "vmap")
  >>> def in_background(snapshot):
  ...     round = gj.rounds.silent_round(2, step=8)
  ...     exchanged, _ = exchange(protocol, snapshot, protocol.init(snapshot), round)
  ...     return correction(snapshot, exchanged)
  >>> params = jnp.array([0.0, 4.0])
  >>> pending = workers.map(in_background)(params)
  >>> params = params + jnp.array([0.5, 0.25])  # training goes on
  >>> optax.apply_updates(params, pending).tolist()
  [2.5, 2.25]
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike

from gossip_jax._base import _finite
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec._optimizer import apply_gradients
from gossip_jax.spec._protocol import Protocol


def exchange(
    protocol: Protocol,
    snapshot: optax.Params,
    state: optax.OptState,
    round: Round,
    weights: ArrayLike | None = None,
) -> tuple[optax.Params, optax.OptState]:
    """Runs a protocol without a local step, under the worker axis.

    Args:
      protocol: the protocol alone, without an optimizer.
      snapshot: this worker's parameters s. Copy them if the training step donates its own.
      state: the protocol's state, at first `protocol.init(params)`.
      round: the round of the step after which the snapshot was taken.
      weights: positive numbers [W], equal on all workers: how much each replica counts in a mean or a
        pair, such as its number of local steps. Only for `elastic_gossip`, `local_sgd`, `diloco` and
        `sparse_loco`. Default: all count equally.

    Returns:
      The snapshot after the exchange, s', and the protocol's new state.

    Raises:
      ValueError: the protocol does not go after the optimizer, is `corrected_gossip` or takes no
        weights; or `weights` has another shape or, unless it is traced, an entry that is not positive
        and finite.
    """
    if protocol.place != "after":
        raise ValueError("overlap.exchange: the protocol must exchange parameters, as local_sgd does")
    if protocol.correcting is not None:
        raise ValueError(
            "overlap.exchange: corrected_gossip also changes the steps between exchanges. Exchange by "
            "elastic_gossip, and give each step its pull, or zeros, in functional.corrected_update"
        )
    extra_args = {}
    if weights is not None:
        if not protocol.allows_weights:
            raise ValueError(
                "overlap.exchange: weights need elastic_gossip, local_sgd, diloco or sparse_loco"
            )
        _check_positive(weights)
        weights = jnp.asarray(weights, jnp.float32)
        if weights.shape != (round.num_workers,):
            raise ValueError(
                f"overlap.exchange: weights must have shape ({round.num_workers},); got {weights.shape}"
            )
        extra_args["worker_weights"] = weights / weights.mean()
    without_optimizer = protocol.join(optax.identity())
    zeros = optax.tree.zeros_like(snapshot)
    exchanged, (_, state) = apply_gradients(
        without_optimizer, zeros, (optax.EmptyState(), state), snapshot, round=round, **extra_args
    )
    return exchanged, state


def correction(snapshot: optax.Params, exchanged: optax.Params) -> optax.Params:
    """Returns `exchanged - snapshot`, for `optax.apply_updates`. Equal infinities give 0."""
    return jax.tree.map(_finite.difference, exchanged, snapshot)


def _check_positive(weights: ArrayLike) -> None:
    """Raises ValueError unless all weights are positive and finite. Traced ones are not checked."""
    try:
        values = np.asarray(weights, np.float32)
    except jax.errors.TracerArrayConversionError, jax.errors.ConcretizationTypeError:
        return
    if not np.all((values > 0) & np.isfinite(values)):
        raise ValueError(
            f"overlap.exchange: weights must be positive and finite; got {values.tolist()}"
        )
