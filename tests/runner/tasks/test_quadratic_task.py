"""The quadratic task: on non-IID data, protocols converge to the optimum as theory predicts."""

import numpy as np
import pytest

from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.tasks import quadratic
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up, shards_of

pytestmark = pytest.mark.usefixtures("compiled_once")
DATASET = quadratic.load(None)
WHOLE = {"dataset": "quadratic", "batch_size": 1024, "backend": "vmap", "momentum": 0.0}


def distances(**settings) -> np.ndarray:
    """How far each worker ends from the optimum, when all train on the whole of their shards."""
    usual = {"learning_rate": 0.3, "epochs": 400, "validate_every": 100}
    config = resolve(Config(**(WHOLE | usual | settings)))
    setup = set_up(config, DATASET)
    *_, (progress, _) = loop.epochs_of_one(setup, initial_progress(setup))
    return np.array(evaluation.result(setup, progress).scores["worker_distance"])


@pytest.mark.parametrize("train_examples", [None, 256])
def test_the_gradient_of_all_examples_vanishes_at_the_optimum(train_examples):
    train = quadratic.Equations(*(leaf[:train_examples] for leaf in DATASET.train))
    best = quadratic.optimum(train)
    gradient = train.inputs.T @ (train.inputs @ best - train.target) / len(train.target)
    np.testing.assert_allclose(gradient, 0, atol=1e-5)
    learner: Learner = quadratic.least_squares(DATASET, train_examples)
    score = learner.score(best.astype(np.float32), {}, DATASET.test)
    assert float(score["distance"]) < 1e-5
    assert float(learner.score(best.astype(np.float32) + 1, {}, DATASET.test)["distance"]) > 3


def test_classes_have_different_optima():
    of_class = [
        quadratic.optimum(
            quadratic.Equations(*(leaf[DATASET.train.label == k] for leaf in DATASET.train))
        )
        for k in range(16)
    ]
    apart = np.linalg.norm(of_class - quadratic.optimum(DATASET.train), axis=1)
    assert apart.min() > 0.5
    mean = np.mean(of_class, axis=0)
    assert np.linalg.norm(mean - quadratic.optimum(DATASET.train)) > 0.1


@pytest.mark.slow
def test_all_reduce_converges_to_the_optimum():
    assert distances(protocol="all_reduce", shards="by_label").max() < 1e-3


@pytest.mark.slow
def test_workers_without_communication_converge_to_their_local_optima():
    alone = distances(protocol="no_communication", shards="by_label")
    assert alone.min() > 0.3
    assert distances(protocol="no_communication", shards="iid").max() < alone.min()


@pytest.mark.slow
def test_on_non_iid_data_dpsgd_is_biased_and_tracking_and_diffusion_are_exact():
    settings = {"shards": "by_label", "workers": 8, "learning_rate": 0.1, "epochs": 600}
    off = distances(protocol="dpsgd", **settings).max()
    assert off > 0.05
    for protocol in ("gradient_tracking", "exact_diffusion"):
        assert distances(protocol=protocol, **settings).max() < off / 20


@pytest.mark.slow
def test_a_validation_set_of_its_own_leaves_nothing_to_hold_out():
    with pytest.raises(ValueError, match="has a validation set of its own"):
        set_up(Config(**WHOLE, validation_examples=8), DATASET)
    setup = set_up(Config(**WHOLE, seed=1), DATASET)
    other = set_up(Config(**WHOLE, seed=2), DATASET)
    assert sorted(shards_of(setup).target.ravel()) == sorted(DATASET.train.target)
    assert not np.array_equal(shards_of(setup).target, shards_of(other).target)


@pytest.mark.slow
def test_the_command_shows_the_distance(train_cli):
    code, shown, said = train_cli("--dataset", "quadratic", "--backend", "vmap", "--epochs", "2")
    assert code == 0, said
    assert "The scores are the test distance to the optimum" in " ".join(shown.split())
    assert "accuracy" not in shown
