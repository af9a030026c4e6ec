import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.finetune.models import attention

LENGTH, SCALE = 23, 0.4  # five blocks of 5, of which the last is padded
EXAMPLES = np.array([[*range(7), *range(1), *range(15)], [*range(10), *range(13)]], np.int32)


def plain(query, key, value, window, positions):
    mask = np.zeros((2, 1, LENGTH, LENGTH), bool)
    for row, index in np.ndindex(2, LENGTH):
        first = 0 if positions is None else index - positions[row, index]
        mask[row, 0, index, max(first, index + 1 - (window or LENGTH)) : index + 1] = True
    return jax.nn.dot_product_attention(query, key, value, mask=mask, scale=SCALE)


@pytest.mark.parametrize(
    ("block", "window", "positions"),
    [
        (5, 7, EXAMPLES),
        (5, None, None),
        (5, None, EXAMPLES),
        (
            5,
            None,
            np.tile(np.arange(LENGTH, dtype=np.int32) % 11, (2, 1)),
        ),  # reaches one key of a block
        (5, 6, None),
        (5, 1, None),
        (23, 7, EXAMPLES),
    ],
)
@pytest.mark.slow
def test_result_and_gradients_equal_those_of_the_whole_score_matrix(
    block, window, positions, monkeypatch
):
    monkeypatch.setattr(attention, "_block_for", lambda length: block)
    rng = np.random.default_rng(0)
    *inputs, d_output = (rng.normal(size=(2, LENGTH, n, 8)).astype(np.float32) for n in (6, 2, 2, 6))

    def results(function):
        output, backward = jax.vjp(
            functools.partial(function, window=window, positions=positions), *inputs
        )
        return output, *backward(d_output)

    lean = functools.partial(attention.attend, scale=SCALE)
    for actual, expected in zip(*jax.jit(lambda: (results(lean), results(plain)))(), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-5)


def absent(*arguments):
    raise RuntimeError("cuDNN is not detected.")


def correct(query, key, value, scale, window):
    wide = (x.astype(jnp.float32) for x in (query, key, value))
    return attention.dense(*wide, scale, window).astype(query.dtype)


def ignores_the_window(query, key, value, scale, window):
    return correct(query, key, value, scale, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kernel", "is_used"), [(correct, True), (ignores_the_window, False), (absent, False)]
)
def test_a_gpu_kernel_is_used_only_if_its_trial_agrees(monkeypatch, kernel, is_used):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(attention, "_cudnn", kernel)
    monkeypatch.setattr(attention, "BLOCK", 5)
    x = jnp.ones((1, LENGTH, 2, 8), jnp.bfloat16)
    traced = jax.make_jaxpr(lambda x: attention.attend(x, x, x, SCALE, window=7))(x)
    assert ("scan" not in str(traced)) == is_used
