"""Several devices a worker, with fully sharded data parallelism (FSDP).

A worker's parameters, optimizer state and frozen weights are sharded over its devices, and so is its
batch. XLA inserts the all-gathers and reductions. Each device exchanges only its own shard.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

import gossip_jax as gj
from gossip_jax._training.training import Loss
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.trainer import layout
from gossip_jax.runner.trainer.group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.util.spelling import flag

AXIS = "fsdp"


class ShardedPlacement(gj.Placement):
    """A placement on a mesh [workers, fsdp] that shards every matrix along its largest axis."""

    mesh: Mesh  # pyright: ignore[reportIncompatibleVariableOverride, reportGeneralTypeIssues]

    def map(
        self,
        function: Callable[..., Any],
        in_axes: int | Sequence[int | None] | None = 0,
        donate_argnums: int | Sequence[int] = (),
    ) -> Mapped:
        """As `Placement.map`, with results that are sharded as `scatter` shards them."""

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
        """As `Placement.share`, but results of `shard` stay sharded."""

        def put(leaf: Any) -> Any:
            sharding = NamedSharding(self.mesh, self._spec(np.shape(leaf)))
            is_sharded = getattr(leaf, "sharding", None) == sharding
            return leaf if is_sharded else gj.Placement.share(self, leaf)

        return jax.tree.map(put, tree)

    def gather(self, tree: Any) -> Any:
        """Returns the values of all workers on the host, with their shards joined."""
        return gj.Placement(**vars(self)).gather(tree)

    def local_view(self, tree: Any) -> Any:
        """Returns results of `shard` on the devices of this process's first worker, without a copy."""
        row = next(row for row in self.mesh.devices if row[0].process_index == jax.process_index())
        mesh = Mesh(row, (AXIS,), axis_types=(AxisType.Auto,))

        def view(leaf: Array) -> Array:
            shards: Any = {shard.device: shard.data for shard in leaf.addressable_shards}
            sharding = NamedSharding(mesh, self._spec(leaf.shape))
            return jax.make_array_from_single_device_arrays(
                leaf.shape, sharding, [*map(shards.get, row)]
            )

        return jax.tree.map(view, tree)

    def _spec(self, shape: Sequence[int]) -> PartitionSpec:
        """Vectors, and arrays without a divisible axis, are replicated."""
        divisible = [axis for axis, size in enumerate(shape) if size % self.mesh.shape[AXIS] == 0]
        if len(shape) < 2 or not divisible:
            return PartitionSpec()
        return PartitionSpec(*[None] * max(divisible, key=lambda axis: shape[axis]), AXIS)


def place(
    num_workers: int, devices_per_worker: int, group: ProcessGroup = SINGLE_PROCESS
) -> ShardedPlacement:
    """Gives each worker devices of one process; raises ValueError if there are too few."""
    counts, devices = group.worker_counts(num_workers), []
    for process, local, count in zip(
        group.hosts or [0], layout.devices_by_rank(group), counts, strict=True
    ):
        if len(local) < (needed := count * devices_per_worker):
            remedy = f"; set JAX_NUM_CPU_DEVICES={needed} there" * (local[0].platform == "cpu")
            raise ValueError(
                f"{flag('devices_per_worker', devices_per_worker)} needs {needed} devices in process "
                f"{process}, which has {len(local)}{remedy}"
            )
        devices += local[:needed]
    grid = np.array(devices).reshape(num_workers, devices_per_worker)
    mesh = Mesh(grid, ("workers", AXIS), axis_types=(AxisType.Auto,) * 2)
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


def data_parallel(placement: gj.Placement, loss: Loss) -> Loss:
    """Returns the same loss with its batch divided among a worker's devices, if it has several."""
    if not isinstance(placement, ShardedPlacement):
        return loss

    def divided(params: Any, state: Any, batch: Any, key: Array) -> tuple[Array, Any]:
        return loss(params, state, jax.lax.with_sharding_constraint(batch, PartitionSpec(AXIS)), key)

    return divided
