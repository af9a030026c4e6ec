"""The state machine of a peer. It has no threads, touches no arrays and never blocks.

The `exchange` module shows the phases of an exchange, and `messages` what the peers send. The terms:

- A *step boundary* is a call of `Peer.exchange`.
- A *contact* is an attempt to start an exchange with a random peer. It is *due* until the peer is free.
- In a *swap*, two peers send each other snapshots and mix them.
- In a *fetch*, a new or stale peer copies the replica of a *donor*, which *serves* it.
- A *summary* describes a snapshot, so that both sides can decide whether to mix. Its *magnitudes* are
  the largest absolute value of each array.
- An *avoided* peer is not contacted until it shows that it is training again.
"""

import collections
import dataclasses
import itertools
import logging
import math
import random
from collections.abc import Callable, Sequence, Set
from typing import Any

from gossip_jax.asynchronous import messages
from gossip_jax.asynchronous.events import Event, Kind
from gossip_jax.asynchronous.exchange import BEFORE_TRANSFER, Exchange, Phase, Role
from gossip_jax.asynchronous.messages import Abort, Accept, Chunk, Reason, Refuse, Signature, Start
from gossip_jax.asynchronous.screening import Progress, Summary
from gossip_jax.asynchronous.stats import RateCheck, Stats

logger = logging.getLogger("gossip_jax.asynchronous")

DEPARTURE_GRACE = 0.1
"""The fraction of the timeout for which the last chunks of a partner that has left may still arrive."""
# Two step events are at least this many seconds apart, and this fraction of the time since joining.
_STEP_EVENT_SECONDS = 0.1
_STEP_EVENT_SHARE = 0.002
# After a refusal, a peer contacts nobody for a random time of up to this many round trips. Otherwise,
# if steps are much quicker than messages, all peers always wait for answers and refuse each other.
_BACKOFF_ROUND_TRIPS = 4
# How often a contact that a busy peer refused is retried. Each retry costs a snapshot, and doubles the
# time of the backoff.
_RETRIES = 3
_MAX_DUE_CONTACTS = 3  # the most contacts that can wait until the peer is free
# An initiator withdraws after this many of its own steps, but waits at least these times for Accept
# and for Start. Both times grow with the delays that it observes.
_PATIENCE_STEPS = 4
_ACCEPT_SECONDS = 0.5
_START_SECONDS = 0.02
_UNAVAILABLE = Reason.BUSY, Reason.AWAY, Reason.INACTIVE  # an abort for these counts as a refusal
_RESERVED_SECONDS = 0.5  # the longest that a donor stays free for a fetch that it had to refuse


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
      first_step: the steps for which the replica was trained before it joined.
      max_lag: the lag in steps beyond which this peer copies a partner's replica instead of mixing.
    """

    name: str
    signature: Signature
    p: float
    timeout: float
    rng: random.Random
    clock: Callable[[], float]
    post: Callable[[str, messages.Message], object]
    log: Callable[[Event], object]
    id_prefix: str
    first_step: int = 0
    max_lag: float | None = None

    def __post_init__(self) -> None:
        self.stats = Stats()
        self.progress = Progress(self.first_step, self.max_lag, self.timeout, self.clock())
        self.open: Exchange | None = None
        self.others: Set[str] = frozenset()
        self.pongs: dict[str, bool] = {}  # whether each peer that answered a ping is training
        self.is_training = False
        self._due_contacts = 0
        self._retries = 0
        self._missed_donors: Set[str] = frozenset()  # members whose replica a fetch did not get
        # The peer whose replica this one must copy, with the magnitudes of this peer's replica.
        self._donor: tuple[str, Sequence[float]] | None = None
        self._avoided: dict[str, float] = {}  # peers that are not stepping, and when to ping again
        self._silent: set[str] = set()  # avoided peers that have not answered or been reported yet
        self._accept_seconds: dict[str, float] = {}  # how long to wait for each peer's Accept
        self._incompatible: set[str] = set()
        self._pinged_by: set[str] = set()
        # The IDs of recently aborted exchanges are stored, because an Abort can overtake its Request.
        self._aborted: collections.deque[str] = collections.deque(maxlen=16)
        self._warned: set[tuple[str, Reason]] = set()
        self._ids = (f"{self.id_prefix}-{number}" for number in itertools.count())
        self._next_step_event = -math.inf
        self._backoff_until = -math.inf
        self._reserved_until = -math.inf  # until then, this peer stays free for a fetch that it refused
        self._has_refused_fetch = False
        self._rate = RateCheck()
        self._joined_at = self.clock()
        self.record("join")

    def summary(self) -> Summary:
        """Returns the summary of a snapshot taken now, without its magnitudes."""
        return self.progress.summary(is_untrained=bool(self._missed_donors & self.others))

    # Events of the training loop.

    def step(self) -> Exchange | None:
        """Handles a step boundary, and returns the exchange that needs the parameters now, if any.

        If that exchange has a `result`, the caller applies it. Otherwise the caller starts the
        exchange: a fetch by awaiting the replica, and any other by taking a snapshot and then calling
        `copied`.
        """
        now = self.clock()
        self.stats.steps += 1
        self.progress.count_step(now)
        self.is_training = True
        if now >= self._next_step_event:
            interval = max(_STEP_EVENT_SECONDS, _STEP_EVENT_SHARE * (now - self._joined_at))
            self._next_step_event = now + interval
            self.record("step")
        for other in sorted(self._pinged_by):
            self.post(other, messages.Pong(self.name, is_training=True))
        self._pinged_by.clear()
        # A peer counts as training unless its last answer to a ping said otherwise.
        has_partners = any(self.pongs.get(other, True) for other in self.others)
        if has_partners:
            low_rate_warning = self._rate.count_step(self.stats, self.p)
            if low_rate_warning:
                self._warn(self.name, Reason.BUSY, low_rate_warning)
        if self.rng.random() < self.p:
            self._add_contact()
        exchange = self.open
        if exchange and exchange.phase is Phase.REQUESTED:
            last_step, last_time = exchange.patience
            if self.stats.steps >= last_step and now >= last_time:
                if not exchange.is_accepted:  # the partner's process is frozen, or the link is slow
                    waited_seconds = self._accept_seconds.get(exchange.partner, _ACCEPT_SECONDS)
                    self._accept_seconds[exchange.partner] = 2 * waited_seconds
                self._withdraw(Reason.AWAY)
                self._avoid(exchange.partner)
        return self.due() if self.open else self._initiate(now)

    def due(self) -> Exchange | None:
        """Returns the open exchange if it needs a snapshot, or has a result to apply.

        The call closes an exchange with a result, so the caller must apply that result. Unlike `step`,
        it counts no step and contacts no peer.
        """
        exchange = self.open
        if exchange and exchange.phase is Phase.ACCEPTED:
            return self._take_snapshot(exchange)
        if not (exchange and exchange.other and exchange.phase is Phase.READY):
            return None
        staleness = self.stats.steps - exchange.snapshot_step
        self.progress.count_transfer(staleness)
        if exchange.role is Role.FETCH:
            self.stats.fetches += 1
            self.progress.step = exchange.other.step
            self._missed_donors = frozenset()
            self._close(exchange, "fetch")
            return exchange
        self.stats.exchanges += 1
        self.stats.total_staleness += staleness
        self.stats.max_staleness = max(self.stats.max_staleness, staleness)
        self.progress.step = max(self.progress.step, exchange.other.step)
        self._close(exchange, "apply")
        return exchange

    def pause(self) -> None:
        """Refuses new exchanges until the next step, and withdraws from one that has sent nothing."""
        self.is_training = False
        for other in sorted(self._pinged_by):
            self.post(other, messages.Pong(self.name, is_training=False))
        self._withdraw(Reason.INACTIVE)

    def ping_all(self) -> None:
        """Asks every peer whether it is training; `pongs` collects the answers in order of arrival."""
        self.pongs = {}
        for other in sorted(self.others):
            self.post(other, messages.Ping(self.name))

    def fetch(self, donor: str, magnitudes: Sequence[float]) -> Exchange:
        """Asks a peer for its replica, given this peer's magnitudes. No exchange may be open."""
        exchange = self._open(next(self._ids), donor, Role.FETCH, is_initiator=True)
        # A fetch has nothing to copy or to send, so it goes straight on to the request in `copied`.
        exchange.phase = Phase.COPYING
        exchange.is_sent = True
        exchange.snapshot_step = self.stats.steps
        self.copied(exchange, magnitudes)
        return exchange

    def miss(self, donors: Set[str]) -> None:
        """Notes a failed fetch: the replica is untrained for as long as one of `donors` is a member."""
        self._missed_donors = frozenset(donors)
        if donors:  # a contact with a trained peer ends in `_screen`, which makes that peer the donor
            self._add_contact()

    # Events of a transfer. They have no effect on an exchange that was closed meanwhile.

    def copied(self, exchange: Exchange, magnitudes: Sequence[float]) -> None:
        """Notes that the snapshot is ready, and sends its summary: in Start, or else in Request."""
        if exchange is not self.open:
            return
        exchange.own = dataclasses.replace(exchange.own, magnitudes=magnitudes)
        self._extend_deadline(exchange)
        if exchange.other:  # this peer is the responder
            self.post(exchange.partner, Start(self.name, exchange.id, exchange.own))
            self._screen(exchange, exchange.other)
            return
        exchange.phase = Phase.REQUESTED
        self._set_patience(exchange, self._accept_seconds.get(exchange.partner, _ACCEPT_SECONDS))
        is_fetch = exchange.role is Role.FETCH
        request = messages.Request(self.name, exchange.id, self.signature, is_fetch, exchange.own)
        self.post(exchange.partner, request)

    def sent(self, exchange: Exchange, chunk: Chunk) -> None:
        """Notes that a chunk was delivered. Chunks are sent in order."""
        self.stats.bytes_sent += chunk.num_bytes
        if exchange is self.open:
            exchange.is_sent = chunk.index == chunk.count - 1
            self._advance(exchange)

    def combined(self, exchange: Exchange, result: Any) -> None:
        """Stores the correction or the fetched replica, to be applied at the next step boundary."""
        if exchange is self.open:
            exchange.phase = Phase.READY
            exchange.result = result

    def fail(self, exchange: Exchange, reason: Reason) -> None:
        """Gives up an exchange, and tells the partner."""
        if exchange is not self.open:
            return
        self.post(exchange.partner, Abort(self.name, exchange.id, reason))
        has_sent = exchange.role is Role.SWAP and exchange.phase not in BEFORE_TRANSFER
        # The partner sees a non-finite snapshot too, and does not apply it either.
        if has_sent and reason is not Reason.NON_FINITE:
            self.stats.one_sided_failures += 1
        # In ACCEPTED, the exchange was waiting for this peer's own step.
        if reason in (Reason.TIMEOUT, Reason.UNREACHABLE) and exchange.phase is not Phase.ACCEPTED:
            self._avoid(exchange.partner)
            self._report_silent(exchange.partner)
        if reason is Reason.NON_FINITE:
            self._warn(self.name, reason, "has non-finite parameters, which are not exchanged")
        self._close(exchange, "failure", reason)

    # Events of the group.

    def set_members(self, members: Set[str]) -> None:
        """Updates the group's members, and shortens the wait for a partner that has left.

        An infinite deadline stays, because it marks an exchange that waits only for this peer.
        """
        others = members - {self.name}
        for departed in self.others - others:
            self._avoided.pop(departed, None)
            self._incompatible.discard(departed)
            if self._donor and self._donor[0] == departed:
                self._donor = None
            if self.open and self.open.partner == departed and self.open.deadline < math.inf:
                grace = DEPARTURE_GRACE * self.timeout
                self.open.deadline = min(self.open.deadline, self.clock() + grace)
        self.others = others

    def tick(self) -> None:
        """Handles the passage of time: times out the open exchange and pings avoided peers.

        An avoided peer that has not answered its first ping within the timeout counts as one failure.
        """
        now = self.clock()
        exchange = self.open
        if exchange and now >= exchange.deadline:
            self.fail(exchange, Reason.TIMEOUT)
        for other, next_ping in self._avoided.items():
            if other in self.others and now >= next_ping:
                self._avoided[other] = now + self.timeout
                self.post(other, messages.Ping(self.name))
                if other in self._silent:
                    self._report_silent(other)
                    self.stats.failures += 1
                    self.log(
                        Event("failure", self.name, self.stats.steps, now, None, other, Reason.TIMEOUT)
                    )

    def receive(self, message: messages.Message) -> None:
        """Handles a message. One that belongs to a closed exchange is dropped."""
        if isinstance(message, Abort) and message.reason is Reason.AWAY:
            # The initiator has given up waiting for this peer's step. A contact from this side replaces
            # the missed exchange, so that a slow peer still mixes.
            self._add_contact()
        match message:
            case messages.Request() if message.exchange in self._aborted:
                pass
            case messages.Request():
                self._answer(message)
            case messages.Ping():
                self._pinged_by.add(message.sender)  # the next `step` answers that this peer trains
                if not self.is_training:
                    self.post(message.sender, messages.Pong(self.name, is_training=False))
            case messages.Pong():
                self.pongs[message.sender] = message.is_training
                self._silent.discard(message.sender)
                if message.is_training:
                    self._avoided.pop(message.sender, None)
            case Refuse() | Abort() if self.open and message.exchange == self.open.id:
                self._handle_cancellation(self.open, message)
            case Accept() | Start() | Chunk() if self.open and message.exchange == self.open.id:
                self._handle_progress(self.open, message)
            case Abort():
                self._aborted.append(message.exchange)

    def record(self, kind: Kind, exchange: Exchange | None = None) -> None:
        """Logs an event."""
        event = Event(kind, self.name, self.stats.steps, self.clock())
        if exchange is not None:
            event = dataclasses.replace(
                event, exchange=exchange.id, partner=exchange.partner, reason=exchange.reason
            )
        self.log(event)

    def _add_contact(self) -> None:
        self._due_contacts = min(self._due_contacts + 1, _MAX_DUE_CONTACTS)

    def _initiate(self, now: float) -> Exchange | None:
        """Opens a fetch from the donor, or an exchange with a random peer, if one is due."""
        if not (self._due_contacts or self._donor):
            return None
        if now < max(self._backoff_until, self._reserved_until):
            return None
        candidates = sorted(self.others - self._avoided.keys() - self._incompatible)
        if self._donor is not None:
            donor, magnitudes = self._donor
            if donor in candidates:
                return self.fetch(donor, magnitudes)
        if not (self._due_contacts and candidates):
            return None
        self._due_contacts -= 1
        partner = self.rng.choice(candidates)
        exchange = self._open(next(self._ids), partner, Role.SWAP, is_initiator=True)
        return self._take_snapshot(exchange)

    def _open(self, id: str, partner: str, role: Role, is_initiator: bool) -> Exchange:
        assert self.open is None
        now = self.clock()
        self.open = Exchange(
            id, partner, role, Phase.ACCEPTED, is_initiator, now, now + self.timeout, self.summary()
        )
        return self.open

    def _take_snapshot(self, exchange: Exchange) -> Exchange:
        """Notes that the caller now copies the parameters for an exchange, which it returns."""
        exchange.phase = Phase.COPYING
        exchange.snapshot_step = self.stats.steps
        exchange.own = self.summary()
        exchange.deadline = math.inf  # copying is local, so it cannot time out
        self.record("snapshot" if exchange.role is Role.SWAP else "serve", exchange)
        return exchange

    def _answer(self, request: messages.Request) -> None:
        """Accepts a request and opens its exchange, or refuses it."""
        is_compatible = request.signature.digest == self.signature.digest
        is_usable = True
        if request.is_fetch:  # a replica that must itself be replaced is not passed on
            is_usable = self._donor is None and not self.summary().is_untrained
        if not request.is_fetch:  # a swap is requested after a step, so its sender is training
            self._avoided.pop(request.sender, None)
        elif is_compatible and is_usable and self.open and self.open.role is Role.SWAP:
            self._withdraw(Reason.BUSY)  # a newcomer is idle until it is served, so it goes first
        if not is_compatible:
            self._note_incompatible(request.sender, request.signature)
            reason = Reason.INCOMPATIBLE
        elif not self.is_training:
            reason = Reason.INACTIVE
        elif not is_usable:
            reason = Reason.STALE
        elif self.open:
            if request.is_fetch:
                self._has_refused_fetch = True
            # In these two phases, the open exchange waits for this peer's next step boundary.
            reason = Reason.AWAY if self.open.phase in (Phase.ACCEPTED, Phase.READY) else Reason.BUSY
        elif self.clock() < self._reserved_until and not request.is_fetch:
            reason = Reason.BUSY
        else:
            role = Role.SERVE if request.is_fetch else Role.SWAP
            exchange = self._open(request.exchange, request.sender, role, is_initiator=False)
            exchange.other = request.summary
            self._reserved_until = -math.inf
            self.post(request.sender, Accept(self.name, request.exchange))
            return
        self.post(request.sender, Refuse(self.name, request.exchange, reason, self.signature))

    def _handle_progress(self, exchange: Exchange, message: Accept | Start | Chunk) -> None:
        """Handles a message that takes the open exchange forward."""
        if isinstance(message, Chunk):
            exchange.chunks[message.index] = message.data
            exchange.is_received = len(exchange.chunks) == message.count
            self.stats.bytes_received += message.num_bytes
            self._advance(exchange)
        elif exchange.phase is Phase.REQUESTED:  # otherwise it is an Accept that Start overtook
            # This is the time for copying the parameters and for a round trip.
            elapsed = self.clock() - exchange.opened_at
            exchange.is_accepted = True
            self._accept_seconds[exchange.partner] = max(_ACCEPT_SECONDS, 3 * elapsed)
            self._set_patience(exchange, max(_START_SECONDS, 2 * elapsed))
            self._extend_deadline(exchange)
            if isinstance(message, Start):
                self._screen(exchange, message.summary)

    def _screen(self, exchange: Exchange, other: Summary) -> None:
        """Starts the transfer or closes the exchange, by the two summaries. Both sides decide the same.

        The exchange fails if a replica that would be sent has diverged. A swap in which one replica is
        stale is refused, and the stale peer notes its partner as the donor for a later fetch.
        """
        own = exchange.own
        role = exchange.role
        exchange.other = other
        is_donor = role is Role.SERVE or (role is Role.SWAP and other.is_stale(own))
        is_recipient = role is Role.FETCH or (role is Role.SWAP and own.is_stale(other))
        if role is not Role.FETCH and own.has_diverged(other, is_copy=is_donor):
            self._warn(self.name, Reason.DIVERGED, "has diverged: its parameters are too large to mix")
            self._close(exchange, "failure", Reason.DIVERGED)
        elif role is not Role.SERVE and other.has_diverged(own, is_copy=is_recipient):
            text = f"has diverged and is ignored: it has values of up to {max(other.magnitudes):.0e}"
            self._warn(exchange.partner, Reason.DIVERGED, text)
            self._close(exchange, "failure", Reason.DIVERGED)
        elif role is Role.SWAP and (is_donor or is_recipient):
            if is_recipient:
                self._donor = exchange.partner, own.magnitudes
                state = "untrained" if own.is_untrained else f"{other.step - own.step} steps behind"
                self._warn(self.name, Reason.STALE, f"is {state}, and copies {exchange.partner}")
            self._close(exchange, "refusal", Reason.STALE)
        else:
            exchange.phase = Phase.TRANSFERRING
            self._donor = None
            self._retries = 0
            self._advance(exchange)

    def _handle_cancellation(self, exchange: Exchange, message: Refuse | Abort) -> None:
        """Closes the exchange that the partner cancelled, and decides whether to try again."""
        reason = message.reason
        if isinstance(message, Refuse) and reason is Reason.INCOMPATIBLE:
            self._note_incompatible(message.sender, message.signature)
        if isinstance(message, Refuse) and reason is Reason.BUSY:
            max_backoff = _BACKOFF_ROUND_TRIPS * 2**self._retries * (self.clock() - exchange.opened_at)
            self._backoff_until = self.clock() + self.rng.uniform(0, min(max_backoff, self.timeout))
            # After the last retry the count returns to 0, and the contact is given up.
            self._retries = (self._retries + 1) % (_RETRIES + 1)
            if self._retries:
                self._add_contact()
        if exchange.is_initiator and reason in (Reason.AWAY, Reason.INACTIVE):
            self._avoid(message.sender)
            self._add_contact()
        if reason is Reason.NON_FINITE:
            self._warn(message.sender, reason, "has non-finite parameters and is ignored")
        is_refusal = isinstance(message, Refuse) or reason in _UNAVAILABLE
        self._close(exchange, "refusal" if is_refusal else "failure", reason)

    def _advance(self, exchange: Exchange) -> None:
        """Notes progress in a transfer, and ends the transfer once all chunks are through."""
        self._extend_deadline(exchange)
        if exchange.phase is Phase.TRANSFERRING and exchange.is_sent:
            if exchange.role is Role.SERVE:
                self.progress.count_transfer(0)
                self._close(exchange)
            elif exchange.is_received:
                exchange.phase = Phase.RECEIVED
                exchange.deadline = math.inf  # the rest is local, so it cannot time out

    def _extend_deadline(self, exchange: Exchange) -> None:
        exchange.deadline = self.clock() + self.timeout

    def _set_patience(self, exchange: Exchange, seconds: float) -> None:
        """Sets when the initiator withdraws its request if the partner has not started."""
        if exchange.role is Role.SWAP:  # a peer that fetches a replica waits for the whole timeout
            exchange.patience = self.stats.steps + _PATIENCE_STEPS, self.clock() + seconds

    def _withdraw(self, reason: Reason) -> None:
        """Cancels the open exchange if this side has sent nothing, so that neither can apply it."""
        if self.open and self.open.phase in BEFORE_TRANSFER:
            self.post(self.open.partner, Abort(self.name, self.open.id, reason))
            self._close(self.open, "refusal", reason)

    def _close(
        self, exchange: Exchange, kind: Kind | None = None, reason: Reason | None = None
    ) -> None:
        """Ends the open exchange, and logs it as an event of this `kind`, if one is given."""
        self.open = None
        exchange.phase = Phase.CLOSED
        exchange.reason = reason
        exchange.chunks = {}
        # A donor that was only busy or away is kept, so that `_initiate` asks it again.
        if exchange.role is Role.FETCH and reason not in (Reason.BUSY, Reason.AWAY):
            self._donor = None
        if self._has_refused_fetch:  # its sender will ask again, so no swap may start for a while
            now = self.clock()
            self._has_refused_fetch = False
            self._reserved_until = now + min(now - exchange.opened_at, _RESERVED_SECONDS)
        if kind == "refusal":
            self.stats.refusals += 1
        elif kind == "failure":
            self.stats.failures += 1
        if kind:
            self.record(kind, exchange)

    def _avoid(self, other: str) -> None:
        """Stops contacting a peer until it reaches a step boundary."""
        self._avoided[other] = self.clock() + self.timeout
        self._silent.add(other)
        self.post(other, messages.Ping(self.name))

    def _report_silent(self, other: str) -> None:
        self._silent.discard(other)
        self._warn(other, Reason.TIMEOUT, "does not answer and is avoided until it does")

    def _note_incompatible(self, other: str, signature: Signature) -> None:
        self._incompatible.add(other)
        if signature.summary == self.signature.summary:
            difference = "other parameter names or shapes"
        else:
            difference = f"{signature.summary}, but this peer has {self.signature.summary}"
        self._warn(other, Reason.INCOMPATIBLE, f"is ignored: it has {difference}")

    def _warn(self, about: str, reason: Reason, text: str) -> None:
        """Logs a warning about a peer, once for each peer and reason."""
        if (about, reason) not in self._warned:
            self._warned.add((about, reason))
            logger.warning("peer %s: %s %s", self.name, "it" if about == self.name else about, text)
