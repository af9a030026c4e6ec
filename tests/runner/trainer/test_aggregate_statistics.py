"""A setting chooses the batch-norm statistics with which the mean replica is evaluated."""

from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import numpy as np
import pytest

from gossip_jax._training import metrics
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.tasks.images import datasets, models
from gossip_jax.runner.trainer import evaluation
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from tests.support.trainer import set_up as set_up_run


class Normed(nn.Module):
    """A hidden layer with a batch norm."""

    @nn.compact
    def __call__(self, images, train):
        hidden = nn.Dense(32)(images.reshape(images.shape[0], -1))
        hidden = nn.relu(nn.BatchNorm(use_running_average=not train)(hidden))
        return nn.Dense(10)(hidden)


@pytest.fixture(scope="module")
def programs() -> Programs:
    """Private to this module, because other tests use another model."""
    return Programs(datasets.load("digits"))


def set_up(programs: Programs, monkeypatch, **settings: Any) -> RunSpec:
    monkeypatch.setattr(models, "make_model", lambda *_, **__: Normed())
    config = Config(epochs=1, backend="vmap", **settings)
    return set_up_run(config, datasets.load("digits"), programs)


def progress_of(setup: RunSpec, rng: np.random.Generator, isolated: dict[int, int]) -> Progress:
    """A run whose workers saw different data, so that their statistics differ widely."""

    def disturb(path: Any, leaf: Any) -> np.ndarray:
        drawn = (
            rng.uniform(0.1, 3, leaf.shape) if path[-1].key == "var" else rng.normal(size=leaf.shape)
        )
        return drawn.astype(np.float32)

    start = initial_progress(setup)
    statistics = jax.tree_util.tree_map_with_path(disturb, start.state.model_state)
    state = start.state._replace(model_state=statistics)
    return start._replace(state=state, epoch=1, seconds=1.0, isolated=isolated)


@pytest.mark.parametrize("isolated", [{}, {0: 5}], ids=["all", "without worker 0"])
@pytest.mark.slow
def test_the_mean_replica_is_evaluated_with_one_workers_statistics_or_their_mean(
    isolated, programs, monkeypatch, rng
):
    setups = {of: set_up(programs, monkeypatch, aggregate_statistics=of) for of in ("rank0", "mean")}
    progress = progress_of(setups["mean"], rng, isolated)
    workers = np.array(progress.workers)
    params = metrics.mean_replica(jax.tree.map(lambda leaf: leaf[workers], progress.state.params))
    statistics = {
        "rank0": jax.tree.map(lambda leaf: leaf[workers[0]], progress.state.model_state),
        "mean": jax.tree.map(lambda leaf: leaf[workers].mean(axis=0), progress.state.model_state),
    }
    scored = {}
    for of, setup in setups.items():
        scored[of] = evaluation.result(setup, progress).scores["aggregate_accuracy"]
        right = setup.engine.program.learner(None).score(params, statistics[of], setup.test)
        assert scored[of] == int(right["accuracy"]) / len(setup.test.label)
    assert scored["rank0"] != scored["mean"]


def test_the_default_is_the_mean_except_in_earlier_records_and_in_the_thesis():
    settings = resolve(Config()).settings()
    assert settings.pop("aggregate_statistics") == "mean"
    assert upgrade(settings)["aggregate_statistics"] == "rank0"
    (row, *_) = table_file.read(Path("thesis:cifar10_protocols")).rows
    assert row.config["aggregate_statistics"] == "rank0"


def test_a_record_with_other_statistics_belongs_to_another_run(tmp_path):
    settings = resolve(Config()).settings()
    other = resolve(Config(aggregate_statistics="rank0")).settings()
    with pytest.raises(ValueError, match="aggregate_statistics 'mean' there, 'rank0' here"):
        records.require_equal(tmp_path, settings, other)
