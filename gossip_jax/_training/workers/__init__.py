"""Placing workers on devices, and running a function of one worker on all of them."""

import dataclasses
import functools
import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, Protocol, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax._base import _buckets, axis, limits
from gossip_jax._base._mesh import on_own_mesh
from gossip_jax._training.workers import _mapping, _shard_map

Backend = Literal["auto", "pmap", "vmap", "shard_map"]


class Mapped(Protocol):
    """A compiled function of all workers' values, as `Placement.map` returns it."""

    def __call__(self, *arguments: Any) -> Any:
        """Runs the function on all workers. The results are stacked: [W, ...]."""
        ...

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """Lowers the mapped function for such arguments, like `jax.jit(...).lower`."""
        ...


class IdleDevicesWarning(UserWarning):
    """Some devices are idle because the workers cannot be divided evenly among all devices."""


def place(
    num_workers: int | None = None,
    backend: Backend = "auto",
    axis_name: str = "workers",
    devices: Sequence[Any] | None = None,
    mesh: Mesh | None = None,
) -> Placement:
    """Assigns workers to devices.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`. With a `mesh`, a multiple of the size of its
        worker axis. Default: that size.
      backend: the layout. "pmap": one worker on each device. "shard_map": W / D workers on each of D
        devices. "vmap": all workers on one device. "auto": pmap if there are enough devices; otherwise
        shard_map on the largest number of devices that divides W, or vmap if that number is 1.
        "pmap" names only the layout: `Placement.map` compiles it as `jax.jit` of `jax.shard_map`, which
        is also how JAX implements pmap. `Placement.pmap` calls `jax.pmap` itself.
      axis_name: the name of the worker axis.
      devices: the devices to use. Default: all devices or, with several processes (`jax.distributed`),
        the same number from each process. Under vmap a function runs where its arguments are;
        `scatter` and `share` put them on the first of these devices.
      mesh: your own mesh, with an axis `axis_name`. The backend is then shard_map. Each worker is
        sharded over the other axes, so it can be data-parallel or FSDP. Axes may be Auto or Explicit.
        On Explicit axes a mapped function may use `out_sharding=` and `reshard`, but need not: if it
        leaves shardings open, it runs with Auto axes.

    Returns:
      A placement.

    Raises:
      ValueError: the backend is unknown; W is out of range; there is no device; pmap has more workers
        than devices; the workers cannot be divided evenly among the devices or processes; vmap is used
        with several processes; the mesh has no worker axis, or is given together with `devices`.

    Warns:
      IdleDevicesWarning: `devices` is not given, and some devices get no worker.

    Examples:
      >>> placement = place(num_workers=4, backend="vmap")
      >>> average = placement.map(lambda x: jax.lax.pmean(x, placement.axes))
      >>> average(jnp.arange(4.0))
      Array([1.5, 1.5, 1.5, 1.5], dtype=float32)
    """
    if backend not in get_args(Backend):
        raise ValueError(f"place: backend must be one of {get_args(Backend)}; got {backend!r}")
    if mesh is not None:
        return _place_on_mesh(num_workers, backend, axis_name, devices, mesh)
    num_workers = limits.checked_workers("place", num_workers)
    may_be_idle = devices is not None or backend == "vmap"  # the caller's choice needs no warning
    devices = tuple(_default_devices(num_workers) if devices is None else devices)
    if not devices:
        raise ValueError("place: devices must name one device or more; got none")
    num_used_devices = _largest_divisor(num_workers, at_most=len(devices))
    if backend == "auto":
        if num_used_devices == num_workers:
            backend = "pmap"
        elif num_used_devices > 1:
            backend = "shard_map"
        else:
            backend = "vmap"
    if backend == "vmap" and _has_several_processes(devices):
        raise ValueError(
            f"place: vmap runs all workers on one device, but there are {jax.process_count()} "
            f"processes with {len(devices)} devices for {num_workers} workers; use pmap or "
            f"shard_map, with the same number of workers on each device"
        )
    if backend == "pmap" and len(devices) < num_workers:
        raise ValueError(
            f"place: pmap puts one worker on each device, but there are {num_workers} workers and "
            f"{len(devices)} {devices[0].platform} device(s). Use the backend auto, which puts several "
            f"on each, or, to try it on CPU, make CPU devices before the first use of JAX: "
            f'jax.config.update("jax_num_cpu_devices", {num_workers}), or JAX_NUM_CPU_DEVICES='
            f"{num_workers} in the environment"
        )
    available = len(jax.devices())
    if num_used_devices < available and not may_be_idle:
        warnings.warn(
            f"place: {num_workers} workers can be divided among {num_used_devices} of {available} "
            f"devices, so {available - num_used_devices} stay idle; use a multiple of {available} "
            f"workers, or pass devices=",
            IdleDevicesWarning,
            stacklevel=2,
        )
    if backend == "vmap":
        return Placement(num_workers, backend, axis_name, devices[:1])
    mesh_axis = axis_name if num_used_devices == num_workers else axis.device_axis_name(axis_name)
    mesh = Mesh(np.array(devices[:num_used_devices]), (mesh_axis,), axis_types=(AxisType.Auto,))
    return Placement(num_workers, backend, axis_name, devices[:num_used_devices], mesh, mesh_axis)


def _place_on_mesh(
    num_workers: int | None, backend: Backend, axis_name: str, devices: Any, mesh: Mesh
) -> Placement:
    """Implements `place` for a mesh that the user gave."""
    if devices is not None or backend not in ("auto", "shard_map"):
        and_devices = "" if devices is None else " and devices"
        raise ValueError(
            f"place: with a mesh, leave out devices, and let the backend be auto or shard_map; got the "
            f"backend {backend!r}{and_devices}"
        )
    if axis_name not in mesh.shape:
        raise ValueError(
            f"place: the mesh must have an axis {axis_name!r} for the workers; its axes are "
            f"{mesh.axis_names}"
        )
    axis_size = mesh.shape[axis_name]
    num_workers = limits.checked_workers("place", axis_size if num_workers is None else num_workers)
    if num_workers % axis_size:
        raise ValueError(
            f"place: the axis {axis_name!r} of the mesh has {axis_size} devices, which share the "
            f"workers equally, so there must be a multiple of {axis_size}; got {num_workers}"
        )
    # Row i holds the devices at position i of the worker axis.
    rows = np.moveaxis(mesh.devices, mesh.axis_names.index(axis_name), 0).reshape(axis_size, -1)
    # The axis is renamed if it does not cover all workers, so that a pmean cannot silently miss some.
    mesh_axis = axis_name if axis_size == num_workers else axis.device_axis_name(axis_name)
    names = [mesh_axis if name == axis_name else name for name in mesh.axis_names]
    auto_mesh = Mesh(mesh.devices, names, axis_types=(AxisType.Auto,) * len(names))
    explicit_mesh = mesh if mesh.explicit_axes else None
    return Placement(
        num_workers, "shard_map", axis_name, tuple(rows[:, 0]), auto_mesh, mesh_axis, explicit_mesh
    )


def _largest_divisor(number: int, at_most: int) -> int:
    return max(divisor for divisor in range(1, min(number, at_most) + 1) if number % divisor == 0)


def _has_several_processes(devices: Iterable[Any]) -> bool:
    return len({device.process_index for device in devices}) > 1


def _default_devices(num_workers: int) -> list[Any]:
    """Returns the devices to use if the caller names none: all devices, if there is one process.

    With several processes, each contributes the same number of devices: the largest number among which
    its workers can be divided evenly.
    """
    devices = jax.devices()
    num_processes = jax.process_count()
    if num_processes == 1:
        return devices
    if num_workers % num_processes:
        raise ValueError(
            f"place: {num_processes} processes share the workers equally, so there must be a "
            f"multiple of {num_processes} workers; got {num_workers}"
        )
    process_devices = []
    for process in range(num_processes):
        process_devices.append([device for device in devices if device.process_index == process])
    fewest_devices = min(len(local) for local in process_devices)
    devices_per_process = _largest_divisor(num_workers // num_processes, at_most=fewest_devices)
    return [device for local in process_devices for device in local[:devices_per_process]]


@dataclasses.dataclass(frozen=True)
class Placement:
    """The devices of W workers. Stacked values have a leading axis of W, with worker i at index i.

    With several processes, each must call the same methods with the same values in the same order.
    Each process holds only its own workers' parts.
    """

    num_workers: int
    backend: Literal["pmap", "vmap", "shard_map"]
    axis_name: str
    devices: tuple[Any, ...]  # jax.Device
    """The devices that hold workers. If a worker is sharded, only its first device is listed."""
    mesh: Mesh | None = None
    """The mesh of all devices in use, with Auto axes. None under vmap."""
    mesh_axis: str = ""
    """The mesh axis that the workers are sharded over."""
    explicit_mesh: Mesh | None = None
    """The mesh given to `place`, if it has Explicit axes. Under `jax.set_mesh`, results are on it."""

    @property
    def workers_per_device(self) -> int:
        """R, the number of workers on each device."""
        return self.num_workers // len(self.devices)

    @property
    def axes(self) -> Any:
        """The axis names that cover all workers, for `jax.lax.pmean` and other collectives in `map`."""
        if self.backend == "vmap" or self.workers_per_device == 1:
            return self.axis_name
        return self.mesh_axis, axis.replica_axis_name(self.axis_name)

    @property
    def has_several_processes(self) -> bool:
        """Whether the workers are divided among processes of `jax.distributed`."""
        return _has_several_processes(self.devices if self.mesh is None else self.mesh.devices.flat)

    @property
    def supports_pmap(self) -> bool:
        """Whether `pmap` can be used: the backend is pmap, and there is a single process."""
        return self.backend == "pmap" and jax.process_count() == 1

    def map(
        self,
        function: Callable[..., Any],
        in_axes: int | Sequence[int | None] | None = 0,
        donate_argnums: int | Sequence[int] = (),
    ) -> Mapped:
        """Compiles a function of one worker's values into a function of all workers' values.

        Args:
          function: runs under the worker axis. Its arguments and results have no worker dimension.
          in_axes: for each argument, 0 for a stacked value, of which each worker gets its row, or None
            for a value that all workers share. A single 0 or None applies to all arguments.
          donate_argnums: arguments whose buffers may be reused for the results.

        Returns:
          The compiled function. All its results are stacked: [W, ...].

        Raises:
          ValueError: `in_axes` holds something other than 0 and None. When the function is called: the
            arguments do not match `in_axes`, a stacked one has a leading axis other than W, a result is
            not an array, or the function mutates an nnx module and does not return the change.
        """
        in_axes = _mapping.checked_axes(in_axes)
        function = _mapping.with_result_checks(function)

        def jitted(mapped: Callable[..., Any]) -> Any:
            """Returns `jax.jit` of a function of stacked values, with checks on its arguments."""

            @functools.wraps(mapped)
            def checked(*arguments: Any, **keywords: Any) -> Any:
                _mapping.check_arguments(arguments, keywords, in_axes, self.num_workers)
                return mapped(*arguments)

            compiled = jax.jit(checked, donate_argnums=donate_argnums)
            # `place` may have renamed the worker axis of a user's mesh. If the mesh has further axes,
            # JAX then cannot lower the function while the user's mesh is set.
            has_inner_axes = self.mesh is not None and len(self.mesh.axis_names) > 1
            is_renamed = has_inner_axes and self.mesh_axis != self.axis_name
            return _shard_map.without_set_mesh(compiled) if is_renamed else compiled

        if self.mesh is None:
            size = self.num_workers
            return jitted(jax.vmap(function, in_axes, axis_name=self.axis_name, axis_size=size))
        user_mesh = self.explicit_mesh
        if user_mesh is None:
            return jitted(self._sharded(function, in_axes, self.mesh, self.mesh))
        # The user's mesh has Explicit axes. The function may need those or Auto axes, so both versions
        # are prepared. `renamed` has the user's axis types and the axis names of `self.mesh`.
        renamed = Mesh(user_mesh.devices, self.mesh.axis_names, axis_types=user_mesh.axis_types)
        auto = jitted(self._sharded(function, in_axes, self.mesh, renamed))
        explicit = jitted(self._sharded(function, in_axes, renamed, renamed))
        return _shard_map.in_either_style(user_mesh, self.axis_name, self.mesh, auto, explicit)

    def pmap(
        self,
        function: Callable[..., Any],
        in_axes: int | Sequence[int | None] | None = 0,
        donate_argnums: int | Sequence[int] = (),
    ) -> Mapped:
        """Like `map`, with the same arguments and results, but under `jax.pmap` itself.

        `jax.pmap` is stricter than `map`. At least one argument must be stacked, and arrays that are
        committed to devices must already be placed: by `scatter` if stacked, by `share` if shared.

        Raises:
          ValueError: `supports_pmap` is false, or as for `map`.
        """
        if not self.supports_pmap:
            raise ValueError(
                f"pmap: jax.pmap needs the backend pmap and a single process; got the backend "
                f"{self.backend} and {jax.process_count()} process(es). Use map"
            )
        in_axes = _mapping.checked_axes(in_axes)
        function = _mapping.with_result_checks(function)

        @functools.cache
        def pmapped(structure: Any) -> Any:
            # Each leaf is given an axis. With one axis for each argument, jax.pmap (0.10 to 0.12) would
            # apply them to the leaves whenever there happen to be as many leaves as arguments.
            trees = structure.children()
            argument_axes = _mapping.axes_per_argument(in_axes, len(trees))
            axes = tuple(
                tree.unflatten([in_axis] * tree.num_leaves)
                for tree, in_axis in zip(trees, argument_axes, strict=True)
            )
            return jax.pmap(
                function,
                self.axis_name,
                in_axes=axes,
                donate_argnums=donate_argnums,
                devices=self.devices,
            )

        def run(method: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
            _mapping.check_arguments(arguments, keywords, in_axes, self.num_workers)
            mapped = pmapped(jax.tree.structure(arguments))
            return getattr(mapped, method)(*arguments)

        return _mapping.Wrapped(run)

    def _sharded(
        self, function: Callable[..., Any], in_axes: _mapping.Axes, mesh: Mesh, typed_on: Mesh
    ) -> Callable[..., Any]:
        """Maps a function of one worker over `mesh`.

        Arguments with Explicit types first move to `typed_on`, a mesh of the same devices and names, if
        that has Explicit axes. If `mesh` has Explicit axes, the results move back to the user's mesh.
        """

        def renamed(leaf: Any, in_axis: int | None) -> Any:
            if not typed_on.explicit_axes or not jax.typeof(leaf).sharding.mesh.explicit_axes:
                return leaf
            return _shard_map.reshard(leaf, typed_on, None if in_axis is None else self.mesh_axis)

        def sharded(*arguments: Any) -> Any:
            axes = _mapping.axes_per_argument(in_axes, len(arguments))
            arguments = tuple(
                jax.tree.map(functools.partial(renamed, in_axis=in_axis), argument)
                for argument, in_axis in zip(arguments, axes, strict=True)
            )
            mapped = _shard_map.shard_map_workers(
                function, axes, mesh, self.mesh_axis, self.axis_name, self.workers_per_device
            )
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):  # overrides jax.set_mesh
                results = mapped(*arguments)
            if self.explicit_mesh is not None and mesh.explicit_axes:
                return _shard_map.reshard(results, self.explicit_mesh, self.axis_name)
            return results

        return sharded

    def scatter(self, tree: Any) -> Any:
        """Puts each worker's row of stacked values [W, ...] on its device.

        Sharding over the mesh's other axes is kept. As with `jax.device_put`, arrays that are already
        in place are not copied, so donating the result also deletes the originals.
        """

        def put(leaf: Any) -> Any:
            row_spec = [] if self.mesh is None else self._inner_spec(leaf)[1:]
            return self._put(leaf, PartitionSpec(self.mesh_axis, *row_spec))

        return self._for_caller(jax.tree.map(put, _mapping.as_arrays("scatter", tree)))

    def share(self, tree: Any) -> Any:
        """Puts a copy of values that all workers share on every device."""
        shared = self._put(_mapping.as_arrays("share", tree), PartitionSpec())
        return self._for_caller(shared, is_stacked=False)

    def replicate(self, tree: Any) -> Any:
        """Gives every worker a copy of the same values: [...] becomes [W, ...], on their devices.

        Sharding over the mesh's other axes is kept: an FSDP array with `PartitionSpec("data")` becomes
        one with `PartitionSpec("workers", "data")`.
        """
        leaves, structure = jax.tree.flatten(_mapping.as_arrays("replicate", tree))
        if self.mesh is None:
            return structure.unflatten(self._put(_copies(leaves, self.num_workers), PartitionSpec()))
        specs = [self._inner_spec(leaf) for leaf in leaves]
        originals = [
            self._put(leaf, PartitionSpec(*spec)) for leaf, spec in zip(leaves, specs, strict=True)
        ]
        # Each device makes its own workers' copies, because all copies may not fit on one device.
        shardings = [NamedSharding(self.mesh, PartitionSpec(self.mesh_axis, *spec)) for spec in specs]
        with jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh):  # overrides jax.set_mesh
            make_copies = jax.jit(_copies, static_argnums=1, out_shardings=shardings)
            copies = make_copies(originals, self.num_workers)
        return self._for_caller(structure.unflatten(copies))

    def split(self, batch: Any) -> Any:
        """Divides a batch among the workers: [n, ...] becomes [W, n / W, ...], on their devices.

        Raises:
          ValueError: n is not a multiple of W.
        """

        def parts(leaf: Any) -> Any:
            shape = np.shape(leaf)
            if not shape or shape[0] % self.num_workers:
                raise ValueError(
                    f"split: a batch is divided among {self.num_workers} workers along its first axis, "
                    f"which must be a multiple of {self.num_workers}; got an array of shape {shape}"
                )
            return leaf.reshape(self.num_workers, shape[0] // self.num_workers, *shape[1:])

        stacked = jax.tree.map(parts, _mapping.as_arrays("split", batch))
        return self._for_caller(self._put(stacked, PartitionSpec(self.mesh_axis)))

    def gather(self, tree: Any) -> Any:
        """Copies stacked values to the host of every process, as NumPy arrays [W, ...]."""
        if not self.has_several_processes:
            return jax.device_get(jax.tree.map(_to_fetch, tree))

        def rows(bucket: list[jax.Array]) -> np.ndarray:
            joined = _join_rows(bucket) if len(bucket) > 1 else bucket[0]
            return jax.device_get(self.share(joined))

        leaves, structure = jax.tree.flatten(tree)
        # The leaves are gathered in buckets of limited size, because every device must hold all W rows
        # of what is being gathered.
        return structure.unflatten(_buckets.by_bucket(rows, leaves, _buckets.of_stacked(leaves)))

    def _inner_spec(self, leaf: Any) -> list[Any]:
        """An array's PartitionSpec entries, with None for the worker axis and other meshes' axes."""
        assert self.mesh is not None
        spec = getattr(getattr(leaf, "sharding", None), "spec", ())
        return _shard_map.restricted(spec, set(self.mesh.axis_names) - {self.mesh_axis})

    def _put(self, tree: Any, spec: PartitionSpec) -> Any:
        """Shards a tree over the mesh by `spec`. Without a mesh, puts it on the only device."""
        if self.mesh is None:
            return jax.device_put(tree, self.devices[0])
        sharding = NamedSharding(self.mesh, spec)
        if not isinstance(tree, Tracer) and getattr(tree, "sharding", None) == sharding:
            return tree  # `jax.device_put` would return the same, but take far longer
        if self.has_several_processes:
            return jax.tree.map(lambda leaf: _put_local_shards(leaf, sharding), tree)
        return jax.device_put(tree, sharding)

    def _for_caller(self, tree: Any, is_stacked: bool = True) -> Any:
        """Relabels placed arrays for the user's Explicit mesh, if that mesh is set."""
        if self.explicit_mesh is None or not _shard_map.is_set(self.explicit_mesh):
            return tree
        return _shard_map.on_mesh(tree, self.explicit_mesh, self.axis_name, is_stacked)


_join_rows = on_own_mesh(jax.jit(_buckets.join_rows))


def _copies(leaves: list[Any], number: int) -> list[Any]:
    return [jnp.broadcast_to(leaf, (number, *jnp.shape(leaf))) for leaf in leaves]


def _to_fetch(leaf: Any) -> Any:
    """Returns the same values in a temporary array, so that fetching them leaves no cached copy.

    `jax.device_get` caches its copy on the host for as long as the array that it was given lives.
    The temporary array shares the leaf's buffers, or for several CPU shards is a NumPy array.
    """
    if not isinstance(leaf, jax.Array):
        return leaf
    index_by_device = leaf.sharding.addressable_devices_indices_map(leaf.shape)
    # `addressable_shards` would put the array into a reference cycle.
    shards = [leaf.addressable_data(number) for number in range(len(index_by_device))]
    is_key = jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    if is_key or len(shards) == 1 or next(iter(index_by_device)).platform != "cpu":
        return jax.make_array_from_single_device_arrays(leaf.shape, leaf.sharding, shards)
    # The CPU shards are joined here, because JAX would pass each one to a thread and wait for it.
    joined = np.empty(leaf.shape, leaf.dtype)
    for index, shard in zip(index_by_device.values(), shards, strict=True):
        joined[index] = shard
    return joined


def _put_local_shards(leaf: Any, sharding: NamedSharding) -> Any:
    """Places only this process's shards of a value.

    `jax.device_put` would first send the whole value to every process, to check that all have the same.
    """
    if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        data = _put_local_shards(jax.random.key_data(leaf), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(leaf))
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        return jax.device_put(leaf, sharding)
    values = np.asarray(leaf)
    return jax.make_array_from_callback(values.shape, sharding, lambda index: values[index])
