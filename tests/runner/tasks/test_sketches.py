"""A sketch takes other rounding for no change, and sees an edit."""

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.tasks.fingerprints import sketches


def are_close(one, other):
    stored = sketches.from_text(sketches.to_text(sketches.of(one)))
    return sketches.are_close(stored, sketches.of(other))


def rounded_otherwise(values, rng, share=1.0):
    bits = values.view(f"i{values.itemsize}")
    moves = rng.integers(-2, 3, values.shape) * (rng.random(values.shape) < share) * (values != 0)
    return (bits + moves.astype(bits.dtype)).view(values.dtype)


@pytest.mark.parametrize("size", [1, 7, 500, 200_000])
@pytest.mark.parametrize("share", [1e-4, 0.01, 1])
def test_other_last_bits_are_no_change(size, share, rng):
    values = rng.normal(size=size).astype(np.float32)
    assert are_close(values, rounded_otherwise(values, rng, share))


def test_a_sum_in_another_order_is_no_change(rng):
    left, right = rng.normal(size=(2, 300, 300)).astype(np.float32)
    assert not np.array_equal(product := left @ right, other := left[:, ::-1].copy() @ right[::-1])
    assert are_close(product, other)


@pytest.mark.parametrize("size", [1, 7, 500, 2_000_000])
def test_one_value_that_changes_by_a_thousandth_is_seen(size, rng):
    values = rng.normal(size=size).astype(np.float32)
    edited = values.copy()
    edited[rng.integers(size)] *= 1.001
    assert not are_close(values, edited)


def test_such_an_edit_is_seen_beside_other_rounding_and_beside_large_values(rng):
    values = (rng.uniform(1, 2, (2000, 10)) * [1e-3, *[1e6] * 9]).astype(np.float32)
    edited = rounded_otherwise(values, rng)
    assert are_close(values, edited)
    edited[77, 0] *= 1.001
    assert not are_close(values, edited)


@pytest.mark.parametrize(
    "edit",
    [
        lambda x, y: (2 * x, y),
        lambda x, y: (-x, y),
        lambda x, y: (x[::-1], y),
        lambda x, y: (x[[31, *range(1, 31), 0, *range(32, 62)]], y),
        lambda x, y: (x.T, y),
        lambda x, y: (x.astype(jnp.bfloat16), y),
        lambda x, y: (np.where(x == x.max(), np.nan, x), y),
        lambda x, y: (x, y + (y == 61)),
    ],
)
def test_other_edits_are_seen(edit, rng):
    x, y = rng.normal(size=(62, 62)).astype(np.float32), np.arange(62)
    assert not are_close((x, y), edit(x, y))


def test_the_last_bit_of_a_narrow_float_is_rounding_too(rng):
    values = rng.normal(size=50_000).astype(np.float32)
    one, other = (x.astype(jnp.bfloat16) for x in (values, values * np.float32(1 + 1e-6)))
    assert not np.array_equal(one, other)
    assert are_close(one, other)


def test_the_sketches_that_runs_have_stored_stay_the_same():
    values = np.arange(100_000, dtype=np.float32) / 8 - 100
    assert sketches.of((values, np.arange(3)), 5)[:3].tolist() == [
        -6970219447459001249,
        100000,
        -134688394112,
    ]
