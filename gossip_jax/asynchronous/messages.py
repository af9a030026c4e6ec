"""The messages that peers send each other, and the `Endpoint` that carries them.

    initiator                 responder
        | ------ Request -------> |     with a summary of the initiator's snapshot
        | <----- Accept --------- |     or Refuse, at once
        | <----- Start ---------- |     at the responder's next step boundary, with its summary
        | <===== Chunks ========> |     if the two summaries allow it

A *snapshot* is a copy of a peer's parameters, taken at a *step boundary*: a call of `Peer.exchange`.

Either side may send Abort, which promises that it has not applied the exchange and never will. Messages
may be lost, delayed or reordered.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from gossip_jax.asynchronous.screening import Summary


class Reason(enum.StrEnum):
    """Why an exchange was refused or failed."""

    BUSY = "busy"  # the peer has another open exchange
    AWAY = "away"  # the peer's training loop has not reached a step boundary
    INACTIVE = "inactive"  # the peer has not started training, or is leaving
    INCOMPATIBLE = "incompatible"  # the peer has another model or other settings
    STALE = "stale"  # one replica is untrained or far behind, and copies the other instead
    NON_FINITE = "non-finite"
    DIVERGED = "diverged"  # one replica is far larger than the other
    TIMEOUT = "timeout"
    UNREACHABLE = "unreachable"
    ERROR = "error"  # a local error, such as running out of memory


@dataclass(frozen=True)
class Signature:
    """Everything that two peers must agree on: a hash to compare, and a summary for messages."""

    digest: str
    summary: str


@dataclass(frozen=True)
class OfExchange:
    """A message that belongs to an exchange, whose ID both sides share."""

    sender: str
    exchange: str


@dataclass(frozen=True)
class Request(OfExchange):
    """Asks to swap snapshots, or with `is_fetch` for a copy of the replica."""

    signature: Signature
    is_fetch: bool
    summary: Summary


@dataclass(frozen=True)
class Accept(OfExchange):
    """Accepts a request."""


@dataclass(frozen=True)
class Start(OfExchange):
    """Tells the initiator that the responder has taken its snapshot."""

    summary: Summary


@dataclass(frozen=True)
class Refuse(OfExchange):
    """Refuses a request. The signature is the responder's, for a warning if the two differ."""

    reason: Reason
    signature: Signature


@dataclass(frozen=True)
class Chunk(OfExchange):
    """Part `index` of the `count` parts of a snapshot."""

    index: int
    count: int
    data: Any
    num_bytes: int

    @classmethod
    def of(cls, sender: str, exchange: str, index: int, count: int, data: Any) -> Chunk:
        """Returns the chunk that holds a tuple of arrays."""
        return cls(sender, exchange, index, count, data, sum(array.nbytes for array in data))


@dataclass(frozen=True)
class Abort(OfExchange):
    """Cancels an exchange that the sender has not applied."""

    reason: Reason


@dataclass(frozen=True)
class Ping:
    """Asks whether a peer is training: sent before a fetch, and to one that stopped stepping."""

    sender: str


@dataclass(frozen=True)
class Pong:
    """Answers a ping. A training peer answers at a step boundary, so a hung loop never does."""

    sender: str
    is_training: bool


@dataclass(frozen=True)
class Collect(OfExchange):
    """Asks for a replica for the group's mean: the current one, or with `is_final` the last.

    The receiver compares its replica with the sender's `summary`. It answers with Chunks, with Abort,
    or with Accept, which here means that the sender must keep waiting.
    """

    signature: Signature
    is_final: bool
    summary: Summary


Message = Request | Accept | Start | Refuse | Chunk | Abort | Ping | Pong | Collect


class Endpoint(Protocol):
    """One member's connection to a group. Every method may be called from any thread."""

    name: str

    def members(self) -> frozenset[str]:
        """Returns the names of the members as last known, without blocking."""
        ...

    def post(self, to: str, message: Message) -> None:
        """Sends a small message without blocking. It may be lost."""
        ...

    def send(self, to: str, message: Message, timeout: float) -> None:
        """Sends a message and waits for its delivery; raises ConnectionError or TimeoutError."""
        ...

    def receive(self, timeout: float) -> Sequence[Message]:
        """Returns the messages that have arrived, waiting up to `timeout` seconds for the first."""
        ...

    def close(self) -> None:
        """Leaves the group."""
        ...
