"""CHOCO-SGD and SparseLoCo: the authors' traces, sharded replicas, masks, and bytes on a network."""

import math
import re
import runpy

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import gossip_jax as gj
from gossip_jax.compression import quantise, quantise_std, sign, top_k
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._outer import equal_starts
from tests.support import hlo
from tests.support.loopback import last_line_of

PRODUCTION = top_k(1 / 32, tile=64, values=quantise_std(2))
RING = gj.schedules.static(gj.graphs.ring(2))


@pytest.mark.parametrize(
    ("trace", "options"),
    [
        ("sparseloco_tiles_2bit_unmodified", {"tile": 4, "value_bits": 2}),
        ("sparseloco_unmodified", {"chunk": 16}),
    ],
)
@pytest.mark.slow
def test_sparse_loco_replays_the_trace_of_the_authors_code(trace, options, shared):
    protocol = SPECS["sparse_loco"].build(
        **{"compressor": "top_k", "fraction": 0.25, "bits": 4, "period": 3, "error_decay": 0.95},
        **{"sparse_learning_rate": 1.0, "mean_over_senders": True, **options},
    )
    folder = shared / "traces" / "peers"
    difference = runpy.run_path(str(folder / "replay.py"))["difference"]
    difference.__globals__["protocol_of"] = lambda recipe, local: protocol
    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
        assert difference(folder / "differs" / f"{trace}.npz")[0] <= 1e-5


def first_updates(optimizer):
    init = equal_starts()(optimizer.init)  # which then sends nothing
    return lambda grads, params: optimizer.update(grads, init(params), params)[0]


def size_in_bytes(instruction):
    shapes = re.findall(r"[a-z](\d+)\[([\d,]*)\]", instruction.shape)
    return sum(int(bits) // 8 * math.prod(map(int, filter(None, s.split(",")))) for bits, s in shapes)


@pytest.mark.parametrize(
    ("name", "compressor", "spec"),
    [
        ("sparse_loco", PRODUCTION, P("data")),
        ("sparse_loco", top_k(1 / 32, 4096), P("data")),
        ("sparse_loco", quantise(4), P(None, "data")),
        ("choco", PRODUCTION, P(None, "data")),
        ("choco", sign(), P("data")),
    ],
    ids=lambda value: getattr(value, "name", str(value)),
)
@pytest.mark.slow
def test_under_fsdp_each_device_compresses_and_sends_its_own_part(name, compressor, spec, rng):
    if name == "choco":
        optimizer = gj.decentralise(optax.sgd(1.0), gj.choco(compressor, 0.5), RING)
    else:
        optimizer = gj.decentralise(optax.sgd(1.0), gj.sparse_loco(compressor, period=1))
    grads = rng.normal(size=(2, 256, 256)).astype(np.float32)
    expected = gj.place(2, "vmap").map(first_updates(optimizer))(grads, 0 * grads)

    mesh = jax.make_mesh((2, 4), ("workers", "data"), axis_types=(AxisType.Auto,) * 2)
    arguments = jax.device_put((grads, 0 * grads), NamedSharding(mesh, P("workers", *spec)))
    compiled = gj.place(mesh=mesh).map(first_updates(optimizer)).lower(*arguments).compile()
    np.testing.assert_allclose(compiled(*arguments), expected, rtol=0, atol=1e-5)

    parts = hlo.computations(compiled.as_text() or "")[0].values()
    collectives = [one for part in parts for one in hlo.collectives(part)]
    # XLA lists the devices of a collective, or names the axis of the mesh.
    (between_workers,) = [one for one in collectives if re.search(r"\{(0,4|'workers')\}", one.line)]
    quarter = math.ceil(compressor.message(grads[0]).size / 4)
    assert size_in_bytes(between_workers) == quarter * (1 if name == "choco" else 2)
    assert max(map(size_in_bytes, collectives)) < grads[0].nbytes / 2, "the array is never gathered"


@pytest.mark.parametrize("compressor", [sign(), top_k(1.0), quantise_std(2)], ids=lambda c: c.name)
@pytest.mark.slow
def test_choco_keeps_its_state_finite_with_a_frozen_mask(compressor):
    lowest = np.finfo(np.float32).min
    params = jnp.array([[0.0, 1.0, lowest, lowest, -np.inf]] * 2)
    optimizer = gj.decentralise(optax.sgd(1.0), gj.choco(compressor, 0.5), RING)
    step = gj.place(2, "vmap").map(lambda p: optimizer.update(jnp.zeros(5), optimizer.init(p), p))
    updates, state = step(params)
    assert gj.health.is_finite(state)
    np.testing.assert_array_equal(params + updates, params)


SENDER = """
compressor = gj.compression.top_k(1 / 32, tile=64, values=gj.compression.quantise_std(2))
optimizer, workers = gj.decentralise(optax.sgd(0.1), gj.sparse_loco(compressor, period=1)), gj.place(2)
params = workers.scatter(np.random.default_rng(0).normal(size=(2, 256, 256)).astype("f"))
state = workers.map(optimizer.init)(params)
step = workers.map(lambda state, params: optimizer.update(params, state, params)[1])

def sent_after(steps, state):
    for _ in range(steps):
        state = jax.block_until_ready(step(state, params))
    return bytes_so_far()

before = sent_after(2, state)
print((sent_after(100, state) - before) / 100 / 2)
"""


@pytest.mark.slow
def test_a_256_by_256_matrix_takes_at_most_3700_bytes_on_a_network_interface():
    measured = float(last_line_of(SENDER))
    print(f"{measured:.0f} bytes per worker and outer step")
    assert PRODUCTION.message(jnp.zeros((256, 256))).size <= measured <= 3700
