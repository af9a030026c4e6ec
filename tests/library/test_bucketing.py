"""Bucketing a replica's arrays changes no result, and keeps the code of an exchange from growing."""

import dataclasses
import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._base import _buckets, axis
from gossip_jax.compression import Compressor, _bucketed, quantise, quantise_std, top_k
from gossip_jax.compression._bucketed import bucketed
from gossip_jax.protocols._outer import equal_starts

W = 2
KEY = jax.random.key(0)
RING = gj.schedules.static(gj.graphs.ring(W))
SPARSE = top_k(1 / 32, tile=64, values=quantise_std(2))
PROTOCOLS = {
    "4-bit": gj.elastic_gossip(0.5, wire_bits=4),
    "gossip": gj.elastic_gossip(0.5),
    "16-bit mean": gj.local_sgd(1, wire_dtype="bfloat16"),
    "choco": gj.choco(quantise(4), 0.5),
    "sparse": gj.sparse_loco(SPARSE, 1),
}


def first_step(protocol):
    def step(updates, params):
        with equal_starts():  # so that only the exchange communicates
            state = protocol.init(params)
        return protocol.update(updates, state, params, round=RING(KEY, 1))

    return step


def leaves_of(rng, shapes):
    """Each has its own scale, so that sharing one would show."""
    return [rng.standard_normal((W, *shape), np.float32) / 4**i for i, shape in enumerate(shapes)]


# A mean is traced alike for both platforms.
ON_PLATFORMS = [(name, one) for name in PROTOCOLS for one in ("cpu", "gpu")[name == "16-bit mean" :]]


@pytest.mark.parametrize(("name", "platform"), ON_PLATFORMS)
@pytest.mark.slow
def test_a_deeper_model_adds_no_collectives_and_no_coders(name, platform, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: platform)
    monkeypatch.setattr(_buckets, "_PARTS", 1)  # as many as the shallow model fills

    def operations(layers):
        params = [jax.ShapeDtypeStruct((W, *shape), "f") for shape in [(64, 64), (64,)] * layers]
        lowered = gj.place(W, "pmap").map(first_step(PROTOCOLS[name])).lower(params, params)
        return re.findall(r"stablehlo\.(\w+)", lowered.as_text())

    shallow, deep = operations(2), operations(6)
    for costly in ("collective_permute", "all_gather", "dot_general", "reduce", "scatter", "while"):
        assert deep.count(costly) == shallow.count(costly), costly
    assert len(deep) - len(shallow) < 8 * 100  # elementwise work and slices, for 8 more arrays


@pytest.mark.parametrize("name", PROTOCOLS)
@pytest.mark.slow
def test_grouped_arrays_give_the_results_of_separate_ones(name, monkeypatch, rng):
    updates, params = (leaves_of(rng, [(65, 70), (5,), (0,), ()] * 2) for _ in range(2))
    with monkeypatch.context() as patch:
        for module in (_buckets, _bucketed):
            patch.setattr(module, "kind_of", lambda *_: None)
        expected = gj.place(W, "pmap").map(first_step(PROTOCOLS[name]))(updates, params)
    specs = {"in_specs": jax.P("workers"), "out_specs": jax.P("workers")}  # with check_vma
    for platform in [platform for one, platform in ON_PLATFORMS if one == name]:
        monkeypatch.setattr(axis, "_platform", lambda platform=platform: platform)
        step = jax.shard_map(first_step(PROTOCOLS[name]), mesh=gj.place(W, "pmap").mesh, **specs)
        found = jax.jit(step)(updates, params)
        jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), found, expected)


@pytest.mark.slow
def test_a_cpu_that_skips_the_coding_without_a_peer_gives_the_result_of_a_gpu(monkeypatch, rng):
    params, mesh = rng.standard_normal((3, 4, 4096), np.float32), gj.place(3, "pmap").mesh

    def moves():
        def step(own):
            return PROTOCOLS["4-bit"].update(0 * own, (), own, round=gj.Round([2, -1, -1]))[0]

        specs = {"in_specs": jax.P("workers"), "out_specs": jax.P("workers")}  # with check_vma
        return np.asarray(jax.jit(jax.shard_map(step, mesh=mesh, **specs))(params))

    found = moves()
    monkeypatch.setattr(axis, "_platform", lambda: "gpu")
    assert np.isclose(found, moves(), atol=1e-4).mean() > 0.9  # rounding may tip a code in some block
    assert found[0].any()
    assert not found[1].any()


def on_the_host():
    """A user's compressor that `jax.vmap` cannot batch."""

    def encode(array, key):
        return jax.pure_callback(np.round, array, array).ravel().view(jnp.uint8)

    return Compressor("rounded", encode, gj.compression.identity().decode)


SHAPED = Compressor("shaped", lambda array, _: array.astype("e"), lambda sent, *_: sent.astype("f"))
TILES = top_k(0.5, tile=3)  # its corner tile also sends padding
HALVED = dataclasses.replace(TILES, name="halved", decode=lambda *given: TILES.decode(*given) / 2)


@pytest.mark.parametrize(
    "compressor",
    [TILES, HALVED, SHAPED, on_the_host(), top_k(0.2), top_k(0.7, 4)],
    ids=lambda one: one.name,
)
@pytest.mark.slow
def test_a_compressed_mean_is_that_of_each_decoded_message(compressor, rng):
    @jax.jit
    def decoded(array):
        return compressor.decode(compressor.encode(array, KEY), array.shape, array.dtype, KEY)

    changes = leaves_of(rng, [(5, 7), (7, 5), (3, 3), (5, 7)])
    step = gj.place(W, "pmap").map(first_step(gj.sparse_loco(compressor, 1)))
    updates, state = step([-one for one in changes], optax.tree.zeros_like(changes))
    for change, update, error in zip(changes, updates, state.error, strict=True):
        sent = np.stack([*map(decoded, change)])
        np.testing.assert_array_equal(update, [-sent.mean(axis=0)] * W)
        np.testing.assert_array_equal(error, change - sent)


@pytest.mark.parametrize(
    "compressor",
    [top_k(0.25, tile=8, values=quantise_std(2)), top_k(0.1, 7, values=quantise(4)), top_k(1, 3)],
    ids=lambda one: one.name,
)
@pytest.mark.slow
def test_top_k_joins_different_shapes_and_keeps_their_scales_and_bytes(compressor, rng):
    leaves = [leaf[0] for leaf in leaves_of(rng, [(15, 8), (8, 8), (2, 4, 16), (15, 8)])]
    buckets, (joined,) = bucketed(compressor, leaves)

    def received(compressor, array):
        arguments = compressor.encode(array, KEY), array.shape, array.dtype, KEY
        return compressor.decode(*arguments) + compressor.mask(*arguments).astype("f")

    found = jax.jit(lambda leaves: buckets.split([received(joined, *buckets.join(leaves))]))(leaves)
    expected = jax.jit(lambda leaves: [received(compressor, leaf) for leaf in leaves])(leaves)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), found, expected)
    assert joined.message(*buckets.join(leaves)).size == gj.traffic.num_bytes(
        compressor.message(leaves)
    )


def test_a_users_combine_sees_one_leaf_at_a_time(rng):
    def largest(tree):
        def combine(total, mine, theirs, route):
            return theirs.max(axis=0)

        return exchange.receive(tree, RING(KEY, 1), "workers", combine, [leaf[0] for leaf in tree])

    tree = leaves_of(rng, [(2, 3), (4,), (2, 3)])
    for found, leaf in zip(gj.place(W, "pmap").map(largest)(tree), tree, strict=True):
        np.testing.assert_array_equal(found, leaf[::-1].max(axis=1))


def test_parts_hold_every_leaf_once_and_are_bounded(rng):
    for _ in range(20):
        leaves = [np.zeros(size**2, np.uint8) for size in rng.integers(0, rng.integers(2, 30), 150)]
        size = _buckets.part_bytes(leaves, 1)
        parts = _buckets.parts(leaves, size)
        assert sorted(index for part in parts for index in part) == [*range(150)]
        assert len(parts) <= 10
        assert all(sum(leaves[index].size for index in part[:-1]) < 2 * size for part in parts)
