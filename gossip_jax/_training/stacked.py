"""Protocols for code that keeps all replicas stacked in sharded arrays, inside one jit."""

import contextlib
from typing import Any

import jax
import optax
from jax.core import Tracer
from jax.sharding import AbstractMesh, Mesh

from gossip_jax._base._mesh import mesh_of, set_mesh_unless_tracing
from gossip_jax._training.workers._shard_map import shard_map_workers


def stacked(
    transformation: optax.GradientTransformation,
    axis_name: str = "workers",
    mesh: Mesh | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Makes a protocol, or an optimizer that contains one, take stacked values: leaves [W, ...].

    Use it in code that holds all replicas in arrays sharded over a mesh, computes gradients with
    `jax.vmap` and leaves partitioning to XLA. Under that vmap, an exchange would gather all replicas on
    every device. Here the transformation alone runs under `jax.shard_map` over the mesh's worker axis,
    so a worker sends its replica only to its peer. The mesh's other axes stay Auto or Explicit, so a
    replica can be sharded over several devices.

    Under jit, a mesh with Explicit axes needs `jax.set_mesh`, as everywhere in JAX. Without it, values
    that depend on no argument, such as the initial momentum, have no mesh.

    Args:
      transformation: a protocol, or an optimizer with one, written for one worker's values.
      axis_name: the mesh axis that stacked values are sharded over, which is also the protocol's worker
        axis. In a transformation of your own, `jax.lax.pmean(x, axis_name)` averages over devices. If
        each device holds several workers, the axis within a device is `f"{axis_name}:replicas"`.
      mesh: the mesh. Default: the mesh in the arguments' types (Explicit axes), else that of
        `jax.set_mesh`.

    Returns:
      The transformation on stacked values. Extra arguments of `update`, such as `round=`, are shared by
      all workers. For large replicas call `jax.jit(init, out_shardings=...)`: unless the mesh has
      Explicit axes, JAX otherwise creates all workers' state on one device.

    Raises:
      ValueError: in `update`, there is no mesh with such an axis, or its size does not divide W.

    Examples:
      >>> import gossip_jax as gj
      >>> mesh = jax.make_mesh((1,), ("workers",), axis_types=(jax.sharding.AxisType.Auto,))
      >>> optimizer = stacked(gj.decentralise(optax.sgd(1.0), gj.all_reduce()), mesh=mesh)
      >>> grads = jax.numpy.array([1.0, 3.0])
      >>> optimizer.update(grads, optimizer.init(grads), grads)[0].tolist()
      [-2.0, -2.0]
    """
    transformation = optax.with_extra_args_support(transformation)

    def init(params: Any) -> Any:
        with _mesh_context(params):
            return jax.vmap(transformation.init, axis_name=axis_name)(params)

    def update_one(updates: Any, state: Any, params: Any, shared: Any) -> Any:
        return transformation.update(updates, state, params, **shared)

    def update_all(mesh: Mesh | AbstractMesh, *arguments: Any) -> Any:
        """Maps `update_one` over workers. The arguments are (updates, state, params, shared)."""
        first_update = jax.tree.leaves(arguments[0])[0]
        num_replicas = len(first_update) // mesh.shape[axis_name]
        in_axes = (0, 0, 0, None)
        mapped = shard_map_workers(update_one, in_axes, mesh, axis_name, axis_name, num_replicas)
        return mapped(*arguments)

    # Outside jit, shard_map cannot leave axes to XLA, and would compile each operation by itself.
    jitted = jax.jit(update_all, static_argnums=0)

    def update(updates: Any, state: Any, params: Any = None, **shared: Any):
        leaves = jax.tree.leaves(updates)
        worker_mesh = mesh_of(leaves) if mesh is None else mesh
        if mesh is None and worker_mesh.empty:
            raise ValueError(
                f"stacked: there is no mesh with an axis {axis_name!r} here; pass mesh=, or call "
                f"jax.set_mesh"
            )
        if axis_name not in worker_mesh.shape:
            raise ValueError(
                f"stacked: the mesh must have an axis {axis_name!r} for the workers; its axes are "
                f"{worker_mesh.axis_names}"
            )
        num_workers = leaves[0].shape[0]
        num_devices = worker_mesh.shape[axis_name]
        if num_workers % num_devices:
            raise ValueError(
                f"stacked: {num_workers} workers cannot be shared equally by the {num_devices} devices "
                f"of the axis {axis_name!r}"
            )
        is_traced = any(isinstance(leaf, Tracer) for leaf in leaves)
        run = update_all if is_traced else jitted
        return run(worker_mesh, updates, state, params, shared)

    return optax.GradientTransformationExtraArgs(init, update)


def _mesh_context(tree: Any) -> contextlib.AbstractContextManager[Any]:
    """Sets the Explicit mesh of concrete arrays if none is set, so that zeros like them can be made."""
    if jax.sharding.get_abstract_mesh().empty:
        for leaf in jax.tree.leaves(tree):
            is_concrete = isinstance(leaf, jax.Array) and not isinstance(leaf, Tracer)
            if is_concrete and jax.typeof(leaf).sharding.mesh.explicit_axes:
                return set_mesh_unless_tracing(leaf.sharding.mesh)  # pyright: ignore[reportAttributeAccessIssue]
    return contextlib.nullcontext()
