"""Across processes, leaves share a few collectives: over gloo each array costs its own round trips.

Those paths are forced here in one process, except in the last test.
"""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._base import _buckets
from gossip_jax._training import metrics
from gossip_jax.exchange import _transport
from tests.support import cases, hlo
from tests.support.loopback import last_line_of

W = 2


def across_processes(monkeypatch):
    monkeypatch.setattr(_transport, "_has_several_processes", lambda: True)
    monkeypatch.setattr(
        _buckets,
        "spans_processes",
        lambda leaf: isinstance(leaf, jax.Array) and not isinstance(leaf, jax.core.Tracer),
    )
    monkeypatch.setattr(gj.Placement, "has_several_processes", True)


def arrays_sent(lowered):
    """The shape of each array in each collective. XLA merges collectives, but gloo sends each array."""
    parts = hlo.computations(lowered.compile().as_text())[0].values()
    sent = [i for part in parts for i in hlo.collectives(part) if not i.opcode.endswith("-done")]
    return [shape for i in sent for shape in re.findall(r"\w+\[[\d,]*\]", i.shape)]


def mixed_tree(rng, rows=W):
    shapes = [(), (3,), (2, 5), (0,), (4, 1, 2)]
    return [
        (8 * rng.normal(size=(rows, *shape))).astype(dtype)
        for shape in shapes
        for dtype in (np.float32, jnp.bfloat16, np.int32)
    ]


def assert_same(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_array_equal(a, b, strict=True), found, expected)


def test_buckets_are_bounded_and_hold_one_kind():
    third = _buckets.MAX_BYTES // 3
    sizes = [third, third, 4 * third, 1, third, third, 1, 1]
    leaves = [jax.ShapeDtypeStruct((size,), jnp.uint8) for size in sizes]
    kinds = ["a", "a", "a", "b", "a", "a", None, None]
    assert _buckets.assign(leaves, kinds) == ((0, 1, 4), (2,), (3,), (5,), (6,), (7,))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("variant", cases.variants("all_reduce", "diloco", "elastic_gossip"))
def test_a_protocol_sends_as_many_arrays_for_many_leaves_as_for_one(variant, monkeypatch):
    across_processes(monkeypatch)
    optimizer, workers = cases.optimizer_of(variant, optax.sgd(0.1), W), gj.place(W, "pmap")

    def sent(num_leaves):
        params = [jax.ShapeDtypeStruct((W, 2**18), jnp.float32)] * num_leaves  # 1 MiB each
        state = jax.eval_shape(jax.vmap(optimizer.init), params)
        step = workers.map(lambda grads, state, params: optimizer.update(grads, state, params))
        kinds = "all_reduce|all_gather|all_to_all|collective_permute"
        return len(re.findall(rf"stablehlo\.({kinds})", step.lower(params, state, params).as_text()))

    fewest = 2 if variant.startswith("streaming") else 1  # a leaf for each fragment
    assert sent(6) == sent(fewest)


@pytest.mark.slow
def test_the_mean_of_200_leaves_is_one_all_reduce(monkeypatch):
    across_processes(monkeypatch)
    mean = gj.place(W, "pmap").map(lambda tree: exchange.mean(tree, "workers"))
    assert arrays_sent(mean.lower([jax.ShapeDtypeStruct((W, 10), jnp.float32)] * 200)) == ["f32[2000]"]


def test_filling_a_bucket_is_not_fused_with_the_sums_that_make_its_leaves(monkeypatch):
    """Such as the gradient of a bias. Fused, each sum would run once for every entry of the bucket."""
    across_processes(monkeypatch)
    mean = gj.place(W, "pmap").map(lambda x: exchange.mean([x.sum(axis=0), x], "workers"))
    program = mean.lower(jax.ShapeDtypeStruct((W, 32, 64), jnp.float32)).compile(hlo.AS_IN_USE)
    parts, entry = hlo.computations(program.as_text())
    fused = [{one.opcode for one in part} for name, part in parts.items() if name != entry]
    assert any("reduce" in opcodes for opcodes in fused)
    assert not any({"reduce", "concatenate"} <= opcodes for opcodes in fused)


@pytest.mark.parametrize("placement", ["two a device", "pmap"])
@pytest.mark.slow
def test_packed_means_and_gathers_equal_the_unpacked_ones(placement, monkeypatch, rng):
    tree, workers = mixed_tree(rng, 4), cases.placement(placement, 4)
    floats = [leaf for leaf in tree if leaf.dtype != np.int32]

    def collectives():
        def run(tree, floats):
            narrow = exchange.mean(floats, "workers", np.dtype("float16"))
            return exchange.mean(floats, "workers"), narrow, exchange.all_gather(tree, "workers")

        return jax.device_get(workers.map(run)(tree, floats))

    expected = collectives()
    across_processes(monkeypatch)
    assert_same(collectives(), expected)


@pytest.mark.parametrize("axis_type", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
@pytest.mark.slow
def test_packed_metrics_and_gather_equal_the_unpacked_ones(axis_type, monkeypatch, rng):
    mesh = jax.make_mesh((W,), ("workers",), axis_types=(axis_type,), devices=jax.devices()[:W])
    workers, values = gj.place(mesh=mesh), mixed_tree(rng)
    with jax.set_mesh(mesh):
        tree = workers.scatter(values)
        mean, distance = jax.device_get((metrics.mean_replica(tree), metrics.consensus_distance(tree)))
        across_processes(monkeypatch)
        assert sum(len(bucket) > 1 for bucket in _buckets.of_stacked(tree)) == 3
        assert_same(workers.gather(tree), values)
        assert_same(jax.device_get(metrics.mean_replica(tree)), mean)
        np.testing.assert_allclose(metrics.consensus_distance(tree), distance, rtol=1e-6)


def test_metrics_send_one_bucket_and_one_scalar(monkeypatch):
    tree = gj.place(W, "pmap").scatter([np.ones((W, 2, 5), np.float32)] * 20)
    across_processes(monkeypatch)
    buckets, mean = _buckets.of_stacked(tree), [np.ones((2, 5), np.float32)] * 20

    def sent(function):
        return sorted(arrays_sent(jax.jit(function).lower(tree)))

    assert sent(lambda tree: metrics._means(tree, buckets)) == ["f32[200]"]
    assert sent(lambda tree: metrics._distance(tree, buckets)) == ["f32[200]", "f32[]"]
    assert sent(lambda tree: metrics.consensus_distance(tree, mean)) == ["f32[]"]


def test_leaves_that_are_sharded_within_a_worker_are_not_packed(monkeypatch):
    auto = (jax.sharding.AxisType.Auto,) * 2
    mesh = jax.make_mesh((W, 2), ("workers", "data"), axis_types=auto, devices=jax.devices()[:4])
    specs = [jax.P("workers", None, "data")] * 2 + [jax.P("workers")] * 2
    tree = [jax.device_put(np.ones((W, 3, 8), np.float32), jax.NamedSharding(mesh, s)) for s in specs]
    across_processes(monkeypatch)
    assert _buckets.of_stacked(tree) == ((0,), (1,), (2, 3))
    mean = gj.place(mesh=mesh).map(lambda tree: exchange.mean(tree, "workers"))
    assert arrays_sent(mean.lower(tree[:2])) == ["f32[3,4]"] * 2


def test_the_distance_from_a_given_mean_is_the_consensus_distance(rng):
    tree = {
        "kernel": rng.normal(size=(3, 4, 2)).astype(np.float32),
        "phase": (rng.normal(size=(3, 2)) * (1 + 2j)).astype(np.complex64),
        "mask": np.full((3, 2), -np.inf, np.float32),
        "count": np.arange(3),
    }
    found = metrics.consensus_distance(tree, mean=metrics.mean_replica(tree))
    np.testing.assert_allclose(found, metrics.consensus_distance(tree), rtol=1e-6)
    with pytest.raises(ValueError, match="mean must have the shapes of one replica"):
        metrics.consensus_distance(tree, mean=tree)


TWO_PROCESSES = """
workers, rng = gj.place(2), np.random.default_rng(0)
values = [rng.normal(size=(2, 3, n)).astype(dtype) for n in (1, 2, 3) for dtype in ("f", "i")]
tree = workers.scatter(values)
np.testing.assert_equal(workers.gather(tree), values)
mean = jax.device_get(gj.metrics.mean_replica(tree))
np.testing.assert_equal(mean, jax.device_get(gj.metrics.mean_replica(values)))
for given in (None, gj.metrics.mean_replica(tree), jax.device_put(mean, jax.local_devices()[0])):
    found = gj.metrics.consensus_distance(tree, given)
    np.testing.assert_allclose(found, gj.metrics.consensus_distance(values), rtol=1e-6)
print("equal")
"""


@pytest.mark.slow
def test_two_processes_gather_and_measure_what_one_does():
    assert last_line_of(TWO_PROCESSES) == "equal"
