"""Where the processes of a run meet: who is there, who is lost, and from where the others go on.

The coordinator holds a connection to the keeper of each process (`keeper.py`), and knows nothing of
JAX: so there is nothing in it that could hang. A run is a row of generations. In each, every keeper has
a program, and these are one JAX system. Where one breaks, all are ended; and once their keepers say so,
the next generation begins, with the processes that are there then.
"""

import contextlib
import dataclasses
import math
import select
import socket
import time
from typing import Any, Literal

from gossip_jax.runner.elastic.authentication import Door
from gossip_jax.runner.elastic.clock import TICK, Clock
from gossip_jax.runner.elastic.connection import Connection
from gossip_jax.runner.util import strict_json

_SILENCE = 1.5  # seconds of waiting after which it is said who is waited for
_FAREWELL = 10.0  # seconds for the processes to go, once they are told to
_MOST_FAILURES = 3  # without an epoch between them, after which the others go on without the last

_HELLO = {
    "process": int,
    "of": int,
    "least": int,  # that can begin without the others
    "expects": list,  # whom this one has trained with, or is to begin with
    "generation": int,  # the last one in which it trained, 0 for none
    "name": str,
    "settings": dict,
    "proposes": str,
    "on_lost": str,
    "peer_timeout": (int, float),
    "join_timeout": (int, float),
    "host": (str, type(None)),
    "ready": dict,
}
"""What a process says of itself when it comes."""

LOST, KILLED, HANGS, BROKEN = range(4)
"""What a generation ends of. Where there are several reasons, the first in this order is told: the
others follow from it."""


@dataclasses.dataclass
class _Member:
    """A process, by the connection to its keeper."""

    connection: Connection
    hello: dict[str, Any]  # who it is
    heard: float  # when it last gave a sign of life
    ready: dict[str, Any] | None = None  # from where it can go on; None while it has a program
    generation: int = 0  # the last one in which it trained
    is_training: bool = False  # whether that is the present one
    has_left: bool = False  # whether it has come to its end
    is_on_trial: bool = False  # it came while the others trained, and has not trained with them yet

    @property
    def name(self) -> str:
        """As messages call it."""
        return str(self.hello["name"])


@dataclasses.dataclass
class _Meeting:
    """Programs that wait for the others."""

    what: str
    since: float  # when the first came
    patience: float  # seconds that the others have from then on
    brought: dict[int, Any] = dataclasses.field(default_factory=dict)


def serve(listener: socket.socket, secret: bytes, patience: float = math.inf) -> None:
    """Serves one run, until the last of its processes has gone.

    Where all fall silent, the network may be down: they then have `join_timeout` to come back, as to a
    coordinator that takes the place of another.

    Args:
      listener: the socket that they come to.
      secret: by which all know each other.
      patience: seconds that the first has to come. Where it is infinite, processes that were refused
        before they began, as one with other settings has all, can come once more.
    """
    door = Door(listener, secret)
    while patience:
        patience = _Coordinator(door).run(patience)
    door.close()


class _Coordinator:
    """Serves the processes that come, until none is left."""

    def __init__(self, door: Door):
        """Knows of nobody yet."""
        self._door = door
        self._members: dict[int, _Member] = {}
        self._terms: dict[str, Any] = {}  # the hello of the first, or of the latest to have trained
        self._phase: Literal["gathering", "training", "ending"] = "gathering"
        self._generation = 0
        self._epoch = 0  # from which it went on
        self._failures = 0  # of generations, since an epoch was trained
        self._has_trained = False
        self._is_done = False  # some programs have come to their end
        self._agreed: Any = None  # what the first process proposed at the start
        self._reasons: list[tuple[int, int, str]] = []  # kind, process, text: why the last one ended
        self._ended: str | None = None  # why, once all are to go
        self._meetings: dict[int, _Meeting] = {}
        self._last, self._due = "the start", math.inf  # the last meeting, and when the next is due
        self._clock = Clock()  # of all times here, but of its own signs of life
        self._came = self._sent = 0.0
        self._said = 0  # for how many it was said to wait, until the first epoch
        self._is_silent = False  # whether the last that was lost may only have been cut off
        self._is_epoch_due = False  # before anybody else comes in: there was none since the last

    def run(self, patience: float) -> float:
        """Returns once nobody is left, or nobody has come within so many seconds.

        Returns:
          The seconds for which those that were there may yet come back, or others begin; 0 where the
          run is over.
        """
        while self._members or not (self._terms or self._clock.now > patience):
            self._turn()
        if math.isinf(patience) and not (self._generation or self._terms["generation"]):
            return patience
        may_come = self._terms and self._is_silent and self._phase != "ending"
        return float(self._terms["join_timeout"]) if may_come else 0.0

    def _turn(self) -> None:
        connections = [member.connection for member in self._members.values()]
        readable, _, _ = select.select([*self._door.watched, *connections], [], [], TICK / 2)
        now = self._clock.look(self._terms.get("peer_timeout", math.inf))
        is_due = time.monotonic() - self._sent >= TICK
        self._sent = time.monotonic() if is_due else self._sent
        for process, member in list(self._members.items()):
            self._attend(process, member, member.connection in readable, is_due)
        for connection, hello in self._door.arrived(readable):
            self._admit(connection, hello)
        if self._phase == "training":
            self._require_progress(now)
        elif self._phase == "ending" and now > self._due:
            self._members.clear()
        elif self._phase == "gathering" and all(member.ready for member in self._members.values()):
            self._go_on(now - self._came)

    def _admit(self, connection: Connection, hello: dict[str, Any]) -> None:
        """A process has come: at the start, or to a run that goes on."""
        if not _is_hello(hello):
            _dismiss(connection, refused="this process is of another version than the coordinator")
            return
        process, name = hello["process"], hello["name"]
        before = self._members.get(process)
        if before and before.name == name:  # its connection broke, which it has seen first
            self._lose(process, before, "it has come anew")
        if process in self._members:
            reason = f"two processes have --process-id {process}: {name} came second"
        else:
            others = [member.hello for member in self._members.values()]
            reason = _difference([*others, hello]) or self._ended
        if reason is None:
            if not self._terms or hello["generation"] > self._terms["generation"]:
                self._terms = hello
            self._came = self._clock.now
            member = _Member(connection, hello, self._came, hello["ready"], hello["generation"])
            self._members[process] = member
            return
        _dismiss(connection, refused=reason)
        if process not in self._members and not self._generation:
            self._end(refused=reason)

    def _attend(self, process: int, member: _Member, is_readable: bool, is_due: bool) -> None:
        """Hears what a process says, and whether it lives."""
        timeout, now = self._terms["peer_timeout"], self._clock.now
        try:
            if is_readable:
                member.heard = now
                for message in member.connection.receive():
                    self._hear(process, member, message)
            if is_due:
                member.connection.send(alive=True)
            if now - member.heard > timeout:
                raise TimeoutError(f"it has given no sign of life for {timeout:g} s")
        except OSError as error:
            may_come = isinstance(error, TimeoutError) or now - self._clock.woke < timeout
            self._is_silent = may_come and not member.has_left
            self._lose(process, member, error.strerror or str(error))

    def _lose(self, process: int, member: _Member, why: str) -> None:
        member.connection.close()
        self._members.pop(process, None)
        if member.is_training and not member.has_left:
            self._halt(LOST, process, f"{member.name} is lost: {why}")

    def _hear(self, process: int, member: _Member, message: dict[str, Any]) -> None:
        if "ready" in message:
            member.ready, member.is_training = message["ready"], False
        elif "meeting" in message and self._phase == "training":
            self._come(process, message)
        elif "broke" in message:
            self._halt(int(message["kind"]), process, f"{member.name} {message['broke']}")
        elif "left" in message:
            member.has_left = self._is_done = True
        elif "failed" in message and member.is_on_trial:
            raise ConnectionError(f"it failed: {message['failed']}")
        elif "failed" in message:
            member.has_left = True
            self._end(end=f"{member.name} failed: {message['failed']}")

    def _halt(self, *reason: Any) -> None:
        """All programs are to end; the reason, if any, is its kind, the process, and a text."""
        self._reasons += [reason] if reason else []
        if self._phase != "training":
            return
        if self._is_done:
            self._end(end=reason[-1])
            return
        self._phase = "gathering"
        self._meetings.clear()
        for member in self._members.values():
            member.ready = None  # until it answers, also where it had no program
        self._tell_all(halt=True)

    def _end(self, **message: Any) -> None:
        """All processes are to go."""
        if self._phase != "ending":
            self._phase, self._due = "ending", self._clock.now + _FAREWELL
            (self._ended,) = message.values()
            self._tell_all(**message)

    def _tell_all(self, **message: Any) -> None:
        for member in self._members.values():
            with contextlib.suppress(OSError):  # `_attend` finds out
                member.connection.send(**message)

    def _go_on(self, waited: float) -> None:
        """All that are there could begin: they do, where these are enough.

        Args:
          waited: the seconds since the last one came.
        """
        if not self._members:
            return
        terms = self._terms
        missing = [str(process) for process in terms["expects"] if process not in self._members]
        are_enough = len(self._members) >= terms["least"] and waited > terms["peer_timeout"]
        why = None
        if missing and not self._generation and not are_enough:
            self._say_missing(len(missing), waited)
            if waited <= (patience := terms["join_timeout"]):
                return
            named = f"--process-id {', '.join(missing)} (of {terms['of']} processes)"
            why = f"{named} did not come within --join-timeout {patience:g} s"
            # Where half are missing, those may have gone on, and ended the run, without these.
            if not terms["generation"] or 2 * len(missing) >= len(terms["expects"]):
                return self._end(refused=why)
        if (self._in_memory()[1] or 0) != self._epoch:  # one was trained since the last failure
            self._failures = 0
        if self._reasons:
            _, process, why = min(self._reasons, key=lambda reason: reason[0])
            if self._terms["on_lost"] == "stop":
                return self._end(end=why)
            self._blame(process, why)
        if self._members and self._phase != "ending":  # the last one may have been left behind
            self._begin(why)

    def _blame(self, process: int, why: str) -> None:
        """Where programs break again and again, the others go on without it, if they may."""
        if process not in self._members:
            return
        self._failures += 1
        if self._failures < _MOST_FAILURES:
            return
        why = f"{why}; these are {self._failures} failures in a row"
        if not self._epoch and len(self._members) <= self._terms["least"]:
            return self._end(end=why)
        self._failures = 0
        return _dismiss(self._members.pop(process).connection, leave=why)

    def _latest(self) -> int:
        """The last generation that any of them was in."""
        return max(self._generation, *(member.generation for member in self._members.values()))

    def _in_memory(self) -> tuple[dict[int, set[int]], int | None]:
        """The epochs that each process has, but those who just came, and the last one that all have."""
        held, latest = {}, self._latest()
        for process, member in self._members.items():
            kept = (member.ready or {}).get("kept")
            # Who was away for a while remembers what the others have left behind.
            if kept and member.generation == latest:
                held[process] = {*kept}
        return held, max(set.intersection(*held.values()), default=None) if held else None

    def _begin(self, why: str | None) -> None:
        """The next generation, from the last epoch that all have in memory but those who just came."""
        processes = sorted(self._members)
        ready = {process: self._members[process].ready or {} for process in processes}
        latest = self._latest()
        of_latest = [process for process in processes if self._members[process].generation == latest]
        held, epoch = self._in_memory()
        came = ", ".join(str(process) for process in processes if process not in of_latest)
        why = why or (f"process {came} has come" if came else "all have met again")
        if self._agreed is None:
            self._agreed = self._members[min(of_latest)].hello["proposes"]
        for process, member in self._members.items():
            member.is_on_trial = bool(held) and process not in held
            member.ready, member.is_training, member.generation = None, True, latest + 1
        # Who comes again and again, and fails, would else keep the others from training.
        has_advanced = (epoch or 0) != self._epoch
        self._is_epoch_due = self._generation > 0 and not has_advanced
        self._generation, self._epoch, self._phase = latest + 1, epoch or 0, "training"
        self._reasons, self._last, self._due = [], "the start", math.inf
        self._tell_all(
            begin={
                "generation": self._generation,
                "processes": processes,
                "names": [self._members[process].name for process in processes],
                "agreed": self._agreed,
                "host": self._members[processes[0]].hello["host"],
                "port": ready[processes[0]]["port"],
                "epoch": epoch,
                "new": [process for process in processes if process not in held],
                "has_begun": self._has_trained,
            },
            why=why,
        )

    def _come(self, process: int, coming: dict[str, Any]) -> None:
        """A program has come to a meeting."""
        number, what = int(coming["meeting"]), str(coming["what"])
        first = _Meeting(what, self._clock.now, float(coming["patience"]))
        meeting = self._meetings.setdefault(number, first)
        if what != meeting.what:
            text = f"{self._members[process].name} is at {what}, and others at {meeting.what}"
            return self._end(end=text)
        meeting.brought[process] = coming["brings"]
        training = self._training()
        if len(meeting.brought) < len(training):
            return None
        if coming["is_boundary"] and len(training) < len(self._members) and not self._is_epoch_due:
            return self._halt()  # for those that have come: all others have just noted their state
        del self._meetings[number]
        if coming["is_boundary"]:
            self._has_trained, self._is_epoch_due = True, False
            for member in self._members.values():
                member.is_on_trial = False
        self._last, self._due = what, self._clock.now + float(coming["limit"])
        self._tell_all(met=number, brought=[meeting.brought[process] for process in training])
        return None

    def _training(self) -> list[int]:
        """The processes of the present generation that are still there, in ascending order."""
        return sorted(process for process, member in self._members.items() if member.is_training)

    def _require_progress(self, now: float) -> None:
        """Ends the programs where one is late or none makes progress, and a run that all have left."""
        training = self._training()
        if not training:
            return self._end(refused="the run was done before this process could take part")
        for meeting in list(self._meetings.values()):
            late = [process for process in training if process not in meeting.brought]
            waited = now - meeting.since
            self._say_missing(len(late), waited)
            if waited > meeting.patience:
                names = ", ".join(self._members[process].name for process in late)
                text = (
                    f"{names} has not come to {meeting.what} within {meeting.patience:g} s of the first"
                )
                return self._halt(HANGS, late[0], f"{text}: slow, or hung")
        if now > self._due:
            text = (
                f"no process has made progress since {self._last}: they hang, or need a longer "
                f"--progress-timeout"
            )
            self._halt(HANGS, min(self._members), text)
        return None

    def _say_missing(self, number: int, waited: float) -> None:
        """Has the first process say for how many it waits, where that takes longer."""
        if waited > _SILENCE and number != self._said and not self._has_trained:
            self._said = number
            text = f"waiting for {number} of {self._terms['of']} processes"
            with contextlib.suppress(OSError):
                self._members[min(self._members)].connection.send(say=text)


def _dismiss(connection: Connection, **why: str) -> None:
    """Tells a process why it cannot take part."""
    with contextlib.suppress(OSError):
        connection.send(**why)
    connection.close()


def _is_hello(said: dict[str, Any]) -> bool:
    """Whether all is there, and of its type."""
    if not all(name in said and isinstance(said[name], kind) for name, kind in _HELLO.items()):
        return False
    kept, port = said["ready"].get("kept"), said["ready"].get("port")
    numbers = [port, *said["expects"], *(kept if isinstance(kept, list) else [None])]
    return all(type(number) is int for number in numbers) and 0 <= said["process"] < said["of"]


def _difference(hellos: list[dict[str, Any]]) -> str | None:
    """Which process is not like the first one, and in what; None where all are of one run."""
    first, *others = sorted(hellos, key=lambda hello: hello["process"])
    here = f"process {first['process']}"
    for hello in others:
        if hello["of"] != first["of"]:
            return (
                f"{hello['name']} was started with --num-processes {hello['of']}, and {here} with "
                f"{first['of']}"
            )
        if differences := strict_json.differences(hello["settings"], first["settings"], f"in {here}"):
            return f"{hello['name']} has other settings: {'; '.join(differences)}"
    return None
