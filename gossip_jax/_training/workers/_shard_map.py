"""Mapping a function of one worker over a mesh with `jax.shard_map`.

Two styles of code have to run on a mesh with Explicit axes, the default of `jax.make_mesh`, and each
fails to trace under the other's axis types. Code written for Explicit axes uses `out_sharding=` and
`reshard`. Other code names no shardings, or uses `with_sharding_constraint`, and needs Auto axes. So a
function is traced in one style, and in the other if JAX rejects its shardings.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from gossip_jax._base import axis
from gossip_jax._base._mesh import set_mesh_unless_tracing, spec_of
from gossip_jax._training.workers._mapping import Wrapped

# Matches the messages by which JAX rejects shardings, since it has no public exception class for them.
# The last pattern finds a sharded type, such as `float32[8@workers]`.
_ABOUT_SHARDING = re.compile(r"\b(Auto|Explicit)\b|[Ss]harding|\w@\w")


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
        replicas = axis.replica_axis_name(axis_name)
        per_device = jax.vmap(function, tuple(in_axes), axis_name=replicas, axis_size=num_replicas)
    else:

        def per_device(*arguments: Any) -> Any:
            worker_arguments = []
            for value, in_axis in zip(arguments, in_axes, strict=True):
                if in_axis is not None:
                    value = jax.tree.map(lambda leaf: jnp.squeeze(leaf, 0), value)
                worker_arguments.append(value)
            return jax.tree.map(lambda leaf: jnp.asarray(leaf)[None], function(*worker_arguments))

    stacked = PartitionSpec(mesh_axis)
    shared = PartitionSpec()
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
        values = [
            reshard(value, mesh, None if in_axis is None else mesh_axis)
            for value, in_axis in zip(arguments, in_axes, strict=True)
        ]
        return mapped(*values)

    return resharded


def without_set_mesh(jitted: Any) -> Wrapped:
    """Wraps a jitted function so that it is called and lowered with the mesh of `jax.set_mesh` unset.

    If a mesh has Auto axes beside the worker axis, JAX lowers `axis_index` as a nested shard_map. For
    that it uses the mesh of `jax.set_mesh`, which fails if the function's mesh has other axis names.
    """

    def run(method: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        with set_mesh_unless_tracing(None):
            return getattr(jitted, method)(*arguments, **keywords)

    return Wrapped(run, jitted)


def reshard(tree: Any, mesh: Mesh | AbstractMesh, mesh_axis: str | None) -> Any:
    """Reshards traced arrays onto `mesh`, as stacked or as shared values.

    Each array keeps its sharding over the Explicit axes other than `mesh_axis`.

    Args:
      tree: a pytree of arrays.
      mesh: a mesh with Explicit axes.
      mesh_axis: the axis to shard the leading dimension over, or None for values shared by all workers.
    """
    explicit_axes = set(mesh.explicit_axes)

    def reshard_leaf(leaf: Any) -> Any:
        spec = restricted(spec_of(leaf), explicit_axes - {mesh_axis})
        if mesh_axis is not None:
            spec = [mesh_axis if mesh_axis in explicit_axes else None, *spec[1:]]
        return jax.sharding.reshard(leaf, NamedSharding(mesh.abstract_mesh, PartitionSpec(*spec)))

    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        return jax.tree.map(reshard_leaf, tree)


def restricted(spec: Any, allowed: set[Any]) -> list[Any]:
    """The entries of a PartitionSpec, with None for those that name any axis outside `allowed`."""
    entries = []
    for entry in spec:
        names = {entry} if isinstance(entry, str) else set(entry or ())
        entries.append(entry if names and names <= allowed else None)
    return entries


def is_set(mesh: Mesh) -> bool:
    """Whether this is the mesh of `jax.set_mesh`."""
    return jax.sharding.get_abstract_mesh() == mesh.abstract_mesh


def on_mesh(tree: Any, mesh: Mesh, axis_name: str, is_stacked: bool) -> Any:
    """Moves arrays to `mesh` from another mesh of the same devices, without copying data.

    Under `jax.set_mesh`, JAX computes only with arrays whose mesh has the same axis types.
    """

    def relabel_leaf(leaf: Any) -> Any:
        if isinstance(leaf, Tracer):
            return reshard(leaf, mesh, axis_name if is_stacked else None)
        return _relabelled(leaf, mesh, axis_name, is_stacked)

    return jax.tree.map(relabel_leaf, tree)


def _relabelled(leaf: jax.Array, mesh: Mesh, axis_name: str, is_stacked: bool) -> jax.Array:
    """Puts a concrete array on `mesh`, keeping its sharding over the axes other than `axis_name`."""
    spec = restricted(getattr(leaf.sharding, "spec", ()), set(mesh.axis_names) - {axis_name})
    if is_stacked:
        spec = [axis_name, *spec[1:]]
    return jax.device_put(leaf, NamedSharding(mesh, PartitionSpec(*spec)))


def in_either_style(mesh: Mesh, axis_name: str, auto_mesh: Mesh, auto: Any, explicit: Any) -> Wrapped:
    """Returns a mapped function that is traced with Explicit or Auto axes, whichever it needs.

    Explicit axes are tried first under `jax.set_mesh(mesh)`, and Auto axes otherwise. If only the other
    style works, later calls try that one first.

    Args:
      mesh: the user's mesh, which has Explicit axes.
      axis_name: the worker axis in `mesh`.
      auto_mesh: a mesh of the same devices with Auto axes. Its worker axis may have another name.
      auto: the jitted function that is traced with Auto axes.
      explicit: the jitted function that is traced with Explicit axes.
    """
    auto_worker_axis = auto_mesh.axis_names[mesh.axis_names.index(axis_name)]
    # Maps whether `mesh` is set to whether Explicit axes are tried first.
    tries_explicit_first = {True: True, False: False}

    def to_explicit_mesh(leaf: Any) -> Any:
        """Moves an array from `auto_mesh` to `mesh`, where its sharding is part of its type.

        An array that FSDP has sharded thus stays sharded in `explicit`.
        """
        if isinstance(leaf, Tracer) or not isinstance(leaf, jax.Array):
            return leaf
        sharding = leaf.sharding
        if not isinstance(sharding, NamedSharding) or sharding.mesh != auto_mesh:
            return leaf
        is_stacked = tuple(sharding.spec)[:1] == (auto_worker_axis,)
        return _relabelled(leaf, mesh, axis_name, is_stacked)

    def run(method: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        is_mesh_set = is_set(mesh)

        def attempt(is_explicit: bool) -> Any:
            if is_explicit:
                return getattr(explicit, method)(*jax.tree.map(to_explicit_mesh, arguments), **keywords)
            results = getattr(auto, method)(*arguments, **keywords)
            if is_mesh_set and method != "lower":
                return on_mesh(results, mesh, axis_name, is_stacked=True)
            return results

        prefers_explicit = tries_explicit_first[is_mesh_set]
        try:
            return attempt(prefers_explicit)
        except jax.errors.JaxRuntimeError:
            raise
        except Exception as error:
            if not _ABOUT_SHARDING.search(f"{type(error).__name__}: {error}"):
                raise
            results = attempt(not prefers_explicit)  # if this fails too, both errors are shown
        tries_explicit_first[is_mesh_set] = not prefers_explicit
        return results

    return Wrapped(run, auto)
