"""Unequal shards, named sites, worker weights and participation."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner.config import Resolved, resolve
from gossip_jax.runner.run import advice
from gossip_jax.runner.tasks import shards
from gossip_jax.runner.trainer.programs import program
from gossip_jax.runner.trainer.programs.participation import Cohorts, sampled
from gossip_jax.runner.trainer.steps import workload
from tests.support.trainer import set_up

SIZES, KEY = np.array([3, 40, 7, 1, 12, 9, 25, 5, 2, 8, 30, 4]), gj.keys.run_key(0)
SITES = np.repeat(np.arange(12.0, dtype=np.float32), SIZES)
TASK = runner.Task(  # a site's examples are all the same, so their order does not matter
    data=runner.Dataset(SITES, SITES[:1], validation=SITES[:1]),
    init=lambda key: jnp.zeros(()),
    loss=lambda w, site: jnp.mean((1 + site) * (w - jnp.sin(site)) ** 2) / 2,
    groups=lambda site: [f"site {one:02.0f}" for one in site],
)


@pytest.mark.slow
@pytest.mark.parametrize(("devices", "is_heavy"), [(1, False), (3, False), (2, True)])
@pytest.mark.filterwarnings("ignore:a worker reads about")
def test_a_run_equals_fedavg_in_numpy(devices, is_heavy, tmp_path, monkeypatch):
    monkeypatch.setattr(program, "_place", lambda *_: gj.place(12, devices=jax.devices()[:devices]))
    if is_heavy:
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
    config = runner.Config(protocol="local_sgd", period=4, steps=22, eval_every=11, out=tmp_path)
    config = config.replace(workers=12, batch_size=24, learning_rate=0.05, momentum=0.0, cache=False)
    config = config.replace(shards="by_group", worker_weights="examples", participation=0.25)
    run, model = runner.train(TASK, config, quiet=True), 0.0
    for first in range(1, 23, 4):
        (chosen,) = sampled(resolve(config), range(12), np.array([first]))
        sites, local = np.flatnonzero(chosen), np.full(12, model)
        for _ in range(first, min(first + 4, 23)):
            local[sites] -= 0.05 * (1 + sites) * (local[sites] - np.sin(sites))
        model = np.average(local[sites], weights=SIZES[sites])
    assert runner.load_model(run)["params"] == pytest.approx(model, abs=1e-6)
    np.testing.assert_allclose(run.record.metrics[-1].worker_scores["loss"], local**2 / 2, atol=1e-6)
    result = run.record.result
    assert result.bytes_needed_per_worker == pytest.approx(result.bytes_sent_per_worker / 4)


def test_each_period_samples_evenly():
    config = Resolved(workers=10, period=1, participation=0.3)
    found = sampled(config, range(10), np.arange(1, 1001))
    assert {*found.sum(axis=1)} == {3}
    np.testing.assert_allclose(found.mean(axis=0), 0.3, atol=0.05)


def test_lost_workers_change_the_sample_of_the_others_only_if_none_of_it_is_left():
    config, steps = Resolved(workers=10, period=1, participation=0.3), np.arange(1, 201)
    before, after = sampled(config, range(10), steps)[:, :5], sampled(config, range(5), steps)
    is_left = before.any(axis=1)
    np.testing.assert_array_equal(after[is_left, :5], before[is_left])
    assert ({*after[~is_left].sum(axis=1)}, after[:, 5:].any()) == ({1}, False)


def sites_of(sizes, loss=lambda w, batch: w * batch["x"].mean(), dtype=object, **settings):
    """Sets up a run with a worker for each site. An example's `x` is the number of its site."""
    numbers = np.repeat(np.arange(len(sizes)), sizes)
    data = {"site": np.array([f"site {one}" for one in numbers], dtype), "x": numbers.astype("f")}
    task = runner.Task(
        data=runner.Dataset(data, data),
        init=lambda key: jnp.zeros(()),
        loss=loss,
        groups=lambda examples: examples["site"],
    )
    settings = {"protocol": "local_sgd", "workers": len(sizes), "batch_size": len(sizes)} | settings
    config = runner.Config(
        task=task.name, task_object=task, shards="by_group", backend="vmap", **settings
    )
    return set_up(config)


@pytest.mark.parametrize("dtype", [object, str, bytes, "T"])
def test_sites_go_to_the_workers_in_the_order_of_their_names(dtype):
    batches = sites_of([9, 5, 7], dtype=dtype).batches
    assert [{*batches.train["x"][own]} for own in batches.shards] == [{0}, {1}, {2}]


def test_a_loss_that_compares_names_is_refused():
    with pytest.raises(ValueError, match="a batch holds no strings"):
        sites_of([9, 5], loss=lambda w, batch: w * (batch["site"] == "site 0"))


@pytest.mark.slow
def test_validation_takes_no_whole_site():
    setup = sites_of([1, 1, 1, 1, 1, 7], validation_examples=6)
    assert [setup.batches.train["x"][own].tolist() for own in setup.batches.shards] == [
        [one] for one in range(6)
    ]
    assert setup.validation["x"].tolist() == [5] * 6
    with pytest.raises(ValueError, match="every group has only one example"):
        sites_of([1, 1, 1])


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("protocol", "last_row", "is_named"),
    [
        ("dpsgd", [0.5, 0, 0.5], False),
        ("dpsgd", [0.2, 0, 0.8], True),
        ("push_sum", [0.2, 0, 0.8], False),
        ("choco", [0.5, 0, 0.5], False),
        ("choco", [0.2, 0, 0.8], True),
    ],
)
def test_a_graph_that_weights_sites_unequally_gets_a_warning(protocol, last_row, is_named):
    matrix = np.array([[0.5, 0.5, 0], [0, 0.5, 0.5], last_row])
    found = advice.warnings(sites_of([9, 9, 9], protocol=protocol, graph=matrix))
    assert any("not doubly stochastic" in one for one in found) == is_named


def test_a_schedule_that_lags_on_resting_workers_gets_a_warning():
    task = dataclasses.replace(TASK, optimizer=optax.sgd(optax.linear_schedule(0.1, 0, 9)))
    config = runner.Config(task=task.name, task_object=task, protocol="local_sgd", participation=0.5)
    assert any("lags" in one for one in advice.warnings(set_up(config)))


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
