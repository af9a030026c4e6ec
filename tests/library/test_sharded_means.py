"""With several devices a worker, a mean on a narrow wire sends the bytes that are counted."""

import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding

import gossip_jax as gj
from gossip_jax import exchange
from tests.support.hlo import collectives, computations

SHAPE = (32, 16)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("function", "dtype", "spec", "axis_type"),
    [
        (exchange.towards_mean, "float32", ("data", None), AxisType.Auto),
        (exchange.towards_mean, "float32", (None, "data"), AxisType.Explicit),
        (exchange.mean, "float32", ("data", None), AxisType.Explicit),
        (exchange.mean, "bfloat16", ("data", None), AxisType.Auto),
    ],
)
def test_each_device_sends_only_its_shard_in_the_wire_dtype(function, dtype, spec, axis_type, rng):
    mesh = jax.make_mesh((2, 2), ("workers", "data"), (axis_type,) * 2, devices=jax.devices()[:4])
    values = rng.uniform(1, 2, (2, *SHAPE)).astype(jnp.dtype(dtype))
    sharded = jax.device_put(values, NamedSharding(mesh, jax.P("workers", *spec)))
    mapped = gj.place(mesh=mesh).map(lambda leaf: function(leaf, "workers", jnp.dtype("bfloat16")))
    with jax.set_mesh(mesh):
        program = mapped.lower(sharded).compile().as_text()
        result = np.asarray(mapped(sharded), np.float64)

    sent = [i.shape for part in computations(program)[0].values() for i in collectives(part)]
    arrays = re.findall(r"(\w+)\[([\d,]*)\]", " ".join(sent))
    assert {name for name, _ in arrays} == {"u16"}
    # Each of the two phases of an all-reduce involves one shard, which is half of the leaf.
    assert sum(math.prod(map(int, shape.split(","))) for _, shape in arrays) == math.prod(SHAPE)
    mean = values.astype(float).mean(axis=0)
    np.testing.assert_allclose(result, np.stack([mean, mean]), rtol=0, atol=2**-6)
    if function is exchange.towards_mean:
        np.testing.assert_allclose(result.mean(axis=0), mean, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_leaves_that_the_workers_do_not_divide_are_averaged(rng):
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:6], (3, 2)), ("workers", "data"))
    tree = [rng.integers(0, 9, (3, *shape)).astype("f") * 3 for shape in [(), (5,), (2, 7, 4), (0, 3)]]
    means = gj.place(mesh=mesh).map(lambda tree: exchange.mean(tree, "workers", jnp.dtype("float16")))(
        tree
    )
    for mean, leaf in zip(means, tree, strict=True):
        np.testing.assert_array_equal(mean, np.broadcast_to(leaf.mean(axis=0), leaf.shape))
