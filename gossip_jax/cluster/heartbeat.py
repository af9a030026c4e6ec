"""A trainer's connection to its supervisor: heartbeats and barriers.

The heartbeats come from a thread, so they continue while the main thread hangs in a collective. Such
hangs are found by the barriers instead: the coordinator sees who is late, or that nobody arrives.
While data moves, the heartbeats say so, and the barriers keep waiting.
"""

import math
import os
import select
import threading
from collections.abc import Callable
from typing import Any

from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.exit_codes import PEER_LOST
from gossip_jax.cluster.messages import (
    HEARTBEAT_INTERVAL,
    AtBarrier,
    Crashed,
    Failed,
    Finished,
    Heartbeat,
    Interruptible,
    Released,
    Timeout,
    Transferring,
)
from gossip_jax.cluster.transfers import TransferMonitor
from gossip_jax.runner.util.awake import Clock

_NO_TIMEOUT = Timeout(math.inf, "")


class HeartbeatClient:
    """Sends heartbeats from a thread, from its creation until `leave`.

    If the supervisor is gone or silent, it ends this process, which would otherwise keep holding
    devices and the run's lock.
    """

    def __init__(self, supervisor: Connection):
        self._supervisor, self._has_left = supervisor, threading.Event()
        self._released: dict[int, list[Any]] = {}  # the gathered values, by barrier
        self._on_release, self._num_barriers = threading.Condition(), 0
        threading.Thread(target=self._run, name="heartbeat", daemon=True).start()

    def set_interruptible(self, resume_hint: str) -> None:
        """Tells the supervisor that signals now save the run, and how the user can resume it."""
        self._supervisor.try_send(Interruptible(resume_hint))

    def leave(self, outcome: Finished | Failed | Crashed) -> None:
        """Tells the supervisor that this trainer is about to exit."""
        self._has_left.set()  # first, because the supervisor may respond by closing the connection
        self._supervisor.try_send(outcome)

    def all_gather(
        self,
        name: str,
        value: Any = None,
        timeout: Timeout = _NO_TIMEOUT,
        next_timeout: Timeout = _NO_TIMEOUT,
        is_epoch_start: bool = False,
    ) -> list[Any]:
        """Waits at a barrier, and returns the value of each trainer. See `AtBarrier` for the arguments.

        All trainers must pass the same barriers in the same order.
        """
        return self.post(name, value, timeout, next_timeout, is_epoch_start)()

    def post(
        self,
        name: str,
        value: Any,
        timeout: Timeout,
        next_timeout: Timeout,
        is_epoch_start: bool = False,
    ) -> Callable[[], list[Any]]:
        """Arrives at a barrier, and returns a function that waits for the values."""
        number = self._num_barriers = self._num_barriers + 1
        arrival = AtBarrier(
            number=number,
            name=name,
            value=value,
            timeout=timeout,
            next_timeout=next_timeout,
            is_epoch_start=is_epoch_start,
        )
        self._supervisor.try_send(arrival)  # if this fails, the thread ends the process
        return lambda: self._values_at(number)

    def _values_at(self, number: int) -> list[Any]:
        with self._on_release:
            self._on_release.wait_for(lambda: number in self._released)
            return self._released.pop(number)

    def _run(self) -> None:
        supervisor, clock, last_heard = self._supervisor, Clock(), 0.0
        transfers = TransferMonitor()
        try:
            while not self._has_left.is_set():
                supervisor.send(Transferring() if transfers.has_moved() else Heartbeat())
                is_readable = bool(select.select([supervisor], [], [], HEARTBEAT_INTERVAL)[0])
                now = clock.update(supervisor.timeout)
                last_heard = now if is_readable else last_heard
                if now - last_heard > supervisor.timeout:
                    raise TimeoutError
                for message in supervisor.receive() if is_readable else []:
                    if isinstance(message, Released):
                        with self._on_release:
                            self._released[message.number] = message.values
                            self._on_release.notify_all()
        except OSError:
            if not self._has_left.is_set():
                os._exit(PEER_LOST)  # the main thread may be blocked in a collective
