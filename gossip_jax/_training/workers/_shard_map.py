"""Mapping a function of one worker over a mesh with `jax.shard_map`."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from gossip_jax._base import axis
from gossip_jax._base._mesh import setting, spec_of


def shard_map_workers(
    function: Callable[..., Any],
    in_axes: Sequence[int | None],
    mesh: Mesh | AbstractMesh,
    mesh_axis: str,
    axis_name: str,
    num_replicas: int,
) -> Callable[..., Any]:
    """Turns a function of one worker's values into one of stacked values, under shard_map.

    Args:
      function: a function of one worker, which runs under the axis `axis_name`.
      in_axes: for each argument, 0 for a stacked value or None for a shared one.
      mesh: the mesh.
      mesh_axis: the mesh axis that the workers are sharded over. The other axes stay Auto or Explicit.
      axis_name: the worker axis.
      num_replicas: R, the number of workers on each device.
    """
    if num_replicas > 1:
        per_device = jax.vmap(
            function,
            tuple(in_axes),
            axis_name=axis.replica_axis_name(axis_name),
            axis_size=num_replicas,
        )
    else:

        def per_device(*arguments: Any) -> Any:
            own = [
                value if in_axis is None else jax.tree.map(lambda leaf: jnp.squeeze(leaf, 0), value)
                for value, in_axis in zip(arguments, in_axes, strict=True)
            ]
            return jax.tree.map(lambda leaf: jnp.asarray(leaf)[None], function(*own))

    stacked, shared = PartitionSpec(mesh_axis), PartitionSpec()
    mapped = jax.shard_map(
        per_device,
        mesh=mesh,
        axis_names={mesh_axis},
        in_specs=tuple(shared if in_axis is None else stacked for in_axis in in_axes),
        out_specs=stacked,
        check_vma=False,
    )
    if not mesh.explicit_axes:
        return mapped

    def resharded(*arguments: Any) -> Any:
        # On Explicit axes, shard_map requires its arguments to be sharded as in_specs says.
        both = zip(arguments, in_axes, strict=True)
        return mapped(*(reshard(value, mesh, None if a is None else mesh_axis) for value, a in both))

    return resharded


class WithoutSetMesh:
    """A jitted function that is called and lowered with the mesh of `jax.set_mesh` unset.

    JAX lowers a nested shard_map, which `axis_index` needs beside Auto axes, on the mesh that is set.
    That fails if the function's own mesh has other axis names.
    """

    def __init__(self, jitted: Any):
        self._jitted = jitted

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        with setting(None):
            return self._jitted(*arguments, **keywords)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """As the method of a jitted function."""
        with setting(None):
            return self._jitted.lower(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_jitted"), name)


def reshard(tree: Any, mesh: Mesh | AbstractMesh, mesh_axis: str | None) -> Any:
    """Gives traced arrays types on `mesh`, keeping their sharding over its other Explicit axes.

    Args:
      tree: a pytree of arrays.
      mesh: a mesh with Explicit axes.
      mesh_axis: the axis to shard the leading dimension over, or None for values shared by all workers.
    """
    explicit = set(mesh.explicit_axes)

    def of_leaf(leaf: Any) -> Any:
        spec = restricted(spec_of(leaf), explicit - {mesh_axis})
        if mesh_axis is not None:
            spec = [mesh_axis if mesh_axis in explicit else None, *spec[1:]]
        return jax.sharding.reshard(leaf, NamedSharding(mesh.abstract_mesh, PartitionSpec(*spec)))

    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        return jax.tree.map(of_leaf, tree)


def restricted(spec: Any, allowed: set[Any]) -> list[Any]:
    """The entries of a PartitionSpec, with None for those that name any axis outside `allowed`."""
    names = [{axes} if isinstance(axes, str) else {*(axes or ())} for axes in spec]
    return [axes if used and used <= allowed else None for axes, used in zip(spec, names, strict=True)]
