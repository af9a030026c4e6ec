"""A group of threads in one process."""

import contextlib
import itertools
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import jax

from gossip_jax._base import checks
from gossip_jax.asynchronous.endpoint import Endpoint
from gossip_jax.asynchronous.group import Group
from gossip_jax.asynchronous.messages import Message
from gossip_jax.asynchronous.peer import Peer

Result = TypeVar("Result")


class LocalGroup(Group):
    """A group whose workers are threads of this process. There is nothing to install or start.

    Examples:
      >>> import jax.numpy as jnp
      >>> group = LocalGroup()
      >>> def work(worker):
      ...     params = jnp.full(3, float(worker))
      ...     peer = group.join(params, p=0.5, alpha=0.5)
      ...     for _ in range(100):
      ...         params = peer.exchange(params + 1)  # after the worker's own step
      ...     return peer.leave(params)
      >>> print(sum(group.run(work, workers=2)).round(2))  # exchanges keep the sum
      [201. 201. 201.]
    """

    def __init__(self) -> None:
        """Creates an empty group."""
        self._lock = threading.Lock()
        self._inboxes: dict[str, queue.SimpleQueue[Message | None]] = {}
        self._members: frozenset[str] = frozenset()
        self._peers: dict[str, Peer] = {}
        self._numbers = itertools.count()

    def connect(self, name: str | None) -> Endpoint:
        """Adds a member. Generated names are "peer-0", "peer-1" and so on."""
        with self._lock:
            if name in self._inboxes:
                raise ValueError(f"join: the group already has a peer named {name!r}")
            while name is None or name in self._inboxes:
                name = f"peer-{next(self._numbers)}"
            self._inboxes[name] = queue.SimpleQueue()
            self._members = frozenset(self._inboxes)
            return _LocalEndpoint(self, name)

    def run(self, work: Callable[[int], Result], workers: int | None = None) -> list[Result]:
        """Calls `work(worker)` in one thread for each worker, and returns the results in order.

        Worker i has local device i as its default device; if there are more workers than devices, they
        share them. A worker that raises does not stop the others: its peer leaves the group, and its
        exception is raised when all have ended.

        Args:
          work: the training loop of one worker, which joins this group.
          workers: the number of threads. Default: one for each local device.
        """
        devices = jax.local_devices()
        count = len(devices) if workers is None else checks.at_least_one("run", "workers", workers)
        results: list[Any] = [None] * count
        errors: list[BaseException] = []

        def call(worker: int) -> None:
            try:
                with jax.default_device(devices[worker % len(devices)]):
                    results[worker] = work(worker)
            except BaseException as error:
                error.add_note(f"in worker {worker}")
                errors.append(error)
                for peer in self._peers.copy().values():
                    if peer._worker is threading.current_thread():
                        peer.close()

        # Daemons, so that Ctrl-C ends the process without waiting for the loops.
        threads = [threading.Thread(target=call, args=(i,), daemon=True) for i in range(count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]
        return results

    def _joined(self, peer: Peer) -> Peer:
        self._peers[peer.name] = peer
        return peer

    def _remove(self, name: str) -> None:
        with self._lock:
            del self._inboxes[name]
            self._peers.pop(name, None)
            self._members = frozenset(self._inboxes)


class _LocalEndpoint:
    """Passes messages by reference: a chunk is a view of the sender's snapshot."""

    def __init__(self, group: LocalGroup, name: str):
        self.name, self._group, self._inbox = name, group, group._inboxes[name]

    def members(self) -> frozenset[str]:
        return self._group._members

    def post(self, to: str, message: Message) -> None:
        with contextlib.suppress(ConnectionError):
            self.send(to, message, 0)

    def send(self, to: str, message: Message, timeout: float) -> None:
        inbox = self._group._inboxes.get(to)
        if inbox is None:
            raise ConnectionError(f"{to} has left the group")
        inbox.put(message)

    def receive(self, timeout: float) -> Sequence[Message]:
        try:
            message = self._inbox.get(timeout=timeout)
        except queue.Empty:
            return []
        return [] if message is None else [message]

    def close(self) -> None:
        self._group._remove(self.name)
        self._inbox.put(None)  # wakes the receiver
