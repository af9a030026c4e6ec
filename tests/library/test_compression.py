"""Compressors: the decoded values, and the sizes of messages."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import compression
from gossip_jax.compression import _bitpack
from gossip_jax.protocols import SPECS

KEY = jax.random.key(0)


def sent(compressor: compression.Compressor, array: np.ndarray) -> Any:
    """Encodes and decodes an array."""
    return jax.jit(lambda x: compressor.decode(compressor.encode(x, KEY), x.shape, x.dtype, KEY))(array)


@pytest.mark.slow_but_one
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
def test_sparsified_entries_are_exact_or_zero(compressor, number, rng):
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


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "compressor",
    [
        compression.top_k(0.01),
        compression.random_k(0.01),
        compression.sign(),
        *map(compression.quantise, (2, 4, 8)),
        compression.quantise_std(1),
        compression.top_k(1 / 32, tile=64, values=compression.quantise_std(2)),
    ],
    ids=lambda compressor: compressor.name,
)
def test_the_error_is_smaller_than_the_array(compressor, rng):
    """Otherwise error feedback would diverge."""
    array = rng.normal(size=100_000).astype(np.float32)
    assert np.linalg.norm(array - sent(compressor, array)) < 0.999 * np.linalg.norm(array)


def test_signs_are_scaled_by_the_mean_magnitude(rng):
    array = rng.normal(size=(3, 7)).astype(np.float32)
    expected = np.where(array >= 0, 1, -1) * np.abs(array).mean()
    np.testing.assert_allclose(sent(compression.sign(), array), expected, rtol=1e-6)


def test_a_compressor_of_an_unknown_name_is_refused():
    for name in ("topk", None):
        with pytest.raises(ValueError, match=r"compressor must be one of top_k, .*, identity; got "):
            SPECS["choco"].join(optax.sgd(0.1), compressor=name, fraction=0.1, bits=4, gamma=0.2)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("count", "size"), [(1, 1), (1, 4096), (3, 7), (128, 4096), (599, 600)])
def test_packed_indices_are_unpacked_exactly(count, size, rng):
    rows = [np.arange(count), np.arange(size - count, size), np.sort(rng.permutation(size)[:count])]
    message = jax.jit(_bitpack.pack_indices, static_argnums=1)(np.array(rows, np.int32), size)
    assert message.size == _bitpack.packed_indices_size(3, count, size)
    found = jax.jit(_bitpack.unpack_indices, static_argnums=(1, 2, 3))(message, 3, count, size)
    np.testing.assert_array_equal(found, rows)


@pytest.mark.parametrize("shape", [(8, 12), (2, 4, 12), (12,)])
def test_tiles_keep_the_largest_entries_of_each_tile(shape, rng):
    array = rng.normal(size=shape).astype(np.float32)
    matrix = array.reshape(-1, 12)
    expected = np.zeros_like(matrix)
    for row in range(0, len(matrix), 4):
        for column in range(0, 12, 4):
            tile = matrix[row : row + 4, column : column + 4]
            threshold = np.sort(np.abs(tile), axis=None)[-tile.size // 4]
            expected[row : row + 4, column : column + 4] = np.where(np.abs(tile) >= threshold, tile, 0)
    np.testing.assert_array_equal(sent(compression.top_k(0.25, tile=4), array), expected.reshape(shape))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("shape", [(), (0, 3), (65, 67)])
def test_tiles_cover_any_shape_and_zeros_stay_zeros(shape, rng):
    array = rng.normal(size=shape).astype(jnp.bfloat16)
    np.testing.assert_array_equal(sent(compression.top_k(1.0, tile=64), array), array)
    compressor = compression.top_k(0.1, tile=64, values=compression.quantise_std(3))
    assert not np.asarray(sent(compressor, np.zeros(shape, np.float32))).any()
    assert compressor.message(array).size <= 32 + 0.1 * array.size * 9 / 8, "next to no padding"


@pytest.mark.parametrize(("bits", "error"), [(2, 0.42), (4, 0.11)])
def test_quantising_by_standard_deviation_has_the_known_error_on_gaussian_values(bits, error, rng):
    array = rng.normal(size=2**16).astype(np.float32)
    found = np.asarray(sent(compression.quantise_std(bits), array))
    assert np.linalg.norm(found - array) / np.linalg.norm(array) == pytest.approx(error, abs=0.01)
    for value in np.unique(found):
        assert array[found == value].mean() == pytest.approx(value, abs=1e-5)


def test_message_sizes_of_a_256_by_256_matrix_at_density_one_in_32():
    def size(**options):
        return compression.top_k(1 / 32, **options).message(jnp.zeros((256, 256))).size

    values, indices = 2048, 16 * (128 * 5 + 255) // 8
    assert (size(), size(chunk=4096)) == (8 * values, 6 * values)
    assert size(chunk=4096, pack_indices=True) == size(tile=64) == 4 * values + indices
    assert size(tile=64, values=compression.quantise_std(2)) == 16 + values // 4 + indices <= 3700


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"chunk": 16, "tile": 4}, "chunk or tile, not both"),
        ({"tile": 257}, "tile must be at most 256"),
        ({"chunk": 65537}, "chunk must be at most 65536"),
        ({"tile": 0}, "tile must be a whole number"),
        ({"value_bits": 9}, "value_bits must be from 1 to 8"),
        ({"compressor": "quantise_std", "bits": 9}, "bits must be at most 8"),
    ],
)
def test_bad_compression_options_are_named(options, message):
    defaults = {"compressor": "top_k", "fraction": 0.1, "bits": 4, "gamma": 0.2}
    with pytest.raises(ValueError, match=message):
        SPECS["choco"].build(**defaults | options)
