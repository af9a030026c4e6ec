"""The supervisor: starts and kills a process's trainer, and holds its snapshot.

Native code cannot be trusted to return once a peer is lost. So training runs in a child process that
may be killed at any moment, and the supervisor, which never creates a JAX backend, forks the next one.

The *snapshot* is a copy in memory of the state of this process's workers, which outlives the trainer.
Its *position* is the epoch and step of that state. The trainers of all processes that train together
are a *generation*. The *proposal* is a text that all processes agree on, such as the run's directory.
An exit code of 128 + n stands for signal n.
"""

import contextlib
import json
import os
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, NamedTuple, NoReturn

import msgspec

from gossip_jax.cluster import hardware, messages
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.heartbeat import HeartbeatClient
from gossip_jax.cluster.messages import LEFT_BEHIND, PEER_LOST, Cause, Crashed, Failed, Finished, Start
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.rendezvous import Rendezvous
from gossip_jax.runner.util.address import advertised_address, free_port
from gossip_jax.runner.util.awake_clock import Clock
from gossip_jax.runner.util.children import flush_output, how_it_ended
from gossip_jax.runner.util.interrupts import STOP_BARRIER, StopRequest, exit_code, stop_signals
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import BARRIER, SnapshotStore

_POLL_INTERVAL = 0.05  # seconds
_CLOSE_TIMEOUT = 1.0  # seconds for the coordinator to read the last message


class Assignment(NamedTuple):
    """What a new trainer gets from its supervisor."""

    start: Start
    gpu_pool: hardware.Pool | None  # the GPUs to take a share of
    client: HeartbeatClient
    snapshots: SnapshotStore


class Rescue(NamedTuple):
    """What a supervisor does if its trainer cannot save the run."""

    save: Callable[[SnapshotStore, str], object]
    """`save(snapshots, proposal)` writes the snapshot as a checkpoint."""
    hint: Callable[[Mapping[int, str], str], str]
    """`hint(survivors, proposal)` returns how to continue without the coordinator's machine.

    `survivors` maps the ID of each remaining process to its address.
    """


class _Trainer:
    """The child process, as its supervisor sees it."""

    def __init__(self, pid: int, connection: Connection, now: float):
        self.pid = pid
        self.connection = connection
        self.last_heard = now
        self.outcome: Finished | Failed | Crashed | None = None  # what it announced before exiting
        self.is_interruptible = False  # whether it is ready to save the run after a signal
        self.is_starting = True  # until it reaches its first epoch
        self.awaits_heartbeat = False  # it has sent something since the last heartbeat that it got
        self.snapshot_barrier: int | None = None  # the number of its latest barrier before a snapshot
        self.has_begun_snapshot = False  # whether it has passed such a barrier

    @property
    def is_done(self) -> bool:
        """Whether it is exiting for good, and needs no successor."""
        return isinstance(self.outcome, Finished | Failed)

    def join(self, timeout: float) -> int:
        """Waits for a trainer that is done, and returns its exit code.

        A trainer whose exit hangs is killed. The code is then the one that it has announced in
        `Finished`, or else `PEER_LOST`.
        """
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return exit_code(os.waitstatus_to_exitcode(status))
            time.sleep(_POLL_INTERVAL)
        self.kill()
        return self.outcome.exit_code if isinstance(self.outcome, Finished) else PEER_LOST

    def signal(self, number: int) -> None:
        """Sends a signal to the trainer, if it still exists."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the trainer and waits for it."""
        self.signal(signal.SIGKILL)
        self.wait()

    def wait(self) -> int:
        """Waits for the trainer, and returns its exit code, or -n if signal n ended it."""
        self.connection.close()
        _, status = os.waitpid(self.pid, 0)
        return os.waitstatus_to_exitcode(status)


class Supervisor:
    """Supervises one process of a run.

    Attributes:
      result: the result of the trainer that finished the run.
    """

    result: str | None = None
    _coordinator: Connection

    def __init__(
        self,
        train: Callable[[Assignment], int],
        options: ProcessOptions,
        secret: bytes,
        settings: Mapping[str, Any],
        proposal: str,
        rescue: Rescue | None = None,
        is_branch: bool = False,
    ):
        """Creates a supervisor, without connecting it.

        Args:
          train: runs in a forked child, once for each generation, and returns its exit code.
          options: checked options, with an explicit coordinator.
          secret: the shared secret.
          settings: what must be equal in all processes.
          proposal: all trainers get the first process's proposal, in `Start.proposal`.
          rescue: called in this process, which must not use JAX's devices.
          is_branch: whether this process gives --init-from.
        """
        assert options.process_id is not None
        assert options.num_processes is not None
        self._train = train
        self._options = options
        self._rescue = rescue
        self._snapshots = SnapshotStore()
        self._gpu_pool = hardware.pool_to_divide()
        self._rendezvous = Rendezvous(options, secret, self._snapshots)
        self._hello = messages.Hello(
            process=options.process_id,
            num_processes=options.num_processes,
            min_processes=options.quorum,
            expected=options.expected,
            generation=0,
            name=f"process {options.process_id} (host {socket.gethostname()}, PID {os.getpid()})",
            settings=json.loads(json.dumps(dict(settings), default=str)),  # as others receive them
            is_branch=is_branch,
            proposal=proposal,
            on_lost=options.on_lost,
            peer_timeout=options.peer_timeout,
            join_timeout=options.join_timeout,
            host=advertised_address(options.advertise_address) if options.advertise_address else None,
            route=None,
            trusts_network=options.trust_network,
            gpu_pool=self._gpu_pool.key if self._gpu_pool else None,
            ready=self._ready(),
        )
        self._trainer: _Trainer | None = None
        self._clock = Clock()
        self._last_heard = 0.0  # when the coordinator's last message arrived
        self._last_heartbeat = 0.0  # when this process last sent a heartbeat, in real time
        self._reconnected_at: Position | None = None  # the last snapshot when the coordinator was lost
        self._is_stopped = False  # the run was saved after a signal, and has not continued yet
        self._resume_hint = ""
        # The addresses of the processes that would survive the loss of the coordinator's machine.
        self._survivors: dict[int, str] = {}
        self._is_rescued = False  # no trainer has started since the snapshot was saved
        self._stop_request = StopRequest()
        # The original handler of each stop signal, which `_restore_handlers` puts back.
        self._handlers = {number: signal.getsignal(number) for number in stop_signals()}

    def run(self) -> int:
        """Supervises trainers until the run is over, and returns the exit code for this process.

        Raises:
          ValueError: the run could not start: a process is missing, or has different settings or a
            different secret.
          OSError: the coordinator's port is in use.
        """
        try:
            self._connect()
            while True:
                try:
                    self._poll()
                except OSError as error:
                    self._reconnect(
                        f"lost the coordinator at {self._rendezvous.address}: {error.strerror or error}"
                    )
        except SystemExit as exit:
            return int(exit.code or 0)
        finally:
            self._restore_handlers()
            self._snapshots.close()

    def _poll(self) -> None:
        """Waits briefly for messages, and handles them. Raises OSError if the coordinator is lost."""
        trainer = self._trainer
        timeout = self._options.peer_timeout
        sockets = [self._coordinator]
        if trainer:
            sockets.append(trainer.connection)
        readable, _, _ = select.select(sockets, [], [], messages.HEARTBEAT_INTERVAL)
        now = self._clock.update(timeout)
        if trainer and trainer.connection in readable:
            self._receive_from(trainer)
        elif trainer:
            self._check_heartbeat(trainer)
        if self._coordinator in readable:
            self._last_heard = now
            for message in self._coordinator.receive():
                self._handle(message)
        elif now - self._last_heard > timeout:
            raise TimeoutError(f"no heartbeat for {timeout:g} s")
        if time.monotonic() - self._last_heartbeat >= messages.HEARTBEAT_INTERVAL:
            self._last_heartbeat = time.monotonic()
            # Heartbeats that a blocked trainer does not read would fill the socket's buffer.
            trainer = self._trainer  # the messages above may have replaced it
            if trainer and trainer.awaits_heartbeat:
                trainer.awaits_heartbeat = False
                trainer.connection.try_send(messages.Heartbeat())
            self._coordinator.send(messages.Leaving() if self._is_leaving else messages.Heartbeat())

    @property
    def _is_leaving(self) -> bool:
        """Whether SIGTERM has asked this process to end, while the others may continue."""
        request = self._stop_request
        is_terminated = request.signal == signal.SIGTERM and signal.SIGINT not in request.received
        return is_terminated and self._options.on_lost == "continue"

    # The coordinator

    def _connect(self) -> None:
        """Connects to the coordinator, and introduces this process."""
        self._coordinator = self._rendezvous.connect()
        route = self._coordinator.route
        ready = self._ready()
        self._coordinator.send(msgspec.structs.replace(self._hello, route=route, ready=ready))
        self._last_heard = self._clock.now

    def _reconnect(self, reason: str) -> None:
        """Kills the trainer and waits for the lost coordinator, or else ends this process.

        It does not wait under `--on-lost stop`, if the trainer is done, or if the snapshot has not
        advanced since the last loss. Nor does it wait if the run has stopped for a signal and has not
        continued yet: the coordinator has then ended with the machine of a process that left.
        """
        self._wait_for_snapshot()
        position = self._snapshots.position or Position()
        if self._options.on_lost == "stop":
            self._abort(reason, PEER_LOST, saves=False)
        is_over = self._is_stopped or (self._trainer and self._trainer.is_done)
        if is_over or position == self._reconnected_at:
            self._abort(reason, LEFT_BEHIND)
        self._reconnected_at = position
        announce(f"{reason}; waiting for it")
        self._coordinator.close()
        self._kill_trainer()
        if self._rescue and position:  # the position of the start is false
            self._save()
            self._resume_hint = self._rescue.hint(self._survivors, self._hello.proposal)
            announce(f"if it is gone for good, press Ctrl-C, and {self._resume_hint}")
        if self._is_rescued and self._stop_request.signal:
            raise SystemExit(128 + self._stop_request.signal)
        try:
            self._connect()
        except ValueError as error:
            self._abort(f"{reason}; {error}", LEFT_BEHIND)

    def _ready(self) -> messages.Ready:
        """Returns the message that offers this process for a generation, with a port for JAX."""
        return messages.Ready(self._snapshots.position, self._options.jax_port or free_port())

    def _handle(self, message: messages.Message) -> None:
        """Handles a message from the coordinator."""
        match message:
            case messages.Heartbeat():
                pass
            case Start():
                self._start(message)
            case messages.Released(number):
                if self._trainer:
                    if number == self._trainer.snapshot_barrier:
                        # The trainer overwrites the snapshot after this barrier. Clearing the old one
                        # now makes `_wait_for_snapshot` wait for the new one.
                        self._snapshots.clear()
                        self._trainer.has_begun_snapshot = True
                    self._trainer.connection.try_send(message)
            case messages.Halt():
                self._halt()
            case messages.Stop():
                if self._trainer:
                    self._trainer.connection.try_send(message)
            case messages.Notice(text):
                announce(text)
            case messages.Refused(reason) if not self._hello.generation:  # no trainer has started yet
                raise ValueError(reason)
            case messages.Refused(reason):
                self._abort(reason, LEFT_BEHIND)
            case messages.Abort(reason, saves):
                self._abort(reason, PEER_LOST, saves)
            case _:
                raise messages.ProtocolError(f"it sent an unexpected {type(message).__name__}")

    # The trainer

    def _start(self, start: Start) -> None:
        """Forks the trainer of a new generation."""
        process = self._hello.process
        if process == start.processes[0]:
            text = _describe(start, self._hello.num_processes)
            if text:
                announce(text)
        lost_with_coordinator = () if process in start.with_coordinator else start.with_coordinator
        members = zip(start.processes, start.hosts, strict=True)
        self._survivors = {
            member: host for member, host in members if member not in lost_with_coordinator
        }
        self._is_rescued = False
        # If the coordinator restarts, it learns about this generation from the updated `Hello`.
        self._hello = msgspec.structs.replace(
            self._hello,
            generation=start.generation,
            proposal=start.proposal,
            expected=start.processes,
            min_processes=len(start.processes),
        )
        parent_end, child_end = socket.socketpair()
        flush_output()
        # A signal must reach the supervisor's handler here, and the original one in the child.
        signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, self._handlers)
        pid = os.fork()
        if not pid:
            parent_end.close()
            self._run_trainer(start, child_end, signal_mask)
        child_end.close()
        connection = Connection(parent_end, self._options.peer_timeout)
        self._trainer = _Trainer(pid, connection, self._clock.now)
        for number in self._handlers:
            signal.signal(number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)

    def _run_trainer(self, start: Start, supervisor: socket.socket, signal_mask: set[Any]) -> NoReturn:
        """Trains in the forked child, and then exits without returning into the supervisor's code.

        `signal_mask` holds the signals that were blocked before `_start` blocked the stop signals.
        """
        code = 1
        try:
            os.setpgid(0, 0)  # otherwise a terminal's Ctrl-C would reach it twice
            self._coordinator.close()  # that connection must end with the supervisor
            self._restore_handlers()
            signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
            client = HeartbeatClient(Connection(supervisor, self._options.peer_timeout))
            code = self._train(Assignment(start, self._gpu_pool, client, self._snapshots))
        except KeyboardInterrupt:
            code = 128 + signal.SIGINT
        except BaseException:
            traceback.print_exc()
        finally:
            flush_output()
            os._exit(code)

    def _check_heartbeat(self, trainer: _Trainer) -> None:
        """Kills a trainer that has been silent for too long, and reports it as hung.

        If it had already finished the run, this process exits with the trainer's code instead.
        """
        timeout = self._options.peer_timeout
        if trainer.is_starting:  # loading a GPU or TPU plugin holds the GIL, which stops the heartbeats
            timeout = max(timeout, self._options.join_timeout)
        if self._clock.now - trainer.last_heard <= timeout:
            return
        if isinstance(trainer.outcome, Finished):
            self._exit(trainer.join(0))
        self._kill_trainer()
        self._coordinator.send(Crashed(Cause.HUNG, f"sent no heartbeat for {timeout:g} s"))

    def _receive_from(self, trainer: _Trainer) -> None:
        """Handles the trainer's messages, or its exit if it has closed the connection."""
        try:
            received = trainer.connection.receive()
        except OSError:
            self._reap(trainer)
            return
        trainer.last_heard = self._clock.now
        trainer.awaits_heartbeat = True
        for message in received:
            match message:
                case messages.AtBarrier():
                    if message.is_epoch_start:
                        trainer.is_starting = False
                    if message.name == BARRIER:
                        trainer.snapshot_barrier = message.number
                    elif message.name == STOP_BARRIER:
                        self._is_stopped = True
                    elif message.is_epoch_start:
                        self._is_stopped = False
                    self._coordinator.send(message)
                case messages.Transferring():
                    self._coordinator.send(message)
                case Finished(code, result):
                    trainer.outcome = message
                    self.result = result
                    self._coordinator.send(Finished(code))
                case Failed():
                    trainer.outcome = message
                    self._coordinator.send(message)
                case Crashed():  # forwarded once the trainer has exited
                    trainer.outcome = message
                case messages.Interruptible(resume_hint):
                    self._resume_hint = resume_hint
                    trainer.is_interruptible = True
                    # Repeat a signal that came too early, or that the last trainer did not act on.
                    if self._stop_request.signal and not self._is_leaving:
                        trainer.signal(self._stop_request.signal)

    def _reap(self, trainer: _Trainer) -> None:
        """Handles the trainer's exit. This process exits too, unless the trainer crashed."""
        code = trainer.wait()
        self._trainer = None
        if trainer.is_done:
            self._exit_like_trainer(exit_code(code))
        if self._is_leaving and exit_code(code) == 128 + signal.SIGTERM:  # the trainer got SIGTERM too
            self._abort("this process has left after SIGTERM", LEFT_BEHIND)
        if isinstance(trainer.outcome, Crashed):
            crash = trainer.outcome
        elif code == PEER_LOST:  # the trainer got no heartbeat from this supervisor
            crash = Crashed(Cause.HUNG, "was suspended for too long")
        elif code >= 0 or -code in self._stop_request.received:  # a code of -n stands for signal n
            self._coordinator.try_send(Failed(f"it exited with code {exit_code(code)}"))
            self._exit_like_trainer(exit_code(code))
        else:
            # JAX's runtime aborts the other trainers when the first one ends.
            cause = Cause.ERROR if code == -signal.SIGABRT else Cause.KILLED
            crash = Crashed(cause, how_it_ended(code))
        self._coordinator.send(crash)

    def _halt(self) -> None:
        """Ends the trainer, and tells the coordinator that this process is ready for the next one."""
        # The trainer may have ended by itself and be the cause, so its last messages are read first.
        while True:
            trainer = self._trainer
            if not trainer or not _is_readable(trainer.connection):
                break
            self._receive_from(trainer)
        self._kill_trainer()
        self._coordinator.send(self._ready())

    def _wait_for_snapshot(self) -> None:
        """Lets the trainer finish a snapshot that it is writing, unless it has died or hangs."""
        trainer = self._trainer
        if not trainer or not trainer.has_begun_snapshot:
            return
        timeout = self._options.peer_timeout
        deadline = self._clock.now + self._options.join_timeout
        with contextlib.suppress(OSError):  # the trainer has died
            while self._snapshots.position is None:
                now = self._clock.update(timeout)
                if now > min(deadline, trainer.last_heard + timeout):
                    break
                self._coordinator.try_send(messages.Heartbeat())
                if _is_readable(trainer.connection):
                    trainer.connection.receive()
                    trainer.connection.send(messages.Heartbeat())
                    trainer.last_heard = now
                time.sleep(_POLL_INTERVAL)

    def _kill_trainer(self) -> None:
        self._wait_for_snapshot()
        trainer = self._trainer
        self._trainer = None
        if trainer:
            trainer.kill()

    # Exiting

    def _abort(self, reason: str, code: int, saves: bool = True) -> NoReturn:
        """Ends the trainer and this process before the run is over. `saves` saves the snapshot.

        The exit code is `code`, or that of SIGTERM if this process is leaving. If the trainer is
        already done, `reason` is not printed, and the exit code is the trainer's.
        """
        if self._trainer and self._trainer.is_done:
            self._exit_like_trainer(self._trainer.join(self._options.peer_timeout))
        self._kill_trainer()
        if saves:
            self._save()
        if code == LEFT_BEHIND:
            consequence = "if the others are still training, rerun this command to rejoin"
        else:
            consequence = "this process exits too"
        text = f"error: {reason}; {consequence}"
        if self._resume_hint:
            text += f"; {self._resume_hint}"
        with contextlib.suppress(OSError):  # the reader may be gone
            print(text, file=sys.stderr, flush=True)
        self._exit(128 + signal.SIGTERM if self._is_leaving else code)

    def _exit_like_trainer(self, code: int) -> NoReturn:
        """Exits with the code of a trainer that has ended. After an error, the snapshot is saved.

        After a signal nothing is saved: the trainer has saved the run, or the user will not wait.
        """
        self._trainer = None
        if 0 < code < 128:
            self._save()
        self._exit(code)

    def _save(self) -> None:
        """Saves the run from the snapshot, unless that has been done since the last trainer started."""
        if self._rescue and not self._is_rescued:
            self._rescue.save(self._snapshots, self._hello.proposal)
            self._is_rescued = True

    def _exit(self, code: int) -> NoReturn:
        self._coordinator.close_gracefully(_CLOSE_TIMEOUT)
        raise SystemExit(code)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Forwards a stop signal to the trainer, or exits if there is none or this process is leaving.

        A signal is urgent if it demands an immediate exit, as a second Ctrl-C does. Any other signal is
        only recorded in two cases. An unsaved snapshot waits for a trainer that can save it. And if
        this process is leaving, the coordinator decides when the trainer stops.
        """
        trainer = self._trainer
        is_first = self._stop_request.signal is None
        is_urgent = self._stop_request.add(number)
        is_unsaved = self._snapshots.position is not None and not self._is_rescued
        is_waiting = is_unsaved and not (trainer and trainer.is_interruptible)
        if not is_urgent and (is_waiting or (trainer and self._is_leaving)):
            if is_first:
                with contextlib.suppress(OSError):  # `print` is not reentrant
                    os.write(1, b"stopping once the run can be saved; Ctrl-C stops at once\n")
        elif trainer and not self._is_leaving:
            trainer.signal(number)
        else:
            raise SystemExit(128 + number)

    def _restore_handlers(self) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)


def _is_readable(connection: Connection) -> bool:
    readable, _, _ = select.select([connection], [], [], 0)
    return bool(readable)


def _describe(start: Start, num_processes: int) -> str | None:
    """Returns the line that tells the user about a new generation.

    The result is None for a first generation that has all processes.
    """
    num_members = len(start.processes)
    if num_members == num_processes:
        members = f"all {num_members} processes"
    else:
        members = f"{num_members} of {num_processes} processes"
    if start.generation > 1:
        has_snapshots = len(start.joining) < num_members
        origin = "the latest state" if has_snapshots or start.has_trained else "the start"
        subject = (
            f"process {start.processes[0]} continues" if num_members == 1 else f"{members} continue"
        )
        return f"{start.reason}; {subject} from {origin}"
    if num_members < num_processes:
        return f"starting with {members}; the others can join later"
    return None
