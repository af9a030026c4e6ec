"""`evaluate` scores a stored run with the present task, and leaves the run as it is."""

import dataclasses

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import cli, runner
from gossip_jax.runner import Config, Dataset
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


def test_the_command_prints_the_scores_of_a_built_in_task(tmp_path, capsys):
    config = Config(out=tmp_path / "run", width=8, steps=4, workers=2, backend="vmap")
    scores = runner.train(config=config, quiet=True).scores
    cli.main(["evaluate", str(tmp_path / "run")])
    lines = (line.partition(": ") for line in capsys.readouterr().out.splitlines())
    printed = {name: [*map(float, text.split())] for name, _, text in lines if text}
    assert printed.keys() == scores.keys()
    for name, values in printed.items():
        np.testing.assert_allclose(values, np.ravel(scores[name]), rtol=1e-6)
