"""A trainer's connection to its supervisor: heartbeats and barriers.

The heartbeats come from a thread, so they continue while the main thread hangs in a collective. Such
hangs are found by the barriers instead: the coordinator sees who is late, or that nobody arrives.
While data moves, the heartbeats say so, and the barriers keep waiting.
"""

import ctypes
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from gossip_jax.cluster import messages
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import HEARTBEAT_INTERVAL, PEER_LOST, Timeout
from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.awake_clock import Clock

_SAMPLE_INTERVAL = 1.0  # seconds between two samples
_MIN_BYTES = 2048  # on one connection in an interval; the heartbeats of JAX's runtime are far below
# Linux's `tcp_info`, of which only `tcpi_bytes_acked` and `tcpi_bytes_received` are read.
_TCP_INFO = struct.Struct("120xQQ")


class HeartbeatClient:
    """Sends heartbeats from a thread, from its creation until `leave`.

    If the supervisor is gone or silent, it ends this process, which would otherwise keep holding
    devices and the run's lock.

    Attributes:
      seconds_waited: the total time spent waiting at barriers.
    """

    def __init__(self, supervisor: Connection):
        self._supervisor = supervisor
        self._has_left = threading.Event()
        self._released: dict[int, list[Any]] = {}  # the gathered values, by barrier
        self._on_release = threading.Condition()
        self._num_barriers = 0
        self._on_stop: Callable[[], object] = lambda: None
        self.seconds_waited = 0.0
        threading.Thread(target=self._run, name="heartbeat", daemon=True).start()

    def set_interruptible(self, resume_hint: str, on_stop: Callable[[], object]) -> None:
        """Tells the supervisor that signals now save the run. See `ProcessGroup.set_interruptible`."""
        self._on_stop = on_stop
        self._supervisor.try_send(messages.Interruptible(resume_hint))

    def leave(self, outcome: messages.Finished | messages.Failed | messages.Crashed) -> None:
        """Tells the supervisor that this trainer is about to exit."""
        self._has_left.set()  # first, because the supervisor may respond by closing the connection
        self._supervisor.try_send(outcome)

    def post(
        self,
        name: str,
        value: Any,
        timeout: Timeout,
        next_timeout: Timeout,
        is_epoch_start: bool = False,
    ) -> Callable[[], list[Any]]:
        """Arrives at a barrier, and returns a function that waits for the value of each trainer.

        All trainers must pass the same barriers in the same order. See `AtBarrier` for the arguments.
        """
        self._num_barriers += 1
        number = self._num_barriers
        arrival = messages.AtBarrier(number, name, value, timeout, next_timeout, is_epoch_start)
        self._supervisor.try_send(arrival)  # if this fails, the thread ends the process

        def values() -> list[Any]:
            with self._on_release:
                began = awake_clock.seconds()
                self._on_release.wait_for(lambda: number in self._released)
                self.seconds_waited += awake_clock.seconds() - began
                return self._released.pop(number)

        return values

    def _run(self) -> None:
        """Exchanges messages with the supervisor. This is the body of the thread."""
        supervisor = self._supervisor
        clock = Clock()
        last_heard = 0.0
        transfers = TransferMonitor()
        try:
            while not self._has_left.is_set():
                if transfers.has_moved():
                    supervisor.send(messages.Transferring())
                else:
                    supervisor.send(messages.Heartbeat())
                readable, _, _ = select.select([supervisor], [], [], HEARTBEAT_INTERVAL)
                now = clock.update(supervisor.timeout)
                if not readable:
                    if now - last_heard > supervisor.timeout:
                        raise TimeoutError
                    continue
                last_heard = now
                for message in supervisor.receive():
                    if isinstance(message, messages.Released):
                        with self._on_release:
                            self._released[message.number] = message.values
                            self._on_release.notify_all()
                    elif isinstance(message, messages.Stop):
                        self._on_stop()
        except OSError:
            if not self._has_left.is_set():
                os._exit(PEER_LOST)  # the main thread may be blocked in a collective


class TransferMonitor:
    """Tells a slow transfer from a hang, by the kernel's byte counts of this process. Linux only."""

    def __init__(self) -> None:
        self._sampled_at = time.monotonic()
        self._counts = _byte_counts()

    def has_moved(self) -> bool:
        """Returns whether data has moved since the last sample; False until another sample is due."""
        now = time.monotonic()
        if now - self._sampled_at < _SAMPLE_INTERVAL:
            return False
        before = self._counts
        self._counts = _byte_counts()
        self._sampled_at = now
        return any(
            count - before.get(descriptor, 0) >= _MIN_BYTES
            for descriptor, count in self._counts.items()
        )


def _byte_counts() -> dict[int, int]:
    """Returns the bytes that each TCP connection has delivered and received, by file descriptor."""
    if sys.platform != "linux" or not os.path.isdir("/proc/self/fd"):
        return {}
    # This avoids `socket.socket`, which would own the descriptor, and may make it non-blocking.
    getsockopt = ctypes.PyDLL(None).getsockopt
    counts = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        info = ctypes.create_string_buffer(_TCP_INFO.size)
        size = ctypes.c_uint(_TCP_INFO.size)
        if getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)) == 0:
            counts[descriptor] = sum(_TCP_INFO.unpack(info.raw))
    return counts
