"""Tells a slow transfer from a hang, by the kernel's byte counts of this process's TCP connections."""

import ctypes
import os
import socket
import struct
import sys
import time

_INTERVAL = 1.0  # seconds between two samples
_MIN_BYTES = 2048  # on one connection in an interval; the heartbeats of JAX's runtime are far below
_TCP_INFO = struct.Struct("120xQQ")  # Linux's `tcp_info`, to `tcpi_bytes_acked` and `_bytes_received`


class TransferMonitor:
    """Watches the connections of this process, including those of gloo and NCCL. Linux only."""

    def __init__(self) -> None:
        self._sampled_at, self._counts = time.monotonic(), _byte_counts()

    def has_moved(self) -> bool:
        """Returns whether data has moved since the last sample; False until another sample is due."""
        if (now := time.monotonic()) - self._sampled_at < _INTERVAL:
            return False
        before, self._counts, self._sampled_at = self._counts, _byte_counts(), now
        return any(count - before.get(file, 0) >= _MIN_BYTES for file, count in self._counts.items())


def _byte_counts() -> dict[int, int]:
    """Returns the bytes that each TCP connection has delivered and received, by file descriptor."""
    if sys.platform != "linux" or not os.path.isdir("/proc/self/fd"):
        return {}
    # Not through `socket.socket`, which would own the descriptor, and may make it non-blocking.
    getsockopt = ctypes.PyDLL(None).getsockopt
    counts = {}
    for file in map(int, os.listdir("/proc/self/fd")):
        info, size = ctypes.create_string_buffer(_TCP_INFO.size), ctypes.c_uint(_TCP_INFO.size)
        if getsockopt(file, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)) == 0:
            counts[file] = sum(_TCP_INFO.unpack(info.raw))
    return counts
