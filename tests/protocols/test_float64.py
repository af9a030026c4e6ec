"""With 64-bit types enabled, float64 parameters keep their dtype and precision."""

from collections.abc import Iterator

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._training import metrics
from tests.support import oracles
from tests.support.cases import AXES, CASES, communicate, placement


@pytest.fixture(autouse=True)
def wide() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


@pytest.mark.slow_but_one
@pytest.mark.parametrize("where", ["vmap", "pmap", "two a device"])
def test_the_moving_rate_has_float64_precision(where, rng):
    """0.1 in float32 is 1.5e-9 off."""
    theta = rng.uniform(-1, 1, (4, 40))
    move = communicate(gj.elastic_gossip(0.1), placement(where, 4))
    peer = np.array([1, -1, 0, -1])
    found = np.asarray(move(theta, 0 * theta, gj.Round(peer)))
    assert found.dtype == np.float64
    want, _ = oracles.elastic_gossip(0.1)(peer, 1, theta, 0 * theta, None)
    np.testing.assert_allclose(found, want, rtol=0, atol=1e-15)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
@pytest.mark.slow_but_one
def test_an_update_has_float64_precision(case, rng):
    """The weights include 1/3, 0.1 and 0.3, none of which float32 represents exactly."""
    params, updates, center = rng.uniform(-1, 1, (3, 5, 8))
    center[:] = center[0]
    update = gj.place(5, "vmap").map(case.one_update(), AXES)
    peer = np.array([1, 2, -1, 2, 0], np.int32)
    state = case.state(jnp.asarray(center))
    found, _ = update((params, state), updates, gj.Round(peer, 2))
    want, _ = case.oracle(peer, 2, params, updates, center[0])
    assert found.dtype == jnp.float64
    # Five terms of up to 2, each rounded to 2^-53.
    np.testing.assert_allclose(found, want, rtol=0, atol=4e-15)


@pytest.mark.slow
def test_graph_weights_have_float64_precision(rng):
    theta = rng.uniform(-1, 1, (5, 8))
    round = gj.schedules.static(gj.graphs.ring(5))(gj.keys.run_key(0), 1)
    matrix = np.asarray(gj.mixing_matrix(round))
    assert matrix.dtype == np.float64
    np.testing.assert_allclose(matrix.sum(axis=1), 1, rtol=0, atol=1e-15)
    found = communicate(gj.dpsgd(), gj.place(5, "vmap"))(theta, 0 * theta, round)
    want = (theta + np.roll(theta, 1, axis=0) + np.roll(theta, -1, axis=0)) / 3
    np.testing.assert_allclose(found, want, rtol=0, atol=2e-15)


def test_mean_replica_and_consensus_distance_are_computed_in_float64(rng):
    """1e300 overflows float32, and 1 + 1e-12 rounds to 1 in it."""
    large = {"a": jnp.full((4, 3), 1e300), "b": jnp.full((4, 2), 1.0, jnp.float32)}
    mean = metrics.mean_replica(large)
    np.testing.assert_array_equal(mean["a"], np.full(3, 1e300))
    assert (mean["a"].dtype, mean["b"].dtype) == (jnp.float64, jnp.float32)
    near = jnp.asarray(1 + 1e-12 * rng.normal(size=(4, 30)))
    flat = np.asarray(near)
    want = np.sqrt(((flat - flat.mean(axis=0)) ** 2).sum(axis=1).mean())
    distance = metrics.consensus_distance({"w": near})
    assert distance.dtype == jnp.float64
    np.testing.assert_allclose(distance, want, rtol=1e-3)  # of 1e-12, at a precision of 1e-16
