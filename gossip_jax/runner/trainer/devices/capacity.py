"""Refuses a run that cannot fit in memory: first by its shapes, then by the compiler's figure."""

import contextlib
import math
import os
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
from jaxtyping import PyTree
from rich.filesize import decimal

import gossip_jax as gj
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util import memory, xla
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.flag_names import flag

_FRACTION_VARIABLES = ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION")
_LARGEST_FRACTION = 0.95  # the driver and NCCL need the rest


class Memory(NamedTuple):
    """The bytes that training needs on one device."""

    held: int  # weights, optimizer state and data
    temporary: int  # activations and gradients


class Host(NamedTuple):
    """A process's host memory, and what it held on its accelerators before the run."""

    needed: int = 0  # bytes in addition to what its devices hold, even if these are CPUs
    share: float = math.inf  # its part of the memory limits that it has in common with other processes
    earlier_bytes: int = 0  # the most bytes that arrays from before the run take on one of its devices

    @property
    def available(self) -> float:
        """The bytes that the process may use."""
        return min(memory.host_limit(), self.share)


class Evaluation(NamedTuple):
    """What scoring needs on one device, beside `Memory.held`."""

    models: int  # bytes of the mean replica, and of the copy that is scored
    activations: int  # bytes, for one batch
    examples: int  # in that batch


class Exchange(NamedTuple):
    """The bytes that separately run exchanges add to a device's `Memory`, and to the host's."""

    held: int  # the protocol's state, and the correction that an exchange computes
    running: int = 0  # the temporary memory of an exchange
    on_host: int = 0  # the memory of an exchange that runs on CPUs while the steps use an accelerator

    def added_to(self, steps: Memory, overlaps: bool) -> Memory:
        """Returns what a device needs for the steps and the exchanges together."""
        # With --overlap, the last exchange works on a copy of the held arrays. It runs after the steps,
        # so that copy and their temporary memory are not needed at once.
        final_copy_bytes = self.held if overlaps else 0
        return Memory(steps.held + self.held, max(steps.temporary, final_copy_bytes) + self.running)


UNSHARED = Host()
"""The host of a process that has its machine's memory to itself, and needs no copies there."""


def host_share(processes: ProcessGroup, num_workers: int) -> float:
    """Returns the bytes of its machine's memory that this process may use. All processes must call it.

    Each limit is divided among the processes under it, in proportion to their workers, and the smallest
    part counts. A single process gets infinity.
    """
    if processes.size == 1:
        return math.inf
    limits = {"": memory.physical()} | memory.cgroup_limits()  # bytes, by the name of the cgroup
    address = processes.hosts[processes.ids[processes.rank]]
    counts = processes.worker_counts(num_workers)
    # Processes have a limit in common if its machine and its name agree. A checksum stands for both.
    limit_by_key = {
        zlib.crc32(ascii((address, name)).encode()): limit for name, limit in limits.items()
    }
    keys_by_rank = processes.barrier("the limits of memory", list(limit_by_key))
    shares = []
    for key, limit in limit_by_key.items():
        workers_under_limit = sum(
            count for keys, count in zip(keys_by_rank, counts, strict=True) if key in keys
        )
        shares.append(limit * counts[processes.rank] / workers_under_limit)
    return min(shares)


def states_on_host(config: Resolved, processes: ProcessGroup) -> int:
    """Returns how many workers' states this process copies to the host.

    The copies serve checkpoints, and the snapshot in memory from which a run recovers a lost process.
    """
    if processes.snapshots is None and config.output.checkpoint_every == 0:
        return 0
    if processes.is_first and config.output.checkpoints == "gathered":
        return config.training.workers
    return processes.worker_counts(config.training.workers)[processes.rank]


@contextlib.contextmanager
def with_task_remedy(task: str | None, frozen: PyTree) -> Iterator[None]:
    """Adds the task's own advice on saving memory to a refusal."""
    try:
        yield
    except DoesNotFitError as error:
        remedy = registry.memory_remedy(task, frozen)
        if remedy:
            raise DoesNotFitError(f"{error}; or use {remedy}") from error
        raise


def require_fit(
    state: WorkerState, placement: gj.Placement, frozen: PyTree = None, host: Host = UNSHARED
) -> None:
    """Raises ValueError if states, gradients and frozen parameters alone exceed the available memory.

    This needs no compilation, and comes before anything is allocated.

    Args:
      state: shapes of the state of all workers.
      placement: where they run.
      frozen: the frozen parameters, of which the workers of a device share one copy.
      host: this process's host memory.
    """
    total_bytes = (
        num_bytes(state) + num_bytes(state.params) + len(placement.devices) * num_bytes(frozen)
    )
    _require_room("parameters, gradients and optimizer state", total_bytes, placement, host)


def require_frozen_fit(frozen: PyTree, placement: gj.Placement, host: Host = UNSHARED) -> None:
    """Raises ValueError if frozen parameters, which are still on the host, do not fit the devices."""
    # Some leaves may be Python numbers, which have no `nbytes`.
    frozen_bytes = sum(getattr(leaf, "nbytes", 0) for leaf in jax.tree.leaves(frozen))
    host = host._replace(earlier_bytes=in_use(placement, frozen))
    _require_room("the frozen parameters", len(placement.devices) * frozen_bytes, placement, host)


def _require_room(what: str, size: int, placement: gj.Placement, host: Host = UNSHARED) -> None:
    """Raises DoesNotFitError unless `size` bytes fit, when divided evenly among all devices."""
    sharing_devices, copy_bytes, available = _room(placement, host)
    needed = size // _num_devices(placement) * sharing_devices + copy_bytes
    if needed > available:
        copy = f", of which {decimal(copy_bytes)} for the copy that is saved" if copy_bytes else ""
        raise DoesNotFitError(
            f"out of memory: {what} need {decimal(needed)}{copy}, and {decimal(int(available))} are "
            f"available{_where(placement, host)}; use {_smaller_state(placement)}"
        )


def _room(placement: gj.Placement, host: Host) -> tuple[int, int, float]:
    """Returns how many devices share a memory, the bytes of saved copies in it, and its size.

    CPUs share the host's memory, which also holds the copies of the state (`Host.needed`). An
    accelerator has a memory to itself, whose size is given without the process's other arrays.

    Raises:
      ValueError: the devices are accelerators, and the host's memory is too small.
    """
    sharing_devices, available = memory_of(placement)
    if placement.devices[0].platform == "cpu":
        return sharing_devices, host.needed, host.available
    if host.needed > host.available:
        raise DoesNotFitError(
            f"out of memory: copies of the workers' state need {decimal(host.needed)} on the host, and "
            f"{decimal(int(host.available))} are available{_on_host(host)}; use a smaller model, or "
            f"fewer workers on this machine, such as with {flag('devices_per_worker')}"
        )
    return sharing_devices, 0, max(available - host.earlier_bytes, 0)


def free(placement: gj.Placement, host: Host, used: float) -> float:
    """Returns the bytes that a device has left beside `used` ones; infinity if it reports no limit."""
    sharing_devices, copy_bytes, available = _room(placement, host)
    return (available - copy_bytes) / sharing_devices - used


def _where(placement: gj.Placement, host: Host) -> str:
    """Returns the words that say in a message which memory is meant."""
    if placement.devices[0].platform == "cpu":
        return _on_host(host)
    if host.earlier_bytes > 0.01 * memory_of(placement)[1]:  # more than 1% of the device's memory
        return f" on a device, beside {decimal(host.earlier_bytes)} of this process's other arrays"
    return " on a device"


def _on_host(host: Host) -> str:
    """Says why a process has less memory than its machine."""
    text = ""
    if host.share < memory.host_limit():
        text += " to this one of the machine's processes"
    if memory.host_limit() < memory.physical():
        text += (
            " under the job's limit (raise SLURM's --mem, the container's limit, or systemd's "
            "MemoryMax and MemoryHigh)"
        )
    return text


def require_steps_fit(
    needed: Memory, state: WorkerState, placement: gj.Placement, config: Resolved, host: Host = UNSHARED
) -> None:
    """Raises ValueError, naming the flag to change, if the compiler's figure exceeds the memory.

    Args:
      needed: that figure, for programs that have not run yet.
      state: the state of all workers that they take, or its shapes.
      placement: where they run.
      config: the settings that they were compiled with.
      host: this process's host memory.
    """
    sharing_devices, copy_bytes, available = _room(placement, host)
    held = sharing_devices * needed.held + copy_bytes
    temporary = sharing_devices * needed.temporary
    if held + temporary <= available:
        return
    settings = config.training
    # Micro-batches shrink the activations, but not the gradients, their sum or an exchange's buffers.
    # Each of those three counts as a copy of the parameters. `activations` are those of a whole batch.
    fixed = 3 * sharing_devices * num_bytes(state.params) / _num_devices(placement)
    activations = max(temporary - fixed, 0) * settings.accumulate
    examples = settings.local_batch // settings.devices_per_worker
    sufficient = [
        count
        for count in _larger_accumulations(config)
        if held + fixed + activations / count <= available
    ]
    if sufficient:
        remedy = f"use {flag('accumulate', sufficient[0])}, which keeps the batch size"
    else:
        smaller_state = _smaller_state(placement)
        if config.communication.overlap:
            smaller_state = f"{flag('overlap', 0)}, {smaller_state}"
        remedy = f"use {smaller_state}"
        can_shrink_activations = examples > settings.accumulate and activations > 0
        if can_shrink_activations:
            remedy = f"{flag('accumulate', examples)} is not enough: also {remedy}"
    raise DoesNotFitError(
        f"out of memory: training needs {decimal(held + temporary)}, of which {decimal(temporary)} for "
        f"activations and gradients, and {decimal(int(available))} are available"
        f"{_where(placement, host)}; {remedy}"
    )


def require_evaluation_fit(
    held: int, needed: Evaluation, placement: gj.Placement, config: Resolved, host: Host = UNSHARED
) -> None:
    """Raises ValueError, naming a remedy, if an evaluation does not fit beside `held` bytes."""
    sharing_devices, copy_bytes, available = _room(placement, host)
    fixed = sharing_devices * (held + needed.models) + copy_bytes
    activations = sharing_devices * needed.activations
    if fixed + activations <= available:
        return
    fitting_examples = int(needed.examples * (available - fixed) / activations) if activations else 0
    if fitting_examples > 0 and config.data.task is not None:
        remedy = f"Task(eval_batch_size={fitting_examples})"
    else:
        remedy = _smaller_state(placement)
    raise DoesNotFitError(
        f"out of memory: evaluation needs {decimal(fixed + activations)}, of which "
        f"{decimal(activations)} for the activations of {needed.examples:,} example(s), and "
        f"{decimal(int(available))} are available{_where(placement, host)}; use {remedy}"
    )


def num_bytes(tree: PyTree) -> int:
    """Returns the size of a pytree of arrays or shapes."""
    return sum(math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def on_device(tree: PyTree) -> int:
    """Returns the bytes of placed arrays, or of their shapes, on each device."""
    return sum(
        math.prod(leaf.sharding.shard_shape(leaf.shape)) * leaf.dtype.itemsize
        for leaf in jax.tree.leaves(tree)
    )


def _num_devices(placement: gj.Placement) -> int:
    """Counts all devices. `Placement.devices` lists only the first device of a sharded worker."""
    return len(placement.devices) if placement.mesh is None else placement.mesh.size


def _local_devices(placement: gj.Placement) -> list[Any]:
    return [device for device in placement.devices if device.process_index == jax.process_index()]


def num_sharing(placement: gj.Placement) -> int:
    """Returns how many of this process's devices share a memory."""
    local = _local_devices(placement)
    if local[0].platform != "cpu":
        return 1
    return _num_devices(placement) * len(local) // len(placement.devices)


def memory_of(placement: gj.Placement) -> tuple[int, float]:
    """Returns how many of this process's devices share a memory, and the bytes of it that may be used.

    Those are infinite if an accelerator reports no limit.
    """
    local = _local_devices(placement)
    if local[0].platform == "cpu":
        return num_sharing(placement), memory.host_limit()
    # An allocator whose pool grows on demand reports a limit of 0.
    limit = min(_statistic(device, "bytes_limit") or math.inf for device in local)
    has_fraction = any(variable in os.environ for variable in _FRACTION_VARIABLES)
    # A GPU keeps a margin, unless the user has chosen how much of it JAX may take.
    if local[0].platform == "gpu" and not has_fraction:
        return 1, limit * _LARGEST_FRACTION
    return 1, limit


def _statistic(device: Any, name: str) -> int:
    """Returns one of a device's memory statistics, or 0 if the device does not report it."""
    statistics = device.memory_stats() or {}
    return statistics.get(name, 0)


def in_use(placement: gj.Placement, frozen: PyTree) -> int:
    """Returns the most bytes that arrays other than `frozen` take on one of this process's devices.

    Call it before a run has made its state.
    """
    bytes_in_use = max(_statistic(device, "bytes_in_use") for device in _local_devices(placement))
    placed = [leaf for leaf in jax.tree.leaves(frozen) if isinstance(leaf, jax.Array)]
    return max(bytes_in_use - on_device(placed), 0)


@contextlib.contextmanager
def refusal_of_compiler(what: str, remedy: str) -> Iterator[None]:
    """Raises DoesNotFitError if compiling runs out of memory: a TPU's compiler gives no figure."""
    try:
        yield
    except jax.errors.JaxRuntimeError as error:
        if not xla.is_out_of_memory(error):
            raise
        reason = str(error).partition("\n")[0]
        raise DoesNotFitError(f"out of memory: {what} does not fit ({reason}); use {remedy}") from error


def smaller_step(config: Resolved, placement: gj.Placement) -> str:
    """Names what would make a step need less memory, if the compiler has not said how much."""
    count = next(_larger_accumulations(config), None)
    remedy = _smaller_state(placement)
    return f"{flag('accumulate', count)} or more, or {remedy}" if count else remedy


def _larger_accumulations(config: Resolved) -> Iterator[int]:
    """Yields the possible values of `--accumulate` above the present one."""
    settings = config.training
    examples = settings.local_batch // settings.devices_per_worker
    return (count for count in range(settings.accumulate + 1, examples + 1) if examples % count == 0)


def _smaller_state(placement: gj.Placement) -> str:
    """Names what would leave less state in one memory."""
    if placement.devices[0].platform == "cpu" and jax.process_count() > 1:
        return (
            f"fewer workers on this machine, a smaller model, or an {flag('optimizer')} with less state"
        )
    if placement.devices[0].platform == "cpu" or placement.workers_per_device > 1:
        return f"a smaller model or fewer {flag('workers')}"
    sharded_over = _num_devices(placement) // len(placement.devices)
    if 2 * sharded_over <= jax.local_device_count():
        return (
            f"a smaller model or {flag('devices_per_worker', 2 * sharded_over)}, with "
            f"{flag('workers', 'auto')}"
        )
    return "a smaller model"
