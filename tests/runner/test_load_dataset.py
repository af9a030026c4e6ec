"""`runner.load_dataset`, and the dropout of the built-in MLP."""

import jax
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner.tasks.images.models import make_model


@pytest.mark.slow
@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_the_built_in_mlp_as_a_task_ends_where_the_built_in_task_does(dropout, tmp_path):
    data, model = runner.load_dataset("digits"), make_model("mlp", 10, width=8, dropout=dropout)

    def loss(params, batch, key):
        logits = model.apply({"params": params}, batch[0], train=True, rngs={"dropout": key})
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()

    def score(params, batch):
        return {"loss": model.apply({"params": params}, batch[0], train=False).mean()}

    def init(key):
        return model.init(key, data.test[0][:1], train=False)["params"]

    common = {"workers": 2, "epochs": 1, "learning_rate": 0.01, "momentum": 0.5}
    task = runner.Task(data=data, init=init, loss=loss, score=score)
    own = runner.train(task, runner.Config(out=tmp_path / "own", **common), quiet=True)
    config = runner.Config(dataset="digits", width=8, dropout=dropout, out=tmp_path / "built", **common)
    built_in = runner.train(None, config, quiet=True)
    found, expected = (jax.tree.leaves(runner.load_model(run)) for run in (own, built_in))
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-4)


def test_without_dropout_the_mlp_trains_as_it_evaluates():
    model, images = make_model("mlp", 10, width=8, dropout=0.0), np.ones((2, 4), np.float32)
    variables = model.init(jax.random.key(0), images, train=False)
    np.testing.assert_array_equal(*(model.apply(variables, images, train) for train in (True, False)))


def test_an_unknown_or_missing_dataset_is_named(tmp_path):
    with pytest.raises(ValueError, match=r"one of digits, mnist, .*; got 'nmist'"):
        runner.load_dataset("nmist")
    with pytest.raises(ValueError, match=r"mnist is not in .*download=True"):
        runner.load_dataset("mnist", str(tmp_path))
