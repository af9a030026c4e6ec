"""A worker's handle on its group: runs the state machine with real threads and arrays.

A *snapshot* is a copy of the parameters, which is sent in *chunks* of a few MiB. The *correction* is
what an exchange adds to the parameters. In a *fetch*, a new or stale peer copies the replica of a
*donor*. A replica's *magnitudes* are the largest absolute value of each of its arrays.
"""

import dataclasses
import functools
import random
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree

from gossip_jax.asynchronous.averaging import Averager, Replica
from gossip_jax.asynchronous.coded import CodedSnapshot, for_exchange
from gossip_jax.asynchronous.events import Event
from gossip_jax.asynchronous.exchange import BEFORE_TRANSFER, Exchange, Phase, Role
from gossip_jax.asynchronous.layout import (
    Chunks,
    Correction,
    Layout,
    Leaf,
    NonFiniteError,
    Snapshot,
    assemble,
    unpack,
)
from gossip_jax.asynchronous.machine import Machine, logger
from gossip_jax.asynchronous.messages import Chunk, Endpoint, Reason
from gossip_jax.asynchronous.stats import Stats

_TICK_SECONDS = 0.25  # the resolution of timeouts
_RETRY_SECONDS = 0.02  # the pause between requests to a busy donor
# A peer *runs ahead* if its loop continues while the device still computes the latest step. That delays
# an exchange by a step, so a peer does it only if it makes more than this many steps per exchange.
_RUN_AHEAD_STEPS_PER_EXCHANGE = 8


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
        p: float,
        alpha: float,
        seed: int | None,
        timeout: float,
        log: Callable[[Event], object] | None,
        step: int,
        max_lag: float | None,
    ):
        """Starts to answer messages. `Group.join` describes and validates the arguments."""
        self.name = endpoint.name
        self._endpoint = endpoint
        self._layout = layout
        self._alpha = alpha
        self._timeout = timeout
        self._log = log
        self._changed = threading.Condition()  # guards the machine
        self._is_closed = False
        self._is_compiled = False
        self._worker = threading.current_thread()  # the last thread that used this peer
        self._previous_step: Array | None = None  # a scalar that is ready once that step has finished
        self._reported_negative: set[str] = set()  # paths of leaves that an exchange made negative
        clock_offset = time.time() - time.monotonic()
        self._machine = Machine(
            self.name,
            layout.signature(alpha),
            p,
            timeout,
            rng=random.Random(None if seed is None else f"{seed} {self.name}"),
            clock=lambda: clock_offset + time.monotonic(),
            post=endpoint.post,
            log=self._record,
            id_prefix=uuid.uuid4().hex[:8],
            first_step=step,
            max_lag=max_lag,
        )
        self._averager = Averager(endpoint, self._machine.signature, timeout)
        self._receiver = threading.Thread(target=self._receive, name=f"peer {self.name}", daemon=True)
        self._receiver.start()

    @property
    def stats(self) -> Stats:
        """A copy of the peer's counters."""
        with self._changed:
            return dataclasses.replace(self._machine.stats)

    @property
    def step(self) -> int:
        """How many steps this replica has been trained, for a schedule that the whole group shares.

        Each call of `exchange` adds one. A fetch sets it to the donor's count, and an exchange
        raises it to the partner's count. `stats.steps` counts this worker's own steps.
        """
        return self._machine.progress.step

    @property
    def others(self) -> list[str]:
        """The names of the group's other members, as last known."""
        return sorted(self._endpoint.members() - {self.name})

    def exchange[Params](self, params: Params) -> Params:
        """Marks a step boundary. Never waits for another peer.

        Applies a correction that has arrived, takes a snapshot if one was agreed, and with probability
        p contacts a random peer. Most calls do none of these and return `params` itself. A worker
        that has fallen far behind gets a copy of a live replica instead; see `max_lag` of `join`.

        So that no snapshot waits behind queued steps, the call waits until the device has finished the
        previous step. If this peer exchanges more often than every eighth step, it waits for the latest
        step instead.

        Raises:
          ValueError: `params` differs in structure, shapes or dtypes from the pytree given to `join`.
          RuntimeError: the peer has left.
        """
        self._begin_call()
        if not self._is_compiled:  # the step may have changed the parameters' placement since `join`
            self._layout.compile(params, self._alpha)
            self._is_compiled = True
        self._wait_for_device(params)
        with self._changed:
            self._machine.set_members(self._endpoint.members())
            due = self._machine.step()
        try:
            params = self._perform(due, params)
        except BaseException:  # an exchange without its snapshot would stay open for ever
            if due is not None:
                self._notify(self._machine.fail, due, Reason.ERROR)
            raise
        self._averager.serve(lambda: self._replica(params))
        return params

    def fetch[Params](self, default: Params) -> Params:
        """Returns a copy of the replica of a peer that is training, or `default` if there is none.

        A worker that joins late calls this first, so that it does not pull trained replicas towards its
        initial parameters. It blocks until a peer answers, which takes that peer up to three steps. The
        copy is exact whatever the wire dtype, and is placed on the devices like `default`. Leaves that
        are not exchanged come from `default`. `stats.fetches` tells whether a replica was found, and
        `step` becomes the donor's. If the peers do not answer within the timeout, this returns
        `default`, and a later `exchange` returns the copy.
        """
        self._begin_call()
        self._layout.select(default)  # raises an error if `default` does not fit the layout
        default = self._settle(default)
        magnitudes = self._layout.snapshot(default).magnitudes()
        with self._changed:
            exchange = self._await_replica(magnitudes)
        if exchange is not None:
            self._assemble(exchange, self._layout.describe(default))
        return self._settle(default)

    def mean[Params](self, params: Params) -> Params:
        """Returns the mean of the group's current replicas, for evaluation or a checkpoint.

        Each other member sends an exact copy at its next step boundary and continues. No replica
        changes. A member that has diverged, has not started, is stale or is silent for the timeout is
        left out, with a warning. Leaves that are not exchanged come from `params`. For the mean at the
        end of training, use `leave(params, mean=True)`.
        """
        self._begin_call()
        leaves = self._averager.mean(self._replica(params))
        return params if leaves is None else self._layout.replace(params, leaves)

    def leave[Params](self, params: Params, *, mean: bool = False) -> Params:
        """Ends the open exchange, leaves the group and returns the final parameters.

        Waits only if a transfer has started, and then until the exchange completes or times out.

        Args:
          params: this worker's replica.
          mean: wait until all members have made this call, and return the mean of their final replicas.
            Members that `Peer.mean` would leave out are left out, as are those that leave without this
            argument.
        """
        if self._is_closed and not mean:
            return params
        try:
            self._averager.is_final = mean
            params = self._settle(params)
            return self.mean(params) if mean else params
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
        self._averager.close()
        self._endpoint.close()
        self._receiver.join(self._timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _begin_call(self) -> None:
        self._worker = threading.current_thread()
        if self._is_closed:
            raise RuntimeError(f"peer {self.name} has left its group; call join again")

    def _wait_for_device(self, params: PyTree) -> None:
        """Waits for the latest step on the device, or for the one before if the peer runs ahead.

        This limits the steps that JAX has queued, because a snapshot is ready only after all of them.
        """
        pending = _first_pending(params)
        if pending is None:
            return
        stats = self._machine.stats
        may_run_ahead = stats.steps > _RUN_AHEAD_STEPS_PER_EXCHANGE * (stats.exchanges + 1)
        if not may_run_ahead:
            pending.block_until_ready()
            return
        previous_step = self._previous_step
        self._previous_step = _marker(pending)
        if previous_step is not None:
            previous_step.block_until_ready()

    def _perform[Params](self, due: Exchange | None, params: Params) -> Params:
        """Acts on the exchange that `Machine.step` or `Machine.due` gave, and returns the parameters.

        If the exchange has a result, that is applied. Otherwise the exchange is started in a thread,
        and the parameters stay as they are.
        """
        if due is None:
            return params
        if due.result is not None:
            if due.role is Role.FETCH:
                return self._layout.replace(params, due.result)
            return self._correct(params, due.result)
        if due.role is Role.FETCH:
            self._start(self._assemble, due, self._layout.describe(params))
        elif due.role is Role.SERVE:
            self._start(self._transfer, due, self._layout.snapshot(params, is_exact=True))
        else:
            self._start(self._transfer, due, for_exchange(self._layout, params, due.id))
        return params

    def _correct[Params](self, params: Params, correction: Correction) -> Params:
        """Adds a correction, and warns once about each leaf that it makes negative."""
        corrected = self._layout.add(params, correction, self._alpha)
        negative_paths = set(self._layout.turned_negative(params, corrected, correction))
        for path in negative_paths - self._reported_negative:
            self._reported_negative.add(path)
            logger.warning(
                "peer %s: an exchange made params%s negative. If it is a variance, name it 'var' or "
                "leave it out with join(mask=...)",
                self.name,
                path,
            )
        return corrected

    def _replica(self, params: object) -> Replica:
        return Replica(self._layout.snapshot(params, is_exact=True), self._machine.summary())

    def _settle[Params](self, params: Params) -> Params:
        """Refuses new exchanges, waits for the open one to end, and applies its result to `params`."""
        machine = self._machine
        with self._changed:
            machine.pause()
            self._changed.wait_for(lambda: not machine.open or machine.open.phase is Phase.READY)
            due = machine.due()
        return self._perform(due, params)

    def _await_replica(self, magnitudes: Sequence[float]) -> Exchange | None:
        """Asks the training peers in turn, the quickest first, until a replica has arrived.

        Returns the exchange that holds the replica, or None if no peer sent one. In that case the
        machine is told of the peers that may have a usable replica, so that it fetches one later. The
        caller must hold `_changed`.
        """
        machine = self._machine
        failure_by_donor: dict[str, Reason | None] = {}
        machine.set_members(self._endpoint.members())
        machine.ping_all()
        pinged_peers = machine.others
        deadline = time.monotonic() + self._timeout
        while time.monotonic() < deadline:
            donors = [
                name
                for name, is_training in machine.pongs.items()
                if is_training and name not in failure_by_donor
            ]
            have_all_answered = machine.pongs.keys() >= (pinged_peers & machine.others)
            if not donors and have_all_answered:
                break
            for donor in donors:
                exchange = machine.fetch(donor, magnitudes)
                while exchange.phase not in (Phase.RECEIVED, Phase.CLOSED):
                    self._changed.wait()
                if exchange.phase is Phase.RECEIVED:
                    return exchange
                # A donor that was only busy or away is asked again.
                if exchange.reason not in (Reason.BUSY, Reason.AWAY):
                    failure_by_donor[donor] = exchange.reason
                    deadline = time.monotonic() + self._timeout
            self._changed.wait(_RETRY_SECONDS)
        training_peers = {  # a peer that never answered the ping may be training
            name for name in pinged_peers & machine.others if machine.pongs.get(name, True)
        }
        unusable_reasons = (Reason.INCOMPATIBLE, Reason.NON_FINITE, Reason.DIVERGED)
        machine.miss(
            {name for name in training_peers if failure_by_donor.get(name) not in unusable_reasons}
        )
        if training_peers:
            logger.warning(
                "peer %s: no peer sent its replica; using the default until one does", self.name
            )
        return None

    def _receive(self) -> None:
        while not self._is_closed:
            self._handle_messages()  # a separate function, so that no chunk stays referenced

    def _handle_messages(self) -> None:
        machine_messages = []
        for message in self._endpoint.receive(min(_TICK_SECONDS, self._timeout)):
            concerns_mean = self._averager.receive(message, self._machine.is_training)
            if not concerns_mean:
                machine_messages.append(message)
        with self._changed:
            for message in machine_messages:
                self._machine.receive(message)
            self._machine.set_members(self._endpoint.members())
            self._machine.tick()
            self._changed.notify_all()

    def _start(self, work: Callable[[Exchange, Any], None], exchange: Exchange, argument: Any) -> None:
        """Runs `work(exchange, argument)` in a thread, and fails the exchange if that raises."""

        def run() -> None:
            try:
                work(exchange, argument)
            except NonFiniteError:
                self._notify(self._machine.fail, exchange, Reason.NON_FINITE)
            except ConnectionError, TimeoutError:
                self._notify(self._machine.fail, exchange, Reason.UNREACHABLE)
            except Exception:  # training continues without this exchange
                logger.exception("peer %s: the exchange with %s failed", self.name, exchange.partner)
                self._notify(self._machine.fail, exchange, Reason.ERROR)

        threading.Thread(target=run, daemon=True).start()

    def _transfer(self, exchange: Exchange, snapshot: Snapshot | CodedSnapshot) -> None:
        """Sends a snapshot, and computes the correction from the partner's.

        A donor only sends: its exchange closes with the last chunk, so `_await_chunks` returns none.
        """
        self._notify(self._machine.copied, exchange, snapshot.magnitudes())
        self._send(exchange, snapshot)
        chunks = self._await_chunks(exchange)
        if chunks:
            self._notify(self._machine.combined, exchange, snapshot.correction(chunks, self._alpha))

    def _assemble(self, exchange: Exchange, leaves: list[Leaf]) -> None:
        """Runs a fetch from its request to the replica on the device."""
        chunks = self._await_chunks(exchange)
        if chunks:
            self._notify(self._machine.combined, exchange, assemble(unpack(chunks, leaves), leaves))

    def _await_chunks(self, exchange: Exchange) -> Chunks:
        """Waits for the partner's chunks. Returns them by index, or {} if the exchange was closed."""
        with self._changed:
            self._changed.wait_for(lambda: exchange.phase in (Phase.RECEIVED, Phase.CLOSED))
            return exchange.chunks

    def _send(self, exchange: Exchange, snapshot: Snapshot | CodedSnapshot) -> None:
        """Sends the chunks of a snapshot. Raises ConnectionError if the exchange is closed first."""

        def wait(count: int) -> Chunks:
            """Returns the partner's chunks, once the transfer has started and `count` have arrived."""
            with self._changed:
                while exchange.phase is not Phase.CLOSED:
                    has_arrived = all(index in exchange.chunks for index in range(count))
                    if has_arrived and exchange.phase not in BEFORE_TRANSFER:
                        return exchange.chunks
                    self._changed.wait()
            raise ConnectionError("the exchange was closed")  # this ends the exchange's thread

        wait(0)  # waits for the transfer to start, so that a refused snapshot never leaves the device
        for index, data in enumerate(snapshot.chunks(wait)):
            wait(0)  # raises an error if the exchange was closed meanwhile
            chunk = Chunk.of(self.name, exchange.id, index, snapshot.num_chunks, data)
            self._endpoint.send(exchange.partner, chunk, self._timeout)
            self._notify(self._machine.sent, exchange, chunk)

    def _notify(self, handler: Callable[[Exchange, Any], None], exchange: Exchange, value: Any) -> None:
        """Calls the machine's `handler(exchange, value)` under the lock, and wakes waiting threads."""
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


def _first_pending(params: PyTree) -> Array | None:
    """Returns the first array that is still being computed, if there is one."""
    for leaf in jax.tree.leaves(params):
        if hasattr(leaf, "is_ready") and not leaf.is_ready():
            return leaf
    return None


@functools.partial(jax.jit, keep_unused=True)
def _marker(_: Array) -> Array:
    """Returns a scalar that is ready once its argument is.

    The argument itself cannot be kept to wait on, because the next step may donate it.
    """
    return jnp.zeros((), bool)
