"""`evaluate` scores a stored run with the present task, and leaves the run as it is."""

import dataclasses
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import cli, runner
from gossip_jax.runner import Config, Dataset
from gossip_jax.runner.storage import trained_model
from tests.support.regression import TASK, X, assert_close, configured, error

pytestmark = pytest.mark.slow
HELD_OUT = dataclasses.replace(TASK, data=Dataset(X, X[:10], num_validation=16))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    config = configured(out=tmp_path_factory.mktemp("scored") / "run", seed=3, p=0.25)
    return runner.train(HELD_OUT, config, quiet=True)


def test_the_scores_of_each_split_are_those_of_the_run_and_no_file_changes(run):
    def files():
        return {path: path.read_bytes() for path in run.path.rglob("*") if path.is_file()}

    before = files()
    assert runner.evaluate(run, HELD_OUT) == run.scores
    found, last = runner.evaluate(run, HELD_OUT, "validation"), run.record.metrics[-1]
    assert found["worker_loss"] == last.worker_scores["loss"]
    assert found["aggregate_loss"] == last.scores["validation_loss_aggregate"]
    assert files() == before


def test_another_score_on_other_data_equals_plain_code(run):
    def score(params, batch):
        return {"loss": error(params, batch), "output": jnp.mean(batch @ params["w"])}

    other = X[50:] + 1
    found = runner.evaluate(run, dataclasses.replace(TASK, data=Dataset(X, other), score=score))
    for worker in (None, 0, 3):
        expected = score(runner.load_model(run, worker=worker, task=TASK)["params"], other)
        for name, value in expected.items():
            own = found[f"aggregate_{name}"] if worker is None else found[f"worker_{name}"][worker]
            assert_close(own, value)


def test_bad_input_is_named(run):
    with pytest.raises(ValueError, match="passed from Python: pass it again"):
        runner.evaluate(run)
    with pytest.raises(ValueError, match="must be test or validation; got 'train'"):
        runner.evaluate(run, TASK, "train")
    root = dataclasses.replace(TASK, score=lambda params, batch: {"loss": error(params, batch) ** 0.5})
    with pytest.raises(ValueError, match=r"depends on how examples are grouped.*is_in_batch=True\)$"):
        runner.evaluate(run, root)
    other = dataclasses.replace(TASK, init=lambda key: {"w": jnp.ones(6), "b": jnp.zeros(1)})
    with pytest.raises(ValueError, match=r"another model .*float32\[\] there, float32\[1\] here"):
        runner.evaluate(run, other)


def test_a_validation_needs_the_training_set_only_to_hold_out_examples(run):
    given = dataclasses.replace(TASK, data=Dataset(None, X[20:], validation=X[:10]))
    assert runner.evaluate(run, given, "validation") == run.scores
    with pytest.raises(ValueError, match="neither a validation set, nor a training set"):
        runner.evaluate(run, dataclasses.replace(TASK, data=Dataset(None, X[:10])), "validation")


def test_a_test_needs_no_optimizer_shards_or_training_set(tmp_path):
    def unusable(*arguments):
        raise AssertionError("only training calls this")

    trained = dataclasses.replace(
        HELD_OUT,
        labels=lambda x: (x[:, 0] > 0).astype(int),
        optimizer=lambda rate, decay: optax.sgd(rate * decay),
    )
    settings = {"shards": "by_label", "train_examples": 32, "optimizer_args": {"decay": 0.5}}
    run = runner.train(trained, configured(out=tmp_path / "run", **settings), quiet=True)
    task = dataclasses.replace(trained, data=Dataset(None, X[:10]), labels=unusable, optimizer=unusable)
    assert runner.evaluate(run, task) == run.scores
    found = runner.evaluate(run, dataclasses.replace(task, data=HELD_OUT.data), "validation")
    assert found["worker_loss"] == run.record.metrics[-1].worker_scores["loss"]


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (Dataset(X[1:], X[:10], num_validation=16), "the training data has changed"),
        (Dataset(X[::-1], X[:10], num_validation=16), "the training data has changed"),
        (Dataset(list(X[::-1]), X[:10], num_validation=16), "the training data have changed"),
        (Dataset(X[::-1], X[:10], num_validation=16, about={"sha256": "a"}), "the data has changed"),
        (Dataset(X, X[:10], num_validation=17), "the number of held-out examples"),
    ],
    ids=["removed", "reordered", "source", "checksum", "more held out"],
)
def test_the_held_out_examples_are_refused_once_their_data_has_changed(run, data, cause):
    with pytest.raises(ValueError, match=f"cannot be found again.*{cause}"):
        runner.evaluate(run, dataclasses.replace(TASK, data=data), "validation")


def test_another_test_set_leaves_the_held_out_examples_and_a_given_validation_set_is_scored(run):
    task = dataclasses.replace(TASK, data=Dataset(X, X[20:], num_validation=16))
    found = runner.evaluate(run, task, "validation")
    assert found["worker_loss"] == run.record.metrics[-1].worker_scores["loss"]
    task = dataclasses.replace(TASK, data=Dataset(X[1:], X[20:], validation=X[:10]))
    assert runner.evaluate(run, task, "validation") == run.scores


def test_another_eval_params_is_refused(run, tmp_path):
    def scaled(factor):
        def eval_params(params, state):
            return {name: factor * leaf for name, leaf in params.items()}

        return dataclasses.replace(HELD_OUT, optimizer=optax.sgd, eval_params=eval_params)

    with pytest.raises(ValueError, match="another eval_params: that run had none"):
        runner.evaluate(run, scaled(2))
    doubled = runner.train(scaled(2), configured(out=tmp_path / "run"), quiet=True)
    assert runner.evaluate(doubled, scaled(2)) == runner.evaluate(doubled, HELD_OUT) == doubled.scores
    for task in (scaled(3), dataclasses.replace(scaled(2), eval_params=None)):
        with pytest.raises(ValueError, match=r"another eval_params.*the optimizer has changed"):
            runner.evaluate(doubled, task)


def test_the_memory_does_not_grow_with_the_workers(tmp_path, monkeypatch):
    size = 2**18
    task = runner.Task(
        data=Dataset(np.arange(80), np.arange(80), num_validation=16, scores_initial=True),
        init=lambda key: jnp.zeros(size),
        loss=lambda table, batch: jnp.mean((table[batch] - 1) ** 2),
    )
    settings = {"workers": 16, "batch_size": 16, "steps": 2, "protocol": "no_communication"}
    config = Config(out=tmp_path / "run", backend="vmap", learning_rate=0.1, **settings)
    run = runner.train(task, config, quiet=True)
    assert runner.evaluate(run, task) == run.scores
    monkeypatch.setattr(trained_model, "_MOST_STACKED", size)
    tracemalloc.start()
    try:
        found = runner.evaluate(run, task)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10 * 4 * size
    assert_close(found, run.scores)


def test_a_random_loss_is_refused_as_the_score(run):
    def loss(params, batch, key):
        return error(params, batch + jax.random.normal(key, batch.shape))

    with pytest.raises(ValueError, match="has no score, and its loss draws random numbers"):
        runner.evaluate(run, dataclasses.replace(TASK, loss=loss, score=None))


def test_the_command_prints_the_scores_of_a_built_in_task(tmp_path, capsys):
    config = Config(out=tmp_path / "run", width=8, steps=4, workers=2, backend="vmap")
    scores = runner.train(config=config, quiet=True).scores
    cli.main(["evaluate", str(tmp_path / "run")])
    lines = (line.partition(": ") for line in capsys.readouterr().out.splitlines())
    printed = {name: [*map(float, text.split())] for name, _, text in lines if text}
    assert printed.keys() == scores.keys()
    for name, values in printed.items():
        np.testing.assert_allclose(values, np.ravel(scores[name]), rtol=1e-6)
