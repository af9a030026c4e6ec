"""What a compressor decodes of what it has encoded."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import compression
from gossip_jax.protocols import SPECS

KEY = jax.random.key(0)


def sent(compressor: compression.Compressor, array: np.ndarray) -> Any:
    """What arrives of an array."""
    message = compressor.encode(jnp.asarray(array), KEY)
    return compressor.decode(message, array.shape, array.dtype, KEY)


@pytest.mark.parametrize(
    ("compressor", "number"),
    [
        (compression.identity(), 4000),
        (compression.random_k(0.1), 400),
        (compression.top_k(0.1), 400),
        (compression.top_k(1 / 32, chunk=500), 8 * 16),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_an_entry_arrives_as_it_was_or_as_zero(compressor, number, rng):
    array = rng.normal(size=(40, 100)).astype(np.float32)
    found = np.asarray(sent(compressor, array))
    assert (found != 0).sum() == number
    np.testing.assert_array_equal(sent(compression.top_k(1.0, chunk=600), array), array)
    np.testing.assert_array_equal(found[found != 0], array[found != 0])
    if "top_k" in compressor.name:  # of each chunk, those that are left out are smaller
        of_chunks = zip(np.abs(found).reshape(-1, 500), np.abs(array).reshape(-1, 500), strict=True)
        for kept, of_chunk in (
            of_chunks if "500" in compressor.name else [(np.abs(found), np.abs(array))]
        ):
            assert of_chunk[kept == 0].max() < of_chunk[kept != 0].min()


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_a_quantised_entry_is_the_nearest_multiple(bits, rng):
    array = rng.normal(size=1001).astype(np.float32)
    step = np.abs(array).max() / (2 ** (bits - 1) - 1)
    found = np.asarray(sent(compression.quantise(bits), array))
    with pytest.raises(ValueError, match="bits must be 2, 4 or 8; got"):
        compression.quantise(float(bits))  # pyright: ignore[reportArgumentType]
    np.testing.assert_allclose(found, np.round(array / step) * step, rtol=1e-6)


@pytest.mark.parametrize(
    "compressor",
    [
        compression.top_k(0.01),
        compression.random_k(0.01),
        compression.sign(),
        *map(compression.quantise, (2, 4, 8)),
    ],
    ids=lambda compressor: compressor.name,
)
def test_what_is_left_to_send_is_less_than_there_was(compressor, rng):
    """Else it grows for ever: protocols send it later."""
    array = rng.normal(size=100_000).astype(np.float32)
    assert np.linalg.norm(array - sent(compressor, array)) < 0.999 * np.linalg.norm(array)


def test_signs_arrive_with_the_mean_magnitude(rng):
    array = rng.normal(size=(3, 7)).astype(np.float32)
    expected = np.where(array >= 0, 1, -1) * np.abs(array).mean()
    np.testing.assert_allclose(sent(compression.sign(), array), expected, rtol=1e-6)


def test_a_compressor_of_an_unknown_name_is_refused():
    for name in ("topk", None):
        with pytest.raises(ValueError, match=r"compressor must be one of top_k, .*, identity; got "):
            SPECS["choco"].join(optax.sgd(0.1), compressor=name, fraction=0.1, bits=4, gamma=0.2)
