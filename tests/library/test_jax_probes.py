"""JAX attributes that the library reads with a silent fallback. These fail if JAX renames one."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from gossip_jax._base import _mesh, axis


@pytest.fixture
def mesh() -> jax.sharding.Mesh:
    return jax.make_mesh((2,), ("workers",), axis_types=(AxisType.Auto,))


def seen_in_shard_map(mesh, probe, **options):
    """The result of a probe on one worker's values."""
    said = []

    def block(own, shared):
        said.append(probe(own, shared))
        return own

    specs = {"in_specs": (P("workers"), P()), "out_specs": P("workers")}
    jax.jit(jax.shard_map(block, mesh=mesh, **specs, **options)).lower(jnp.zeros(2), jnp.zeros(3))
    return said[-1]


def test_varying_axes_are_reported_only_with_check_vma(mesh):
    def probe(own, shared):
        return axis.varying_over(own), axis.varying_over({"a": shared})

    assert seen_in_shard_map(mesh, probe, check_vma=True) == ({"workers"}, set())
    assert seen_in_shard_map(mesh, probe, check_vma=False) == (set(), set())


def test_shard_map_axes_are_detected_as_device_axes_and_vmap_axes_are_not(mesh):
    def probe(own, shared):
        within = []
        jax.vmap(lambda x: within.append(axis.bound("inner")) or x, axis_name="inner")(shared)
        return axis._device_axes(), within[0]

    across, inner = seen_in_shard_map(mesh, probe)
    assert across == ("workers",)
    assert (inner.devices, inner.replicas, inner.size) == (None, "inner", 3)
    assert not axis._device_axes(), "outside of it there is no such axis"
    said = []
    jax.pmap(lambda x: said.append(axis.bound("workers")) or x, axis_name="workers")(jnp.zeros(2))
    assert (said[0].devices, said[0].replicas, said[0].size) == ("workers", None, 2)


def test_extra_mesh_axes_are_detected():
    two = jax.make_mesh((2, 2), ("workers", "data"), axis_types=(AxisType.Auto,) * 2)
    one = jax.make_mesh((2, 1), ("workers", "data"), axis_types=(AxisType.Auto,) * 2)

    def probe(own, shared):
        return bool(_mesh.inner_axes())

    for mesh, want in ((two, True), (one, False)):
        assert seen_in_shard_map(mesh, probe, axis_names={"workers"}, check_vma=False) is want
    assert seen_in_shard_map(two, probe, check_vma=False) is False, "all of its axes are manual there"


def test_the_type_of_a_value_names_its_mesh_where_axes_are_explicit():
    explicit = jax.make_mesh((2,), ("workers",), axis_types=(AxisType.Explicit,))
    value = jax.device_put(np.zeros(4, np.float32), NamedSharding(explicit, P("workers")))
    assert _mesh.mesh_of([value]).shape == {"workers": 2}
    auto = jax.make_mesh((2,), ("workers",), axis_types=(AxisType.Auto,))
    plain = jnp.zeros(4)
    with jax.set_mesh(auto):
        assert _mesh.mesh_of([plain]).shape == {"workers": 2}
    assert _mesh.mesh_of([plain]).empty


def test_a_replicated_leaf_has_a_partition_spec():
    """`Placement.replicate` reads `.sharding.spec`."""
    mesh = jax.make_mesh((2,), ("data",), axis_types=(AxisType.Auto,))
    leaf = jax.device_put(np.zeros((4, 3), np.float32), NamedSharding(mesh, P("data")))
    assert leaf.sharding.spec == P("data")
