"""`--share-statistics` averages the model state whenever the workers synchronise."""

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.config import resolve, to_stored
from gossip_jax.runner.run import advice
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.trainer import loop, mean_replica
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up

SITES = np.repeat(np.arange(4, dtype=np.float32), 8)


def init(key):
    state = {"mean": jnp.zeros(3, jnp.bfloat16), "steps": jnp.int32(0), "is_new": jnp.bool_(True)}
    return jnp.zeros(10), state | {"key": key, "empty": jnp.zeros(0)}


def loss(w, site, state):
    mean = (state["mean"] + site.mean().astype(jnp.bfloat16)) / 2
    changed = {"mean": mean, "steps": state["steps"] + 1, "is_new": jnp.bool_(False)}
    return jnp.mean((w - site.mean()) ** 2), state | changed


DATA = runner.Dataset(SITES, SITES, validation=SITES)
TASK = runner.Task(data=DATA, init=init, loss=loss, score=loss, groups=lambda site: site)
COMMON = {
    "protocol": "local_sgd",
    "period": 2,
    "shards": "by_group",
    "batch_size": 8,
    "backend": "vmap",
}


def configured(task=TASK, **settings):
    return runner.Config(task=task.name, task_object=task, steps=5, eval_every=5, **COMMON | settings)


def in_numpy(config):
    """Returns the moving average of each worker."""
    means = np.zeros(4)
    for step, takes_part in enumerate(sampled(config, range(4), np.arange(1, 6)), start=1):
        means = np.where(takes_part, (means + np.arange(4)) / 2, means)
        if config["share_statistics"] and step % 2 == 0:
            means[:] = means[takes_part].mean()
    return means


@pytest.mark.parametrize(
    ("settings", "seeds"),
    [
        ({"participation": 0.5, "backend": "pmap"}, 1),
        ({"participation": 0.5, "share_statistics": False}, 1),
        ({"protocol": "slowmo", "share_statistics": True}, 2),
    ],
)
@pytest.mark.slow
def test_states_of_every_kind_are_shared_and_their_bytes_counted(settings, seeds):
    config = resolve(configured(**settings))
    programs, is_shared = Programs(dataset := config.load()), config["share_statistics"]
    setups = [set_up(config.replace(seed=seed), dataset, programs) for seed in range(seeds)]
    (ended,) = loop.epochs(RunGroup(setups), [*map(initial_progress, setups)])
    for setup, (progress, metrics) in zip(setups, ended, strict=True):
        state, right = progress.state.model_state, in_numpy(setup.config)
        takes_part = sampled(setup.config, range(4), np.arange(1, 6))
        np.testing.assert_array_equal(np.asarray(state["mean"], float)[:, 0], right)
        steps = 4 + takes_part[-1] if is_shared else takes_part.sum(axis=0)
        np.testing.assert_array_equal(state["steps"], steps)
        np.testing.assert_array_equal(state["is_new"], steps == 0)
        of_mean = mean_replica.of(setup, progress).model_state["mean"][0]
        assert float(of_mean) == right[takes_part[-1]].mean()
        size = 4 * (10 + 5 * is_shared)  # two ring all-reduces of that
        assert (metrics.exchanges, metrics.bytes_sent_per_worker) == (2, 2 * 1.5 * size)


def test_a_sampled_run_of_an_earlier_release_continues_without():
    stored = to_stored(resolve(runner.Config(protocol="local_sgd", participation=0.5)))
    assert stored.pop("share_statistics") is True
    assert resolve(from_stored(stored))["share_statistics"] is False


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({}, None),
        ({"participation": 0.5, "share_statistics": False, "shards": "iid"}, "--share-statistics"),
        ({"participation": 0.5}, None),
    ],
)
def test_statistics_that_do_not_fit_the_mean_replica_get_a_warning(settings, remedy):
    config = configured(**settings)
    found = [one for one in advice.warnings(set_up(config)) if "statistics" in one]
    assert [one.endswith(remedy) for one in found] == [True] * bool(remedy)


def test_sharing_without_a_state_gets_a_warning():
    task = runner.Task(data=DATA, init=lambda key: jnp.zeros(()), loss=lambda w, site: w * site.mean())
    config = configured(task, share_statistics=True, shards="iid")
    assert advice.warnings(set_up(config)) == [
        "--share-statistics has no effect: the model has no state"
    ]
