"""Narrow wire dtypes: half the bytes, a conserved sum, and values that stay finite."""

import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._base import wire
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._pushing import PushState
from gossip_jax.runner.storage.migrations import runs
from gossip_jax.schedules import traffic
from gossip_jax.spec._delayed import InFlight
from tests.support import cases, oracles
from tests.support.cases import BACKENDS, in_turn, telling_peers
from tests.support.hlo import collectives, computations

NARROWER = [name for name in ("float8_e4m3fn", "float8_e8m0fnu", "float4_e2m1fn") if hasattr(jnp, name)]
PROTOCOLS = {
    "elastic_gossip": (
        lambda wire: gj.elastic_gossip(0.3, wire_dtype=wire),
        oracles.elastic_gossip(0.3),
    ),
    "pull": (lambda wire: gj.gossiping_sgd("pull", wire_dtype=wire), oracles.gossiping_sgd_pull),
    "push": (lambda wire: gj.gossiping_sgd("push", wire_dtype=wire), oracles.gossiping_sgd_push),
}


def communicate(protocol: Any, backend: Any, num_workers: int) -> Any:
    """Maps stacked parameters and a round to the mixed parameters, without local updates."""

    def move(theta, round):
        updates = jax.tree.map(jnp.zeros_like, theta)
        updates, _ = protocol.update(updates, (), theta, round=round)
        return jax.tree.map(jnp.add, theta, updates)

    return gj.place(num_workers, backend).map(move, (0, None))


@pytest.mark.parametrize("wire_dtype", ["bfloat16", "float16"])
def test_messages_equal_a_cast_to_the_wire_dtype(wire_dtype, rng):
    """Down to the smallest numbers, which are subnormal in float16."""
    dtype = jnp.dtype(wire_dtype)
    numbers = np.float32(rng.normal(size=5000) * 10.0 ** rng.uniform(-9, 4, 5000))
    sent = np.asarray(wire.round_to(jnp.asarray(numbers), dtype))
    np.testing.assert_array_equal(sent, numbers.astype(dtype).astype(np.float32))
    assert (
        np.asarray(wire.encode(jnp.asarray(sent), dtype, False)).view(dtype).tolist() == sent.tolist()
    )


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("backend", "wire_dtype"), in_turn(BACKENDS, ["bfloat16", "float16"]))
def test_elastic_gossip_conserves_the_sum_to_the_precision_of_the_parameters(backend, wire_dtype, rng):
    """The wire dtype is a thousand times coarser, but both peers use the same rounded values."""
    move = communicate(gj.elastic_gossip(0.5, wire_dtype=wire_dtype), backend, 5)
    theta = rng.uniform(-1, 1, (5, 40)).astype(np.float32)
    for peer in telling_peers(rng, 5):
        moved = np.asarray(move(theta, gj.Round(peer)), np.float64)
        np.testing.assert_allclose(moved.sum(axis=0), theta.sum(axis=0, dtype=float), rtol=0, atol=1e-5)
        assert (moved != theta).any() == (peer >= 0).any()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "backend"), in_turn(PROTOCOLS, BACKENDS[::-1]))
def test_the_exchange_is_computed_from_the_rounded_replicas(name, backend, rng):
    make, oracle = PROTOCOLS[name]
    move = communicate(make("bfloat16"), backend, 4)
    theta = rng.normal(size=(4, 30)).astype(np.float32)
    rounded = theta.astype(jnp.bfloat16).astype(np.float32)
    for peer in telling_peers(rng, 4):
        want, _ = oracle(peer, 1, rounded, np.zeros_like(theta), None)
        np.testing.assert_allclose(
            move(theta, gj.Round(peer)), theta + (want - rounded), rtol=0, atol=2e-6
        )
        equal = np.broadcast_to(theta[:1], theta.shape)
        np.testing.assert_array_equal(move(equal, gj.Round(peer)), equal)


@pytest.mark.slow
def test_all_messages_have_the_width_of_the_wire_dtype():
    """Including small leaves, which are packed together, and a leaf that is already narrow."""
    move = communicate(gj.elastic_gossip(0.5, wire_dtype="bfloat16"), "pmap", 4)
    theta = {
        "large": jnp.zeros((4, 300, 301)),
        "small": jnp.zeros((4, 7)),
        "smaller": jnp.zeros((4, 3)),
        "narrow": jnp.zeros((4, 5), jnp.bfloat16),
    }
    program = move.lower(theta, gj.Round([-1] * 4)).compile().as_text()
    sent = [i for part in computations(program)[0].values() for i in collectives(part)]
    sizes = {re.sub(r"\{.*?\}", "", i.shape) for i in sent}
    assert sizes == {"u16[300,301]", "u16[10]", "u16[5]"}


def test_half_the_width_sends_half_the_bytes():
    params = {"kernel": jnp.zeros((3, 5)), "bias": jnp.zeros(5)}
    rounds = gj.Round([[1, -1], [-1, -1], [1, 0]])
    whole, half = (traffic.point_to_point(rounds, params, wire) for wire in (None, "bfloat16"))
    assert half.exchanges == whole.exchanges == 2
    np.testing.assert_array_equal(2 * half.bytes_sent, whole.bytes_sent)
    draw = gj.uniform_peers(4, 0.25)
    whole, half = (
        traffic.expected_point_to_point(draw, params, 9, wire) for wire in (None, "bfloat16")
    )
    np.testing.assert_array_equal(2 * half.bytes_sent, whole.bytes_sent)


@pytest.mark.parametrize(
    "wire_dtype",
    ["int8", "fp99", 3, jnp.int32, "float64", *NARROWER],
    ids=str,
)
def test_the_factory_refuses_unsupported_wire_dtypes(wire_dtype):
    """Integers, and floats of 8 bits or fewer, which turn 500 or negative values into NaN."""
    for make in (*(make for make, _ in PROTOCOLS.values()), lambda wire: gj.dpsgd(wire_dtype=wire)):
        with pytest.raises(
            ValueError, match=r"wire_dtype must be one of bfloat16, float16, float32, or None; got"
        ):
            make(wire_dtype)


@pytest.mark.parametrize("wire_dtype", ["bfloat16", "float16", jnp.bfloat16, np.float16, "float32"])
def test_a_wire_type_can_be_given_by_name_or_as_a_type(wire_dtype):
    gj.elastic_gossip(0.5, wire_dtype=wire_dtype)


# Finite float32 values: the largest (3.4e38), some that overflow float16, and the smallest.
FINITE = [70_000.0, -65_520.0, 3.4e38, -3.4e38, 1e-45, -1e-40, 6e-8, 0.0, -0.0, 1.0, -300.0]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("backend", "wire_dtype"),
    [("vmap", "bfloat16"), ("vmap", None), *in_turn(["pmap"], ["bfloat16", "float16", "float32"])],
)
def test_finite_replicas_stay_finite_on_the_wire(backend, wire_dtype):
    """The move is α = ¼ of a finite difference; values beyond the wire dtype's range saturate."""
    theta = np.stack([np.array(FINITE, np.float32) / 2, np.array(FINITE, np.float32)[::-1] / 4])
    moved = communicate(gj.elastic_gossip(0.25, wire_dtype=wire_dtype), backend, 2)(
        theta, gj.Round([1, -1])
    )
    assert np.isfinite(moved).all()
    largest = float(jnp.finfo(wire_dtype or "float32").max)
    sent = np.clip(theta.astype(np.float64), -largest, largest)
    want = theta + 0.25 * (sent[::-1] - sent)
    if wire_dtype in (None, "float32"):
        np.testing.assert_allclose(moved, want, rtol=1e-6, atol=1e-38)
    else:  # 8 significant bits of the larger value, plus float16's subnormals
        size = np.abs(sent).max(axis=0, keepdims=True)
        assert (np.abs(moved - want) <= 2**-8 * size + 2**-14).all()


@pytest.mark.slow_but_one
@pytest.mark.parametrize("own", ["float16", "bfloat16", "float32"])
@pytest.mark.parametrize("other", ["float16", "bfloat16", "float32"])
def test_the_maximum_of_each_dtype_stays_finite_in_every_wire_dtype(own, other):
    largest = jnp.full(1, jnp.finfo(own).max, own)
    sent = wire.round_to(largest, jnp.dtype(other))
    assert 0.99 * min(float(jnp.finfo(kind).max) for kind in (own, other)) < sent[0] < jnp.inf


@pytest.mark.slow
def test_infinity_and_nan_are_preserved_on_the_wire():
    theta = np.array([[np.inf, -np.inf, np.nan], [1, 1, 1]], np.float32)
    for wire_dtype in ("bfloat16", "float16"):
        move = communicate(gj.elastic_gossip(0.5, wire_dtype=wire_dtype), "vmap", 2)
        assert not np.isfinite(move(theta, gj.Round([1, -1]))).any()


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("name", "is_delayed", "backend"),
    [("push_sum", False, "vmap"), ("gosgd", False, "pmap"), ("push_sum", True, "vmap")],
)
def test_pushing_conserves_the_weighted_sum_on_a_narrow_wire(name, is_delayed, backend, rng):
    protocol = getattr(gj, name)(wire_dtype="bfloat16")
    protocol = gj.delayed(protocol) if is_delayed else protocol
    start = rng.uniform(1, 2, (4, cases.SIZE))
    run = cases.runner(protocol, cases.drawn(gj.uniform_peers(4, 0.7)), 4, backend)
    params, state = run(start, np.zeros((cases.UPDATES, *start.shape)))
    mass = cases.of_type(state, PushState).weight @ params[-1].astype(float)
    if is_delayed:
        mass += cases.joined(cases.of_type(state, InFlight).total).sum(axis=0)
    np.testing.assert_allclose(mass, start.sum(axis=0), rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", ["push_sum", "gosgd"])
def test_a_stored_run_of_pushing_continues_and_is_outdated_only_on_a_narrow_wire(name):
    assert runs.upgrade_parts({"revision": "1.1"}, name) == {"revision": f"1.{SPECS[name].revision}"}
    settings = dict.fromkeys(["warmup", "halve_after", "tenth_after"]) | {"schedule": "constant"}
    starts = [{"protocol_revision": 1}]
    assert not runs.is_outdated(settings | {"protocol": name, "wire_dtype": None}, starts)
    assert runs.is_outdated(settings | {"protocol": name, "wire_dtype": "bfloat16"}, starts)
