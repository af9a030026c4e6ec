"""The in-memory snapshot of a process's training state, which outlives its trainer.

A process has one snapshot, and overwrites it after `BARRIER`, at which all trainers hold the new state.
A supervisor lets its trainer finish that copy, so after a loss all survivors have the same position.

The trainer is the child process that trains; its supervisor is the parent, which can fork it again.
"""

import contextlib
import ctypes
import json
import mmap
import os
import signal
import struct
import tempfile
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from gossip_jax.runner.util import packing
from gossip_jax.runner.util.position import Position

BARRIER = "the snapshot"

# The description's start and length, and the position. All are 0 while there is no complete snapshot.
_HEADER = struct.Struct("<4Q")


class SnapshotStore:
    """A memory file that the supervisor holds open: a header, the arrays, and their description."""

    def __init__(self) -> None:
        self._file = _memory_file()
        self.clear()

    @property
    def position(self) -> Position | None:
        """The position of the snapshot; None if there is none, or while it is being written."""
        _, length, *position = self._header()
        return Position(*position) if length else None

    def metadata(self) -> dict[str, Any]:
        """Returns what was written with the snapshot."""
        return self._description()["metadata"]

    def arrays(self) -> dict[str, np.ndarray]:
        """Returns read-only views of the snapshot, which are valid until the next `write`."""
        mapped = mmap.mmap(self._file, 0, access=mmap.ACCESS_READ)
        content = np.frombuffer(mapped, np.uint8, offset=_HEADER.size)
        return packing.split(content, self._description()["layout"])

    def write(
        self, position: Position, metadata: dict[str, Any], arrays: Iterable[tuple[str, np.ndarray]]
    ) -> None:
        """Overwrites the snapshot.

        Args:
          position: how far the run has trained.
          metadata: anything that JSON can hold.
          arrays: pairs of a name and an array. Only one array is held at a time.
        """
        self.clear()
        layout: packing.Layout = {}
        end = _HEADER.size
        for name, array in arrays:
            layout.update(packing.layout({name: array}))
            end = self._write_at(end, packing.as_bytes(array).data)
        self._commit(end, position, {"layout": layout, "metadata": metadata})

    def replace_metadata(self, metadata: dict[str, Any]) -> None:
        """Changes the metadata. The snapshot is complete at all times."""
        start, length, *position = self._header()
        description = self._description() | {"metadata": metadata}
        self._commit(start + length, Position(*position), description)  # after the old description

    def clear(self) -> None:
        """Discards the snapshot."""
        os.pwrite(self._file, bytes(_HEADER.size), 0)

    def close(self) -> None:
        """Releases the memory, once no other process holds it."""
        os.close(self._file)

    def _commit(self, start: int, position: Position, description: dict[str, Any]) -> None:
        """Writes the description at an offset, and then the header that makes the snapshot valid."""
        end = self._write_at(start, memoryview(json.dumps(description).encode()))
        os.pwrite(self._file, _HEADER.pack(start, end - start, *position), 0)

    def _write_at(self, start: int, content: memoryview) -> int:
        """Writes bytes at an offset, and returns the offset after them."""
        written = 0
        while written < len(content):
            chunk = content[written : written + 2**30]  # macOS refuses 2 GiB at once
            written += os.pwrite(self._file, chunk, start + written)
        return start + written

    def _header(self) -> tuple[int, ...]:
        return _HEADER.unpack(os.pread(self._file, _HEADER.size, 0))

    def _description(self) -> dict[str, Any]:
        start, length, *_ = self._header()
        return json.loads(os.pread(self._file, length, start))


@contextlib.contextmanager
def surviving_aborts() -> Iterator[None]:
    """Makes a thread that aborts the process wait instead, until the supervisor ends the trainer.

    JAX's runtime aborts all trainers as soon as the first one is lost, which would cost each of them a
    snapshot that it is writing. So libc's `pause` handles SIGABRT, and blocks that thread. A handler in
    Python would return, and so let the abort proceed.
    """
    libc = ctypes.CDLL(None)
    libc.signal.restype = ctypes.c_void_p
    old_handler = libc.signal(signal.SIGABRT, libc.pause)
    try:
        yield
    finally:
        libc.signal(signal.SIGABRT, ctypes.c_void_p(old_handler))


def _memory_file() -> int:
    """Opens an anonymous file, in RAM if the system allows. It exists while a process holds it open."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("gossip_jax")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
