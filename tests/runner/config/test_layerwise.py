"""Optimizers that work on a matrix or a layer see each layer by itself."""

import jax
import numpy as np
import pytest

from gossip_jax.runner.config import Config, optimizers, resolve, to_stored
from gossip_jax.runner.storage.migrations.settings import from_stored

RANDOM = np.random.default_rng(0)
LAYERS = (RANDOM.normal(size=(2, 4, 3)) * [[[1]], [[9]]]).astype(np.float32)


def updates(name, params, stacked=None, outputs_first=None):
    made = optimizers.make(name, (), 0.1, 0.0, stacked=stacked, outputs_first=outputs_first)
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        step = jax.jit(lambda grads, params: made.update(grads, made.init(params), params)[0])
        return step(jax.tree.map(np.sin, params), params)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("name", optimizers.LAYERWISE)
def test_stacked_layers_move_as_separate_ones(name):
    found = updates(name, (LAYERS, LAYERS[:, 0], LAYERS[0]), lambda params: (True, True, False))
    right = updates(name, ([*LAYERS], [*LAYERS[:, 0]], LAYERS[0]))
    for one, other in zip(found, right, strict=True):
        np.testing.assert_allclose(one, np.array(other), rtol=1e-3, atol=1e-6)


def test_muon_takes_a_convolution_for_a_matrix():
    found = updates("muon", LAYERS.reshape(2, 2, 2, 3), lambda params: None)
    np.testing.assert_allclose(found.reshape(8, 3), updates("muon", LAYERS.reshape(8, 3)), atol=1e-6)


@pytest.mark.parametrize("is_stacked", [False, True])
def test_muon_moves_a_weight_alike_whichever_axis_holds_its_outputs(is_stacked):
    weight, bias = (LAYERS, LAYERS[:, 0]) if is_stacked else (LAYERS[0], LAYERS[0, 0])
    stacked = (lambda params: (True,) * 3) if is_stacked else (lambda params: None)
    params = weight, weight.swapaxes(-1, -2), bias
    marked, last, _ = updates("muon", params, stacked, lambda params: (True, False, True))
    np.testing.assert_allclose(marked, last.swapaxes(-1, -2), atol=1e-6)


def test_an_earlier_run_keeps_its_optimizer():
    stored = to_stored(resolve(Config(optimizer="muon")))
    assert stored.pop("layerwise") is True
    assert resolve(from_stored(stored))["layerwise"] is False
