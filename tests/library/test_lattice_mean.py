"""The coded mean: one estimate on all workers, close to the exact mean, or else visibly unusable."""

import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.exchange import _lattice_mean
from gossip_jax.exchange._lattice import BLOCK


def estimates(leaves, weights=None, backend="vmap"):
    count = len(leaves[0])
    weights = np.ones(count, np.float32) if weights is None else np.float32(weights) / np.mean(weights)
    mapped = gj.place(count, backend).map(lambda own, w: _lattice_mean.estimate(own, w, "workers"))
    return [np.asarray(one) for one in mapped(leaves, weights.astype(np.float32))]


def replicas(rng, count, distance, size=3 * BLOCK + 5):
    return np.float32(rng.normal(size=size) + distance * rng.normal(size=(count, size)))


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("count", "backend", "distance", "weights"),
    [
        (4, "pmap", 0.1, None),
        (3, "vmap", 1e-4, [1, 2, 9]),
        (16, "shard_map", 0.01, None),
        (64, "vmap", 0.01, None),
    ],
)
def test_all_workers_get_the_same_bits_near_the_exact_mean(rng, count, backend, distance, weights):
    leaves = [replicas(rng, count, distance), 100 * replicas(rng, count, distance, BLOCK)]
    for found, leaf in zip(estimates(leaves, weights, backend), leaves, strict=True):
        np.testing.assert_array_equal(found, np.broadcast_to(found[0], found.shape))
        exact = np.average(leaf.astype(float), axis=0, weights=weights)
        farthest = np.linalg.norm(leaf - exact, axis=1).max()
        assert np.linalg.norm(found[0] - exact) < farthest * np.sqrt(count) / 30


def test_equal_arrays_and_masks_stay_as_they_are(rng):
    frozen, masked = replicas(rng, 3, 0).astype(jnp.bfloat16), replicas(rng, 3, 0.01)
    masked[:, :7] = np.finfo(np.float32).min
    found = estimates([frozen, masked])
    np.testing.assert_array_equal(found[0], frozen)
    np.testing.assert_array_equal(found[1][:, :7], masked[:, :7])
    np.testing.assert_allclose(found[1][0, 7:], masked[:, 7:].mean(axis=0), atol=0.003)


@pytest.mark.parametrize("fault", ["far apart", "not finite"])
def test_replicas_that_the_code_cannot_average_give_nan(rng, fault):
    leaf = replicas(rng, 4, 1.0 if fault == "far apart" else 0.01)
    leaf[2, 0] = np.nan if fault == "not finite" else 0
    frozen = 100 * replicas(rng, 4, 0)  # its norm must not hide the error of the other array
    assert np.isnan(estimates([leaf, frozen])[0]).all()
