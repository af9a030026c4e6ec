"""The worker axis: its size, the index of this worker, and the JAX axes behind it.

W workers are R replicas on each of D devices. `jax.vmap` binds an axis within a device; `jax.pmap` and
`jax.shard_map` bind one across devices. With several devices and several workers on each,
`gossip_jax.place` binds one of each kind, named "workers:devices" and "workers:replicas" for the worker
axis "workers". Worker number d * R + r is replica r of device d.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.core import Tracer
from jax.custom_batching import custom_vmap
from jax.typing import ArrayLike
from jaxtyping import Int32

from gossip_jax._base import _mesh
from gossip_jax._base._typing import PyTree

AxisName = Any
"""The name of a worker axis, or a tuple of names of axes that are all across devices."""


def device_axis_name(axis_name: str) -> str:
    """The name of the axis across devices, if each device holds several workers."""
    return f"{axis_name}:devices"


def replica_axis_name(axis_name: str) -> str:
    """The name of the axis within a device, if each device holds several workers."""
    return f"{axis_name}:replicas"


class Axis(NamedTuple):
    """A bound worker axis.

    Attributes:
      devices: the name or names of the axis across devices. None if all workers are on one device.
      replicas: the name of the axis within a device. None if each device has one worker.
      num_devices: D, the number of devices.
      num_replicas: R, the number of workers on each device.
    """

    devices: AxisName
    replicas: str | None
    num_devices: int
    num_replicas: int

    @property
    def size(self) -> int:
        """W, the number of workers."""
        return self.num_devices * self.num_replicas

    def device(self) -> Array | int:
        """The index of this worker's device."""
        return 0 if self.devices is None else lax.axis_index(self.devices)

    def worker(self) -> Array:
        """The index of this worker: an int32 scalar."""
        if self.replicas is None:
            return lax.axis_index(self.devices)
        replica = lax.axis_index(self.replicas)
        if self.devices is None:
            return replica
        return lax.axis_index(self.devices) * self.num_replicas + replica

    def ppermute(self, array: Array, permutation: Sequence[tuple[int, int]]) -> Array:
        """Calls `lax.ppermute` between devices, which `permutation` numbers as `Axis.device` does."""
        if not isinstance(self.devices, tuple):
            return lax.ppermute(array, self.devices, permutation)
        # JAX numbers the devices in the order of the mesh's axes, whatever the order of the tuple is.
        names = tuple(name for name in _device_axes() if name in self.devices)
        grid = np.arange(self.num_devices).reshape([lax.axis_size(name) for name in names])
        axis_order = [names.index(name) for name in self.devices]
        jax_number = grid.transpose(axis_order).ravel().tolist()
        pairs = [(jax_number[sender], jax_number[receiver]) for sender, receiver in permutation]
        return lax.ppermute(array, names, pairs)


def bound(axis_name: AxisName) -> Axis:
    """Looks up the worker axis of this name. Raises ValueError if it is not bound."""
    device_axes = _device_axes()
    if isinstance(axis_name, tuple):
        if not set(axis_name) <= set(device_axes):
            raise ValueError(
                f"axis_name={axis_name}: several axes work only if all are of jax.pmap or "
                f"jax.shard_map. Under jax.vmap, map all workers at once, under one name"
            )
        return Axis(axis_name, None, _size(axis_name) or 1, 1)
    devices = None
    for name in (axis_name, device_axis_name(axis_name)):
        if name in device_axes:
            devices = name
            break
    replicas = None
    for name in (replica_axis_name(axis_name), axis_name):
        if name not in device_axes and _size(name) is not None:
            replicas = name
            break
    if devices is None and replicas is None:
        raise ValueError(
            f"no worker axis named {axis_name!r} here: a protocol's update runs under jax.vmap, "
            f"jax.pmap or jax.shard_map with axis_name={axis_name!r}"
        )
    return Axis(devices, replicas, _size(devices) or 1, _size(replicas) or 1)


def worker_index(axis_name: AxisName = "workers") -> Int32[Array, ""]:
    """The index of this worker, from 0 to W - 1.

    Unlike `jax.lax.axis_index`, it also works if each device holds several workers.

    Args:
      axis_name: the worker axis.

    Returns:
      An int32 scalar.

    Raises:
      ValueError: the axis is not bound.
    """
    return bound(axis_name).worker()


def stack_replicas(array: Array, workers: Axis) -> Array:
    """Returns the arrays of all workers on this device, [R, ...]."""
    if workers.replicas is None:
        return array[None]
    # An axis index is typed as varying only under `check_vma=True`, so this detects that setting.
    if _device_axes() and would_vary_over(lambda: lax.axis_index(_device_axes()[0])):
        raise ValueError(
            f"the workers of the axis {workers.replicas!r} are under jax.vmap inside jax.shard_map, "
            f"where JAX cannot combine their values: give jax.shard_map check_vma=False"
        )
    # Untiled, `all_gather` would put an Explicit sharding on the wrong dimension.
    return lax.all_gather(array[None], workers.replicas, tiled=True)


def replica_rows(array: Array, workers: Axis) -> Array:
    """Returns the arrays of all workers on this device, [R, ...], for a caller that reads single rows.

    Raises:
      ValueError: the rows are sharded over a mesh axis.
    """
    stack = stack_replicas(array, workers)
    sharded_over = _mesh.spec_of(stack)[0]
    if sharded_over:
        raise ValueError(
            f"the workers of jax.vmap are sharded over the mesh axis {sharded_over!r}: map them by "
            f"jax.shard_map, or call gossip_jax.stacked(optimizer) outside jax.vmap"
        )
    return stack


def own_row(stack: Array, workers: Axis) -> Array:
    """Returns this worker's row of a stack [R, ...] that all workers of the device share.

    This inverts `stack_replicas`, without a copy.
    """
    return _own_row(stack, lax.axis_index(workers.replicas))


@jax.custom_jvp
def _own_row(stack: Array, replica: Array) -> Array:
    """Adds a derivative rule to `_unstacked`."""
    return _unstacked(stack, replica)


@_own_row.defjvp
def _(primals: tuple[Array, Array], tangents: tuple[Array, Array]) -> tuple[Array, Array]:
    stack, replica = primals
    stack_tangent, _ = tangents
    return _own_row(stack, replica), stack_tangent[replica]


@custom_vmap
def _unstacked(stack: Array, replica: Array) -> Array:
    """Returns `stack[replica]`. Under vmap over the workers, the rule below avoids a copy."""
    return stack[replica]


@_unstacked.def_vmap
def _(size: int, is_batched: list[bool], stack: Array, replica: Array) -> tuple[Array, bool]:
    """The vmap rule of `_unstacked`. Returns the rows, and True to say that they are batched."""
    stack_is_batched, replica_is_batched = is_batched
    if not replica_is_batched:  # this vmap is not over the workers, but over runs, for example
        return _unstacked(stack.swapaxes(0, 1), replica), True
    if stack_is_batched:
        return stack[jnp.arange(size), replica], True
    # Row i goes to worker i. XLA would copy the rows if they were gathered by their indices.
    return stack, True


def of_workers(value: ArrayLike, workers: ArrayLike, axis_name: AxisName) -> Array:
    """Returns the `value` of each worker whose index is in `workers`: [*workers.shape, *value.shape].

    Nothing is sent between devices, so the result is valid only for the workers on this device.
    """
    if not isinstance(value, Tracer):  # a concrete value is the same on all workers
        return jnp.broadcast_to(value, np.shape(workers) + np.shape(value))
    axis = bound(axis_name)
    return stack_replicas(value, axis)[jnp.asarray(workers) % axis.num_replicas]


def of_first_replica(tree: PyTree, workers: Axis) -> PyTree:
    """Gives all workers of a device the values of its first worker, without communication."""

    def first(leaf: Array) -> Array:
        return replica_rows(leaf, workers)[0] if isinstance(leaf, Tracer) else leaf

    return tree if workers.replicas is None else jax.tree.map(first, tree)


def further_axes(tree: PyTree, axis_name: AxisName) -> tuple[str, ...]:
    """The axes across devices, other than the workers', along which a value may differ."""
    worker_axes = bound(axis_name).devices
    if worker_axes is None or not any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(tree)):
        return ()
    worker_names = worker_axes if isinstance(worker_axes, tuple) else (worker_axes,)
    names = set(_device_axes()).difference(worker_names)
    # With check_vma=True, a value's type says along which axes it varies. An axis index is typed as
    # varying only then. Otherwise the value may differ along any axis.
    if names and varying_over(lax.axis_index(worker_axes)):
        names &= varying_over(tree)
    return tuple(name for name in _device_axes() if name in names and lax.axis_size(name) > 1)


def shared(value: Any, axis_name: AxisName) -> Array:
    """Tells `jax.vmap` that a value is equal on all workers. Nothing is sent between devices.

    A conditional on the result stays a conditional. On a batched predicate, vmap runs all branches.
    """
    workers = bound(axis_name)
    if workers.replicas is None:
        return value
    # The maximum over the device's workers is the same value, but no longer batched. It is written out,
    # because jax 0.12.2 cannot lower `lax.pmax` under vmap on a mesh with Explicit axes.
    return jax.tree.map(lambda leaf: stack_replicas(jnp.asarray(leaf), workers).max(0), value)


def per_leaf(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Decorates a function that runs for every leaf, so that it is traced once for each shape.

    The function stays a call in the program, which `jax.vmap` also batches only once. Across devices it
    is inlined, since XLA is slow to propagate shardings through many calls.
    """
    called = jax.jit(function)
    inlined = jax.jit(function, inline=True)

    def dispatch(*arguments: Any) -> PyTree:
        return inlined(*arguments) if _device_axes() else called(*arguments)

    return dispatch


def is_on_cpu() -> bool:
    """Whether code is being traced for CPUs: by the mesh's devices, else by the default backend."""
    return _platform() == "cpu"


def is_on_gpu() -> bool:
    """Whether code is being traced for GPUs."""
    return _platform() in ("gpu", "cuda", "rocm")


def _platform() -> str:
    """Returns the platform to trace for. Tests replace this, to run every platform's code on CPU."""
    return compiled_for()


def compiled_for() -> str:
    """Returns the platform that really compiles the program. Use it only to avoid a compiler bug."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return jax.default_backend() if device is None else device.platform


def varying_over(tree: PyTree) -> frozenset[str]:
    """The axes over which shard_map considers a value to vary. Empty without `check_vma`."""
    names: set[str] = set()
    for leaf in jax.tree.leaves(tree):
        names.update(jax.typeof(leaf).manual_axis_type.varying)
    return frozenset(names)


def would_vary_over(make: Callable[[], Array]) -> frozenset[str]:
    """Returns `varying_over(make())`, without adding that value to the program.

    jax 0.10.1 cannot lower an outer `axis_index` inside a nested shard_map, even an unused one.
    """
    names: set[str] = set()
    jax.eval_shape(lambda: names.update(varying_over(make())))
    return frozenset(names)


def on_all_shards(flag: Array, axis_name: AxisName) -> Array:
    """Whether a flag is true on every shard, if shard_map splits a worker over other axes."""
    other_axes = sorted(varying_over(flag) - varying_over(worker_index(axis_name)))
    return lax.pmin(flag.astype(jnp.int32), tuple(other_axes)) > 0 if other_axes else flag


def _size(name: AxisName) -> int | None:
    """Returns the size of an axis, or None if no axis of this name is bound."""
    try:
        return None if name is None else lax.axis_size(name)
    except NameError:
        return None


def _device_axes() -> tuple[str, ...]:
    """Returns the axes that an enclosing `jax.pmap` or `jax.shard_map` binds, in the mesh's order."""
    return jax.sharding.get_abstract_mesh().manual_axes
