"""This process's share of a placement, on which it computes without the other processes."""

import dataclasses
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding

import gossip_jax as gj


def placement_of_process(placement: gj.Placement) -> gj.Placement:
    """Returns the placement of this process's workers alone."""
    if placement.mesh is None or not placement.has_several_processes:
        return placement
    mesh = placement.mesh
    own = [device.process_index == jax.process_index() for device in placement.devices]
    devices = tuple(device for device, is_own in zip(placement.devices, own, strict=True) if is_own)
    return dataclasses.replace(
        placement,
        num_workers=len(devices) * placement.workers_per_device,
        devices=devices,
        mesh=Mesh(mesh.devices[own], mesh.axis_names, axis_types=mesh.axis_types),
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
        spec, shape = leaf.sharding.spec, leaf.shape
        if is_stacked:
            shape = target.num_workers, *shape[1:]
            if not leaf.size:  # JAX replicates empty results
                return target.scatter(np.empty(shape, leaf.dtype))
        shards = [shard.data for shard in leaf.addressable_shards]
        return jax.make_array_from_single_device_arrays(shape, NamedSharding(mesh, spec), shards)

    return jax.tree.map(moved, tree)
