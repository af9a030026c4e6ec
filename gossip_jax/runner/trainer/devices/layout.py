"""Chooses a run's devices, places its workers on them, and finds those of this process.

If a worker has several devices, its parameters, optimizer state, frozen weights and batch are sharded
over them (FSDP). XLA inserts the all-gathers and reductions. Each device exchanges only its own shard.

A *row* is one entry along the leading axis of a stacked array. In this module, a *shard* is a device's
part of an array.
"""

import collections
import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.util.flag_names import flag


def devices_by_rank(processes: ProcessGroup, platform: str | None = None) -> list[list[Any]]:
    """Returns the devices of each process."""
    devices = processes.sort_devices(jax.devices(platform))
    by_process = itertools.groupby(devices, lambda device: device.process_index)
    return [list(local_devices) for _, local_devices in by_process]


def choose_devices(by_rank: Sequence[Sequence[Any]], counts: Sequence[int]) -> list[Any]:
    """Returns as many devices as possible, such that all of them hold equally many workers.

    Args:
      by_rank: the devices of each process.
      counts: the number of workers of each process.

    Raises:
      ValueError: a process has too few devices for that.
    """
    processes = list(zip(by_rank, counts, strict=True))
    common_divisor = math.gcd(*counts)
    for workers_per_device in range(1, common_divisor + 1):
        if common_divisor % workers_per_device:
            continue
        if all(count <= workers_per_device * len(devices) for devices, count in processes):
            chosen = []
            for devices, count in processes:
                chosen.extend(devices[: count // workers_per_device])
            return chosen
    worker_counts = ", ".join(str(count) for count in counts)
    device_counts = ", ".join(str(len(devices)) for devices in by_rank)
    raise ValueError(
        "all devices must hold equally many workers, but the processes have "
        f"{worker_counts} workers on {device_counts} devices: give other {flag('workers_per_process')}"
    )


def describe(placement: gj.Placement, processes: ProcessGroup = SINGLE_PROCESS) -> str:
    """Returns a line such as "devices: 4 x NVIDIA L4; 8 workers, 2 on each device"."""
    devices = jax.devices()
    num_device_sets = len(placement.devices)  # it lists only the first device of a sharded worker
    num_used = num_device_sets if placement.mesh is None else placement.mesh.size
    workers = f"{placement.num_workers} worker{'s' if placement.num_workers > 1 else ''}"
    if num_used == 1:
        workers += " on it" if len(devices) == 1 else " on one device"
    elif num_used == num_device_sets:
        workers += f", {placement.workers_per_device} on each device"
    else:
        workers += f", each sharded over {num_used // num_device_sets} devices"
    line = f"devices: {name_devices(devices, processes)}; {workers}"
    counts = processes.worker_counts(placement.num_workers)
    if len(set(counts)) > 1:
        line += f" ({' + '.join(str(count) for count in counts)} by process)"
    if num_used < len(devices) and devices[0].platform != "cpu":  # CPU devices share the same cores
        line += f"; {len(devices) - num_used} idle (see {flag('workers', 'auto')})"
    return line


def name_devices(devices: Sequence[Any], processes: ProcessGroup) -> str:
    """Returns the number of devices of each kind, and of their processes if there are several."""
    kinds = collections.Counter(
        processes.device_kinds[device.id] if processes.device_kinds else device.device_kind
        for device in devices
    )
    num_processes = len({device.process_index for device in devices})
    named = " and ".join(f"{count} x {kind}" for kind, count in kinds.items())
    return named if num_processes == 1 else f"{named} in {num_processes} processes"


def placement_of_process(placement: gj.Placement) -> gj.Placement:
    """Returns the placement of this process's workers alone."""
    if placement.mesh is None or not placement.has_several_processes:
        return placement
    mesh = placement.mesh
    is_local = [device.process_index == device.client.process_index() for device in placement.devices]
    devices = tuple(itertools.compress(placement.devices, is_local))
    return dataclasses.replace(
        placement,
        num_workers=len(devices) * placement.workers_per_device,
        devices=devices,
        mesh=Mesh(mesh.devices[is_local], mesh.axis_names, axis_types=mesh.axis_types),
    )


def view(tree: Any, source: gj.Placement, target: gj.Placement, is_stacked: bool = True) -> Any:
    """Returns this process's shards of placed arrays as arrays of another placement, without a copy.

    One placement is the `placement_of_process` of the other. Stacked arrays then have the rows of the
    target's workers, and shared ones keep their shape.
    """
    mesh = target.mesh
    if mesh is None or source is target:
        return tree

    def moved(leaf: jax.Array) -> jax.Array:
        assert isinstance(leaf.sharding, NamedSharding)
        spec = leaf.sharding.spec
        shape = leaf.shape
        if is_stacked:
            shape = len(leaf) * target.num_workers // source.num_workers, *shape[1:]
            # The mesh axis is named again, since JAX may drop it from a spec if it has only one device.
            spec = PartitionSpec(target.mesh_axis, *spec[1:])
            if not leaf.size:  # JAX replicates empty results
                return target.scatter(np.empty(shape, leaf.dtype))
        shards = [shard.data for shard in leaf.addressable_shards]
        return jax.make_array_from_single_device_arrays(shape, NamedSharding(mesh, spec), shards)

    return jax.tree.map(moved, tree)


def of_devices(placement: gj.Placement) -> gj.Placement:
    """Returns the placement with a single worker on each of the same devices."""
    return dataclasses.replace(placement, num_workers=len(placement.devices))


def as_row(tree: PyTree) -> PyTree:
    """Adds a leading axis of length 1 to each array."""
    return jax.tree.map(lambda leaf: leaf[None], tree)


def first_row(stacked: PyTree) -> PyTree:
    """Returns the first row of each array. Inverts `as_row`."""
    return jax.tree.map(lambda leaf: leaf[0], stacked)


def for_each_worker(rows: np.ndarray, num_workers: int) -> np.ndarray:
    """Returns a row for each worker, also if the workers of a device share one. It may be a view."""
    if len(rows) == num_workers:
        return rows
    if len(rows) == 1:
        return np.broadcast_to(rows, (num_workers, *rows.shape[1:]))
    return np.repeat(rows, num_workers // len(rows), axis=0)


def over_devices(
    placement: gj.Placement,
    function: Callable[..., PyTree],
    in_axes: Sequence[int | None],
    donate_argnums: int | None = None,
) -> Mapped:
    """Compiles a function that runs once on each device, whereas `Placement.map` runs per worker.

    Args:
      placement: where the workers are.
      function: gets all of its device's rows of the stacked arguments, and returns rows.
      in_axes: for each argument, 0 if it is stacked, and None if all devices share it.
      donate_argnums: the argument whose buffers may be reused for the results.
    """
    mesh = placement.mesh
    if mesh is None:
        return jax.jit(function, donate_argnums=donate_argnums)
    rows = PartitionSpec(placement.mesh_axis)
    sharded = jax.shard_map(
        function,
        mesh=mesh,
        axis_names={placement.mesh_axis},
        in_specs=tuple(PartitionSpec() if in_axis is None else rows for in_axis in in_axes),
        out_specs=rows,
        check_vma=False,
    )

    def on_mesh(*arguments: PyTree) -> PyTree:
        with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):  # overrides jax.set_mesh
            return sharded(*arguments)

    # Without `out_shardings`, JAX would replicate empty results.
    return jax.jit(on_mesh, donate_argnums=donate_argnums, out_shardings=NamedSharding(mesh, rows))


def placement_for_exchanges(placement: gj.Placement, processes: ProcessGroup) -> gj.Placement:
    """Returns where exchanges can run during the steps: on the fewest CPU devices of each process.

    An accelerator runs its programs in order, and so do several CPU devices, so an exchange on the
    devices of the steps would not overlap with them. The result is `placement` itself if there is only
    one process, or if a process has too few CPU devices.
    """
    if processes.size == 1:
        return placement
    counts = processes.worker_counts(placement.num_workers)
    cpus = devices_by_rank(processes, "cpu")
    device_counts = [count // math.gcd(*counts) for count in counts]
    devices = []
    for local_cpus, count in zip(cpus, device_counts, strict=True):
        devices.extend(local_cpus[:count])
    if len(devices) < sum(device_counts):
        return placement
    cpu_placement = gj.place(placement.num_workers, devices=devices)
    return placement if cpu_placement.mesh == placement.mesh else cpu_placement


def move(tree: PyTree, source: gj.Placement, target: gj.Placement, copies: bool = False) -> PyTree:
    """Moves this process's rows to other devices through the host.

    The old arrays are deleted, unless `copies` is true. If `source is target`, they are returned.
    """
    if source is target:
        return tree
    local_source = placement_of_process(source)
    local_target = placement_of_process(target)

    def moved(leaf: jax.Array) -> jax.Array:
        rows = np.array(local_source.gather(view(leaf, source, local_source)))
        if not copies:
            leaf.delete()
        return view(local_target.scatter(rows), local_target, target)

    return jax.tree.map(moved, tree)


def release(tree: PyTree) -> None:
    """Frees the memory of arrays, even if references to them remain."""
    for leaf in jax.tree.leaves(tree):
        leaf.delete()


FSDP_AXIS = "fsdp"


class ShardedPlacement(gj.Placement):
    """A placement on a mesh [workers, fsdp] that shards every matrix along its largest axis."""

    mesh: Mesh  # pyright: ignore[reportIncompatibleVariableOverride, reportGeneralTypeIssues]

    def map(
        self,
        function: Callable[..., Any],
        in_axes: int | Sequence[int | None] | None = 0,
        donate_argnums: int | Sequence[int] = (),
    ) -> Mapped:
        """Maps a function over the workers, and shards its results as `scatter` does."""

        def constrained(leaf: Any) -> Array:
            return jax.lax.with_sharding_constraint(leaf, self._spec(np.shape(leaf)))

        return super().map(
            lambda *arguments: jax.tree.map(constrained, function(*arguments)), in_axes, donate_argnums
        )

    def scatter(self, tree: Any) -> Any:
        """Shards each worker's row of stacked values over that worker's devices."""

        def put(leaf: Any) -> Array:
            return self._put(leaf, PartitionSpec(self.mesh_axis, *self._spec(np.shape(leaf)[1:])))

        return jax.tree.map(put, tree)

    def shard(self, tree: Any) -> Any:
        """Gives every worker the same values, sharded over its devices."""
        return jax.tree.map(lambda leaf: self._put(leaf, self._spec(np.shape(leaf))), tree)

    def share(self, tree: Any) -> Any:
        """Gives every worker the same values. Results of `shard` stay sharded."""

        def put(leaf: Any) -> Any:
            sharding = NamedSharding(self.mesh, self._spec(np.shape(leaf)))
            is_sharded = getattr(leaf, "sharding", None) == sharding
            return leaf if is_sharded else gj.Placement.share(self, leaf)

        return jax.tree.map(put, tree)

    def gather(self, tree: Any) -> Any:
        """Returns the values of all workers on the host, with their shards joined."""
        # Gathering relies on `share` to replicate an array, which only the base class's always does.
        return gj.Placement(**vars(self)).gather(tree)

    def local_view(self, tree: Any) -> Any:
        """Returns results of `shard` on the devices of this process's first worker, without a copy."""
        worker_devices = next(
            devices for devices in self.mesh.devices if devices[0].process_index == jax.process_index()
        )
        mesh = Mesh(worker_devices, (FSDP_AXIS,), axis_types=(AxisType.Auto,))

        def view(leaf: Array) -> Array:
            shards = {shard.device: shard.data for shard in leaf.addressable_shards}
            sharding = NamedSharding(mesh, self._spec(leaf.shape))
            local_shards = [shards[device] for device in worker_devices]
            return jax.make_array_from_single_device_arrays(leaf.shape, sharding, local_shards)

        return jax.tree.map(view, tree)

    def _spec(self, shape: Sequence[int]) -> PartitionSpec:
        """Shards the largest divisible axis. Vectors, and arrays without one, are replicated."""
        divisible = [axis for axis, size in enumerate(shape) if size % self.mesh.shape[FSDP_AXIS] == 0]
        if len(shape) < 2 or not divisible:
            return PartitionSpec()
        largest_axis = max(divisible, key=lambda axis: shape[axis])
        unsharded = [None] * largest_axis
        return PartitionSpec(*unsharded, FSDP_AXIS)


def place_sharded(
    num_workers: int, devices_per_worker: int, processes: ProcessGroup = SINGLE_PROCESS
) -> ShardedPlacement:
    """Gives each worker devices of one process; raises ValueError if there are too few."""
    counts = processes.worker_counts(num_workers)
    devices = []
    # `process` is an ID. Without a coordinator, `hosts` is empty, and the only process is 0.
    for process, local, count in zip(
        processes.hosts or [0], devices_by_rank(processes), counts, strict=True
    ):
        needed = count * devices_per_worker
        if len(local) < needed:
            remedy = f"; set JAX_NUM_CPU_DEVICES={needed} there" if local[0].platform == "cpu" else ""
            raise ValueError(
                f"{flag('devices_per_worker', devices_per_worker)} needs {needed} devices in process "
                f"{process}, which has {len(local)}{remedy}"
            )
        devices += local[:needed]
    grid = np.array(devices).reshape(num_workers, devices_per_worker)
    mesh = Mesh(grid, ("workers", FSDP_AXIS), axis_types=(AxisType.Auto,) * 2)
    return ShardedPlacement(**vars(gj.place(num_workers, mesh=mesh)))


def for_all_workers(placement: gj.Placement, tree: Any) -> Any:
    """Places one replica's worth of values for every worker, sharded if the placement allows it."""
    return placement.shard(tree) if isinstance(placement, ShardedPlacement) else placement.share(tree)


def on_local_worker(placement: gj.Placement, tree: Any) -> Any:
    """Returns values on the device or devices of this process's first worker."""
    placed = for_all_workers(placement, tree)
    if isinstance(placement, ShardedPlacement):
        return placement.local_view(placed)
    return jax.tree.map(lambda leaf: leaf.addressable_data(0), placed)


def data_parallel(placement: gj.Placement, learner: Learner) -> Learner:
    """Returns the same task with a step's batch divided among a worker's devices, if it has several."""

    def divided(params: PyTree, state: PyTree, batch: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        batch = jax.lax.with_sharding_constraint(batch, PartitionSpec(FSDP_AXIS))
        return learner.gradient(params, state, batch, key)

    if isinstance(placement, ShardedPlacement):
        return learner._replace(backward=divided)
    return learner
