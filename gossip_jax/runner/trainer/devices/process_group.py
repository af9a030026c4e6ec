"""Defines the process group, by which a trainer synchronises with those of the other processes.

The processes agree to pause at the same step by polls, without waiting for each other's messages. About
every 1.5 seconds, at the same step in all of them, each process posts a vote and reads the votes of the
previous poll, which have had that time to arrive. A vote holds a `PauseRequest` and a `Timing`.
"""

import base64
import contextlib
import enum
import json
import math
import zlib
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np

from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.snapshots import SnapshotStore

_CHARACTERS = 1 << 17  # the most characters that all processes together send at one barrier


class DisagreementError(ValueError):
    """The processes have different communication rounds or programs, and would deadlock."""


class ProcessGroup:
    """The processes of a run. This base class is the group of a single process, which never waits.

    Methods with a `name` are barriers: all processes must call them in the same order. The name
    completes messages such as "process 2 did not reach ...".

    Attributes:
      num_processes: the number of processes, including those that are lost or have not joined yet.
      size: the number of present processes.
      ids: their IDs, in ascending order.
      rank: the position of this one among them, in the order of their IDs.
      hosts: the address of each present process, by its ID; empty without a coordinator.
      device_kinds: the model of each device, by its `id`; JAX gives remote GPUs the local one's name.
      division: the number of workers of each process, by its ID; empty if all have equally many.
      has_restarted: whether a process was lost, or has joined, since the command started.
      has_trained: whether an epoch began before such a restart, even if all its processes are lost.
      snapshots: the memory that gets a copy of the state at each pause, and outlasts a restart; None
        if no supervising process restarts this one.
      has_snapshots: whether any process holds such a copy from before the restart.
      is_branch: whether any of several processes gave `--init-from`, even one that has left.
      newcomers: the processes that are joining a run under way, which continues if they fail.
      lock_timeout: seconds that a lost process has to release the run's directory; None if none is
        lost.
    """

    num_processes: int = 1
    size: int = 1
    ids: Sequence[int] = (0,)
    rank: int = 0
    hosts: Mapping[int, str] = {}
    device_kinds: Mapping[int, str] = {}
    has_restarted: bool = False
    has_trained: bool = False
    snapshots: SnapshotStore | None = None
    has_snapshots: bool = False
    is_branch: bool = False
    newcomers: Sequence[int] = ()
    lock_timeout: float | None = None
    division: Sequence[int] = ()

    @property
    def is_first(self) -> bool:
        """Whether this process has the lowest ID."""
        return self.rank == 0

    @property
    def spans_hosts(self) -> bool:
        """Whether the processes are on several machines."""
        return len(set(self.hosts.values())) > 1

    @property
    def seconds_waited(self) -> float:
        """How long this process has waited for the others at all barriers so far."""
        return 0.0

    def all_gather(self, value: Any, name: str) -> list[Any]:
        """Returns a small JSON value of each process, in the order of their IDs."""
        return [value]

    def barrier(self, name: str, value: Any = None) -> list[Any]:
        """Gathers a small value after work of any length: it waits up to --progress-timeout."""
        return [value]

    def post(self, value: Any, name: str) -> Callable[[], list[Any]]:
        """Sends a small value within an epoch, and returns a function that waits for all values."""
        return lambda: [value]

    def gather[Value](self, value: Value, kind: type[Value], name: str) -> list[Value]:
        """Returns a typed value of any size from each process. It waits as long as `barrier`."""
        if self.size == 1:
            return [value]
        # The value travels in chunks. A process whose last chunk was full may have more to send.
        unsent = base64.b64encode(zlib.compress(json.dumps(value).encode())).decode()
        texts = [""] * self.size
        num_senders = self.size
        while num_senders:
            chunk_size = _CHARACTERS // num_senders
            chunks = self.barrier(name, unsent[:chunk_size])
            unsent = unsent[chunk_size:]
            texts = [text + chunk for text, chunk in zip(texts, chunks, strict=True)]
            num_senders = len([chunk for chunk in chunks if len(chunk) == chunk_size])
        decoded = (json.loads(zlib.decompress(base64.b64decode(text))) for text in texts)
        return [msgspec.convert(untyped, kind) for untyped in decoded]

    def broadcast(self, text: str, name: str, source: int = 0) -> str:
        """Returns the text of the process of rank `source`."""
        return self.gather(text if self.rank == source else "", str, name)[source]

    def send(
        self, arrays: Mapping[str, np.ndarray] | None, source: int, target: int
    ) -> tuple[dict[str, np.ndarray] | None, int]:
        """Sends the source's arrays to the target, over JAX's transport. This is a barrier.

        Returns:
          The arrays in the target and None elsewhere, and in all processes their size in bytes.
        """
        raise ValueError(f"a single process cannot send from rank {source} to rank {target}")

    @contextlib.contextmanager
    def synchronised_epoch(self, program: Hashable, schedule: Any, name: str) -> Iterator[None]:
        """Puts barriers around an epoch, or its part between two pauses. Processes join at the first.

        Args:
          program: the compiled steps. Their earlier durations set the timeouts.
          schedule: a pytree of local arrays that determines who communicates with whom.
          name: the epoch's name in messages.

        Raises:
          DisagreementError: the processes' schedules differ.
        """
        yield

    def workers(self, num_workers: int, processes: Sequence[int] | None = None) -> list[int]:
        """Returns the workers of some processes; by default, of all that have not been lost."""
        counts = self.division or [num_workers // self.num_processes] * self.num_processes
        if processes is None:
            processes = self.ids
        workers: list[int] = []
        for process in processes:
            first = sum(counts[:process])
            workers.extend(range(first, first + counts[process]))
        return workers

    def local_workers(self, num_workers: int) -> list[int]:
        """Returns the workers of this process."""
        return self.workers(num_workers, [self.ids[self.rank]])

    def worker_counts(self, num_present: int) -> list[int]:
        """Returns how many of the present workers each process has, by rank."""
        if self.division:
            return [self.division[process] for process in self.hosts]
        return [num_present // self.size] * self.size

    def sort_devices(self, devices: Sequence[Any]) -> list[Any]:
        """Sorts devices by --process-id, so that a placement gives each process its own workers.

        JAX orders them by `process_index`, which is not that ID everywhere: on a TPU pod it comes from
        the position in the slice, but not for the CPU devices of the same hosts.
        """
        return list(devices)

    def set_interruptible(self, resume_hint: str, on_stop: Callable[[], object]) -> None:
        """Declares that signals now save the run.

        Args:
          resume_hint: ends the message if a lost peer stops the run.
          on_stop: called in another thread when the run must be saved, so that this process can leave.
        """


SINGLE_PROCESS = ProcessGroup()


_POLL_SECONDS = 1.5  # between two polls
_FIRST_POLL_SECONDS = 0.1  # The first polls come sooner, so that speeds are known early.
_HALF_LIFE = 15.0  # seconds after which a measurement counts about half


class PauseRequest(enum.IntEnum):
    """A process's request to pause within an epoch."""

    NONE = 0
    CHECKPOINT = 1  # takes effect if all processes request it
    STOP = 2  # takes effect if any process requests it

    @classmethod
    def agreed(cls, requests: Sequence[PauseRequest]) -> PauseRequest:
        """Returns the pause that all processes make, given the request of each."""
        return cls.STOP if cls.STOP in requests else min(requests, default=cls.NONE)


class Timing(NamedTuple):
    """What a process has done since its last vote."""

    seconds: float
    steps: float  # the run's steps
    busy_seconds: float  # without waiting for others
    busy_steps: float  # the steps that the process took in its busy seconds


class Polls:
    """The polls of one process.

    Attributes:
      next: the run's count of steps at which `poll` must next be called.
      timings: a decaying sum of each process's timings, equal in all processes; empty before the first
        votes.
      seconds: the time that the votes have covered.
    """

    def __init__(self, processes: ProcessGroup, pause_request: Callable[[], PauseRequest]):
        self._processes = processes
        self._pause_request = pause_request
        self.next = math.inf
        self.timings: list[Timing] = []
        self.seconds = 0.0
        self._collect_votes: Callable[[], list[list[float]]] | None = None
        self.begin(0)

    def begin(self, step: int, busy_seconds: float = 0.0) -> None:
        """Starts a measurement after `step` steps, and chooses the step of the next poll.

        `busy_seconds` is earlier time that no vote has covered yet.
        """
        self._since = awake_clock.seconds() - busy_seconds
        self._step = step
        self._waited = 0.0
        self._busy_steps = 0
        if self._processes.size > 1:
            # Until timings arrive, a step counts as infinitely long, so the next poll is one step away.
            step_seconds = max(
                (timing.seconds / timing.steps for timing in self.timings), default=math.inf
            )
            poll_seconds = min(_FIRST_POLL_SECONDS + self.seconds / 2, _POLL_SECONDS)
            for timing in self.timings:  # Even the slowest process takes a step between two polls.
                poll_seconds = max(poll_seconds, timing.busy_seconds / max(timing.busy_steps, 1))
            self.next = step + max(round(poll_seconds / step_seconds), 1)

    def count(self, steps: int) -> None:
        """Notes steps that this process has taken without waiting."""
        self._busy_steps += steps

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Notes time in which this process depends on others."""
        start_time = awake_clock.seconds()
        yield
        self._waited += awake_clock.seconds() - start_time

    def poll(self, step: int) -> PauseRequest:
        """Returns the pause that all processes make after `step` steps.

        A single process follows its own request at once. Several processes follow the votes of the
        previous poll and vote again, but only at the step `next`; before it, they do not pause.
        """
        if self._processes.size == 1:
            return self._pause_request()
        if step < self.next:
            return PauseRequest.NONE
        with self.waiting():
            requests = self.read()
        self.vote(step)
        return PauseRequest.agreed(requests)

    def vote(self, step: int) -> None:
        """Posts this process's vote, unless it has done so at this step."""
        if step > self._step:
            seconds = awake_clock.seconds() - self._since
            timing = Timing(seconds, step - self._step, seconds - self._waited, self._busy_steps)
            self.read()
            self._collect_votes = self._processes.post(
                [int(self._pause_request()), *timing], f"step {step}"
            )
            self.begin(step)

    def read(self) -> Sequence[PauseRequest]:
        """Waits for the votes of the open poll, and adds their timings to `timings`.

        Returns:
          The request of each process; empty if no poll is open.
        """
        collect = self._collect_votes
        self._collect_votes = None
        if collect is None:
            return []
        votes = np.array(collect(), float)  # a row for each process: its request, then its `Timing`
        requests = votes[:, 0]
        timings = votes[:, 1:]
        seconds = float(timings[:, 0].max())  # the largest `Timing.seconds`
        if self.timings:
            # The decay is a rational function, since `exp` may round differently on another machine.
            decay = _HALF_LIFE / (_HALF_LIFE + seconds)
            timings = decay * np.array(self.timings) + timings
        self.timings = [Timing(*row) for row in timings.tolist()]
        self.seconds += seconds
        return [PauseRequest(int(request)) for request in requests]
