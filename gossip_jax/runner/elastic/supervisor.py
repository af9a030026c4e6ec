"""The keeper of a process: it begins the program that trains, and holds what that leaves in memory.

Nothing in native code can be trusted to return where another process is lost. So the program is a
child that may be killed at any moment, and the keeper, which has no JAX backend, begins the next one.
"""

import contextlib
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from gossip_jax.runner.elastic.authentication import introduce
from gossip_jax.runner.elastic.clock import TICK, Clock
from gossip_jax.runner.elastic.connection import Connection
from gossip_jax.runner.elastic.coordinator import BROKEN, HANGS, KILLED, serve
from gossip_jax.runner.elastic.snapshots import Memory
from gossip_jax.runner.util.interrupts import exit_code, is_another, signals_heard

PEER_LOST = 3
"""The exit code of a process that ends because of another one."""

LEFT_BEHIND = 4
"""That of a process without which the others go on."""

_RETRY = 0.2  # seconds
_SILENCE = 1.5  # seconds of waiting after which it is said what is waited for
_FAREWELL = 1.0  # seconds for the coordinator to read the last word


class Address(NamedTuple):
    """Where the coordinator is."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> "Address":
        """From HOST:PORT; ValueError where it is something else."""
        host, _, port = text.rpartition(":")
        if not (host and port.isascii() and port.isdecimal() and 0 < int(port) < 2**16):
            raise ValueError(f"--coordinator must be HOST:PORT, with a port below 65536; got {text!r}")
        return cls(host.strip("[]"), int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Generation(NamedTuple):
    """What a program is told of those that it trains with."""

    process: int  # which one this is
    processes: list[int]  # that there are, in ascending order
    names: list[str]  # of these, as messages call them
    agreed: str  # what the first of them proposed, in the first generation
    address: Address  # for JAX's own coordinator, in the first of them
    epoch: int | None  # that is in the memory of all but the new ones; None at the start of a run
    new: list[int]  # processes that have nothing in memory
    number: int  # of the generation, from 1
    has_begun: bool  # whether an epoch was begun in one before
    keeper: Connection
    memory: Memory

    @property
    def first(self) -> int:
        """The first process that has something in memory; of all, where none has."""
        return next((one for one in self.processes if one not in self.new), self.processes[0])


class _Program:
    """The child, as its keeper sees it."""

    def __init__(self, pid: int, connection: Connection, now: float):
        self.pid, self.connection, self.heard = pid, connection, now
        self.is_over = False  # it has said how it ends
        self.left: int | None = None  # its exit code, once all is done
        self.hears_signals = False  # it has said how to go on with what it saves where one comes
        self.broke: str | None = None  # it has said why another is to be begun

    def end(self, patience: float) -> int:
        """The exit code of one that is over; that which it named, where its end hangs."""
        deadline = time.monotonic() + patience
        while time.monotonic() < deadline:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return exit_code(os.waitstatus_to_exitcode(status))
            time.sleep(_RETRY)
        self.kill()
        return PEER_LOST if self.left is None else self.left

    def kill(self) -> None:
        """Ends it, if it has not ended."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        self.wait()

    def wait(self) -> int:
        """Its exit code, once it has ended."""
        self.connection.close()
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


class Keeper:
    """Keeps one process of a run."""

    def __init__(
        self,
        address: Address,
        secret: bytes,
        hello: dict[str, Any],
        say: Callable[[str], object],
    ):
        """Does nothing yet.

        Args:
          address: of the coordinator, which process 0 starts where there is none.
          secret: by which all know each other.
          hello: what the coordinator is told: `process`, `of` how many, the `least` number that can
            begin, its `name`, the `settings` that must be the same in all, what it `proposes` to all,
            `on_lost`, and the seconds `peer_timeout` and `join_timeout`.
          say: is told what is waited for, and who was lost.
        """
        self._address, self._secret, self._say = address, secret, say
        self._hello = hello | {"generation": 0, "expects": list(range(hello["of"]))}
        self._timeout = float(hello["peer_timeout"])
        self._memory, self._program = Memory(), None
        self._connection: Connection = None  # pyright: ignore[reportAttributeAccessIssue]
        self._clock = Clock()  # by which others are judged
        self._heard = self._sent = 0.0
        self._how_to_go_on = ""
        self._may_serve = hello["process"] == 0  # as the coordinator, where nobody answers
        self._serves = False  # whether this process has started it
        self._met_anew: int | None = None  # the epoch in memory when the coordinator was lost
        self._signal = 0  # the last that came
        self._signalled = 0.0  # when the first did
        self._handlers = {number: signal.getsignal(number) for number in signals_heard()}

    def keep(self) -> Generation:
        """Begins programs, as often as that is needed: it returns in these, and in these only.

        Raises:
          SystemExit: in the keeper, once the run is over, with the exit code of its last program.
          ValueError: another process did not come, or has other settings, or another secret.
          OSError: there can be no coordinator at the address.
        """
        self._meet()
        while True:
            try:
                if generation := self._turn():
                    return generation
            except OSError as error:
                self._meet_anew(
                    f"this process has lost the coordinator at {self._address}: "
                    f"{error.strerror or error}"
                )

    def _meet(self) -> None:
        self._connection, self._may_serve = self._reach(), self._serves
        host = self._connection.own_host
        self._connection.send(**self._hello, host=host, ready=self._ready())
        self._heard = self._clock.now

    def _meet_anew(self, lost: str) -> None:
        """Ends the program, and waits for the coordinator; but once only between two epochs."""
        epoch, program = max(self._memory.epochs(), default=-1), self._program
        if self._hello["on_lost"] == "stop":
            self._end(lost, PEER_LOST)
        if epoch == self._met_anew or (program and program.is_over):
            self._end(lost, LEFT_BEHIND)
        self._met_anew = epoch
        self._say(f"{lost}; waiting for it")
        self._connection.close()
        if program:
            program.kill()
            self._program = None
        try:
            self._meet()
        except ValueError as error:
            self._end(f"{lost}; {error}", LEFT_BEHIND)

    def _turn(self) -> Generation | None:
        program = self._program
        watched = [self._connection, *([program.connection] if program else [])]
        readable, _, _ = select.select(watched, [], [], TICK)
        now = self._clock.look(self._timeout)
        if program and program.connection in readable:
            self._hear(program)
        elif program and now - program.heard > self._timeout:
            if program.left is not None:
                self._exit(program.end(0))
            program.kill()
            self._broke(HANGS, f"has given no sign of life for {self._timeout:g} s")
        if self._connection in readable:
            self._heard = now
            for message in self._connection.receive():
                if generation := self._obey(message):
                    return generation
        elif now - self._heard > self._timeout:
            raise TimeoutError(f"no sign of life for {self._timeout:g} s")
        if time.monotonic() - self._sent >= TICK:
            self._sent = time.monotonic()
            if program := self._program:
                with contextlib.suppress(OSError):  # it has just ended
                    program.connection.send(alive=True)
            self._connection.send(alive=True)
        return None

    def _obey(self, message: dict[str, Any]) -> Generation | None:
        """Does what the coordinator says; a generation in the program that is begun for it."""
        if "refused" in message:
            if self._hello["generation"]:
                self._end(message["refused"], LEFT_BEHIND)
            raise ValueError(message["refused"])
        if "say" in message:
            self._say(message["say"])
        if "end" in message:
            self._end(message["end"], PEER_LOST)
        if "leave" in message:
            self._end(message["leave"], LEFT_BEHIND)
        if "halt" in message:
            self._halt()
        if "met" in message and self._program:
            with contextlib.suppress(OSError):  # it has just ended
                self._program.connection.send(**message)
        return self._begin(message["begin"], message["why"]) if "begin" in message else None

    def _begin(self, begin: dict[str, Any], why: str) -> Generation | None:
        if self._hello["process"] == begin["processes"][0]:
            self._say_who_goes_on(begin, why)
        # What came after belongs to another course of the run, in which others may have taken part.
        is_new = self._hello["process"] in begin["new"]
        self._memory.forget_after(None if is_new else begin["epoch"])
        # What a coordinator is to know that takes the place of this one.
        there = begin["processes"]
        self._hello |= {"generation": begin["generation"], "proposes": begin["agreed"]}
        self._hello |= {"expects": there, "least": len(there)}
        own, theirs = socket.socketpair()
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid:
            theirs.close()
            self._program = _Program(pid, Connection(own, self._timeout), self._clock.now)
            for number in self._handlers:
                signal.signal(number, self._pass_on)
            return None
        os.setpgid(0, 0)  # a terminal's interrupt would reach it twice
        for number, handler in self._handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
        own.close()
        self._connection.close()  # it is the keeper's end that tells whether this process lives
        return Generation(
            process=self._hello["process"],
            processes=begin["processes"],
            names=begin["names"],
            agreed=begin["agreed"],
            address=Address(begin["host"] or self._address.host, begin["port"]),
            epoch=begin["epoch"],
            new=begin["new"],
            number=begin["generation"],
            has_begun=begin["has_begun"],
            keeper=Connection(theirs, self._timeout),
            memory=self._memory,
        )

    def _say_who_goes_on(self, begin: dict[str, Any], why: str) -> None:
        there, of, epoch = begin["processes"], self._hello["of"], begin["epoch"]
        who = f"all {of} processes go" if len(there) == of else f"{len(there)} of {of} processes go"
        if len(there) == 1:
            who = f"process {there[0]} goes"
        if begin["generation"] > 1:
            self._say(f"{why}; {who} on from {'the start' if epoch is None else f'epoch {epoch}'}")
        elif len(there) < of:
            self._say(f"{who} ahead; others may join them")

    def _hear(self, program: _Program) -> None:
        """Passes on what the program says, or how it ended."""
        try:
            messages = program.connection.receive()
        except OSError:
            return self._reap(program)
        program.heard = self._clock.now
        for message in messages:
            program.is_over |= "left" in message or "failed" in message
            program.left = message.get("left", program.left)
            program.broke = message.get("broke", program.broke)
            if "how_to_go_on" in message:
                self._how_to_go_on, program.hears_signals = message["how_to_go_on"], True
                if self._signal:  # which came before, or which the last program had not obeyed yet
                    self._pass_on(self._signal, None)
            if not {"alive", "broke", "how_to_go_on"} & message.keys():
                self._connection.send(**message)

    def _reap(self, program: _Program) -> None:
        """The program has ended: so does this process, unless it was killed, or broke."""
        code = program.wait()
        if program.is_over:
            self._exit(exit_code(code))
        if program.broke is not None:
            return self._broke(BROKEN, program.broke)
        if code == PEER_LOST:  # as its lifeline has it end
            return self._broke(HANGS, "was stopped for long")
        if code >= 0 or -code == self._signal:
            code = exit_code(code)
            with contextlib.suppress(OSError):  # the coordinator has gone, too
                self._connection.send(failed=f"it ended with exit code {code}")
            self._exit(code)
        # JAX's runtime aborts a program where that of the first process ends.
        kind = BROKEN if code == -signal.SIGABRT else KILLED
        return self._broke(kind, f"was ended by {signal.Signals(-code).name}")

    def _broke(self, kind: int, how: str) -> None:
        self._program = None
        self._connection.send(broke=how, kind=kind)

    def _halt(self) -> None:
        """Ends the program; another one may be begun."""
        if program := self._program:
            while program is self._program and select.select([program.connection], [], [], 0)[0]:
                self._hear(program)  # it may have ended by itself, and be the cause
        if program := self._program:
            program.kill()
            self._program = None
        self._connection.send(ready=self._ready())

    def _ready(self) -> dict[str, Any]:
        """From where the next program can go on, and a port for JAX's coordinator."""
        return {"kept": self._memory.epochs(), "port": free_port()}

    def _end(self, message: str, code: int) -> NoReturn:
        """Ends the program and this process, though it has not come to its end."""
        if self._program:
            if self._program.is_over:
                self._exit(self._program.end(self._timeout))
            self._program.kill()
        then = "this process ends too"
        if code == LEFT_BEHIND:
            then = "where others go on, the same command has it take part again"
        said = (f"error: {message}", then, self._how_to_go_on)
        with contextlib.suppress(OSError):  # nobody may read it any more
            print("; ".join(filter(None, said)), file=sys.stderr, flush=True)
        self._exit(code)

    def _exit(self, code: int) -> NoReturn:
        self._connection.finish(_FAREWELL)
        raise SystemExit(code)

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
        """To the program; where there is something in memory, to the first that can save it."""
        program, is_first, now = self._program, not self._signal, time.monotonic()
        self._signal, self._signalled = number, now if is_first else self._signalled
        can_wait = is_first or not is_another(number, now - self._signalled)
        if can_wait and self._memory.epochs() and not (program and program.hears_signals):
            if is_first:
                with contextlib.suppress(OSError):  # unlike `print`, it may interrupt another one
                    os.write(1, b"stopping once the run can be saved; Ctrl-C stops at once\n")
            return
        if program is None:
            raise SystemExit(128 + number)
        with contextlib.suppress(ProcessLookupError):
            os.kill(program.pid, number)

    def _reach(self) -> Connection:
        """A connection to the coordinator, which process 0 starts where nobody answers."""
        patience, began, is_silent = self._hello["join_timeout"], time.monotonic(), True
        address: tuple[str, int] = self._address
        # Elsewhere, it may be about to start; but the name of a service may lead back to this machine.
        is_elsewhere = not (self._serves or _is_here(self._address.host))
        others_may_serve = min(self._timeout, patience) if is_elsewhere else 0.0
        while True:
            try:
                connection = Connection(socket.create_connection(address, self._timeout), self._timeout)
                try:
                    introduce(connection, self._secret)
                except BaseException:
                    connection.close()
                    raise
                return connection
            except OSError as error:
                waited = time.monotonic() - began
                is_nobody_there = (
                    isinstance(error, ConnectionRefusedError) and waited >= others_may_serve
                )
                if is_nobody_there and self._may_serve:
                    start_coordinator(self._address, self._secret, self._memory, patience)
                    address, self._serves = ("localhost", self._address.port), True
                    continue
                if waited > patience:
                    raise ValueError(
                        f"nothing has answered at --coordinator {self._address} for {patience:g} s: "
                        f"{error.strerror or error}. Is process 0 running there?"
                    ) from error
                if is_silent and waited > _SILENCE:
                    self._say(f"waiting for the coordinator at {self._address}")
                    is_silent = False
                time.sleep(_RETRY)


def start_coordinator(address: Address, secret: bytes, memory: Memory, patience: float) -> None:
    """Starts it as a process of its own, which outlives this one and its memory.

    It ends where nobody comes within `patience` seconds.

    Raises:
      OSError: the port is taken.
    """
    listener = listen(address)
    if os.fork():
        listener.close()
        return
    os.setsid()
    memory.close()
    for number in signals_heard():
        signal.signal(number, signal.SIG_IGN)
    nowhere = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):  # who waits for the end of this process's output need not wait for it
        os.dup2(nowhere, stream)
    try:
        serve(listener, secret, patience)
    finally:
        os._exit(0)


def listen(address: Address) -> socket.socket:
    """A socket at the port of an address; OSError where that is taken."""
    try:
        family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
        return socket.create_server(
            ("", address.port), family=family, dualstack_ipv6=family == socket.AF_INET6
        )
    except OSError as error:
        raise OSError(
            f"port {address.port} cannot be used on this machine: {error.strerror}; take another one"
        ) from error


def _is_here(host: str) -> bool:
    """Whether a name or an address is one of this machine's."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as own:
            own.bind(address)
    except OSError:
        return False
    return True


def free_port() -> int:
    """A port of this machine that nobody listens at."""
    with socket.create_server(("", 0)) as listener:
        return listener.getsockname()[1]
