"""What the program of a process leaves in memory for the next one, which goes on from there."""

import json
import os
import tempfile
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

_HEAD = 16  # bytes: the epoch plus one, and the length of the notes; no epoch while it is written


class Memory:
    """The last two states that a process's program noted; they outlive it, however it ends.

    They are in memory that belongs to the process's keeper. While one is written, the other is whole.
    """

    def __init__(self):
        """Holds nothing yet."""
        self._slots = [_file(), _file()]

    def epochs(self) -> list[int]:
        """Those that are there."""
        return [epoch for slot in self._slots if (epoch := _head(slot)[0] - 1) >= 0]

    def close(self) -> None:
        """Lets go of it, in a process that has no use for it."""
        for slot in self._slots:
            os.close(slot)

    def forget_after(self, epoch: int | None) -> None:
        """Forgets the states after later epochs; all, for None."""
        for slot in self._slots:
            if epoch is None or _head(slot)[0] > epoch + 1:
                os.pwrite(slot, bytes(_HEAD), 0)

    def write(self, epoch: int, notes: dict[str, Any], arrays: Iterable[np.ndarray]) -> None:
        """Notes the state after an epoch, in the place of the older one; then forgets what was noted of
        it before: until the new one is whole, the process still has it in common with others.

        Args:
          epoch: after which it is.
          notes: what JSON holds of it.
          arrays: the rest, in an order that the reader knows.
        """
        before = [slot for slot in self._slots if _head(slot)[0] == epoch + 1]
        slot, text = min(self._slots, key=_head), json.dumps(notes).encode()
        os.pwrite(slot, bytes(_HEAD), 0)
        with open(slot, "r+b", closefd=False) as file:
            file.seek(_HEAD)
            file.write(text)
            for array in arrays:
                file.write(_bytes(np.ascontiguousarray(array)))
        head = (number.to_bytes(8, "little") for number in (epoch + 1, len(text)))
        os.pwrite(slot, b"".join(head), 0)
        for old in {*before} - {slot}:
            os.pwrite(old, bytes(_HEAD), 0)

    def read(self, epoch: int, into: Sequence[np.ndarray]) -> dict[str, Any]:
        """The notes of that epoch; its arrays are read into those given, which have their shapes."""
        slot = next(slot for slot in self._slots if _head(slot)[0] == epoch + 1)
        with open(slot, "rb", closefd=False) as file:
            file.seek(_HEAD)
            notes = json.loads(file.read(_head(slot)[1]))
            for array in into:
                file.readinto(_bytes(array))
        return notes


def _file() -> int:
    """Of memory, where the system has such; it goes with the last process that holds it."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("gossip_jax")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _head(slot: int) -> tuple[int, int]:
    """The epoch plus one, 0 for none, and the length of the notes."""
    head = os.pread(slot, _HEAD, 0)
    return int.from_bytes(head[:8], "little"), int.from_bytes(head[8:], "little")


def _bytes(array: np.ndarray) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
