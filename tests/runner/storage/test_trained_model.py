"""The mean replica that is exported is the one that the run has scored."""

import numpy as np

from gossip_jax import metrics
from gossip_jax.runner.storage import trained_model


def test_the_mean_of_many_workers_is_rounded_as_in_an_evaluation():
    """With jax 0.12, padding a leaf to a common shape would change the order of the sum."""
    stacked = np.random.default_rng(0).normal(size=(16, 10)).astype(np.float32)
    np.testing.assert_array_equal(trained_model._mean(stacked, None), metrics.mean_replica(stacked))


def test_the_mean_of_equal_replicas_is_that_replica():
    replica = np.random.default_rng(0).normal(size=100).astype(np.float32)
    np.testing.assert_array_equal(trained_model._mean(np.stack([replica] * 320), None), replica)
