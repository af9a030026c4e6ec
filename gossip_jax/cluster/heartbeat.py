"""A trainer's connection to its supervisor: heartbeats and barriers.

The heartbeats come from a thread, so they continue while the main thread hangs in a collective. Such
hangs are found by the barriers instead: the coordinator sees who is late, or that nobody arrives.
A slow transfer is no hang: while this process sends or receives data, it sends `Transferring` in place
of `Heartbeat`, and the coordinator keeps waiting at the barrier.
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

_SAMPLE_INTERVAL = 1.0  # seconds between two samples of the connections' byte counts
# A connection is transferring if it carries this many bytes between two samples. The heartbeats of
# JAX's runtime are far smaller.
_MIN_BYTES = 2048
# Linux's `struct tcp_info`: it skips 120 bytes, and reads `tcpi_bytes_acked` and `tcpi_bytes_received`.
_TCP_INFO = struct.Struct("120xQQ")


class HeartbeatClient:
    """Sends heartbeats from a thread, from its creation until `leave`.

    If the supervisor is gone or silent, the thread ends this process, which would otherwise keep
    holding devices and the run's lock.

    Attributes:
      seconds_waited: the total time spent waiting at barriers.
    """

    def __init__(self, supervisor: Connection):
        self._supervisor = supervisor
        self._has_left = threading.Event()
        self._released: dict[int, list[Any]] = {}  # the values of all trainers, by barrier number
        self._on_release = threading.Condition()
        self._num_barriers = 0
        self._on_stop: Callable[[], object] = lambda: None
        self.seconds_waited = 0.0
        threading.Thread(target=self._run, name="heartbeat", daemon=True).start()

    def set_interruptible(self, resume_hint: str, on_stop: Callable[[], object]) -> None:
        """Tells the supervisor that the trainer now saves the run when it gets a signal.

        Args:
          resume_hint: ends the error message if a lost peer stops the run.
          on_stop: is called in the heartbeat thread when a `Stop` message asks the trainer to save.
        """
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
        """Announces that this trainer has reached a barrier, without waiting for the others.

        All trainers must pass the same barriers in the same order.

        Args:
          name: the barrier's name.
          value: what this trainer contributes.
          timeout: the time for the others to arrive after the first.
          next_timeout: the time for all to pass the next barrier.
          is_epoch_start: whether all have a snapshot here, so that waiting processes may join.

        Returns:
          A function that waits until all trainers have arrived, and returns the value of each.
        """
        self._num_barriers += 1
        number = self._num_barriers
        arrival = messages.AtBarrier(number, name, value, timeout, next_timeout, is_epoch_start)
        self._supervisor.try_send(arrival)  # if this fails, the thread ends the process

        def wait_for_values() -> list[Any]:
            with self._on_release:
                began = awake_clock.seconds()
                self._on_release.wait_for(lambda: number in self._released)
                self.seconds_waited += awake_clock.seconds() - began
                return self._released.pop(number)

        return wait_for_values

    def _run(self) -> None:
        """Exchanges messages with the supervisor. This is the body of the thread."""
        supervisor = self._supervisor
        clock = Clock()  # starts at 0, and stands still while the process is suspended
        last_received = 0.0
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
                    if now - last_received > supervisor.timeout:
                        raise TimeoutError
                    continue
                last_received = now
                for message in supervisor.receive():
                    if isinstance(message, messages.Released):
                        with self._on_release:
                            self._released[message.number] = message.values
                            self._on_release.notify_all()
                    elif isinstance(message, messages.Stop):
                        self._on_stop()
        except OSError:  # a broken connection, or the TimeoutError above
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
    """Returns the total bytes that each TCP connection has delivered or received, by descriptor."""
    if sys.platform != "linux" or not os.path.isdir("/proc/self/fd"):
        return {}
    # This is the C library's function. A `socket.socket` around a descriptor would take ownership of
    # it, and may make it non-blocking.
    getsockopt = ctypes.PyDLL(None).getsockopt
    counts = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        info = ctypes.create_string_buffer(_TCP_INFO.size)
        size = ctypes.c_uint(_TCP_INFO.size)
        status = getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size))
        if status == 0:  # the call fails unless the descriptor is a TCP socket
            counts[descriptor] = sum(_TCP_INFO.unpack(info.raw))
    return counts
