"""Elastic Gossip with `wire_bits`: its error, its invariants, its placements and its bytes."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax.exchange import _transport
from tests.support import cases, hlo
from tests.support.loopback import last_line_of

W, SHAPE = 4, (100, 160)  # four blocks, the last one padded
ROUND = gj.Round([1, -1, 0, -1], step=3)  # worker 0 has two peers, and worker 3 none
SPEC = gj.protocols.SPECS["elastic_gossip"]


def pulls(params, round, bits=4):
    zeros = jax.tree.map(jnp.zeros_like, params)
    return gj.elastic_gossip(0.5, wire_bits=bits).update(zeros, (), params, round=round)[0]


@functools.cache
def on_one_device(bits=4):
    return gj.place(W, "vmap").map(functools.partial(pulls, bits=bits), (0, None))


def replicas(rng, spread=0.01):
    shapes = {"kernel": SHAPE, "bias": (7,)}
    return {
        name: (rng.normal(size=shape) + spread * rng.normal(size=(W, *shape))).astype(np.float32)
        for name, shape in shapes.items()
    }


def relative_error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


def error_of_one_exchange(params, bits=4):
    found = jax.device_get(on_one_device(bits)(params, gj.Round([1, -1, -1, -1])))
    np.testing.assert_array_equal(found["kernel"][0], -found["kernel"][1])
    np.testing.assert_array_equal(found["bias"][0], (params["bias"][1] - params["bias"][0]) / 2)
    return relative_error(2 * found["kernel"][0], params["kernel"][1] - params["kernel"][0])


@pytest.mark.slow_but_one
@pytest.mark.parametrize("ratio", [1, 1e-1, 1e-3])
@pytest.mark.parametrize("kind", ["normal", "heavy tails", "sparse", "one column"])
@pytest.mark.parametrize("scale", [1, 1e-20, 1e20])
def test_four_bits_give_the_difference_within_30_percent(kind, ratio, scale, rng):
    difference = rng.standard_t(2.5, SHAPE) if kind == "heavy tails" else rng.normal(size=SHAPE)
    if kind == "sparse":
        difference *= rng.random(SHAPE) < 0.002
    if kind == "one column":
        difference[:, 1:] = 0
    params = replicas(rng, spread=0)
    params["kernel"][1] += ratio * difference
    params["kernel"] *= np.float32(scale)
    found = jax.device_get(on_one_device()(params, gj.Round([1, -1, -1, -1])))["kernel"].astype(float)
    assert relative_error(2 * found[0], np.diff(params["kernel"].astype(float), axis=0)[0]) <= 0.3


@pytest.mark.parametrize(("bits", "most"), [(3, 0.5), (5, 0.17), (6, 0.1), (7, 0.055), (8, 0.03)])
@pytest.mark.slow
def test_each_further_bit_nearly_halves_the_error(bits, most, rng):
    assert error_of_one_exchange(replicas(rng), bits) <= most


@pytest.mark.slow
def test_pure_averaging_keeps_the_sum_and_converges(rng):
    params, schedule = replicas(rng, spread=1), jax.jit(gj.uniform_peers(W, 0.5))
    for step in range(1, 101):
        moves = jax.device_get(on_one_device()(params, schedule(gj.keys.run_key(0), step)))
        rounding = 1e-6 * np.abs(moves["kernel"]).max()
        assert np.abs(moves["kernel"].sum(axis=0, dtype=float)).max() <= rounding
        params = jax.tree.map(np.add, params, moves)
    assert np.abs(params["kernel"] - params["kernel"].mean(axis=0)).max() <= 1e-5


def test_equal_leaves_and_masks_stay_bit_equal_beside_others_that_move(rng):
    mask = np.where(rng.random(SHAPE) < 0.5, 0, -np.inf)
    frozen = [rng.normal(size=SHAPE), np.zeros(SHAPE), mask, np.maximum(mask, np.finfo("f").min)]
    for leaf in frozen:
        params = replicas(rng) | {"kernel": np.stack([leaf] * W).astype(np.float32)}
        moves = on_one_device()(params, ROUND)
        assert not moves["kernel"].any()
        assert moves["bias"][0].all()


@pytest.mark.slow
def test_a_nan_reaches_only_the_partners(rng):
    params = replicas(rng)
    params["kernel"][1, 5, 5] = np.nan
    matchings = gj.Round([1, -1, 0, -1], graph=gj.graphs.complete(W, "matchings"))
    for round in (ROUND, matchings):  # in the matching of 0 and 2, worker 3 swaps with worker 1
        moves = np.asarray(on_one_device()(params, round)["kernel"])
        assert np.isnan(moves).any(axis=(1, 2)).tolist() == [True, True, False, False]
        assert not moves[3].any()


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["cpu", "gpu"])
def test_many_contacts_on_one_device_give_the_sum_of_their_single_exchanges(platform, rng, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: platform)
    shapes = {"kernel": SHAPE, "other": (70, 70), "bias": (7,)}
    params = {name: rng.normal(size=(16, *shape)).astype(np.float32) for name, shape in shapes.items()}
    exchange = gj.place(16, "vmap").map(pulls, (0, None))
    peers = np.array([-1] + [0] * 11 + [1, 2, -1, -1])  # worker 0 is a hub, and the last two are silent
    singles = [
        jax.device_get(exchange(params, gj.Round(np.where(np.arange(16) == worker, peers, -1))))
        for worker in range(1, 14)
    ]
    for name, moves in jax.device_get(exchange(params, gj.Round(peers))).items():
        np.testing.assert_allclose(moves, sum(single[name] for single in singles), atol=2e-5)
        assert not moves[14:].any()


def sharded_mesh(axis_type):
    return jax.make_mesh((W, 2), ("workers", "data"), axis_types=(axis_type,) * 2)


def with_fsdp(params, mesh):
    specs = {"kernel": jax.P("workers", None, "data"), "bias": jax.P("workers")}
    return jax.device_put(params, {name: jax.NamedSharding(mesh, s) for name, s in specs.items()})


@pytest.mark.parametrize(
    "where", ["jax.pmap", "two a device", "gloo", "gpu", "check_vma", "Auto", "Explicit"]
)
@pytest.mark.slow
def test_every_placement_gives_the_result_of_one_device(where, rng, monkeypatch):
    params = replicas(rng)
    params["kernel"] = params["kernel"].astype(jnp.bfloat16 if where == "gloo" else np.float32)
    expected = jax.device_get(on_one_device()(params, ROUND))
    monkeypatch.setattr(_transport, "_has_several_processes", lambda: where == "gloo")
    monkeypatch.setattr(axis, "_platform", lambda: "gpu" if where == "gpu" else "cpu")
    if where == "jax.pmap":
        found = jax.pmap(pulls, "workers", in_axes=(0, None))(params, ROUND)
    elif where == "check_vma":
        specs = {"in_specs": (jax.P("workers"), jax.P()), "out_specs": jax.P("workers")}
        found = jax.jit(jax.shard_map(pulls, mesh=gj.place(W, "pmap").mesh, **specs))(params, ROUND)
    elif where in ("Auto", "Explicit"):
        mesh = sharded_mesh(getattr(jax.sharding.AxisType, where))
        with jax.set_mesh(mesh):
            found = gj.place(mesh=mesh).map(pulls, (0, None))(with_fsdp(params, mesh), ROUND)
    else:
        place = cases.placement(where if where == "two a device" else "pmap", W)
        found = place.map(pulls, (0, None))(params, ROUND)
    # A rotation that rounds differently moves a few entries to the next level.
    for name, moves in jax.device_get(found).items():
        assert relative_error(moves.astype(float), expected[name].astype(float)) < 0.02


@pytest.mark.slow
def test_blocks_need_not_divide_among_a_workers_devices(rng):
    mesh, params = sharded_mesh(jax.sharding.AxisType.Explicit), replicas(rng)
    params["kernel"] = params["kernel"][:, :60]  # three blocks
    round = gj.schedules.static(gj.graphs.from_edges(W, [(0, 1), (2, 3)]))(gj.keys.run_key(0), 1)
    expected = jax.device_get(on_one_device()(params, round))
    with jax.set_mesh(mesh):
        found = gj.place(mesh=mesh).map(pulls, (0, None))(with_fsdp(params, mesh), round)
    assert relative_error(np.asarray(found["kernel"]), expected["kernel"]) < 0.02


def bytes_of_permutes(lowered):
    parts = hlo.computations(lowered.compile().as_text())[0].values()
    permutes = [i for part in parts for i in part if i.opcode == "collective-permute"]
    shapes = [re.match(r"[a-z]+(\d+)\[([\d,]+)\]", i.shape).groups() for i in permutes]
    return sum(int(bits) // 8 * math.prod(map(int, sides.split(","))) for bits, sides in shapes)


@pytest.mark.parametrize("bits", [4, 3])
@pytest.mark.slow
def test_the_counted_bytes_are_those_of_the_program(bits, rng):
    params, round = jax.tree.map(lambda leaf: leaf[:2], replicas(rng)), gj.Round([1, -1])
    counted = SPEC.count(round, jax.tree.map(lambda leaf: leaf[0], params), wire_bits=bits).busiest
    mapped = gj.place(2, "pmap").map(functools.partial(pulls, bits=bits), (0, None))
    assert counted == bytes_of_permutes(mapped.lower(params, round))
    assert counted == 4 * (4096 * bits // 8 + 32 * 4) + 7 * 4


@pytest.mark.slow
def test_with_fsdp_each_device_sends_its_share(rng):
    mesh, params = sharded_mesh(jax.sharding.AxisType.Auto), replicas(rng)
    round = gj.schedules.static(gj.graphs.from_edges(W, [(0, 1), (2, 3)]))(gj.keys.run_key(0), 1)
    lowered = gj.place(mesh=mesh).map(pulls, (0, None)).lower(with_fsdp(params, mesh), round)
    parts = hlo.computations(lowered.compile().as_text())[0].values()
    sent = [i for part in parts for i in hlo.collectives(part) if "/exchange" in i.line]
    assert sorted(i.shape.partition("{")[0] for i in sent) == ["f32[2,32]", "f32[7]", "u8[2,2048]"]


def test_four_bits_send_seven_times_fewer_bytes_of_a_perceptron():
    shapes = [(784, 1024), (1024,), (1024, 1024), (1024,), (1024, 10), (10,)]
    params = [jax.ShapeDtypeStruct(shape, "f") for shape in shapes]
    assert SPEC.count(ROUND, params).busiest > 7.4 * SPEC.count(ROUND, params, wire_bits=4).busiest


SENDER = """
workers = gj.place(2)
params = workers.scatter(np.random.default_rng(0).normal(size=(2, 512, 512)).astype("f"))

def sent(bits):
    protocol, round = gj.elastic_gossip(0.5, wire_bits=bits), gj.Round([1, -1])
    step = workers.map(lambda params: protocol.update(params, (), params, round=round)[0])
    jax.block_until_ready(step(params))
    before = bytes_so_far()
    for _ in range(100):
        jax.block_until_ready(step(params))
    return bytes_so_far() - before

print(sent(None) / sent(4))
"""


@pytest.mark.slow
def test_four_bits_send_seven_times_fewer_bytes_on_a_network_interface():
    ratio = float(last_line_of(SENDER))
    print(f"{ratio:.2f} times fewer bytes")
    assert ratio >= 7


@pytest.mark.slow
def test_a_silent_step_runs_nothing_more_than_without_wire_bits(rng):
    def always_run(bits):
        program = on_one_device(bits).lower(replicas(rng), ROUND).compile().as_text()
        return sorted(i.opcode for i in hlo.unconditional(program) if "100,160" in i.shape)

    assert always_run(4) == always_run(None)


@pytest.mark.slow
def test_what_cannot_work_is_refused_by_name(rng):
    for bits in (2, 9, 4.0, "4", True):
        with pytest.raises(ValueError, match="wire_bits must be a whole number from 3 to 8"):
            gj.elastic_gossip(0.5, wire_bits=bits)
    with pytest.raises(ValueError, match=r"wire_bits .* leave out wire_dtype"):
        gj.elastic_gossip(0.5, wire_dtype="bfloat16", wire_bits=4)
    with pytest.raises(ValueError, match=r"delayed: .* wire_bits"):
        gj.delayed(gj.elastic_gossip(0.5, wire_bits=4))
    params, mapped = replicas(rng), jax.vmap(pulls, (0, None), axis_name="workers")
    both_ways = gj.Graph("both ways", [np.roll(range(W), by) for by in (1, -1)], np.full((2, W), 0.25))
    with pytest.raises(ValueError, match="wire_bits needs routes on which workers swap in pairs"):
        mapped(params, gj.Round.of_routes(both_ways, [True, True]))
    with pytest.raises(ValueError, match="wire_bits has no derivative"):
        jax.eval_shape(jax.grad(lambda params: mapped(params, ROUND)["kernel"].sum()), params)


@pytest.mark.slow
def test_training_with_four_bits_follows_that_with_whole_replicas(rng):
    start, grads = np.zeros((W, 5000), "f"), rng.normal(size=(W, 20, 5000)).astype("f")

    def spread(bits):
        protocol = gj.elastic_gossip(0.5, wire_bits=bits)
        optimizer = gj.decentralise(optax.sgd(0.1), protocol, gj.pairing(W, 1.0))
        params = cases.train(optimizer, gj.place(W, "vmap"), start, grads)[0]
        np.testing.assert_allclose(params.mean(axis=0), -0.1 * grads.sum(1).mean(0), atol=1e-5)
        return gj.metrics.consensus_distance(params)

    assert spread(4) < 1.1 * spread(None)
