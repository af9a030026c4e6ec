"""The process group of several processes, whose barriers the coordinator runs.

A *generation* is the set of trainers that form one `jax.distributed` system. A process has the same
*ID* for the whole run. Its *rank* is its position among the members of the current generation, and may
differ from its `jax.process_index`.
"""

import contextlib
import functools
import hashlib
import time
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, override

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax.cluster.heartbeat import HeartbeatClient
from gossip_jax.cluster.messages import Start, Timeout
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.trainer.devices.process_group import DisagreementError, ProcessGroup
from gossip_jax.runner.util import packing
from gossip_jax.runner.util.snapshots import SnapshotStore

_AXIS = "processes"
_MESSAGE_BYTES = 2**23  # bounds the memory of a transfer on the devices
_EPOCH_TIMEOUT_FACTOR = 10  # an epoch may take this multiple of the longest epoch so far
_BARRIER_TIMEOUT_FACTOR = 3  # a process may be late for a barrier by this multiple of --peer-timeout
_MAX_LOCK_TIMEOUT = 120.0  # seconds; a network file system may keep a dead machine's lock for 90


class DistributedGroup(ProcessGroup):
    """The trainers of one generation. Their barriers go through the coordinator, not through JAX.

    Each barrier is a call of `client.post(name, value, timeout, next_timeout)`. The first timeout
    limits the wait for the others at this barrier, and the second the time until all pass the next.
    """

    def __init__(
        self, start: Start, options: ProcessOptions, client: HeartbeatClient, snapshots: SnapshotStore
    ):
        self._start = start
        self._options = options
        self._client = client
        self._progress_timeout = Timeout(options.progress_timeout, "--progress-timeout")
        self._longest_epochs: dict[Hashable, float] = {}  # in seconds, by program
        self._longest_epoch = 0.0  # of the current program; 0 before its first epoch has ended
        self._rank_by_jax_index: dict[int, int] = {}
        self.num_processes = options.num_processes or 1
        self.size = len(start.processes)
        self.rank = start.processes.index(options.process_id or 0)
        self.hosts = dict(zip(start.processes, start.hosts, strict=True))
        self.has_restarted = start.generation > 1
        self.has_trained = start.has_trained
        self.ids = start.processes
        self.snapshots = snapshots
        self.has_snapshots = len(start.joining) < self.size
        self.is_branch = start.is_branch
        self.newcomers = start.joining if self.has_trained and self.has_snapshots else ()
        if self.has_restarted:
            # This process must stop waiting for the run's lock before the others stop waiting for it.
            self.lock_timeout = min(_MAX_LOCK_TIMEOUT, options.join_timeout / 2)

    def exchange_jax_indices(self) -> None:
        """Learns each process's `jax.process_index` and devices, once JAX is up. This is a barrier."""
        local_devices = [[device.id, device.device_kind] for device in jax.local_devices()]
        gathered = self.all_gather([jax.process_index(), local_devices], "the start")
        indices, devices_by_rank = zip(*gathered, strict=True)
        self.device_kinds = {number: kind for devices in devices_by_rank for number, kind in devices}
        self._rank_by_jax_index = {index: rank for rank, index in enumerate(indices)}

    @property
    @override
    def seconds_waited(self) -> float:
        return self._client.seconds_waited

    @override
    def all_gather(self, value: Any, name: str) -> list[Any]:
        wait = self._client.post(name, value, self._barrier_timeout(), self._progress_timeout)
        return wait()

    @override
    def barrier(self, name: str, value: Any = None) -> list[Any]:
        wait = self._client.post(name, value, self._progress_timeout, self._progress_timeout)
        return wait()

    @override
    def post(self, value: Any, name: str) -> Callable[[], list[Any]]:
        return self._client.post(name, value, self._epoch_timeout(), self._epoch_timeout())

    @override
    def send(
        self, arrays: Mapping[str, np.ndarray] | None, source: int, target: int
    ) -> tuple[dict[str, np.ndarray] | None, int]:
        name = f"a transfer to process {self.ids[target]}"
        outgoing = arrays or {}
        layout = self.gather(packing.layout(outgoing), packing.Layout, name)[source]
        num_bytes = packing.size(layout)
        devices = self.sort_devices([jax.local_devices(index)[0] for index in range(self.size)])
        received = _send_bytes(
            outgoing if self.rank == source else {}, num_bytes, devices, source, target
        )
        self.barrier(f"the end of {name}")
        if received is None:
            return None, num_bytes
        return packing.split(received, layout), num_bytes

    @override
    @contextlib.contextmanager
    def synchronised_epoch(self, program: Hashable, schedule: Any, name: str) -> Iterator[None]:
        self._longest_epoch = self._longest_epochs.get(program, 0.0)
        content = b"".join(np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(schedule))
        digest = hashlib.sha256(content).hexdigest()
        wait = self._client.post(
            name, digest, self._barrier_timeout(), self._epoch_timeout(), is_epoch_start=True
        )
        digests = wait()
        disagreeing = [
            process_name
            for process_name, process_digest in zip(self._start.names, digests, strict=True)
            if process_digest != digests[0]
        ]
        if disagreeing:
            raise DisagreementError(
                f"{', '.join(disagreeing)} drew different rounds than process {self.ids[0]} for {name}"
            )
        began = time.monotonic()
        yield
        self._longest_epoch = max(self._longest_epoch, time.monotonic() - began)
        self._longest_epochs[program] = self._longest_epoch
        wait = self._client.post(
            f"the end of {name}", None, self._epoch_timeout(), self._progress_timeout
        )
        wait()

    @override
    def sort_devices(self, devices: Sequence[Any]) -> list[Any]:
        if devices[0].client is not jax.devices()[0].client:
            # These are CPUs beside accelerators, whose process index is the rank already.
            return sorted(devices, key=lambda device: device.process_index)
        return sorted(devices, key=lambda device: self._rank_by_jax_index[device.process_index])

    @override
    def set_interruptible(self, resume_hint: str, on_stop: Callable[[], object]) -> None:
        self._client.set_interruptible(resume_hint, on_stop)

    def _barrier_timeout(self) -> Timeout:
        """Returns how long the other processes may take to reach a barrier after the first."""
        options = self._options
        if self._longest_epoch:
            return Timeout(_BARRIER_TIMEOUT_FACTOR * options.peer_timeout, "--peer-timeout")
        # At first, some processes read and compile for longer than others.
        return Timeout(max(options.join_timeout, options.peer_timeout), "--join-timeout")

    def _epoch_timeout(self) -> Timeout:
        """Returns how long an epoch may take."""
        options = self._options
        if not self._longest_epoch:
            return self._progress_timeout
        seconds = max(
            options.join_timeout, options.peer_timeout, _EPOCH_TIMEOUT_FACTOR * self._longest_epoch
        )
        return Timeout(seconds, "--join-timeout")


def _send_bytes(
    arrays: Mapping[str, np.ndarray], num_bytes: int, devices: Sequence[Any], source: int, target: int
) -> np.ndarray | None:
    """Sends arrays from the process of rank `source` to the process of rank `target`.

    All processes must call this function. `devices` holds one device of each, by rank, and `arrays` is
    empty except at the source. JAX's `multihost_utils` is not used, because it fails if the processes
    have different numbers of devices.

    Returns:
      At the target, the arrays' bytes as uint8 [num_bytes]. In the other processes, None.
    """
    is_target = devices[target].process_index == jax.process_index()
    received = np.empty(num_bytes if is_target else 0, np.uint8)
    spec = PartitionSpec(_AXIS)
    mesh = Mesh(np.array(devices), (_AXIS,), axis_types=(AxisType.Auto,))
    permute = functools.partial(jax.lax.ppermute, axis_name=_AXIS, perm=[(source, target)])
    move = jax.jit(jax.shard_map(permute, mesh=mesh, in_specs=spec, out_specs=spec))
    pieces = packing.pieces(arrays, _MESSAGE_BYTES)
    for start in range(0, num_bytes, _MESSAGE_BYTES):
        stop = min(start + _MESSAGE_BYTES, num_bytes)
        # Each process supplies its own row of `rows`, and only the source's row is sent.
        piece = next(pieces) if arrays else np.zeros(stop - start, np.uint8)
        rows = jax.make_array_from_callback(
            (len(devices), len(piece)), NamedSharding(mesh, spec), lambda _, piece=piece: piece[None]
        )
        moved = np.asarray(move(rows).addressable_data(0))
        if is_target:
            received[start:stop] = moved[0]
    return received if is_target else None
