"""A worker's handle on its group: runs the state machine with real threads and arrays."""

import dataclasses
import random
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any, Self, TypeVar

from gossip_jax.asynchronous.endpoint import Endpoint
from gossip_jax.asynchronous.events import Event
from gossip_jax.asynchronous.layout import Layout, NonFiniteError, Snapshot
from gossip_jax.asynchronous.machine import (
    Apply,
    Exchange,
    Machine,
    Phase,
    Role,
    Stats,
    TakeSnapshot,
    logger,
)
from gossip_jax.asynchronous.messages import Chunk, Reason

Params = TypeVar("Params")

_TICK_SECONDS = 0.25  # the resolution of timeouts
_RETRY_SECONDS = 0.02  # between requests to a busy donor


class Peer:
    """A member of a group, returned by `Group.join`.

    Call `fetch`, `exchange` and `leave` from the training loop, outside `jax.jit`. Each returns the
    parameters to continue with and leaves its argument valid. One background thread receives messages,
    and each exchange has another for its transfer. As a context manager, a peer is closed on exit.

    Attributes:
      name: the peer's name in the group and in the event log.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        layout: Layout,
        *,
        p: float,
        alpha: float,
        seed: int | None,
        timeout: float,
        log: Callable[[Event], object] | None,
    ):
        """Starts to answer messages. `Group.join` describes and validates the arguments."""
        self.name = endpoint.name
        self._endpoint, self._layout, self._alpha, self._timeout = endpoint, layout, alpha, timeout
        self._log = log
        self._changed = threading.Condition()  # guards the machine
        self._is_closed = False
        self._is_compiled = False
        epoch = time.time() - time.monotonic()
        self._machine = Machine(
            self.name,
            layout.signature(alpha),
            p,
            timeout,
            rng=random.Random(None if seed is None else f"{seed} {self.name}"),
            clock=lambda: epoch + time.monotonic(),
            post=endpoint.post,
            log=self._record,
            id_prefix=uuid.uuid4().hex[:8],
        )
        self._receiver = threading.Thread(target=self._receive, name=f"peer {self.name}", daemon=True)
        self._receiver.start()

    @property
    def stats(self) -> Stats:
        """A copy of the peer's counters."""
        with self._changed:
            return dataclasses.replace(self._machine.stats)

    @property
    def others(self) -> list[str]:
        """The names of the group's other members, as last known."""
        return sorted(self._endpoint.members() - {self.name})

    def exchange(self, params: Params) -> Params:
        """Marks a step boundary. Never waits for another peer.

        Applies a correction that has arrived, takes a snapshot if one was agreed, and with probability
        p contacts a random peer. Most calls do none of these and return `params` itself.

        Raises:
          ValueError: `params` differs in structure, shapes or dtypes from the pytree given to `join`.
          RuntimeError: the peer has left.
        """
        self._check_open()
        if not self._is_compiled:  # again, if the step has placed the parameters otherwise
            self._layout.compile(params)
            self._is_compiled = True
        with self._changed:
            self._machine.set_members(self._endpoint.members())
            action = self._machine.step()
        return self._perform(action, params)

    def fetch(self, default: Params) -> Params:
        """Returns a copy of the replica of a peer that is training, or `default` if there is none.

        A worker that joins late calls this first, so that it does not pull trained replicas towards its
        initial parameters. It blocks until a peer answers, which takes that peer up to two steps. The
        copy is exact whatever the wire dtype, and is placed on the devices like `default`. Leaves that
        are not exchanged come from `default`. `stats.fetches` tells whether a replica was found.
        """
        self._check_open()
        self._layout.select(default)
        default = self._settle(default)
        with self._changed:
            exchange = self._await_replica()
            if exchange is None:
                return default
            chunks = exchange.chunks
            self._machine.fetched(exchange)
        return self._layout.assemble(chunks, default)

    def leave(self, params: Params) -> Params:
        """Settles the open exchange, leaves the group and returns the final parameters.

        Waits only if this peer has already taken its snapshot, and then until the exchange completes or
        times out.
        """
        try:
            return params if self._is_closed else self._settle(params)
        finally:
            self.close()

    def close(self) -> None:
        """Leaves the group at once, abandoning an open exchange. Does nothing after `leave`."""
        with self._changed:
            if self._is_closed:
                return
            self._is_closed = True
            self._machine.pause()
            if self._machine.open:
                self._machine.fail(self._machine.open, Reason.INACTIVE)
            self._machine.record("leave")
            self._changed.notify_all()
        self._endpoint.close()
        self._receiver.join(self._timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(f"peer {self.name} has left its group; call join again")

    def _perform(self, action: TakeSnapshot | Apply | None, params: Params) -> Params:
        if isinstance(action, Apply):
            return self._layout.add(params, action.correction)
        if isinstance(action, TakeSnapshot):
            snapshot = self._layout.snapshot(params, is_exact=action.exchange.role is Role.SERVE)
            threading.Thread(
                target=self._transfer, args=(action.exchange, snapshot), daemon=True
            ).start()
        return params

    def _settle(self, params: Params) -> Params:
        """Refuses new exchanges, and waits for the open one to end."""
        machine = self._machine
        with self._changed:
            machine.pause()
            self._changed.wait_for(lambda: not machine.open or machine.open.phase is Phase.READY)
            action = machine.due()
        return self._perform(action, params)

    def _await_replica(self) -> Exchange | None:
        """Asks the training peers in turn, the quickest first, until a replica has arrived."""
        machine, failed = self._machine, set[str]()
        machine.set_members(self._endpoint.members())
        machine.ping_all()
        asked, deadline = machine.others, time.monotonic() + self._timeout
        while time.monotonic() < deadline:
            donors = [name for name, trains in machine.pongs.items() if trains and name not in failed]
            if not donors and machine.pongs.keys() >= asked & machine.others:
                break
            for donor in donors:
                exchange = machine.fetch(donor)
                while exchange.phase not in (Phase.RECEIVED, Phase.CLOSED):
                    self._changed.wait()
                if exchange.phase is Phase.RECEIVED:
                    return exchange
                if exchange.reason is not Reason.BUSY:
                    failed.add(donor)
                    deadline = time.monotonic() + self._timeout
            self._changed.wait(_RETRY_SECONDS)
        if any(machine.pongs.get(name, True) for name in asked & machine.others):
            logger.warning("peer %s: no peer sent its replica; starting from the default", self.name)
        return None

    def _receive(self) -> None:
        while not self._is_closed:
            self._handle_messages()  # a function of its own, so that no chunk stays referenced

    def _handle_messages(self) -> None:
        messages = self._endpoint.receive(min(_TICK_SECONDS, self._timeout))
        with self._changed:
            for message in messages:
                self._machine.receive(message)
            self._machine.set_members(self._endpoint.members())
            self._machine.tick()
            self._changed.notify_all()

    def _transfer(self, exchange: Exchange, snapshot: Snapshot) -> None:
        """Runs one exchange from the snapshot to the correction."""
        try:
            self._send(exchange, snapshot)
            with self._changed:
                self._changed.wait_for(lambda: exchange.phase is not Phase.TRANSFERRING)
                if exchange.phase is not Phase.RECEIVED:
                    return
                chunks = exchange.chunks
            corrections = snapshot.corrections(chunks, self._alpha)
            self._notify(self._machine.combined, exchange, corrections)
        except NonFiniteError:
            self._notify(self._machine.fail, exchange, Reason.NON_FINITE)
        except (ConnectionError, TimeoutError):
            self._notify(self._machine.fail, exchange, Reason.UNREACHABLE)
        except Exception:  # training continues without this exchange
            logger.exception("peer %s: the exchange with %s failed", self.name, exchange.partner)
            self._notify(self._machine.fail, exchange, Reason.ERROR)

    def _send(self, exchange: Exchange, snapshot: Snapshot) -> None:
        for index in range(snapshot.num_chunks):
            data = snapshot.chunk(index)
            if exchange.phase is Phase.CLOSED:
                return
            size = sum(piece.nbytes for piece in data)
            chunk = Chunk(self.name, exchange.id, index, snapshot.num_chunks, data, size)
            self._endpoint.send(exchange.partner, chunk, self._timeout)
            self._notify(self._machine.sent, exchange, chunk)

    def _notify(self, handler: Callable[[Exchange, Any], None], exchange: Exchange, value: Any) -> None:
        with self._changed:
            handler(exchange, value)
            self._changed.notify_all()

    def _record(self, event: Event) -> None:
        try:
            if self._log:
                self._log(event)
        except Exception as error:  # a full disk must not leave the machine between two states
            logger.warning("peer %s: the event log is incomplete from here on: %s", self.name, error)
            self._log = None
