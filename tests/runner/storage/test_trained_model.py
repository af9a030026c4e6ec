"""The mean replica that is exported is the one that the run has scored."""

import numpy as np
import pytest

from gossip_jax import metrics
from gossip_jax.runner.storage import trained_model


@pytest.mark.parametrize("shape", [(), (4,), (3, 5)])
def test_the_mean_in_blocks_is_that_of_the_whole_leaf(shape, monkeypatch):
    monkeypatch.setattr(trained_model, "_BLOCK", 12)
    stacked = np.random.default_rng(0).normal(size=(3, *shape)).astype(np.float32)
    weights = np.array([1, 2, 4], np.float32)
    expected = metrics.mean_replica(stacked, weights)
    np.testing.assert_array_equal(trained_model._mean(stacked, weights), expected, strict=True)
