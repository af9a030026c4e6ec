"""Helpers for meshes: finding an array's mesh, and working with Auto and Explicit axes.

The *inner axes* of a mesh are those over which one worker's arrays may be sharded, as with FSDP.
"""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, Concatenate

import jax
from jax.core import Tracer
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from gossip_jax._base._typing import PyTree


def mesh_of(tree: PyTree) -> AbstractMesh:
    """Returns the mesh in the types of a tree's arrays, else the current mesh, which may be empty."""
    for leaf in jax.tree.leaves(tree):
        if isinstance(leaf, jax.Array):
            mesh = jax.typeof(leaf).sharding.mesh
            if not mesh.empty:
                return mesh
    return jax.sharding.get_abstract_mesh()


def on_own_mesh[**P, R](function: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[Any, P], R]:
    """Runs a function of a tree on the mesh of its arrays, even if `jax.set_mesh` set another."""

    @functools.wraps(function)
    def called(tree: Any, *others: P.args, **keywords: P.kwargs) -> R:
        with jax.sharding.use_abstract_mesh(mesh_of(tree)):
            return function(tree, *others, **keywords)

    return called


def as_constant(value: Any) -> Any:
    """Makes an array that a function closes over usable inside `jax.shard_map`.

    An array created after `jax.set_mesh` has that mesh in its type, and shard_map refuses to close over
    it if the mesh has Explicit axes. A copy through the host has no mesh.
    """
    is_concrete = isinstance(value, jax.Array) and not isinstance(value, Tracer)
    if not is_concrete or not jax.sharding.get_abstract_mesh().manual_axes:
        return value
    if jax.typeof(value).sharding.mesh.explicit_axes:
        return jax.device_get(value)
    return value


def set_mesh_unless_tracing(mesh: Mesh | None) -> contextlib.AbstractContextManager[Any]:
    """Returns `jax.set_mesh(mesh)`, or an empty context during tracing, when JAX forbids that call."""
    try:
        return jax.set_mesh(mesh)
    except ValueError:
        return contextlib.nullcontext()


def inner_axes() -> tuple[str, ...]:
    """Inside shard_map, the mesh axes over which one worker's arrays may be sharded, as with FSDP."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.manual_axes:
        return ()
    return tuple(name for name, size in mesh.shape.items() if size > 1 and name not in mesh.manual_axes)


def spec_of(array: Any) -> PartitionSpec:
    """Returns an array's sharding over Explicit axes, as its type gives it."""
    return jax.typeof(array).sharding.spec


def on_shards(function: Callable[..., jax.Array], leaf: jax.Array, *others: Any) -> jax.Array:
    """Calls `function(shard, *others)` on each device's shard of a leaf; the result has its shape.

    On a mesh with inner axes, XLA gathers an array before an all-to-all or an all-gather between
    workers, and then every device sends the whole array. Here each device sends only its shard. Without
    inner axes this is a plain call.
    """
    axes = inner_axes()
    if not axes:
        return function(leaf, *others)
    spec = spec_of(leaf)
    if not any(spec):
        spec = _spec_over(axes, leaf.shape)
    unsharded = [PartitionSpec() for _ in others]
    in_specs = (spec, *unsharded)

    def mapped(*arguments: Any) -> jax.Array:
        return jax.shard_map(
            function, in_specs=in_specs, out_specs=spec, axis_names=set(axes), check_vma=False
        )(*arguments)

    return with_auto_axes(mapped, (leaf, *others), leaf)


def _spec_over(axes: tuple[str, ...], shape: tuple[int, ...]) -> PartitionSpec:
    """Returns a spec that shards the longest dimension that the axes divide, or none if none does.

    An array's actual sharding over Auto axes is unknown. If it differs, XLA reshards within the worker.
    """
    num_shards = math.prod(jax.sharding.get_abstract_mesh().shape[name] for name in axes)
    divisible = [length for length in shape if length % num_shards == 0]
    if not divisible:
        return PartitionSpec()
    earlier_dimensions = [None] * shape.index(max(divisible))
    return PartitionSpec(*earlier_dimensions, axes)


def with_auto_axes[R](function: Callable[..., R], arguments: tuple[Any, ...], like: PyTree) -> R:
    """Calls `function(*arguments)` with the mesh's Explicit axes turned into Auto ones.

    XLA then chooses the shardings of intermediate values, so the function may reshape, sort and scatter
    without naming any. Without Explicit axes this is a plain call.

    Args:
      function: a function of pytrees of arrays.
      arguments: its arguments.
      like: a pytree of arrays with the structure and the shardings that the result is to have.
    """
    axes = jax.sharding.get_abstract_mesh().explicit_axes
    if not axes:
        return function(*arguments)
    specs = jax.tree.map(spec_of, like)
    wrapped: Any = jax.sharding.auto_axes(function, axes=axes, out_sharding=specs)
    return wrapped(*arguments)
