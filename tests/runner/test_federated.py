"""Unequal shards, worker weights and participation."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner.tasks import shards
from gossip_jax.runner.trainer import dispatch, program
from gossip_jax.runner.trainer.participation import Cohorts, sampled

SIZES, KEY = np.array([3, 40, 7, 1, 12, 9, 25, 5, 2, 8, 30, 4]), gj.keys.run_key(0)
SITES = np.repeat(np.arange(12.0, dtype=np.float32), SIZES)
TASK = runner.Task(  # a site's examples are all the same, so their order does not matter
    data=runner.Dataset(SITES, SITES[:1], validation=SITES[:1]),
    init=lambda key: jnp.zeros(()),
    loss=lambda w, site: jnp.mean((1 + site) * (w - jnp.sin(site)) ** 2) / 2,
    groups=lambda site: [f"site {one:02.0f}" for one in site],
)


@pytest.mark.parametrize(("devices", "is_heavy"), [(1, False), (3, False), (2, True)])
def test_a_run_equals_fedavg_in_numpy(devices, is_heavy, tmp_path, monkeypatch):
    monkeypatch.setattr(program, "_place", lambda *_: gj.place(12, devices=jax.devices()[:devices]))
    if is_heavy:
        monkeypatch.setattr(dispatch, "_LIGHT_OPERATIONS", 0)
    config = runner.Config(protocol="local_sgd", period=4, steps=22, eval_every=11, out=tmp_path)
    config = config.replace(workers=12, batch_size=24, learning_rate=0.05, momentum=0.0, cache=False)
    config = config.replace(shards="by_group", worker_weights="examples", participation=0.25)
    run, model = runner.train(TASK, config, quiet=True), 0.0
    for first in range(1, 23, 4):
        (chosen,) = sampled(config, range(12), np.array([first]))
        sites, local = np.flatnonzero(chosen), np.full(12, model)
        for _ in range(first, min(first + 4, 23)):
            local[sites] -= 0.05 * (1 + sites) * (local[sites] - np.sin(sites))
        model = np.average(local[sites], weights=SIZES[sites])
    assert runner.load_model(run)["params"] == pytest.approx(model, abs=1e-6)
    np.testing.assert_allclose(run.record.metrics[-1].worker_scores["loss"], local**2 / 2, atol=1e-6)
    result = run.record.result
    assert result.bytes_needed_per_worker == pytest.approx(result.bytes_sent_per_worker / 4)


def test_each_period_samples_evenly_among_the_present_workers():
    config = runner.Config(workers=12, period=1, participation=0.3)
    found = sampled(config, range(10), np.arange(1, 1001))
    assert {*found.sum(axis=1)} == {3}
    np.testing.assert_allclose(found.mean(axis=0), [0.3] * 10 + [0] * 2, atol=0.05)


def test_one_device_computes_only_the_participants():
    ((rows, trains),) = Cohorts(gj.place(100, "vmap"), 0.1).divide(np.arange(100) % 10 == 3)
    assert (rows.tolist(), trains.all()) == ([*range(3, 100, 10)], True)


@pytest.mark.parametrize("kind", ["two_pieces", "dirichlet_unequal", "by_group"])
def test_every_example_is_in_one_shard(kind):
    found = shards.divide_unequally(np.arange(1003), np.arange(1003) % 10, 7, kind, 0.1, KEY)
    assert (len(found), sorted(np.concatenate(found))) == (7, [*range(1003)])
    assert shards.sizes_of(found).all()


def test_two_pieces_hold_at_most_two_classes():
    labels = np.arange(1000) % 10
    counts = shards.label_counts(shards.divide_unequally(labels, labels, 10, "two_pieces", 1, KEY))
    assert ({*counts.sum(axis=1)}, (counts > 0).sum(axis=1).max()) == ({100}, 2)


@pytest.mark.parametrize("kind", ["dirichlet_unequal", "by_group"])
def test_an_empty_shard_is_refused(kind):
    with pytest.raises(ValueError, match="--workers"):
        shards.divide_unequally(np.arange(99), np.arange(99) % 2, 20, kind, 0.001, KEY)
