"""In-memory snapshots of a process's training state, which outlive its trainer."""

import json
import os
import tempfile
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

# A slot starts with two 8-byte integers: the epoch plus one, and the length of the metadata. Both are 0
# while the slot is empty or being written.
_HEADER_BYTES = 16


class SnapshotStore:
    """The last two snapshots, in memory files that the supervisor holds open.

    While one is being written the other is complete, so the trainer may be killed at any moment.
    """

    def __init__(self) -> None:
        self._slots = [_memory_file(), _memory_file()]

    def epochs(self) -> list[int]:
        """Returns the epochs that have a snapshot."""
        return [epoch for slot in self._slots if (epoch := _epoch(slot)) >= 0]

    def close(self) -> None:
        """Releases the memory, in a forked process that does not need it."""
        for slot in self._slots:
            os.close(slot)

    def discard_after(self, epoch: int | None) -> None:
        """Discards the snapshots of later epochs; all of them if `epoch` is None."""
        for slot in self._slots:
            if epoch is None or _epoch(slot) > epoch:
                _clear(slot)

    def write(self, epoch: int, metadata: dict[str, Any], arrays: Iterable[np.ndarray]) -> None:
        """Replaces the older snapshot.

        An earlier snapshot of the same epoch is discarded only afterwards, so that the process has that
        epoch in common with the others at all times.

        Args:
          epoch: the epoch that has just ended.
          metadata: anything that JSON can hold.
          arrays: the state, in an order that the reader knows.
        """
        superseded = {slot for slot in self._slots if _epoch(slot) == epoch}
        slot, text = min(self._slots, key=_epoch), json.dumps(metadata).encode()
        _clear(slot)
        with open(slot, "r+b", closefd=False) as file:
            file.seek(_HEADER_BYTES)
            file.write(text)
            for array in arrays:
                file.write(_as_bytes(np.ascontiguousarray(array)))
        os.pwrite(slot, (epoch + 1).to_bytes(8, "little") + len(text).to_bytes(8, "little"), 0)
        for old in superseded - {slot}:
            _clear(old)

    def read(self, epoch: int, into: Sequence[np.ndarray]) -> dict[str, Any]:
        """Fills `into`, arrays of the written shapes and dtypes, and returns the metadata."""
        slot = next(slot for slot in self._slots if _epoch(slot) == epoch)
        with open(slot, "rb", closefd=False) as file:
            file.seek(_HEADER_BYTES)
            metadata = json.loads(file.read(int.from_bytes(os.pread(slot, 8, 8), "little")))
            for array in into:
                file.readinto(_as_bytes(array))
        return metadata


def _memory_file() -> int:
    """Returns an anonymous file, in RAM if the system allows. It ends with its last process."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("gossip_jax")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _epoch(slot: int) -> int:
    """Returns the epoch of a slot's snapshot, or -1."""
    return int.from_bytes(os.pread(slot, 8, 0), "little") - 1


def _clear(slot: int) -> None:
    os.pwrite(slot, bytes(_HEADER_BYTES), 0)


def _as_bytes(array: np.ndarray) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
