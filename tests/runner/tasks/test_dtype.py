"""`--dtype bfloat16` computes the gradients of a built-in model in that type, and nothing else."""

import re

import jax
import pytest

from gossip_jax import runner
from gossip_jax._base import axis, keys
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.trainer.setup import set_up


def operand_types(trace):
    lines = re.findall(r"stablehlo\.(?:dot_general|convolution).*", trace.staged().lower().as_text())
    return {one for line in lines for one in re.findall(r"x(b?f\d+)>", line.rpartition("->")[0])}


@pytest.mark.parametrize(
    ("settings", "platform"),
    [
        ({"width": 8}, "gpu"),
        ({"model": "resnet18_narrow"}, "gpu"),
        ({"model": "resnet18_narrow"}, "cpu"),
        ({"model": "resnet20"}, "gpu"),
        ({"dataset": "text", "layers": 1, "text_bytes": 50_000}, "cpu"),
    ],
)
@pytest.mark.slow_but_one
def test_only_the_gradient_multiplies_in_bfloat16(settings, platform, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: platform)
    config = resolve(Config(dtype="bfloat16", backend="vmap", **settings))
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):  # as flax needs
        setup = set_up(config, config.load())
        program, batch = setup.engine.program, setup.batches.batch
        gradient, model = program.gradient(batch), program.initial_model.result
        assert operand_types(gradient) == {"bf16"}
        assert operand_types(program.trace("score", *model, batch)) == {"f32"}
    kept = jax.tree.leaves([program.trace("init", keys.run_key(0)).result, gradient.result])
    assert {leaf.dtype.name for leaf in kept} == {"float32"}


@pytest.mark.slow
def test_bfloat16_ends_within_a_point_of_float32_on_digits(tmp_path, optimised):
    config = Config(width=64, epochs=20, learning_rate=0.01, momentum=0.9, dropout=0.0, backend="vmap")
    wide, narrow = (
        runner.train(None, config.replace(dtype=dtype, out=tmp_path / dtype), quiet=True).record
        for dtype in ("float32", "bfloat16")
    )
    assert narrow.metrics[0].training_loss != wide.metrics[0].training_loss
    accuracy = wide.result.scores["aggregate_accuracy"]
    assert accuracy > 0.9
    assert narrow.result.scores["aggregate_accuracy"] == pytest.approx(accuracy, abs=0.01)
