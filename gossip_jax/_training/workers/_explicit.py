"""`Placement.map` on a mesh with Explicit axes, the default of `jax.make_mesh`.

Two styles of code have to run on such a mesh, and each fails to trace under the other's axis types.
Code written for Explicit axes uses `out_sharding=` and `reshard`. Other code names no shardings, or
uses `with_sharding_constraint`, and needs Auto axes. So a function is traced in one style, and in the
other if JAX rejects its shardings.
"""

import re
from collections.abc import Callable
from typing import Any

import jax
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from gossip_jax._training.workers import _shard_map

# JAX has no public exception class for these errors.
_ABOUT_SHARDING = re.compile(r"\b(Auto|Explicit)\b|[Ss]harding|\w@\w")


def is_set(mesh: Mesh) -> bool:
    """Whether this is the mesh of `jax.set_mesh`."""
    return jax.sharding.get_abstract_mesh() == mesh.abstract_mesh


def on_mesh(tree: Any, mesh: Mesh, axis_name: str, is_stacked: bool) -> Any:
    """Relabels arrays on a mesh of the same devices as arrays on `mesh`, without moving data.

    Under `jax.set_mesh`, JAX computes only with arrays whose mesh has the same axis types.
    """
    first = [axis_name] if is_stacked else []

    def of_leaf(leaf: Any) -> Any:
        if isinstance(leaf, Tracer):
            return _shard_map.reshard(leaf, mesh, axis_name if is_stacked else None)
        return _relabelled(leaf, mesh, axis_name, first)

    return jax.tree.map(of_leaf, tree)


def _relabelled(leaf: jax.Array, mesh: Mesh, axis_name: str, first: list[Any]) -> jax.Array:
    spec = _shard_map.restricted(getattr(leaf.sharding, "spec", ()), {*mesh.axis_names} - {axis_name})
    return jax.device_put(leaf, NamedSharding(mesh, PartitionSpec(*first, *spec[len(first) :])))


class ExplicitMapped:
    """A mapped function that is traced with Explicit or Auto axes, whichever it is written for.

    Explicit axes are tried first under `jax.set_mesh(mesh)`, and Auto axes otherwise.
    """

    def __init__(self, mesh: Mesh, axis_name: str, auto_mesh: Mesh, auto: Any, explicit: Any):
        """`auto` is the jitted function on `auto_mesh`, and `explicit` the one on `mesh`."""
        self._mesh, self._axis_name, self._auto_mesh = mesh, axis_name, auto_mesh
        self._auto, self._explicit = auto, explicit
        self._uses_explicit = {True: True, False: False}  # by whether the mesh is set

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        def call(jitted: Any, arguments: Any) -> Any:
            results = jitted(*arguments, **keywords)
            if jitted is self._auto and is_set(self._mesh):
                return on_mesh(results, self._mesh, self._axis_name, is_stacked=True)
            return results

        return self._in_either_style(call, arguments)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """As the method of a jitted function."""
        return self._in_either_style(lambda jitted, given: jitted.lower(*given), arguments)

    def __getattr__(self, name: str) -> Any:
        """The other methods of a jitted function."""
        return getattr(object.__getattribute__(self, "_auto"), name)

    def _in_either_style(self, use: Callable[[Any, Any], Any], arguments: Any) -> Any:
        def attempt(is_explicit: bool) -> Any:
            if is_explicit:
                return use(self._explicit, jax.tree.map(self._typed, arguments))
            return use(self._auto, arguments)

        context = is_set(self._mesh)
        preferred = self._uses_explicit[context]
        try:
            return attempt(preferred)
        except jax.errors.JaxRuntimeError:
            raise
        except Exception as error:
            if not _ABOUT_SHARDING.search(f"{type(error).__name__}: {error}"):
                raise
            results = attempt(not preferred)  # if this fails too, both errors are shown
        self._uses_explicit[context] = not preferred
        return results

    def _typed(self, leaf: Any) -> Any:
        """Moves an array's sharding into its type, so that an FSDP array stays sharded."""
        if isinstance(leaf, Tracer) or not isinstance(leaf, jax.Array):
            return leaf
        sharding = leaf.sharding
        if not isinstance(sharding, NamedSharding) or sharding.mesh != self._auto_mesh:
            return leaf
        worker_axis = self._auto_mesh.axis_names[self._mesh.axis_names.index(self._axis_name)]
        first = [self._axis_name] if tuple(sharding.spec)[:1] == (worker_axis,) else []
        return _relabelled(leaf, self._mesh, self._axis_name, first)
