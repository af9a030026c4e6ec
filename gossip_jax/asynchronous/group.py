"""What all groups have in common, and the group of threads in one process."""

import abc
import contextlib
import itertools
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any

import jax

from gossip_jax._base import checks
from gossip_jax.asynchronous.coded import CodedSnapshot
from gossip_jax.asynchronous.events import Event
from gossip_jax.asynchronous.layout import Layout
from gossip_jax.asynchronous.messages import Endpoint, Message
from gossip_jax.asynchronous.peer import Peer


class Group(abc.ABC):
    """A set of peers that can reach each other. A group only lists members and carries messages."""

    @abc.abstractmethod
    def connect(self, name: str | None) -> Endpoint:
        """Adds a member, with a generated name for None. Raises ValueError if the name is taken."""

    def join(
        self,
        params: Any,
        p: float = 1 / 32,
        alpha: float = 0.5,
        *,
        wire_dtype: Any = None,
        wire_bits: int | None = None,
        mask: Any = None,
        seed: int | None = None,
        timeout: float = 30.0,
        name: str | None = None,
        log: Callable[[Event], object] | None = None,
        step: int = 0,
        max_lag: float | None = None,
    ) -> Peer:
        """Adds a worker to the group.

        Peers exchange only if their parameters have the same names, shapes and dtypes, and if they have
        the same `alpha` and wire format. Others are reported through `logging` and ignored.

        Args:
          params: the worker's replica: any pytree, on any devices of this process. Its floating-point
            arrays are exchanged; other leaves stay as they are.
          p: the probability of contacting a random peer after a step. If an exchange is open, the
            contact follows it.
          alpha: the moving rate α, in (0, 1]. With 0.5, two peers move to their mean.
          wire_dtype: the dtype in which snapshots are sent, such as "bfloat16". Default: their own.
          wire_bits: send arrays of 4,096 entries or more with 3 to 8 bits per entry, as for
            `elastic_gossip`. Fetches and means stay exact. Default: no coding.
          mask: the leaves to exchange, as for `optax.masked`: a pytree of bools, a prefix of one, or a
            function of `params` that returns one. Default: all.
          seed: seeds the choice of contacts, together with the name. Timing still varies between runs.
          timeout: seconds without progress after which an exchange fails, and the partner is avoided
            until it answers again. It must exceed the slowest worker's step time.
          name: unique in the group. Default: a generated one.
          log: called with each `Event`, for example `events.append` or an `EventFile`. Keep it quick.
          step: the steps for which `params` has been trained, if it comes from a checkpoint.
          max_lag: a worker that has fallen more than this many steps behind a partner, by a stall or by
            joining late, copies the partner's replica instead of mixing. A steadily slow worker still
            mixes. `math.inf` turns this off. Default: 200, or as many steps as the partner makes in
            `timeout` seconds if that is fewer.

        Raises:
          ValueError: an argument is out of range, the mask does not fit, `params` has nothing to
            exchange, or the name is taken.
          TypeError: a parameter is complex.
        """
        p = checks.in_range("join", "p", p, "[0, 1]")
        alpha = checks.in_range("join", "alpha", alpha, "(0, 1]")
        timeout = checks.in_range("join", "timeout", timeout, "(0, 1e6]")
        step_number = checks.in_range("join", "step", step, "[0, inf)")
        if not step_number.is_integer():
            raise ValueError(f"join: step must be a whole number; got {step!r}")
        if max_lag is not None:
            max_lag = checks.in_range("join", "max_lag", max_lag, "[0, inf]")
        if name is not None and not (isinstance(name, str) and name):
            raise ValueError(f"join: name must be a non-empty string; got {name!r}")
        if log is not None and not callable(log):
            raise ValueError(f"join: log must be a function, such as EventFile(path); got {log!r}")
        wire_bits = checks.wire_bits("join", wire_bits, wire_dtype)
        layout = Layout(params, mask, checks.wire_dtype("join", wire_dtype), wire_bits)
        layout.compile(params, alpha)
        if wire_bits:
            CodedSnapshot(layout.snapshot(params), wire_bits, "").compile()
        peer = Peer(self.connect(name), layout, p, alpha, seed, timeout, log, int(step), max_lag)
        return self._joined(peer)

    def _joined(self, peer: Peer) -> Peer:
        """Lets a group keep track of its peers."""
        return peer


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
            return _LocalEndpoint(self, name)

    def run[Result](self, work: Callable[[int], Result], workers: int | None = None) -> list[Result]:
        """Calls `work(worker)` in one thread for each worker, and returns the results in order.

        Worker i has local device i as its default device; if there are more workers than devices, they
        share them. A worker that raises does not stop the others: its peer leaves the group, and its
        exception is raised when all have ended.

        Args:
          work: the training loop of one worker, which joins this group.
          workers: the number of threads. Default: one for each local device.
        """
        devices = jax.local_devices()
        num_threads = (
            len(devices) if workers is None else checks.at_least_one("run", "workers", workers)
        )
        results: list[Any] = [None] * num_threads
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

        # The threads are daemons, so that Ctrl-C ends the process without waiting for the loops.
        threads = [threading.Thread(target=call, args=(i,), daemon=True) for i in range(num_threads)]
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


class _LocalEndpoint:
    """Passes messages by reference: a chunk is a view of the sender's snapshot."""

    def __init__(self, group: LocalGroup, name: str):
        self.name = name
        self._group = group
        self._inbox = group._inboxes[name]

    def members(self) -> frozenset[str]:
        return frozenset(self._group._inboxes.copy())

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
        with self._group._lock:
            del self._group._inboxes[self.name]
            self._group._peers.pop(self.name, None)
        self._inbox.put(None)  # wakes the receiver
