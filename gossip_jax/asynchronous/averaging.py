"""The mean replica of a group. It is collected beside the exchanges, and changes no replica.

The requesting peer collects the other replicas one after the other, so that it holds only one besides
their sum. It repeats its request while it waits. A member that is alive but cannot serve the request
yet answers Accept.

A replica travels in *chunks*, messages of a few MiB. A member sends it at a *step boundary*, which is a
call of `Peer.exchange`. A *final* request asks for the replica after the member's last step.
"""

import dataclasses
import threading
import time
import uuid
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jax import Array

from gossip_jax.asynchronous import messages
from gossip_jax.asynchronous.layout import Chunks, NonFiniteError, Snapshot, assemble, unpack
from gossip_jax.asynchronous.machine import DEPARTURE_GRACE, logger
from gossip_jax.asynchronous.messages import Abort, Accept, Chunk, Collect, Endpoint, Reason
from gossip_jax.asynchronous.screening import Summary

_ID_PREFIX = "mean-"
_REPEAT_SECONDS = 0.25
# A member that was left out for one of these reasons will ask for no replica itself.
_ABSENT = (Reason.INACTIVE, Reason.INCOMPATIBLE, Reason.TIMEOUT)


class Replica(NamedTuple):
    """An unrounded copy of a peer's parameters, and a summary that lacks the arrays' magnitudes."""

    snapshot: Snapshot
    summary: Summary

    def measured(self) -> Summary:
        """Returns the summary with the magnitudes; blocks until the snapshot is ready."""
        return dataclasses.replace(self.summary, magnitudes=self.snapshot.magnitudes())


@dataclasses.dataclass
class _Answer:
    """What has come back from a member."""

    member: str
    request: Collect
    heard_at: float = 0.0  # `time.monotonic()` at the member's last message, or at the first request
    chunks: Chunks = dataclasses.field(default_factory=dict)
    is_complete: bool = False
    reason: Reason | None = None  # why the member refused; None unless it sent Abort

    def includes(self, message: Accept | Chunk | Abort) -> bool:
        """Whether a message is part of this answer."""
        return (message.sender, message.exchange) == (self.member, self.request.exchange)


class Averager:
    """Collects the replicas of the other members for one peer, and sends its replica to them."""

    def __init__(self, endpoint: Endpoint, signature: messages.Signature, timeout: float):
        self.is_final = False  # whether the peer has made its last step, and waits for the others
        self._endpoint = endpoint
        self._signature = signature
        self._timeout = timeout
        self._changed = threading.Condition()
        self._requests: dict[str, Collect] = {}  # requests that wait for a step boundary, by sender
        self._started: dict[str, str] = {}  # the ID of the last request that was taken up, by sender
        self._finished: set[str] = set()  # the members whose final request has been served
        self._replica: Replica | None = None  # this peer's replica, while it takes a mean itself
        self._answer: _Answer | None = None  # the answer that this peer is waiting for

    def receive(self, message: messages.Message, is_training: bool) -> bool:
        """Handles a message if it concerns a mean, and returns whether it concerns one.

        A late answer to an earlier request concerns a mean too, and is dropped. `is_training` says
        whether this peer is making steps, and so will reach a step boundary.
        """
        if not isinstance(message, Collect | Accept | Chunk | Abort):
            return False
        with self._changed:
            answer = self._answer  # read once, because `mean` clears it without the lock
            if isinstance(message, Collect):
                self._admit(message, is_training)
            elif answer is not None and answer.includes(message):
                answer.heard_at = time.monotonic()
                if isinstance(message, Chunk):
                    answer.chunks[message.index] = message.data
                    answer.is_complete = len(answer.chunks) == message.count
                elif isinstance(message, Abort):
                    answer.reason = message.reason
                self._changed.notify_all()
        return message.exchange.startswith(_ID_PREFIX)

    def serve(self, take: Callable[[], Replica]) -> None:
        """Answers the requests that wait for a step boundary, each in a thread that sends the replica.

        `take()` copies the replica, and is called at most once. A final request gets only Accept until
        this peer takes its own final mean.
        """
        with self._changed:
            requests = self._requests.values()
            self._requests = {}
            has_final_replica = self.is_final and self._replica is not None
            replica = None
            for request in requests:
                if request.is_final and not has_final_replica:
                    self._reply(request)  # the sender will ask again
                    continue
                if replica is None:
                    replica = take()
                self._started[request.sender] = request.exchange
                threading.Thread(target=self._send, args=(request, replica), daemon=True).start()

    def mean(self, replica: Replica) -> list[Array] | None:
        """Returns the leaves of the mean of the usable replicas, or None if none is usable.

        A final mean also waits until the other members have this peer's replica, since the peer leaves
        afterwards.
        """
        request_id = _ID_PREFIX + uuid.uuid4().hex
        request = Collect(
            self._endpoint.name, request_id, self._signature, self.is_final, replica.measured()
        )
        with self._changed:
            self._replica = replica
            self.serve(lambda: replica)
        try:
            total, reasons = self._sum_replicas(request, replica)
            for member, reason in reasons.items():
                if self.is_final and member != request.sender and reason not in _ABSENT:
                    self._wait_until_served(member, request)
        finally:
            self._replica = None
            self._answer = None
        num_replicas = list(reasons.values()).count(None)  # the members that were not left out
        if num_replicas == 0:
            return None
        return assemble((piece / num_replicas for piece in total), replica.snapshot.leaves)

    def close(self) -> None:
        """Refuses the requests that wait."""
        with self._changed:
            for request in self._requests.values():
                self._reply(request, Reason.INACTIVE)

    def _sum_replicas(
        self, request: Collect, replica: Replica
    ) -> tuple[list[np.ndarray], dict[str, Reason | None]]:
        """Returns the sum of the replicas, and for each member why it was left out, or None."""
        total: list[np.ndarray] = []
        name = request.sender
        remaining = {name}
        reasons: dict[str, Reason | None] = {}
        while True:
            # Members that join meanwhile are collected too.
            remaining = (remaining | self._endpoint.members()) - reasons.keys()
            if not remaining:
                break
            member = min(remaining)  # all peers add in the same order, so their sums round equally
            chunks = _local_chunks(replica) if member == name else self._collect(member, request)
            if isinstance(chunks, Reason):
                logger.warning("peer %s: %s is left out of the mean (%s)", name, member, chunks)
                reasons[member] = chunks
                continue
            reasons[member] = None
            for index, piece in enumerate(unpack(chunks, replica.snapshot.leaves)):
                if index == len(total):
                    total.append(piece.astype(np.float64 if piece.itemsize > 4 else np.float32))
                else:
                    total[index] += piece
        return total, reasons

    def _collect(self, member: str, request: Collect) -> Chunks | Reason:
        """Returns the chunks of a member's replica, or the reason why it is left out of the mean."""
        if member not in self._endpoint.members():
            return Reason.INACTIVE
        answer = _Answer(member, request)
        self._poll(answer, lambda: answer.is_complete)
        if answer.is_complete:
            return answer.chunks
        return Reason.TIMEOUT if answer.reason is None else answer.reason

    def _wait_until_served(self, member: str, request: Collect) -> None:
        """Waits until a member has this peer's final replica, has left, or no longer answers."""

        def is_done() -> bool:
            return member in self._finished or member not in self._endpoint.members()

        # The repeated request only checks that the member is alive: it answers with Accept.
        self._poll(_Answer(member, request), is_done)

    def _poll(self, answer: _Answer, is_done: Callable[[], bool]) -> None:
        """Repeats a request until `is_done`, an abort, or a timeout without any answer."""
        repeat_seconds = min(_REPEAT_SECONDS, self._timeout / 4)
        patience_seconds = self._timeout

        def has_ended() -> bool:
            return is_done() or answer.reason is not None

        with self._changed:
            self._answer = answer
            answer.heard_at = time.monotonic()
            while not has_ended() and time.monotonic() < answer.heard_at + patience_seconds:
                self._endpoint.post(answer.member, answer.request)
                self._changed.wait_for(has_ended, repeat_seconds)
                if answer.member not in self._endpoint.members():
                    # The member has left, so only chunks that are under way can still arrive.
                    patience_seconds = DEPARTURE_GRACE * self._timeout

    def _admit(self, request: Collect, is_training: bool) -> None:
        """Refuses a request, serves it at once, or stores it until the next step boundary."""
        if request.signature.digest != self._signature.digest:
            self._reply(request, Reason.INCOMPATIBLE)
        elif self._started.get(request.sender) == request.exchange:  # the request is a repetition
            if request.is_final:  # the sender may be in `_wait_until_served`, and needs a sign of life
                self._reply(request)
        elif not (request.is_final or is_training or self.is_final or self._replica):
            # No step boundary or mean is in sight here, and only a final request waits for one anyway.
            self._reply(request, Reason.INACTIVE)
        else:
            self._requests[request.sender] = request
            replica = self._replica
            if replica is not None:
                self.serve(lambda: replica)
            elif self.is_final:  # this peer is still settling its last exchange
                self._reply(request)

    def _reply(self, request: Collect, reason: Reason | None = None) -> None:
        """Answers with Accept, which keeps the sender waiting, or with Abort if there is a reason."""
        name = self._endpoint.name
        if reason is None:
            self._endpoint.post(request.sender, Accept(name, request.exchange))
        else:
            self._endpoint.post(request.sender, Abort(name, request.exchange, reason))

    def _send(self, request: Collect, replica: Replica) -> None:
        """Sends a replica to the sender of a request, or the reason why it must be left out."""
        # At the end a lag is ignored, because a worker's step is low if it was the first to finish.
        is_stale = not request.is_final and replica.summary.is_stale(request.summary)
        try:
            if is_stale or replica.summary.is_untrained:
                self._reply(request, Reason.STALE)
            elif replica.measured().has_diverged(request.summary, is_copy=False):
                self._reply(request, Reason.DIVERGED)
            else:
                name = self._endpoint.name
                snapshot = replica.snapshot
                for index, data in enumerate(snapshot.chunks()):
                    chunk = Chunk.of(name, request.exchange, index, snapshot.num_chunks, data)
                    self._endpoint.send(request.sender, chunk, self._timeout)
        except NonFiniteError:
            self._reply(request, Reason.NON_FINITE)
        except ConnectionError, TimeoutError:
            self._reply(request, Reason.UNREACHABLE)
        except Exception:  # the requesting peer continues without this replica
            logger.exception("peer %s: cannot send to %s", self._endpoint.name, request.sender)
            self._reply(request, Reason.ERROR)
        with self._changed:
            if request.is_final:
                self._finished.add(request.sender)
            self._changed.notify_all()


def _local_chunks(replica: Replica) -> Chunks | Reason:
    """Returns the chunks of this peer's replica, or the reason why it is left out of the mean."""
    if replica.summary.is_untrained:
        return Reason.STALE
    try:
        return dict(enumerate(replica.snapshot.chunks()))
    except NonFiniteError:
        return Reason.NON_FINITE
