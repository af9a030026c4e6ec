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

_HEARTBEAT = 5.0  # seconds between heartbeats
_TIMEOUT = 60.0
"""Seconds without a heartbeat that end a claim. The observer measures them, since clocks differ."""
POLL_INTERVAL = 0.25  # seconds between attempts to take a claim
_ATTEMPTS = 8
"""The attempts in a row that may fail, for example while another host deletes the folder."""
_OUTAGE_ERRORS = {errno.ESTALE, errno.EIO, errno.ETIMEDOUT, errno.EAGAIN, errno.EBUSY, errno.EHOSTDOWN}
"""The errors of a file server that may come back. They are tolerated for `_TIMEOUT`."""


class Holder(msgspec.Struct, frozen=True):
    """The content of a claim's file. Its JSON never gets shorter, so it is overwritten in place."""

    machine: str
    pid: int
    command: str  # a word that the processes of one command have in common
    state: Literal["held", "released", "failed"] = "held"
    heartbeats: int = 0
    cause: str = ""  # the cause of the failure


class ClaimLost(Exception):
    """Another process has taken the work over, because this one had no heartbeat."""


class Claim:
    """Work that this process may do, until it calls `release`, `fail` or `finish`."""

    def __init__(self, file: Path, holder: Holder):
        self._file = file
        self._holder = holder
        self._last_beat_time = awake_clock.seconds()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        threading.Thread(target=self._beat, name="claim", daemon=True).start()

    @property
    def is_held(self) -> bool:
        """Whether no other process has taken the work over.

        If the folder cannot be read, the claim counts as held until its last heartbeat has timed out.
        """
        try:
            with self._lock:
                return _with_retries(self._is_last)
        except OSError:
            return awake_clock.seconds() - self._last_beat_time < _TIMEOUT

    def require_held(self) -> None:
        """Raises ClaimLost unless the claim `is_held`."""
        if not self.is_held:
            raise ClaimLost(f"{self._file} is no longer the last claim")

    def release(self) -> None:
        """Leaves the work to any process. Like `fail`, it does nothing if the claim has ended."""
        self._end(state="released")

    def fail(self, cause: str) -> None:
        """Leaves the work to other commands. No process of this command tries it again."""
        self._end(state="failed", cause=cause)

    def finish(self) -> None:
        """Ends the claim on work that is done."""
        with self._lock:
            self._has_ended.set()
            remove(self._file.parent)

    def _end(self, **changes: str) -> None:
        # If the write fails, the claim still ends, since its heartbeats stop.
        with self._lock, contextlib.suppress(OSError):
            if not self._has_ended.is_set():
                self._has_ended.set()
                _with_retries(lambda: self._write(**changes))

    def _beat(self) -> None:
        has_warned = False
        while not self._has_ended.wait(_HEARTBEAT):
            try:
                with self._lock:
                    if not self._has_ended.is_set():
                        self._write(heartbeats=self._holder.heartbeats + 1)
                self._last_beat_time = awake_clock.seconds()
            except OSError as error:
                if not has_warned and awake_clock.seconds() - self._last_beat_time > _TIMEOUT / 2:
                    has_warned = True
                    progress.warning(f"another process may take this one's work over: {reason(error)}")

    def _write(self, **changes: str | int) -> None:
        if self._names_this_process():
            self._holder = msgspec.structs.replace(self._holder, **changes)
            with self._file.open("r+b") as file:
                file.write(msgspec.json.encode(self._holder))

    def _names_this_process(self) -> bool:
        """Returns whether the claim's file still belongs to this process.

        Someone may have deleted the folder, after which the numbers begin again.
        """
        try:
            holder, _ = _read(self._file)
        except FileNotFoundError:
            return False
        process_of = operator.attrgetter("machine", "pid", "command")
        # A file that cannot be parsed has no holder, and is taken to be this process's still.
        return holder is None or process_of(holder) == process_of(self._holder)

    def _is_last(self) -> bool:
        number = int(self._file.name)
        # The next file is looked up by name, since the folder's listing may be cached.
        if os.path.lexists(self._file.with_name(str(number + 1))):
            return False
        return _last_number(self._file.parent) <= number and self._names_this_process()


class Claims:
    """One process's view of the claims in folders.

    Args:
      command: a word that the processes of one command have in common.
    """

    def __init__(self, command: str):
        self.command = command
        # The last heartbeat in each folder, with the time at which this process first saw it.
        self._heartbeats: dict[Path, tuple[object, float]] = {}
        self._errors = collections.Counter[Path]()  # consecutive errors, by folder
        self._taken = weakref.WeakSet[Claim]()  # A claim's thread references it while it is held.

    def close(self) -> None:
        """Releases any claim that an interrupt has left held. In a notebook, it would never expire."""
        for claim in list(self._taken):
            claim.release()

    def take(self, folder: Path) -> Claim | None:
        """Claims the work that a folder stands for.

        Returns:
          None if another process holds the work, if it has a `failure`, or if the folder cannot be read
          at the moment.

        Raises:
          OSError: the folder has kept failing.
        """
        try:
            claim = self._take(folder)
        except OSError as error:
            # The holder's timeout starts again, since it may have been cut off from the folder too.
            self._heartbeats.pop(folder, None)
            self._errors[folder] += 1
            max_errors = _TIMEOUT / POLL_INTERVAL if error.errno in _OUTAGE_ERRORS else _ATTEMPTS
            if self._errors[folder] < max_errors:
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
            last_holder, heartbeat = _read(folder / str(number))
            if self._is_alive(folder, last_holder, heartbeat):
                return None
            if last_holder is not None and self._has_failed(last_holder):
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
            file.unlink()  # Otherwise all processes would wait for its heartbeat to time out.
            raise
        claim = Claim(file, holder)
        self._taken.add(claim)
        return claim

    def _has_failed(self, holder: Holder) -> bool:
        return holder.state == "failed" and holder.command == self.command

    def _is_alive(self, folder: Path, holder: Holder | None, heartbeat: object) -> bool:
        """Returns whether a claim is still held, and notes when its heartbeat last changed."""
        if holder is not None and holder.state != "held":
            return False
        if holder is not None and holder.machine == _machine() and not _is_running(holder.pid):
            return False
        now = awake_clock.seconds()
        if folder not in self._heartbeats or self._heartbeats[folder][0] != heartbeat:
            self._heartbeats[folder] = heartbeat, now
        _, changed_at = self._heartbeats[folder]
        return now - changed_at < _TIMEOUT


def remove(folder: Path) -> None:
    """Deletes the claims of work that is done. Another process may do the same, or take a new one."""
    with contextlib.suppress(OSError):
        for name in past_stale_handles(lambda: os.listdir(folder)):
            if _is_number(name):
                with contextlib.suppress(OSError):
                    past_stale_handles((folder / name).unlink)
        past_stale_handles(folder.rmdir)


def _last_number(folder: Path) -> int:
    """Returns the number of the claim that counts, or 0."""
    try:
        names = past_stale_handles(lambda: os.listdir(folder))
    except FileNotFoundError:
        return 0
    return max((int(name) for name in names if _is_number(name)), default=0)


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdecimal() and not name.startswith("0")


def _read(file: Path) -> tuple[Holder | None, object]:
    """Returns a claim's holder (None while it is being written), and a value that each beat changes."""
    with past_stale_handles(lambda: file.open("rb")) as opened:
        content = opened.read()
        heartbeat = file.name, content, os.fstat(opened.fileno()).st_mtime_ns
    with contextlib.suppress(ValueError, msgspec.DecodeError):
        return msgspec.json.decode(upgrade_claim(content), type=Holder), heartbeat
    return None, heartbeat


def _with_retries[T](call: Callable[[], T]) -> T:
    """Calls a function, and tries again for a moment if it raises OSError."""
    for _ in range(_ATTEMPTS - 1):
        with contextlib.suppress(OSError):
            return call()
        time.sleep(POLL_INTERVAL)
    return call()


@functools.cache
def _machine() -> str:
    """Returns a word that is equal for processes that can see each other's process IDs."""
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
