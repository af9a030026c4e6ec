"""An outline takes the rounding of a GPU or a TPU for no change, and sees an edit beside it."""

import numpy as np
import pytest

from gossip_jax.runner.tasks.fingerprints import outlines

GPU = 4e-3
TPU = 2e-2


def rounded(values, bits):
    fraction, exponent = np.frexp(values)
    return np.ldexp(np.round(fraction * 2 ** (bits + 1)) / 2 ** (bits + 1), exponent).astype(np.float32)


def teacher(rows, bits=23):
    """Returns the inputs and the targets of a network whose products round their factors."""
    random = np.random.default_rng(0)
    x, first, second = (random.normal(size=shape) for shape in ((rows, 16), (16, 32), (32, 4)))
    hidden = np.maximum(rounded(x, bits) @ rounded(first, bits), 0)
    return x.astype(np.float32), rounded(hidden, bits) @ rounded(second, bits)


def are_close(before, after, tolerance):
    return outlines.are_close(outlines.of(before), outlines.of(after), tolerance)


@pytest.mark.parametrize("rows", [8, 1000, 100_000])
@pytest.mark.parametrize(("bits", "tolerance"), [(10, GPU), (7, TPU)])
def test_rounded_products_are_no_change(rows, bits, tolerance):
    assert are_close(teacher(rows), teacher(rows, bits), tolerance)


def test_a_last_bit_that_a_sine_magnifies_is_no_change():
    rates = np.exp(-np.arange(32, dtype=np.float32) / 4)
    other = np.where(np.arange(32) % 2, np.nextafter(rates, 0), rates)
    places = np.arange(4096, dtype=np.float32)[:, None]
    assert are_close(np.sin(places * rates), np.sin(places * other), GPU)


def test_a_few_last_bits_are_no_change_beside_rounded_products():
    x, y = teacher(1000, 7)
    assert are_close(teacher(1000), (with_value(x, np.nextafter(x[77, 1], np.float32(9))), y), TPU)


def test_an_edit_outside_the_sample_is_seen():
    x, _ = teacher(100_000)
    assert not are_close(x, with_value(x, 0), TPU)


def with_value(array, value):
    edited = array.copy()
    edited[77, 1] = value
    return edited


@pytest.mark.parametrize(
    "edit",
    [
        lambda x, y: (x, y * np.float32(1.01)),
        lambda x, y: (x, y + 0.05 * y.std()),
        lambda x, y: (x, y[::-1]),
        lambda x, y: (x, y[1:]),
        lambda x, y: (x, with_value(y, y[77, 1] + y.std())),
        lambda x, y: (x, with_value(y, np.nan)),
        lambda x, y: (with_value(x, x[77, 1] * 1.001), y),
        lambda x, y: (x, y, y),
    ],
)
def test_an_edit_is_seen_beside_that_rounding(edit):
    assert not are_close(teacher(1000), edit(*teacher(1000, 7)), TPU)


def test_a_small_column_counts_as_much_as_a_large_one():
    _, y = teacher(1000)
    scales = np.float32([1e-3, 1e6, 1e6, 1e6])
    assert not are_close(y * scales, (y + np.float32([y.std(), 0, 0, 0])) * scales, TPU)
