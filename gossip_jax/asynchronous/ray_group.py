"""A group of processes on a Ray cluster.

Each peer receives its messages through a mailbox: a small named actor on the peer's node. The peer
cannot receive them directly, because a Ray driver cannot be called, and calls to an actor would queue
behind its training loop. Ray removes a mailbox when its peer or its node dies, so Ray's list of named
actors is the list of members.
"""

import atexit
import contextlib
import functools
import os
import pickle
import queue
import socket
import threading
import uuid
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from gossip_jax.asynchronous.group import Group
from gossip_jax.asynchronous.messages import Endpoint, Message

_REFRESH_SECONDS = 1.0  # the time between two reads of the list of members
_CONNECT_SECONDS = 10.0
_FLUSH_SECONDS = 2.0  # how long a peer that leaves waits for its last messages to be delivered


class RayGroup(Group):
    """A group whose workers are actors, tasks or drivers of a running Ray cluster.

    It never starts a cluster: use `ray start`. Workers may join and leave at any time. Groups with the
    same name are the same group, across jobs, and a `RayGroup` may be passed to an actor or a task.
    """

    def __init__(self, name: str = "default", address: str | None = None):
        """Connects this process to the cluster, unless it is connected already.

        Args:
          name: the name of the group.
          address: "HOST:PORT" of the head node. Default: the environment variable RAY_ADDRESS, or else
            the cluster that this machine belongs to.

        Raises:
          ImportError: Ray is not installed.
          ConnectionError: no cluster answers, or this machine is not one of its nodes.
          ValueError: the name or the address is malformed.
        """
        if not (isinstance(name, str) and name):
            raise ValueError(f"RayGroup: name must be a non-empty string; got {name!r}")
        self.name = name
        connect_to_ray(address)

    def connect(self, name: str | None) -> Endpoint:
        """Adds a member. A generated name is the host's name with a random suffix."""
        connect_to_ray(None)
        name = name or f"{socket.gethostname()}-{uuid.uuid4().hex[:6]}"
        return _RayEndpoint(f"gossip_jax/{self.name}", name)


def import_ray() -> Any:
    """Returns the module `ray`; raises an ImportError that names the extra if it is missing."""
    try:
        import ray
    except ImportError as error:
        raise ImportError(
            "training on a Ray cluster needs the extra `ray`: run pip install '.[ray]' in a checkout "
            "of gossip_jax"
        ) from error
    return ray


def connect_to_ray(address: str | None, **options: Any) -> None:
    """Connects to a running cluster with `ray.init(address, **options)`; see `RayGroup` for errors."""
    ray = import_ray()
    if ray.is_initialized():
        return
    if address in (None, "auto"):
        address = os.environ.get("RAY_ADDRESS") or "auto"
    if address != "auto":
        _check_address(str(address))
    try:
        ray.init(address, **options)
    except ConnectionError as error:
        raise ConnectionError(
            f"cannot join the Ray cluster at {address!r}: {str(error).rstrip('.')}. This machine must "
            f"be one of its nodes: run `ray start --head` or `ray start --address HOST:PORT` here"
        ) from error


def _check_address(address: str) -> None:
    """Refuses "local", which would start a cluster, and an address that Ray would retry for minutes."""
    host, _, port = address.rpartition(":")
    is_port = port.isdecimal() and 0 < int(port) < 2**16
    if not host or "/" in host or not is_port:
        raise ValueError(
            f"the Ray address must be HOST:PORT, as printed by `ray start --head`, or 'auto'; got "
            f"{address!r}"
        )
    try:
        socket.create_connection((host.strip("[]"), int(port)), _CONNECT_SECONDS).close()
    except OSError as error:
        raise ConnectionError(
            f"no Ray cluster answers at {address} ({error.strerror or error}); start one with "
            f"`ray start --head`"
        ) from None


@functools.cache
def _mailbox_class() -> Any:
    """Returns the actor class. As a local class it is pickled whole, so its process imports no JAX."""

    class Mailbox:
        def __init__(self) -> None:
            import asyncio

            self._items: asyncio.Queue[Any] = asyncio.Queue()

        async def put(self, item: Any) -> None:
            self._items.put_nowait(item)

        async def take(self) -> list[Any]:
            items = [await self._items.get()]
            while not self._items.empty():
                items.append(self._items.get_nowait())
            return items

    return import_ray().remote(num_cpus=0, max_restarts=-1, enable_task_events=False)(Mailbox)


def _encode(message: Message) -> tuple[bytes, list[np.ndarray]]:
    """Pickles a message, leaving its arrays outside, where Ray moves them through shared memory."""
    buffers: list[pickle.PickleBuffer] = []
    header = pickle.dumps(message, protocol=5, buffer_callback=buffers.append)
    return header, [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers]


class _RayEndpoint:
    """A member's `Endpoint`, which owns its mailbox.

    Any call of Ray can block while a node is down. `members` and `post` must not block, so each leaves
    its calls to a background thread.
    """

    def __init__(self, namespace: str, name: str):
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        self.name = name
        self._namespace = namespace
        self._ray = import_ray()
        node_id = self._ray.get_runtime_context().get_node_id()
        this_node = NodeAffinitySchedulingStrategy(node_id, soft=False)
        mailbox_class = _mailbox_class().options(
            name=name, namespace=namespace, scheduling_strategy=this_node
        )
        try:
            self._mailbox = mailbox_class.remote()
        except ValueError as error:
            raise ValueError(f"join: the group already has a peer named {name!r}") from error
        self._ray.get(self._mailbox.__ray_ready__.remote())
        self._pending_take: Any = None  # a call of the mailbox's `take` that has not returned yet
        self._handles: dict[str, Any] = {}
        self._members = self._list_members()
        self._closed = threading.Event()
        self._outbox: queue.SimpleQueue[tuple[str, Message] | None] = queue.SimpleQueue()
        self._poster = threading.Thread(target=self._post_all, daemon=True)
        self._poster.start()
        threading.Thread(target=self._refresh_members, daemon=True).start()
        atexit.register(self._closed.set)  # runs before Ray's own shutdown

    def members(self) -> frozenset[str]:
        return self._members

    def post(self, to: str, message: Message) -> None:
        self._outbox.put((to, message))

    def send(self, to: str, message: Message, timeout: float) -> None:
        with self._connected() as ray:
            ray.get(self._handle(to).put.remote(_encode(message)), timeout=timeout)

    def receive(self, timeout: float) -> Sequence[Message]:
        try:
            with self._connected() as ray:
                if self._pending_take is None:
                    self._pending_take = self._mailbox.take.remote()
                items = ray.get(self._pending_take, timeout=timeout)
        except TimeoutError:
            return []  # the `take` stays pending, so that the next call gets its messages
        except ConnectionError:  # the mailbox is restarting, or gone
            self._closed.wait(timeout)  # keeps the caller from retrying in a busy loop
            items = []
        self._pending_take = None
        return [pickle.loads(header, buffers=buffers) for header, buffers in items]

    def close(self) -> None:
        atexit.unregister(self._closed.set)
        self._outbox.put(None)  # ends the loop of `_post_all`
        self._poster.join(_FLUSH_SECONDS + _CONNECT_SECONDS)
        self._closed.set()

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        """Yields `ray`, and turns its errors into ConnectionError or TimeoutError."""
        # After ray.shutdown(), any call of Ray's API would start a new cluster.
        if self._closed.is_set() or not self._ray.is_initialized():
            raise ConnectionError("disconnected from Ray")
        try:
            yield self._ray
        except TimeoutError:
            raise
        except (self._ray.exceptions.RayError, ValueError) as error:  # ValueError: no such actor
            raise ConnectionError(str(error)) from error

    def _handle(self, name: str) -> Any:
        """Returns the Ray handle of a member's mailbox."""
        handles = self._handles  # another thread may replace the attribute meanwhile
        if name not in handles:
            handles[name] = self._ray.get_actor(name, self._namespace)
        return handles[name]

    def _list_members(self) -> frozenset[str]:
        actors = self._ray.util.list_named_actors(all_namespaces=True)
        return frozenset(actor["name"] for actor in actors if actor["namespace"] == self._namespace)

    def _refresh_members(self) -> None:
        while not self._closed.wait(_REFRESH_SECONDS):
            with contextlib.suppress(ConnectionError, TimeoutError), self._connected():
                self._members = self._list_members()
            self._handles = {}  # a peer may have left and joined again under its name

    def _post_all(self) -> None:
        """Sends the messages of the outbox until `close`, and then removes the mailbox."""
        last_calls: dict[str, Any] = {}  # the latest call to each member, which is awaited at the end
        while item := self._outbox.get():
            to, message = item
            with contextlib.suppress(ConnectionError, TimeoutError), self._connected():
                last_calls = {name: call for name, call in last_calls.items() if name in self._members}
                last_calls[to] = self._handle(to).put.remote(_encode(message))
        with contextlib.suppress(ConnectionError, TimeoutError), self._connected() as ray:
            if last_calls:
                ray.wait(list(last_calls.values()), num_returns=len(last_calls), timeout=_FLUSH_SECONDS)
            ray.kill(self._mailbox)
            while self.name in self._list_members() and not self._closed.wait(0.05):
                pass  # waits until the name is free, so that it can be reused after `close`
