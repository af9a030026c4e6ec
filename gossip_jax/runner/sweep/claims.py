"""Claims, by which the processes that see a results folder divide its runs and downloads.

The claims of one piece of work are the files 1, 2, ... in a folder, and the highest one counts. Only
one process can create a file, so this needs no locks, which many cluster file systems lack.

The holder counts its heartbeats in its file. A network file system may refuse to set a file's time, and
may cache its attributes, but it shows what was written to whoever opens the file afterwards.
"""

import collections
import contextlib
import errno
import functools
import operator
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec
import psutil

from gossip_jax.runner.storage.migrations.runs import upgrade_claim
from gossip_jax.runner.sweep.table import digest
from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.files import past_stale_handles, reason
from gossip_jax.runner.util.messages import progress

_HEARTBEAT = 5.0  # seconds
_TIMEOUT = 60.0  # seconds without a heartbeat, by the observer's clock, since those of hosts differ
POLL_INTERVAL = 0.25  # seconds between attempts to take a claim
_ATTEMPTS = 8  # in a row that may fail, as while another host deletes the folder
_OUTAGES = {errno.ESTALE, errno.EIO, errno.ETIMEDOUT, errno.EAGAIN, errno.EBUSY, errno.EHOSTDOWN}
"""The errors of a server that may come back. They may last for `_TIMEOUT`."""


class Holder(msgspec.Struct, frozen=True):
    """The content of a claim's file, as JSON. It only grows, so it is overwritten in place."""

    machine: str
    pid: int
    command: str  # a word that the processes of one command have in common
    state: Literal["held", "released", "failed"] = "held"
    heartbeats: int = 0
    cause: str = ""  # of the failure


class ClaimLost(Exception):
    """Another process has taken the work over, because this one had no heartbeat."""


class Claim:
    """Work that this process may do, until it calls `release`, `fail` or `finish`."""

    def __init__(self, file: Path, holder: Holder):
        self._file = file
        self._holder = holder
        self._beaten_at = awake_clock.seconds()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        threading.Thread(target=self._beat, name="claim", daemon=True).start()

    @property
    def is_held(self) -> bool:
        """Whether no other process has taken the work over, or can have if the folder does not say."""
        try:
            with self._lock:
                return _insist(self._is_last)
        except OSError:
            return awake_clock.seconds() - self._beaten_at < _TIMEOUT

    def require_held(self) -> None:
        """Raises ClaimLost unless it `is_held`."""
        if not self.is_held:
            raise ClaimLost(f"{self._file} is no longer the last claim")

    def release(self) -> None:
        """Leaves the work to any process. Like `fail`, it does nothing if the claim has ended."""
        self._end(state="released")

    def fail(self, cause: str) -> None:
        """Leaves the work to other commands: no process of this one tries it again."""
        self._end(state="failed", cause=cause)

    def finish(self) -> None:
        """Ends the claim on work that is done."""
        with self._lock:
            self._has_ended.set()
            remove(self._file.parent)

    def _end(self, **changes: str) -> None:
        with self._lock, contextlib.suppress(OSError):  # the claim also ends with its heartbeat
            if not self._has_ended.is_set():
                self._has_ended.set()
                _insist(lambda: self._write(**changes))

    def _beat(self) -> None:
        has_warned = False
        while not self._has_ended.wait(_HEARTBEAT):
            try:
                with self._lock:
                    if not self._has_ended.is_set():
                        self._write(heartbeats=self._holder.heartbeats + 1)
                self._beaten_at = awake_clock.seconds()
            except OSError as error:
                if not has_warned and awake_clock.seconds() - self._beaten_at > _TIMEOUT / 2:
                    has_warned = True
                    progress.warning(f"another process may take this one's work over: {reason(error)}")

    def _write(self, **changes: str | int) -> None:
        if self._is_own():
            self._holder = msgspec.structs.replace(self._holder, **changes)
            with self._file.open("r+b") as file:
                file.write(msgspec.json.encode(self._holder))

    def _is_own(self) -> bool:
        """Someone may have deleted the folder, after which the numbers begin again."""
        try:
            found, _ = _read(self._file)
        except FileNotFoundError:
            return False
        process_of = operator.attrgetter("machine", "pid", "command")
        return found is None or process_of(found) == process_of(self._holder)

    def _is_last(self) -> bool:
        number = int(self._file.name)
        is_followed = os.path.lexists(self._file.with_name(str(number + 1)))  # a listing may be cached
        return not is_followed and _last_number(self._file.parent) <= number and self._is_own()


class Claims:
    """One process's view of the claims in folders.

    Args:
      command: a word that the processes of one command have in common.
    """

    def __init__(self, command: str):
        self.command = command
        self._heartbeats: dict[Path, tuple[object, float]] = {}  # the last, and when it was first seen
        self._errors = collections.Counter[Path]()  # in a row
        self._taken = weakref.WeakSet[Claim]()  # a claim's thread keeps it while it is held

    def close(self) -> None:
        """Releases any claim that an interrupt has left held. In a notebook, it would beat for ever."""
        for claim in list(self._taken):
            claim.release()

    def take(self, folder: Path) -> Claim | None:
        """Claims the work; None if it is taken, has a `failure`, or the folder does not say just now.

        Raises:
          OSError: the folder has kept failing.
        """
        try:
            claim = self._take(folder)
        except OSError as error:
            self._heartbeats.pop(folder, None)  # the holder may have been cut off too
            self._errors[folder] += 1
            allowed = _TIMEOUT / POLL_INTERVAL if error.errno in _OUTAGES else _ATTEMPTS
            if self._errors[folder] < allowed:
                return None
            raise OSError(f"it cannot be claimed: {reason(error)}") from error
        del self._errors[folder]
        return claim

    def is_taken(self, folder: Path) -> bool:
        """Returns whether a live process may hold the work, as far as is known yet."""
        with contextlib.suppress(OSError):
            number = _last_number(folder)
            return number > 0 and self._is_alive(folder, *_read(folder / str(number)))
        return True

    def failure(self, folder: Path) -> str | None:
        """Returns the cause, if the work is known to have failed in this command."""
        with contextlib.suppress(OSError):
            holder, _ = _read(folder / str(_last_number(folder)))
            if holder is not None and self._has_failed(holder):
                return holder.cause
        return None

    def _take(self, folder: Path) -> Claim | None:
        number = _last_number(folder)
        if number:
            last, heartbeat = _read(folder / str(number))
            if self._is_alive(folder, last, heartbeat) or (last and self._has_failed(last)):
                return None
        file = folder / str(number + 1)
        holder = Holder(_machine(), os.getpid(), self.command)
        folder.mkdir(parents=True, exist_ok=True)
        try:
            opened = file.open("xb")
        except FileExistsError:  # another process was quicker
            return None
        try:
            with opened:
                opened.write(msgspec.json.encode(holder))
        except OSError:
            file.unlink()  # or all would wait for its heartbeat
            raise
        self._taken.add(claim := Claim(file, holder))
        return claim

    def _has_failed(self, holder: Holder) -> bool:
        return (holder.state, holder.command) == ("failed", self.command)

    def _is_alive(self, folder: Path, holder: Holder | None, heartbeat: object) -> bool:
        if holder is not None and holder.state != "held":
            return False
        if holder is not None and holder.machine == _machine() and not _is_running(holder.pid):
            return False
        now = awake_clock.seconds()
        if folder not in self._heartbeats or self._heartbeats[folder][0] != heartbeat:
            self._heartbeats[folder] = heartbeat, now
        return now - self._heartbeats[folder][1] < _TIMEOUT


def remove(folder: Path) -> None:
    """Deletes the claims of work that is done. Another process may do the same, or take a new one."""
    with contextlib.suppress(OSError):
        for name in filter(_is_number, past_stale_handles(lambda: os.listdir(folder))):
            with contextlib.suppress(OSError):
                past_stale_handles((folder / name).unlink)
        past_stale_handles(folder.rmdir)


def _last_number(folder: Path) -> int:
    """Returns the number of the claim that counts, or 0."""
    try:
        names = past_stale_handles(lambda: os.listdir(folder))
    except FileNotFoundError:
        return 0
    return max(map(int, filter(_is_number, names)), default=0)


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdecimal() and not name.startswith("0")


def _read(file: Path) -> tuple[Holder | None, object]:
    """Returns a claim's holder, unless it is just being written, and a value that each beat changes."""
    with past_stale_handles(lambda: file.open("rb")) as opened:
        content = opened.read()
        heartbeat = file.name, content, os.fstat(opened.fileno()).st_mtime_ns
    with contextlib.suppress(ValueError, msgspec.DecodeError):
        return msgspec.json.decode(upgrade_claim(content), type=Holder), heartbeat
    return None, heartbeat


def _insist[T](call: Callable[[], T]) -> T:
    """Repeats a call that fails, for a moment."""
    for _ in range(_ATTEMPTS - 1):
        with contextlib.suppress(OSError):
            return call()
        time.sleep(POLL_INTERVAL)
    return call()


@functools.cache
def _machine() -> str:
    """Returns a word that is equal for processes that can see each other's IDs."""
    parts = [socket.gethostname(), os.getuid()]
    with contextlib.suppress(OSError):  # containers may share a name, and so may hosts
        parts += [Path("/proc/sys/kernel/random/boot_id").read_text(), os.readlink("/proc/self/ns/pid")]
    return digest(ascii(parts))


def _is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        return True
