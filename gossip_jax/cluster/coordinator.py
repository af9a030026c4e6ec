"""The coordinator: tracks the members of a run, and runs its barriers.

Each process of a run is a *supervisor* with one child, its *trainer*. The supervisor holds a *snapshot*
of its workers in memory, and is a *member* while it is connected. The trainers that run together are a
*generation*. A *position* says how far the run has trained. Processes are identified by their
`--process-id`, and `messages.py` describes what they send.

The coordinator holds one connection to each supervisor and never calls JAX, so nothing in it can hang.
When a generation breaks, the coordinator has all trainers killed; once every supervisor is ready again,
it starts the next generation with the processes that are connected then.

A process that gets SIGTERM leaves. All trainers save the same step and stop, and the next generation
continues from that step. A scheduler signals the processes of a job one after another, so the
coordinator first waits for further signals. If every process has been signalled by then, the run ends
with that checkpoint.
"""

import dataclasses
import enum
import math
import select
import signal
import socket
import time
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from gossip_jax.cluster import messages
from gossip_jax.cluster.authentication import Authenticator
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import HEARTBEAT_INTERVAL, Abort, Cause, Hello, Refused, Report, Route
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.address import UntrustedNetworkError, first_public
from gossip_jax.runner.util.awake_clock import Clock
from gossip_jax.runner.util.interrupts import STOP_BARRIER
from gossip_jax.runner.util.position import Position

_NOTICE_DELAY = 1.5  # seconds of waiting before the user is told
_EXIT_TIMEOUT = 10.0  # seconds for the supervisors to disconnect after an abort
_REPORT_LIFETIME = 10.0  # seconds; a process that still waits repeats its report
_SIGNAL_WINDOW = 4.0  # seconds after a SIGTERM in which further ones are awaited
# Trainers are stopped at most this many seconds after the first SIGTERM, even if signals keep arriving.
# A preemption notice may give only 30 seconds.
_MAX_LEAVE_DELAY = 10.0
# After this many failures without a completed epoch in between, the process at fault is evicted.
_MAX_FAILURES = 3
_ENDS_WITH_PARENT = (
    "process {} got SIGTERM, and the coordinator ends with its machine, so the whole run stops. With a "
    "standalone coordinator (gossip-jax launch --coordinator-only), the others would continue"
)


def serve(
    listeners: Sequence[socket.socket],
    secret: bytes,
    timeout: float = math.inf,
    trust_network: bool = False,
    parent: int | None = None,
) -> None:
    """Coordinates one run, until its last process has disconnected.

    If all processes stop sending heartbeats, the network may be down. They then have their join timeout
    to reconnect, as they would to a restarted coordinator.

    Args:
      listeners: the sockets that supervisors connect to.
      secret: the shared secret.
      timeout: seconds to wait for the first process. If it is infinite, processes that were refused
        before they began to train, for example for different settings, can try again.
      trust_network: whether processes may have public addresses. All of them must allow that too.
      parent: the `--process-id` of the process that started this coordinator; None if standalone.
    """
    authenticator = Authenticator(listeners, secret)
    while timeout:
        # A fresh state machine serves the processes that reconnect or try again.
        timeout = _Coordinator(authenticator, trust_network, parent).run(timeout)
    authenticator.close()


class _State(enum.Enum):
    GATHERING = enum.auto()  # waiting until enough processes are connected, and all are ready
    TRAINING = enum.auto()
    ENDING = enum.auto()  # waiting for the supervisors to disconnect


@dataclasses.dataclass
class _Member:
    """A connected supervisor."""

    connection: Connection
    hello: Hello
    # The connection's addresses as the coordinator sees them; `hello.route` is the supervisor's view.
    # Both are None for a supervisor on the coordinator's machine.
    route: Route | None
    last_heard: float  # when its last message arrived
    ready: messages.Ready | None  # None while it has a trainer, or has not answered a `Halt`
    generation: int  # the last generation that it trained in
    is_training: bool = False  # whether it trains in the current generation
    is_done: bool = False  # its trainer has finished or failed, so it is about to disconnect
    # It joined late and has not begun an epoch, so its failure does not end the run.
    is_on_probation: bool = False
    leaving_since: float | None = None  # when it reported SIGTERM


@dataclasses.dataclass
class _Barrier:
    """A barrier that some trainers have reached."""

    first: messages.AtBarrier  # the first arrival
    since: float  # the time of the first arrival, or of the last transfer after it
    values: dict[int, Any] = dataclasses.field(default_factory=dict)  # by process
    mismatch: str | None = None  # describes a trainer that has reached a different barrier instead


class _Failure(NamedTuple):
    cause: Cause
    process: int
    reason: str


@dataclasses.dataclass
class _Generation:
    """The current generation or, between two, the last one."""

    number: int = 0  # 0 until this coordinator has started one
    # The position of the members' snapshots when it started.
    position: Position = dataclasses.field(default_factory=Position)
    barriers: dict[int, _Barrier] = dataclasses.field(default_factory=dict)
    last_barrier: str = "the start"
    last_progress: float = 0.0  # the time of that barrier, or of the last transfer after it
    timeout: messages.Timeout | None = None  # limits the time from `last_progress` to the next barrier
    failures: list[_Failure] = dataclasses.field(default_factory=list)
    is_finishing: bool = False  # a trainer has finished, so there will be no restart
    has_begun: bool = False  # whether it has begun an epoch
    defers_joins: bool = False  # no process may join until it has begun an epoch
    is_stopping: bool = False  # its trainers have been told to stop, so that processes can leave


class _Coordinator:
    """The state machine behind `serve`."""

    def __init__(self, authenticator: Authenticator, trust_network: bool, parent: int | None):
        self._authenticator = authenticator
        self._trust_network = trust_network
        self._parent = parent
        self._state = _State.GATHERING
        self._members: dict[int, _Member] = {}
        self._generation = _Generation()
        # The `Hello` whose timeouts and policies apply to all: of those that name the highest
        # generation, the first to arrive. That generation is above 0 if the run began earlier.
        self._reference: Hello | None = None
        self._proposal: str | None = None  # the run directory that the first process proposed
        # The GPU pool of each process. The processes of a pool divide the same GPUs. A lost process
        # keeps its entry, so that no other process takes over its GPUs, which may be faulty.
        self._gpu_pools: dict[int, str | None] = {}
        # Before they join, processes compare their devices and data by reports. These are stored by
        # topic and process, each with the time at which it expires.
        self._reports: dict[tuple[str, int], tuple[Report, float]] = {}
        self._failures_in_a_row = 0
        self._has_trained = False  # whether any generation has begun an epoch
        self._is_branch = False  # whether any process gave --init-from
        self._may_reconnect = False  # the last process that was lost may be alive, but unreachable
        self._end_reason: str | None = None
        self._exit_deadline = math.inf
        self._num_missing = 0  # the number of awaited processes that the user was last told
        self._clock = Clock()
        self._last_arrival = 0.0  # when the last process was admitted
        self._window_end = -math.inf  # the end of the wait for further SIGTERMs
        # When the last heartbeat was sent, by `time.monotonic`. `_clock` would not do, because it
        # stands still while this process is suspended.
        self._last_heartbeat = 0.0

    def run(self, timeout: float) -> float:
        """Serves until no process is left, or none has connected within `timeout` seconds.

        Returns:
          The seconds for which processes may still connect; 0 if the run is over.
        """
        while self._members or (self._reference is None and self._clock.now <= timeout):
            self._poll()
        if self._reference is None:  # no process has connected
            return 0.0
        has_started = self._generation.number > 0 or self._reference.generation > 0
        if math.isinf(timeout) and not has_started:  # the refused processes may try again
            return timeout
        if self._may_reconnect and self._state is not _State.ENDING:
            return self._reference.join_timeout
        return 0.0

    @property
    def _options(self) -> Hello:
        """The `Hello` whose timeouts and policies apply to all."""
        assert self._reference is not None
        return self._reference

    def _poll(self) -> None:
        """Waits briefly for messages, handles them, and advances the state machine."""
        sockets = self._authenticator.sockets + [member.connection for member in self._members.values()]
        readable, _, _ = select.select(sockets, [], [], HEARTBEAT_INTERVAL / 2)
        self._clock.update(self._reference.peer_timeout if self._reference else math.inf)
        is_heartbeat_due = time.monotonic() - self._last_heartbeat >= HEARTBEAT_INTERVAL
        if is_heartbeat_due:
            self._last_heartbeat = time.monotonic()
        for process, member in list(self._members.items()):
            self._poll_member(process, member.connection in readable, is_heartbeat_due)
        for connection, message in self._authenticator.poll(readable):
            try:
                route = connection.route
            except OSError:  # it has disconnected already
                connection.close()
                continue
            if isinstance(message, Report):
                self._send_inventory(connection, route, message)
            else:
                self._admit(connection, route, message)
        self._serve_leaving()
        if self._state is _State.TRAINING:
            self._pass_barriers()  # this may change the state, so the state is tested again
        if self._state is _State.TRAINING:
            self._check_progress()
        elif self._state is _State.ENDING:
            if self._clock.now > self._exit_deadline:
                self._members.clear()
        elif self._members and all(member.ready for member in self._members.values()):
            self._try_to_start()

    # Membership

    def _send_inventory(self, connection: Connection, route: Route | None, report: Report) -> None:
        """Answers a report with the recent reports of all processes, and closes the connection."""
        # A report does not say whether its sender trusts the network; its `Hello` will.
        refusal = self._exposure(f"process {report.process}", list(route or ()), is_trusting=True)
        if refusal:
            connection.try_send(Refused(refusal))
        else:
            now = self._clock.now
            settings = self._reference.settings if self._reference else None
            recent = [earlier for earlier, expiry in self._reports.values() if now < expiry]
            self._reports[report.topic, report.process] = report, now + _REPORT_LIFETIME
            connection.try_send(messages.Inventory(recent, settings))
        connection.close()

    def _exposure(self, name: str, hosts: list[str], is_trusting: bool) -> str | None:
        """Returns why a newcomer must be refused because of a public address, or None.

        The address may be the newcomer's or a member's. It is allowed if all trust the network.

        Args:
          name: the newcomer's name.
          hosts: its addresses.
          is_trusting: whether it trusts the network.
        """
        members = self._members.values()
        members_trust = all(member.hello.trusts_network for member in members)
        if self._trust_network and is_trusting and members_trust:
            return None
        owners = [(name, hosts)]
        for member in members:
            owners.append((member.hello.name, _hosts(member.hello, member.route)))
        for owner, addresses in owners:
            public = first_public(addresses)
            if public:
                who_needs_flag = "every process, and to a standalone coordinator,"
                return str(UntrustedNetworkError(f"the connection of {owner}", public, who_needs_flag))
        return None

    def _admit(self, connection: Connection, route: Route | None, hello: Hello) -> None:
        """Makes a process a member, or refuses it. Before the first generation, a refusal ends the run.

        The exception is a second process with a member's ID, which alone is refused.
        """
        process = hello.process
        if process in self._members and self._members[process].hello.name == hello.name:
            self._lose(process, "is lost: it reconnected")  # it noticed the broken connection first
        if process in self._members:
            refusal = f"two processes have --process-id {process}: {hello.name} connected second"
        else:
            others = [member.hello for member in self._members.values()]
            exposure = self._exposure(hello.name, _hosts(hello, route), hello.trusts_network)
            refusal = exposure or _mismatch([*others, hello]) or self._end_reason
        if refusal is None:
            if self._reference is None or hello.generation > self._reference.generation:
                self._reference = hello
            now = self._clock.now
            self._last_arrival = now
            # Once this coordinator's run has trained, a newcomer's generation does not count, because
            # another coordinator may have numbered it.
            generation = 0 if self._has_trained else hello.generation
            self._members[process] = _Member(connection, hello, route, now, hello.ready, generation)
            self._gpu_pools[process] = hello.gpu_pool
            if hello.is_branch:
                self._is_branch = True
            return
        connection.try_send(Refused(refusal))
        connection.close()
        if process not in self._members and not self._generation.number:
            self._end(Refused(refusal))

    def _poll_member(self, process: int, is_readable: bool, is_heartbeat_due: bool) -> None:
        """Handles a member's messages, sends it a heartbeat if due, and removes it if it is lost."""
        member = self._members[process]
        timeout = self._options.peer_timeout
        now = self._clock.now
        try:
            if is_readable:
                member.last_heard = now
                for message in member.connection.receive():
                    self._handle(process, message)
            if is_heartbeat_due:
                member.connection.send(messages.Heartbeat())
            if now - member.last_heard > timeout:
                raise TimeoutError(f"no heartbeat for {timeout:g} s")
        except OSError as error:
            # If the coordinator has just been suspended, the member may have given up on it meanwhile.
            was_cut_off = isinstance(error, TimeoutError) or now - self._clock.resumed_at < timeout
            self._may_reconnect = was_cut_off and not member.is_done
            self._lose(process, f"is lost: {error.strerror or error}")

    def _handle(self, process: int, message: messages.Message) -> None:
        """Handles a member's message. Raises OSError if the member must be treated as lost."""
        member = self._members[process]
        match message:
            case messages.Heartbeat():
                pass
            case messages.Ready():
                member.ready = message
                member.is_training = False
            case messages.Leaving():
                self._note_signal(member)
            case messages.AtBarrier():
                if self._state is _State.TRAINING and member.is_training:
                    self._arrive(process, message)
            case messages.Transferring():
                self._generation.last_progress = self._clock.now
                for barrier in self._generation.barriers.values():
                    barrier.since = self._clock.now
            case messages.Crashed(cause, reason):
                self._fail(_Failure(cause, process, f"{member.hello.name} {reason}"))
            case messages.Finished():
                member.is_done = True
                self._generation.is_finishing = True
            case messages.Failed(reason) if member.is_on_probation:
                raise ConnectionError(f"it failed: {reason}")
            case messages.Failed(reason):
                member.is_done = True
                name = member.hello.name
                self._end(Abort(reason if reason.startswith(name) else f"{name} failed: {reason}"))
            case _:
                raise messages.ProtocolError(f"it sent an unexpected {type(message).__name__}")

    def _lose(self, process: int, reason: str) -> None:
        """Removes a member, and fails the generation if the member was training in it.

        The reason continues a sentence that begins with the member's name.
        """
        member = self._members.pop(process)
        member.connection.close()
        if member.is_training and not member.is_done:
            self._fail(_Failure(Cause.LOST, process, f"{member.hello.name} {reason}"))

    def _dismiss(self, process: int, reason: str) -> None:
        """Removes a member that is still connected, as `_lose` does, and tells it the reason."""
        member = self._members[process]
        member.connection.try_send(Refused(f"{member.hello.name} {reason}"))
        self._lose(process, reason)

    def _broadcast(self, message: messages.Message) -> None:
        for member in self._members.values():
            member.connection.try_send(message)

    # Leaving

    def _note_signal(self, member: _Member) -> None:
        """Records a member's first SIGTERM, and restarts the wait for further signals."""
        if member.leaving_since is None:
            member.leaving_since = self._clock.now
            self._window_end = self._clock.now + _SIGNAL_WINDOW

    def _leaving(self) -> dict[int, float]:
        """Returns the time at which each leaving process reported SIGTERM."""
        times = {process: member.leaving_since for process, member in self._members.items()}
        return {process: since for process, since in times.items() if since is not None}

    def _ends_with(self, processes: Collection[int]) -> bool:
        """Returns whether the run would lose its coordinator if these processes left.

        That is so if one of them has started the coordinator, whose machine is then expected to shut
        down, and some member is on another machine.
        """
        return self._parent in processes and any(
            member.hello.route for member in self._members.values()
        )

    def _serve_leaving(self) -> None:
        """Acts on the SIGTERMs that members have reported.

        A leaving process with no work to save is dismissed at once. Otherwise the trainers are told to
        save and stop: after the wait for further signals, or at once if the whole run ends anyway.
        """
        leaving = self._leaving()
        generation = self._generation
        if not leaving or self._state is _State.ENDING or generation.is_finishing:
            return
        training = []
        if self._state is _State.TRAINING and generation.has_begun:
            training = self._training()
        idle = [process for process in leaving if process not in training]
        if idle:
            self._let_leave(idle)
            return
        deadline = min(self._window_end, min(leaving.values()) + _MAX_LEAVE_DELAY)
        is_due = self._clock.now > deadline
        ends_run = len(leaving) == len(training) or self._ends_with(leaving)
        if (is_due or ends_run) and not generation.is_stopping:
            generation.is_stopping = True
            for process in leaving:  # their trainers then make the others stop at the same step
                self._members[process].connection.try_send(messages.Stop())

    def _let_leave(self, processes: Sequence[int]) -> None:
        """Continues without some processes, or ends the run if it cannot do without them."""
        name = self._members[processes[0]].hello.name
        ends_with_parent = self._ends_with(processes)
        for process in processes:
            self._dismiss(process, "has left after SIGTERM")
        is_state_held = any(
            member.generation and not member.is_on_probation for member in self._members.values()
        )
        if ends_with_parent:
            self._end(Abort(_ENDS_WITH_PARENT.format(self._parent)))
        elif self._has_trained and self._members and not is_state_held:
            self._end(
                Abort(f"{name} has left after SIGTERM, and no other process holds the run's state")
            )

    def _continues_after_stop(self, signals: dict[int, int]) -> bool:
        """Lets processes leave a run that has been saved and stopped.

        Args:
          signals: the signal that each process's trainer stopped for; 0 for none.

        Returns:
          Whether the other processes continue. If not, the whole run ends.
        """
        is_sigterm_only = set(signals.values()) - {0} == {signal.SIGTERM}
        if self._options.on_lost == "stop" or not is_sigterm_only:
            return False
        for process, signal_number in signals.items():
            if signal_number:  # a scheduler may signal the trainers themselves
                self._note_signal(self._members[process])
        leaving = [process for process in self._leaving() if process in signals]
        if len(leaving) == len(signals):
            return False
        if self._ends_with(leaving):
            self._broadcast(messages.Notice(_ENDS_WITH_PARENT.format(self._parent)))
            return False
        self._let_leave(leaving)  # this halts the generation, so the others start a new one
        return True

    # Ending a generation, or the run

    def _fail(self, failure: _Failure) -> None:
        """Records a failure, and halts the generation. If that is finishing, the run is aborted."""
        self._generation.failures.append(failure)
        if self._state is not _State.TRAINING:
            return
        if self._generation.is_finishing:
            self._end(Abort(failure.reason))
        else:
            self._halt()

    def _halt(self) -> None:
        """Has all trainers killed, so that a new generation can start."""
        self._state = _State.GATHERING
        for member in self._members.values():
            member.ready = None  # until it answers, even if it had no trainer
        self._broadcast(messages.Halt())

    def _end(self, message: Abort | Refused) -> None:
        """Ends the run, and tells all members why. Only the first call has an effect."""
        if self._state is not _State.ENDING:
            self._state = _State.ENDING
            self._end_reason = message.reason
            self._exit_deadline = self._clock.now + _EXIT_TIMEOUT
            self._broadcast(message)

    # Starting a generation

    def _try_to_start(self) -> None:
        """Starts a generation, waits for missing processes, or ends the run. All members are ready.

        Only this coordinator's first generation waits for missing processes, and only until it has a
        quorum or the join timeout has passed.
        """
        options = self._options
        generation = self._generation
        reason = None
        waited_seconds = self._clock.now - self._last_arrival
        missing = [str(process) for process in options.expected if process not in self._members]
        has_quorum = (
            len(self._members) >= options.min_processes and waited_seconds > options.peer_timeout
        )
        if missing and not generation.number and not has_quorum:
            self._report_waiting(len(missing), waited_seconds)
            if waited_seconds <= options.join_timeout:
                return
            reason = (
                f"--process-id {', '.join(missing)} (of {options.num_processes} processes) did not "
                f"connect within --join-timeout {options.join_timeout:g} s"
            )
            # A new run cannot start without them. A run that has trained before continues if most of
            # its processes are here. If not, the missing ones may have continued it by themselves.
            if not options.generation or 2 * len(missing) >= len(options.expected):
                self._end(Refused(reason))
                return
        _, position = self._progress()
        if position != generation.position:  # the last generation has made progress
            self._failures_in_a_row = 0
        if generation.failures:
            # The failure with the lowest `Cause` is the likely origin of the others.
            _, process, reason = min(generation.failures, key=lambda failure: failure.cause)
            if options.on_lost == "stop":
                # The snapshots are saved only if all processes are here, since each holds a part.
                self._end(Abort(reason, saves=not missing))
                return
            self._count_failure(process, reason)
        if self._members and self._state is not _State.ENDING:  # the last one may have been evicted
            self._start(reason)

    def _count_failure(self, process: int, reason: str) -> None:
        """After repeated failures, evicts the process at fault, or aborts a run that cannot begin."""
        if process not in self._members:  # it was lost, so there is nobody to evict
            return
        self._failures_in_a_row += 1
        if self._failures_in_a_row < _MAX_FAILURES:
            return
        reason = f"{reason}; {self._failures_in_a_row} failures in a row"
        if not self._generation.position and len(self._members) <= self._options.min_processes:
            self._end(Abort(reason))
            return
        self._failures_in_a_row = 0
        connection = self._members.pop(process).connection
        connection.try_send(Refused(reason))
        connection.close()

    def _latest_generation(self) -> int:
        """Returns the highest generation that this coordinator or any member has seen."""
        generations = [member.generation for member in self._members.values()]
        return max(self._generation.number, *generations)

    def _progress(self) -> tuple[set[int], Position]:
        """Returns the processes with a snapshot from the last generation, and their least position."""
        latest = self._latest_generation()
        positions: dict[int, Position] = {}
        for process, member in self._members.items():
            if member.ready and member.ready.snapshot is not None and member.generation == latest:
                positions[process] = member.ready.snapshot
        return set(positions), min(positions.values(), default=Position())

    def _start(self, reason: str | None) -> None:
        """Starts the next generation with all members. `reason` says what ended the last one."""
        processes = sorted(self._members)
        latest_generation = self._latest_generation()
        up_to_date, position = self._progress()
        continuing_processes = [
            process for process in processes if self._members[process].generation == latest_generation
        ]
        if not reason:
            arrived = ", ".join(
                str(process) for process in processes if process not in continuing_processes
            )
            reason = f"process {arrived} joined" if arrived else "all have reconnected"
        if self._proposal is None:
            self._proposal = self._members[continuing_processes[0]].hello.proposal
        first = self._members[processes[0]]
        assert first.ready is not None
        port = first.ready.port
        names = [self._members[process].hello.name for process in processes]
        hosts = _addresses([self._members[process] for process in processes])
        colocated_processes = tuple(
            process for process in processes if not self._members[process].hello.route
        )
        for process, member in self._members.items():
            member.ready = None
            member.is_training = True
            member.generation = latest_generation + 1
            member.is_on_probation = (
                self._has_trained and bool(up_to_date) and process not in up_to_date
            )
            pool = sorted(
                other for other, key in self._gpu_pools.items() if key == member.hello.gpu_pool
            )
            start = messages.Start(
                generation=latest_generation + 1,
                processes=processes,
                names=names,
                hosts=hosts,
                with_coordinator=colocated_processes,
                joining=[process for process in processes if process not in up_to_date],
                has_trained=self._has_trained,
                is_branch=self._is_branch,
                proposal=self._proposal,
                port=port,
                pool_rank=pool.index(process),
                pool_size=len(pool),
                reason=reason,
            )
            member.connection.try_send(start)
        # If the last generation made no progress, this one trains before it admits anybody. Otherwise a
        # process that joins and fails in a loop would keep the others from training.
        defers_joins = self._generation.number > 0 and position == self._generation.position
        self._generation = _Generation(latest_generation + 1, position, defers_joins=defers_joins)
        self._state = _State.TRAINING

    # Barriers

    def _arrive(self, process: int, arrival: messages.AtBarrier) -> None:
        """Records that a trainer has reached a barrier."""
        barrier = self._generation.barriers.setdefault(
            arrival.number, _Barrier(arrival, self._clock.now)
        )
        barrier.values[process] = arrival.value
        if arrival.name != barrier.first.name:
            name = self._members[process].hello.name
            barrier.mismatch = f"{name} is at {arrival.name}, and others are at {barrier.first.name}"

    def _pass_barriers(self) -> None:
        """Releases the barriers that all trainers have reached.

        A barrier at which processes leave or join is not released: the generation is halted instead.
        """
        generation = self._generation
        training = self._training()
        now = self._clock.now
        for number, barrier in list(generation.barriers.items()):
            if barrier.mismatch:
                self._resolve_mismatch(barrier.mismatch)
                return
            if len(barrier.values) < len(training):
                return
            if barrier.first.name == STOP_BARRIER and self._continues_after_stop(barrier.values):
                return
            if barrier.first.is_epoch_start:
                if not generation.has_begun and now < self._window_end:
                    # A process has just got SIGTERM, and the others may be next. They wait before
                    # their first step, so that the last checkpoint still holds all their work.
                    generation.last_progress = now
                    return
                if len(training) < len(self._members) and not generation.defers_joins:
                    self._halt()  # to let the waiting processes join: all have a fresh snapshot
                    return
                self._has_trained = True
                generation.has_begun = True
                generation.defers_joins = False
                for member in self._members.values():
                    member.is_on_probation = False
            del generation.barriers[number]
            generation.last_barrier = barrier.first.name
            generation.last_progress = now
            generation.timeout = barrier.first.next_timeout
            values = [barrier.values[process] for process in training]
            self._broadcast(messages.Released(number, values))

    def _resolve_mismatch(self, mismatch: str) -> None:
        """Ends the run, unless a newcomer may be why the trainers are at different barriers."""
        newcomers = [process for process, member in self._members.items() if member.is_on_probation]
        if newcomers:
            self._dismiss(newcomers[0], f"cannot join: {mismatch}")
        else:
            self._end(Abort(mismatch))

    def _training(self) -> list[int]:
        """Returns the connected processes of the current generation, in ascending order."""
        return sorted(process for process, member in self._members.items() if member.is_training)

    def _check_progress(self) -> None:
        """Fails the generation if a trainer is late for a barrier, or if none reaches one."""
        generation = self._generation
        training = self._training()
        now = self._clock.now
        if not training:
            self._end(Refused("the run finished before this process could join"))
            return
        for barrier in generation.barriers.values():
            late = [process for process in training if process not in barrier.values]
            if not late:  # all have arrived, but the barrier is held after a SIGTERM
                continue
            self._report_waiting(len(late), now - barrier.since)
            seconds, flag = barrier.first.timeout
            if now - barrier.since > seconds:
                names = ", ".join(self._members[process].hello.name for process in late)
                reason = (
                    f"{names} did not reach "
                    f"{barrier.first.name} within {seconds:g} s of the first process: it is hung, or "
                    f"needs a longer {flag}"
                )
                self._fail(_Failure(Cause.HUNG, late[0], reason))
                return
        timeout = generation.timeout
        if timeout and now - generation.last_progress > timeout.seconds:
            reason = (
                f"no process has made progress for {timeout.seconds:g} s after "
                f"{generation.last_barrier}: they hang, or need a longer {timeout.flag}"
            )
            self._fail(_Failure(Cause.HUNG, min(self._members), reason))

    def _report_waiting(self, num_missing: int, waited: float) -> None:
        """Before the first epoch, has the first process print how many others it is waiting for."""
        if waited > _NOTICE_DELAY and num_missing != self._num_missing and not self._has_trained:
            self._num_missing = num_missing
            text = f"waiting for {num_missing} of {self._options.num_processes} processes"
            self._members[min(self._members)].connection.try_send(messages.Notice(text))


def _hosts(hello: Hello, route: Route | None) -> list[str]:
    """Returns the addresses that a process's traffic may use, as it and the coordinator see them."""
    hosts = [hello.host] if hello.host else []
    hosts.extend(hello.route or ())
    hosts.extend(route or ())
    return hosts


def _addresses(members: list[_Member]) -> list[str]:
    """Returns each member's address: its --advertise-address, or its end of its connection.

    A member on the coordinator's machine has no such end that others could reach. It gets the address
    at which they have reached the coordinator.
    """
    # `member.route.local` is the coordinator's end of a connection, `hello.route.local` the member's.
    candidates = [member.route.local for member in members if member.route and member.hello.route]
    candidates += [member.hello.host for member in members if member.hello.host]
    coordinator_host = candidates[0] if candidates else "127.0.0.1"
    addresses = []
    for member in members:
        hello = member.hello
        if hello.host:
            addresses.append(hello.host)
        elif hello.route:
            addresses.append(hello.route.local)
        else:
            addresses.append(coordinator_host)
    return addresses


def _mismatch(hellos: list[Hello]) -> str | None:
    """Describes how a process differs from the first one; None if all belong to one run."""
    first, *others = sorted(hellos, key=lambda hello: hello.process)
    reference = f"process {first.process}"
    for hello in others:
        if hello.num_processes != first.num_processes:
            return (
                f"{hello.name} was started with --num-processes {hello.num_processes}, and {reference} "
                f"with {first.num_processes}"
            )
        differences = strict_json.differences(hello.settings, first.settings, f"in {reference}")
        if differences:
            return f"{hello.name} has different settings: {'; '.join(differences)}"
    return None
