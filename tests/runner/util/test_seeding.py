"""Generators from seeds that were hashed in blocks are NumPy's own."""

import numpy as np
import pytest

from gossip_jax.runner.util import seeding


@pytest.mark.parametrize("seed", [0, 7, 2**32 - 1])
def test_a_generator_draws_what_numpy_draws_from_the_same_seeds(seed):
    for worker, number in [(0, 0), (3, 127), (3, 128), (4095, 1000), (1, 2**32 - 1)]:
        expected = np.random.default_rng([seed, worker, number]).permutation(50)
        np.testing.assert_array_equal(seeding.generator(seed, worker, number).permutation(50), expected)
