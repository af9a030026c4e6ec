"""The state machine of a peer. It has no threads, touches no arrays and never blocks.

A peer has at most one open exchange, which goes through these phases:

    REQUESTED --Accept--> ACCEPTED --step boundary--> TRANSFERRING --all sent and received--> RECEIVED
    RECEIVED --correction computed--> READY --step boundary--> CLOSED

The responder starts in ACCEPTED. A refusal, an abort or a timeout closes the exchange without changing
the replica. A fetch is an exchange in one direction: from the donor to the newcomer.
"""

import collections
import dataclasses
import enum
import itertools
import logging
import math
import random
from collections.abc import Callable, Set
from typing import Any, NamedTuple

from gossip_jax.asynchronous.events import Event, Kind
from gossip_jax.asynchronous.messages import (
    Abort,
    Accept,
    Chunk,
    Message,
    Ping,
    Pong,
    Reason,
    Refuse,
    Request,
    Signature,
)

logger = logging.getLogger("gossip_jax.asynchronous")

# The time between two step events: at least so many seconds, and this share of the time since joining.
_STEP_EVENT_SECONDS, _STEP_EVENT_SHARE = 0.1, 0.002
# The share of the timeout for which the last chunks of a partner that has left may still arrive.
_DEPARTURE_GRACE = 0.1
# After a refusal, a peer contacts nobody for a random time of up to this many round trips. Otherwise,
# if steps are much quicker than messages, all peers always wait for answers and refuse each other.
_BACKOFF_ROUND_TRIPS = 4


@dataclasses.dataclass
class Stats:
    """The counters of one peer.

    Attributes:
      steps: calls of `Peer.exchange`.
      exchanges: corrections applied.
      fetches: replicas copied from a peer.
      refusals: requests that the other peer refused, and exchanges withdrawn before the snapshot.
      failures: exchanges that timed out, lost their partner or met a non-finite snapshot.
      one_sided_failures: failures in which the partner may have applied its half, which shifts the sum
        of the replicas. An upper bound; `one_sided_exchanges` finds the actual cases in the event log.
      bytes_sent: bytes of parameters sent.
      bytes_received: bytes of parameters received.
      total_staleness: local steps between snapshot and correction, summed over the exchanges.
      max_staleness: the most in one exchange.
    """

    steps: int = 0
    exchanges: int = 0
    fetches: int = 0
    refusals: int = 0
    failures: int = 0
    one_sided_failures: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    total_staleness: int = 0
    max_staleness: int = 0

    @property
    def mean_staleness(self) -> float:
        """The mean number of local steps between a snapshot and its correction."""
        return self.total_staleness / max(self.exchanges, 1)


Phase = enum.Enum("Phase", ["REQUESTED", "ACCEPTED", "TRANSFERRING", "RECEIVED", "READY", "CLOSED"])
Role = enum.Enum("Role", ["SWAP", "FETCH", "SERVE"])


@dataclasses.dataclass(eq=False)
class Exchange:
    """One side of an exchange. The machine stores `chunks` and `correction` without reading them."""

    id: str
    partner: str
    role: Role
    phase: Phase
    deadline: float
    snapshot_step: int = 0
    is_sent: bool = False
    is_received: bool = False
    chunks: dict[int, Any] = dataclasses.field(default_factory=dict)
    correction: Any = None
    reason: Reason | None = None


class TakeSnapshot(NamedTuple):
    """Tells the caller to copy its parameters now, and to send them to the exchange's partner."""

    exchange: Exchange


class Apply(NamedTuple):
    """Tells the caller to add a correction to its parameters now."""

    correction: Any


@dataclasses.dataclass(eq=False)
class Machine:
    """Decides what a peer does. Its methods are the events; the caller serialises them.

    Attributes:
      name: the peer's name in its group.
      signature: what a partner must agree on.
      p: the probability of contacting a peer after a step.
      timeout: seconds without progress after which an exchange fails.
      rng: draws the contacts.
      clock: returns the time in seconds.
      post: sends a small message to a peer, without blocking.
      log: receives the events.
      id_prefix: starts the IDs of the exchanges that this peer initiates; unique in the group.
    """

    name: str
    signature: Signature
    p: float
    timeout: float
    rng: random.Random
    clock: Callable[[], float]
    post: Callable[[str, Message], object]
    log: Callable[[Event], object]
    id_prefix: str

    def __post_init__(self) -> None:
        self.stats = Stats()
        self.open: Exchange | None = None
        self.others: Set[str] = frozenset()
        self.pongs: dict[str, bool] = {}  # whether each peer that answered `ping_all` is training
        self._is_training = False
        self._avoided: dict[str, float] = {}  # unresponsive peers, and when to ping each again
        self._incompatible: set[str] = set()
        self._pinged_by: list[str] = []
        self._aborted = collections.deque[str](maxlen=16)  # an Abort can overtake its Request
        self._warned: set[tuple[str, Reason]] = set()
        self._ids = (f"{self.id_prefix}-{number}" for number in itertools.count())
        self._next_step_event = self._requested_at = self._backoff_until = -math.inf
        self._joined_at = self.clock()
        self.record("join")

    # Events of the training loop.

    def step(self) -> TakeSnapshot | Apply | None:
        """Handles a step boundary, and returns what to do with the parameters."""
        self.stats.steps += 1
        self._is_training = True
        if (now := self.clock()) >= self._next_step_event:
            interval = max(_STEP_EVENT_SECONDS, _STEP_EVENT_SHARE * (now - self._joined_at))
            self._next_step_event = now + interval
            self.record("step")
        self._answer_pings()
        action = self.due()
        if not self.open and self.rng.random() < self.p and now >= self._backoff_until:
            candidates = sorted(self.others - self._avoided.keys() - self._incompatible)
            if candidates:
                self._request(self.rng.choice(candidates), Role.SWAP)
        return action

    def due(self) -> TakeSnapshot | Apply | None:
        """Advances an exchange that is waiting for the parameters, without counting a step."""
        exchange = self.open
        if exchange and exchange.phase is Phase.ACCEPTED:
            exchange.phase, exchange.snapshot_step = Phase.TRANSFERRING, self.stats.steps
            self._extend(exchange)
            self.record("snapshot" if exchange.role is Role.SWAP else "serve", exchange)
            return TakeSnapshot(exchange)
        if exchange and exchange.phase is Phase.READY:
            action, staleness = Apply(exchange.correction), self.stats.steps - exchange.snapshot_step
            self.stats.exchanges += 1
            self.stats.total_staleness += staleness
            self.stats.max_staleness = max(self.stats.max_staleness, staleness)
            self._close(exchange, "apply")
            return action
        return None

    def pause(self) -> None:
        """Refuses new exchanges until the next step, and withdraws from one without a snapshot."""
        self._is_training = False
        self._answer_pings()
        self._withdraw(Reason.INACTIVE)

    def ping_all(self) -> None:
        """Asks every peer whether it is training; `pongs` collects the answers in order of arrival."""
        self.pongs = {}
        for other in sorted(self.others):
            self.post(other, Ping(self.name))

    def fetch(self, donor: str) -> Exchange:
        """Asks a peer for its replica. There must be no open exchange."""
        return self._request(donor, Role.FETCH)

    # Events of a transfer. They have no effect on an exchange that was closed meanwhile.

    def sent(self, exchange: Exchange, chunk: Chunk) -> None:
        """Notes that a chunk was delivered. Chunks are sent in order."""
        self.stats.bytes_sent += chunk.num_bytes
        if exchange is self.open:
            exchange.is_sent = chunk.index == chunk.count - 1
            self._progress(exchange)

    def combined(self, exchange: Exchange, correction: Any) -> None:
        """Stores the correction, to be applied at the next step boundary."""
        if exchange is self.open:
            exchange.phase, exchange.correction = Phase.READY, correction

    def fetched(self, exchange: Exchange) -> None:
        """Notes that the caller has replaced its parameters with the fetched ones."""
        self.stats.fetches += 1
        self._close(exchange, "fetch")

    def fail(self, exchange: Exchange, reason: Reason) -> None:
        """Gives up an exchange, and tells the partner."""
        if exchange is not self.open:
            return
        self.post(exchange.partner, Abort(self.name, exchange.id, reason))
        has_snapshot = exchange.phase not in (Phase.REQUESTED, Phase.ACCEPTED)
        # The partner sees a non-finite snapshot too, and does not apply it either.
        if exchange.role is Role.SWAP and has_snapshot and reason is not Reason.NON_FINITE:
            self.stats.one_sided_failures += 1
        # In ACCEPTED, the exchange was waiting for this peer's own step.
        if reason in (Reason.TIMEOUT, Reason.UNREACHABLE) and exchange.phase is not Phase.ACCEPTED:
            self._avoided[exchange.partner] = self.clock()
            self._warn(exchange.partner, reason, "does not answer and is avoided until it does")
        if reason is Reason.NON_FINITE:
            self._warn(self.name, reason, "has non-finite parameters, which are not exchanged")
        self._close(exchange, "failure", reason)

    # Events of the group.

    def set_members(self, members: Set[str]) -> None:
        """Updates the list of the group's members."""
        others = members - {self.name}
        for departed in self.others - others:
            self._avoided.pop(departed, None)
            self._incompatible.discard(departed)
            if self.open and self.open.partner == departed and self.open.deadline < math.inf:
                grace = _DEPARTURE_GRACE * self.timeout
                self.open.deadline = min(self.open.deadline, self.clock() + grace)
        self.others = others

    def tick(self) -> None:
        """Handles the passage of time: times out the open exchange and pings avoided peers."""
        now, exchange = self.clock(), self.open
        if exchange and now >= exchange.deadline:
            self.fail(exchange, Reason.TIMEOUT)
        for other, next_ping in self._avoided.items():
            if other in self.others and now >= next_ping:
                self._avoided[other] = now + self.timeout
                self.post(other, Ping(self.name))

    def receive(self, message: Message) -> None:
        """Handles a message. One that belongs to a closed exchange is dropped."""
        match message:
            case Request() if message.exchange in self._aborted:
                pass
            case Request():
                self._answer(message)
            case Ping():
                self._pinged_by.append(message.sender)
                if not self._is_training:
                    self._answer_pings()
            case Pong():
                self.pongs[message.sender] = message.is_training
                self._avoided.pop(message.sender, None)
            case _ if self.open and message.exchange == self.open.id:
                self._continue(self.open, message)
            case Abort():
                self._aborted.append(message.exchange)

    def record(self, kind: Kind, exchange: Exchange | None = None) -> None:
        """Logs an event."""
        about = (exchange.id, exchange.partner, exchange.reason) if exchange else ()
        self.log(Event(kind, self.name, self.stats.steps, self.clock(), *about))

    def _request(self, partner: str, role: Role) -> Exchange:
        assert self.open is None
        self._requested_at = self.clock()
        deadline = self._requested_at + self.timeout
        self.open = Exchange(next(self._ids), partner, role, Phase.REQUESTED, deadline)
        self.open.is_sent = role is Role.FETCH
        self.post(partner, Request(self.name, self.open.id, self.signature, role is Role.FETCH))
        return self.open

    def _answer(self, request: Request) -> None:
        self._avoided.pop(request.sender, None)
        is_compatible = request.signature.digest == self.signature.digest
        if is_compatible and request.is_fetch and self.open and self.open.role is Role.SWAP:
            self._withdraw(Reason.BUSY)  # a newcomer is idle until it is served, so it goes first
        if not is_compatible:
            self._note_incompatible(request.sender, request.signature)
            reason = Reason.INCOMPATIBLE
        elif not self._is_training:
            reason = Reason.INACTIVE
        elif self.open:
            reason = Reason.BUSY
        else:
            role, deadline = Role.SERVE if request.is_fetch else Role.SWAP, self.clock() + self.timeout
            self.open = Exchange(request.exchange, request.sender, role, Phase.ACCEPTED, deadline)
            self.post(request.sender, Accept(self.name, request.exchange))
            return
        self.post(request.sender, Refuse(self.name, request.exchange, reason, self.signature))

    def _continue(self, exchange: Exchange, message: Accept | Refuse | Chunk | Abort) -> None:
        if isinstance(message, Refuse | Abort):
            if isinstance(message, Refuse) and message.reason is Reason.INCOMPATIBLE:
                self._note_incompatible(message.sender, message.signature)
            if isinstance(message, Refuse) and message.reason is Reason.BUSY:
                longest = min(_BACKOFF_ROUND_TRIPS * (self.clock() - self._requested_at), self.timeout)
                self._backoff_until = self.clock() + self.rng.uniform(0, longest)
            if message.reason is Reason.NON_FINITE:
                self._warn(message.sender, message.reason, "has non-finite parameters and is ignored")
            is_refusal = isinstance(message, Refuse) or message.reason in (Reason.BUSY, Reason.INACTIVE)
            self._close(exchange, "refusal" if is_refusal else "failure", message.reason)
            return
        if exchange.phase in (Phase.RECEIVED, Phase.READY):  # an Accept that its chunks overtook
            return
        if exchange.phase is Phase.REQUESTED:  # a chunk that overtook the Accept implies it
            exchange.phase = Phase.TRANSFERRING if exchange.role is Role.FETCH else Phase.ACCEPTED
        if isinstance(message, Chunk):
            exchange.chunks[message.index] = message.data
            exchange.is_received = len(exchange.chunks) == message.count
            self.stats.bytes_received += message.num_bytes
        self._progress(exchange)

    def _progress(self, exchange: Exchange) -> None:
        self._extend(exchange)
        if exchange.phase is Phase.TRANSFERRING and exchange.is_sent:
            if exchange.role is Role.SERVE:
                self._close(exchange)
            elif exchange.is_received:
                exchange.phase, exchange.deadline = Phase.RECEIVED, math.inf  # the rest is local

    def _extend(self, exchange: Exchange) -> None:
        exchange.deadline = self.clock() + self.timeout

    def _withdraw(self, reason: Reason) -> None:
        """Cancels the open exchange if this side has sent nothing, so that neither can apply it."""
        if self.open and self.open.phase in (Phase.REQUESTED, Phase.ACCEPTED):
            self.post(self.open.partner, Abort(self.name, self.open.id, reason))
            self._close(self.open, "refusal", reason)

    def _close(
        self, exchange: Exchange, kind: Kind | None = None, reason: Reason | None = None
    ) -> None:
        self.open = None
        exchange.phase, exchange.reason = Phase.CLOSED, reason
        exchange.chunks, exchange.correction = {}, None
        self.stats.refusals += kind == "refusal"
        self.stats.failures += kind == "failure"
        if kind:
            self.record(kind, exchange)

    def _answer_pings(self) -> None:
        while self._pinged_by:
            self.post(self._pinged_by.pop(), Pong(self.name, self._is_training))

    def _note_incompatible(self, other: str, signature: Signature) -> None:
        self._incompatible.add(other)
        difference = (
            "other parameter names or shapes"
            if signature.summary == self.signature.summary
            else f"{signature.summary}, but this peer has {self.signature.summary}"
        )
        self._warn(other, Reason.INCOMPATIBLE, f"is ignored: it has {difference}")

    def _warn(self, about: str, reason: Reason, text: str) -> None:
        if (about, reason) not in self._warned:
            self._warned.add((about, reason))
            logger.warning("peer %s: %s %s", self.name, "it" if about == self.name else about, text)
