"""Corrected gossip in a user's own loop. test_protocols_match_oracles.py compares it with NumPy."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import functional
from gossip_jax.protocols.corrected_gossip import centre
from tests.protocols.test_quadratics import SIZE, W, problems
from tests.support import cases
from tests.support.loopback import last_line_of

CURVATURE, LINEAR, OPTIMUM = problems()


@pytest.fixture(autouse=True)
def with_standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax's schedules mix float and int32
        yield


def descend(protocol, rate, steps, workers=range(W), start=None):
    """Trains some of the workers on their quadratics. Returns their last carry, and θ [W, T, n]."""
    optimizer = gj.decentralise(optax.sgd(rate), protocol, gj.uniform_peers(len(workers), 1 / 8))

    def train(curvature, linear, start):
        def step(carry, _):
            x, state = carry
            x, state = gj.apply_gradients(optimizer, curvature @ x - linear, state, x)
            return (x, state), x

        x = jnp.zeros(SIZE)
        return jax.lax.scan(step, start or (x, optimizer.init(x)), length=steps)

    own = (np.float32(one[[*workers]]) for one in (CURVATURE, LINEAR))
    return jax.device_get(jax.jit(jax.vmap(train, axis_name="workers"))(*own, start))


def test_on_unequal_quadratics_every_worker_reaches_the_optimum_at_a_constant_rate():
    (corrected, _), _ = descend(gj.corrected_gossip(0.5, 1 / 32, learning_rate=1.0), 0.05, 1000)
    (plain, _), _ = descend(gj.elastic_gossip(0.5), 0.05, 1000)
    assert abs(corrected - OPTIMUM).max() < 1e-4
    assert abs(plain - OPTIMUM).max() > 0.1


@pytest.mark.slow
def test_survivors_reach_their_optimum_only_if_they_centre_their_corrections():
    protocol, left = gj.corrected_gossip(0.5, 1 / 32, learning_rate=1.0), [0, 1, 3, 4]
    optimum = np.linalg.solve(CURVATURE[left].sum(axis=0), LINEAR[left].sum(axis=0))
    carry = jax.tree.map(lambda leaf: leaf[left], descend(protocol, 0.05, 300)[0])
    starts = carry, jax.vmap(centre, axis_name="workers")(carry)
    biased, centred = (descend(protocol, 0.05, 1000, left, start)[0][0] for start in starts)
    assert abs(centred - optimum).max() < 1e-4
    assert abs(biased - optimum).max() > 0.05


def test_centring_uses_the_weights_and_leaves_out_inactive_and_diverged_workers():
    state = gj.CorrectionState(*np.float32([[1, 5, 100, np.nan], [3, 1, 1, 1], [0.5, 0, 1, 1]]))
    found = jax.jit(jax.vmap(centre, axis_name="workers"))(state, np.array([True, True, False, True]))
    np.testing.assert_allclose(found.correction, [-1, 3, 0, 0], atol=1e-6)
    assert found.gain[0] == found.gain[1] > 0, "so that both shrink by one factor"


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.1, 2.0])
def test_workers_stay_at_the_optimum_if_the_learning_rate_changes(factor):
    rate = optax.piecewise_constant_schedule(0.05, {1000: factor})
    told, untold = (
        descend(gj.corrected_gossip(0.5, 1 / 32, learning_rate=one), rate, 1100)[1][:, 1000:]
        for one in (rate, 0.05)
    )
    assert abs(told - OPTIMUM).max() < 1e-4
    assert abs(untold - OPTIMUM).max() > 0.1


def test_the_correction_shrinks_if_the_gain_falls_and_stays_if_it_rises():
    gains = jnp.array([0.5, 0.125, 0.25, 0.125, 0, 0.5])
    protocol = gj.corrected_gossip(0.5, lambda count: gains[count], learning_rate=1.0)

    def moves(x):
        def step(state, count):
            silent = gj.rounds.silent_round(2, count)
            return protocol.update(0 * x, state, x, round=silent)[::-1]

        _, state = protocol.update(0 * x, protocol.init(x), x, round=gj.Round([1, 0], 1))
        return jax.lax.scan(step, state, jnp.arange(2, 7))[1]

    found = jax.jit(jax.vmap(moves, axis_name="workers"))(jnp.array([0.0, 32.0]))
    np.testing.assert_array_equal(found, [[2, 2, 1, 0, 0], [-2, -2, -1, 0, 0]])


def test_a_state_of_0_10_0_gets_a_gain():
    like = jax.vmap(gj.corrected_gossip(0.5, 0.1, learning_rate=1.0).init)(jnp.ones((2, 3)))
    fields = {"correction": np.ones((2, 3), "f"), "weight": np.ones(2, "f")}
    for stored in (fields, gj.CorrectionState(**fields)):  # the latter as a pickle makes it
        found = gj.upgrade_state(stored, like)
        assert (found.correction.all(), found.gain.tolist()) == (True, [0, 0])
    assert gj.upgrade_state(like._replace(gain=np.ones(2, "f")), like).gain.all()


@pytest.mark.slow
def test_a_warm_restart_does_not_magnify_the_correction():
    rate = optax.join_schedules([optax.cosine_decay_schedule(0.05, 60)] * 2, [60])
    _, path = descend(gj.corrected_gossip(0.5, 1 / 32, learning_rate=rate), rate, 120)
    distance = abs(path - OPTIMUM).max(axis=(0, 2))
    assert distance[60:].max() < distance[:60].max()


@pytest.mark.slow_but_one
@pytest.mark.parametrize("wire", [{}, {"wire_dtype": "bfloat16"}, {"wire_bits": 4}], ids=str)
def test_with_a_gain_of_zero_it_equals_elastic_gossip(wire, rng):
    start, grads = np.float32(rng.normal(size=(4, 4096))), np.float32(rng.normal(size=(4, 6, 4096)))
    optimizers = (
        gj.decentralise(optax.sgd(0.125), protocol, gj.uniform_peers(4, 0.7))
        for protocol in (
            gj.corrected_gossip(0.5, 0, learning_rate=1.0, **wire),
            gj.elastic_gossip(0.5, **wire),
        )
    )
    found, expected = (cases.train(one, gj.place(4, "vmap"), start, grads)[0] for one in optimizers)
    np.testing.assert_array_equal(found, expected)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_the_plain_function_equals_the_protocol(backend, rng):
    def both(params, correction, partner, active):
        state = gj.CorrectionState(correction, jnp.float32(1), jnp.float32(0.4))
        round = gj.Round(jnp.where(active, partner, -1), 1)
        updates, state = gj.corrected_gossip(0.3, 0.1, learning_rate=1.0).update(
            0 * params, state, params, round=round
        )
        plain = functional.corrected_exchange(params, correction / 4, partner, active, 0.3, 0.1)
        return plain, (params + updates, state.correction)

    own, partner = np.float32(rng.normal(size=(2, 4, 3))), np.array([1, 0, 1, 2])
    mapped = gj.place(4, backend).map(both, (0, 0, None, None))
    for active in ([True, False, True, False], [False] * 4):
        np.testing.assert_allclose(*mapped(*own, partner, np.array(active)), atol=1e-6)


SENDER = """
import json
from gossip_jax.protocols import SPECS

place, params, found = gj.place(2, "shard_map"), np.zeros(2**18, "f"), []
draw, key = gj.pairing(2, 1.0, period=2), gj.keys.run_key(0)
for wire in ({}, {"wire_dtype": "bfloat16"}, {"wire_bits": 4}):
    protocol = gj.corrected_gossip(0.5, 0.05, learning_rate=0.1, **wire)
    optimizer = gj.decentralise(optax.sgd(0.1), protocol, draw)
    step = place.map(lambda x, state, grads: gj.apply_gradients(optimizer, grads, state, x))
    carry = place.replicate((params, optimizer.init(params)))
    grads = place.scatter(np.random.default_rng(0).normal(size=(2, len(params))).astype("f"))
    for count in range(20):
        before = bytes_so_far() if count < 5 else before  # after the connections are made
        carry = jax.block_until_ready(step(*carry, grads))
    sent, rounds = bytes_so_far() - before, gj.training.draw_rounds(draw, key, 5, 16)
    found.append(sent / SPECS["corrected_gossip"].count(rounds, params, **wire).bytes_sent.sum())
print(json.dumps(found))
"""


@pytest.mark.slow
def test_counted_bytes_equal_those_on_a_network_interface():
    np.testing.assert_allclose(json.loads(last_line_of(SENDER)), 1, atol=0.05)  # with TCP's headers


def test_what_cannot_work_is_refused_by_name():
    with pytest.raises(ValueError, match=r"corrected_gossip: gain must be a number in \[0, 1\]"):
        gj.corrected_gossip(0.5, -0.1)
    with pytest.raises(ValueError, match="corrected_gossip: alpha must be"):
        gj.corrected_gossip(0, 0.1)
    with pytest.raises(ValueError, match=r"overlap\.exchange: corrected_gossip also changes the steps"):
        gj.overlap.exchange(
            gj.corrected_gossip(0.5, 0.1, learning_rate=1.0), 0.0, None, gj.Round([1, 0])
        )
