"""Exchanges with `wire_bits`."""

import itertools
import uuid

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import asynchronous
from gossip_jax.asynchronous import coded, layout
from tests.asynchronous.test_peer import assert_equal, exchange_once, step_until


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(layout, "CHUNK_BYTES", 500)  # each kind of data takes several chunks
    monkeypatch.setattr(coded, "_BLOCKS_PER_BATCH", 3)


@pytest.fixture(autouse=True)
def seeded_noise(monkeypatch):
    """An exchange draws its noise from its ID, which starts with the peer's random prefix."""
    numbers = itertools.count()
    monkeypatch.setattr(uuid, "uuid4", lambda: uuid.uuid5(uuid.NAMESPACE_OID, str(next(numbers))))


def model(seed, spread=1.0):
    """Returns a replica that differs from that of another seed by about `spread`, with heavy tails."""
    shared, own = np.random.default_rng(100), np.random.default_rng(seed)
    shapes = {"a": (3,), "b": (128, 160), "c": (200,), "d": (8191,)}
    values = {k: shared.normal(size=s) + spread * own.standard_t(3, s) for k, s in shapes.items()}
    return jax.tree.map(np.float32, values | {"frozen": shared.normal(size=4096)})


@pytest.mark.slow
@pytest.mark.parametrize("spread", [1, 1e-3])
def test_four_bits_keep_the_sum_and_estimate_a_difference_of_any_size(spread):
    a, b = model(0, spread), model(1, spread)
    (new_a, new_b), peers = exchange_once(a, b, wire_bits=4)
    for name in "abcd":
        np.testing.assert_allclose(new_a[name] + new_b[name], a[name] + b[name], rtol=1e-6, atol=1e-5)
        exact = (b[name] - a[name]) / 2
        error = np.linalg.norm(new_a[name] - a[name] - exact) / np.linalg.norm(exact)
        assert error < (0.3 if name in "bd" else 1e-3)
    assert_equal(new_a["frozen"], a["frozen"])
    assert peers[0].stats.bytes_sent == 4 * 203 + 8 * 4096 * 4.25 / 8


def test_a_replica_without_a_large_array_is_sent_as_it_is():
    (a, _), _ = exchange_once(jnp.zeros(3), jnp.ones(3), wire_bits=4)
    assert_equal(a, np.full(3, 0.5, np.float32))


@pytest.mark.parametrize("name", ["a", "d"])
def test_a_nan_reaches_no_partner(name):
    diverged = model(1)
    diverged[name][-1] = np.nan
    (healthy, _), peers = exchange_once(model(0), diverged, wire_bits=4)
    assert_equal(healthy, model(0))
    assert [peer.stats.failures for peer in peers] == [1, 1]


@pytest.mark.slow
def test_averaging_converges_and_replays_from_its_log():
    group, events = asynchronous.LocalGroup(), []
    replicas = [jax.tree.map(jnp.asarray, model(seed)) for seed in range(2)]
    peers = [
        group.join(params, p=0.5, wire_bits=4, name=str(i), log=events.append, max_lag=np.inf)
        for i, params in enumerate(replicas)
    ]
    replicas = step_until(lambda: peers[0].stats.exchanges >= 14, peers, replicas)
    replicas = [peer.leave(params) for peer, params in zip(peers, replicas, strict=True)]
    np.testing.assert_allclose(replicas[0]["b"], (model(0)["b"] + model(1)["b"]) / 2, atol=2e-5)
    replayed = asynchronous.replay(
        events, lambda name: model(int(name)), lambda _, __, x: x, wire_bits=4
    )
    assert_equal([replayed["0"], replayed["1"]], replicas)
