"""One side of an exchange: its state and its update rule.

A peer has at most one open exchange, which goes through these phases:

    initiator:  step boundary --> COPYING --snapshot ready--> REQUESTED --Start--> TRANSFERRING
    responder:  Request --> ACCEPTED --step boundary--> COPYING --snapshot ready--> TRANSFERRING
    both:       --all sent and received--> RECEIVED --computed--> READY --step boundary--> CLOSED

A *step boundary* is a call of `Peer.exchange`, and a *snapshot* is a copy of the parameters taken
there. Snapshots travel in *chunks*, messages of a few MiB.

Only the initiator ever waits for its partner's loop. It has sent no parameters by then, so it can
withdraw. A refusal, an abort or a timeout closes the exchange without changing the replica. A fetch is
an exchange in one direction: from the donor to a newcomer or a stale peer.
"""

import dataclasses
import enum
import math
from typing import Any

import jax
import numpy as np

from gossip_jax.asynchronous.messages import Reason
from gossip_jax.asynchronous.screening import Summary

Phase = enum.Enum(
    "Phase", ["ACCEPTED", "COPYING", "REQUESTED", "TRANSFERRING", "RECEIVED", "READY", "CLOSED"]
)
Role = enum.Enum("Role", ["SWAP", "FETCH", "SERVE"])
BEFORE_TRANSFER = (Phase.ACCEPTED, Phase.COPYING, Phase.REQUESTED)


@dataclasses.dataclass(eq=False)
class Exchange:
    """One side of an exchange. The state machine stores `chunks` and `result` without reading them.

    Attributes:
      id: the ID that both sides share.
      partner: the name of the other side.
      role: whether this side swaps snapshots, fetches a replica or serves one.
      phase: how far the exchange has come.
      is_initiator: whether this side sent the request.
      opened_at: the time at which this side opened the exchange.
      deadline: the time at which the exchange fails, unless it makes progress.
      own: the summary of this side's snapshot.
      other: the summary of the partner's snapshot, once it is known.
      snapshot_step: the number of steps that this peer had made at its snapshot.
      patience: a step and a time. Once both have passed, the initiator withdraws its request.
      is_accepted: whether the responder has accepted this side's request.
      is_sent: whether this side has sent all of its chunks.
      is_received: whether all of the partner's chunks have arrived.
      chunks: the partner's chunks that have arrived, by index.
      result: the correction or the fetched replica, once it is computed.
      reason: why the exchange was refused or failed.
    """

    id: str
    partner: str
    role: Role
    phase: Phase
    is_initiator: bool
    opened_at: float
    deadline: float
    own: Summary
    other: Summary | None = None
    snapshot_step: int = 0
    patience: tuple[int, float] = (0, math.inf)
    is_accepted: bool = False
    is_sent: bool = False
    is_received: bool = False
    chunks: dict[int, Any] = dataclasses.field(default_factory=dict)
    result: Any = None
    reason: Reason | None = None


def correction(own: Any, other: Any, alpha: float, dtype: np.dtype) -> Any:
    """Returns `α (other − own)` in `dtype`, for two NumPy or JAX arrays.

    The difference is taken in at least float32. Swapping the arrays negates the result exactly, so the
    corrections of two peers cancel.
    """
    wide = np.dtype(np.float64 if dtype.itemsize > 4 else np.float32)
    difference = other.astype(wide)  # a copy, which NumPy then updates in place
    difference -= own.astype(wide, copy=False)
    difference *= wide.type(alpha)
    return difference.astype(dtype, copy=False)


def elastic_update(params: Any, own: Any, other: Any, alpha: float) -> Any:
    """Applies one side of an exchange: `θ + α (other − own)`.

    The correction depends on the two snapshots only. It therefore keeps the steps that the worker made
    since its snapshot, and it is the negative of the peer's correction.

    Args:
      params: the worker's current parameters θ, a pytree of floating-point arrays.
      own: the snapshot of its parameters that it sent, as rounded for the wire.
      other: the snapshot that it received.
      alpha: the moving rate α.

    Returns:
      The new parameters, with the dtypes of `params`.

    Examples:
      >>> import jax.numpy as jnp
      >>> own, other = jnp.array([0.0, 4.0]), jnp.array([2.0, 0.0])
      >>> print(elastic_update(own + 10, own, other, alpha=0.5))
      [11. 12.]
    """
    return jax.tree.map(
        lambda leaf, own, other: leaf + correction(own, other, alpha, leaf.dtype), params, own, other
    )
