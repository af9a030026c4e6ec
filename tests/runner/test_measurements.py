"""The user's own measurements: finished scores, further values of a loss or a protocol, and layers."""

import dataclasses
import json
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.cli import train
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.storage import logs
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.util.address import free_port
from tests.support import classifier
from tests.support.regression import assert_close, configured, set_up, trained


def assert_scores_are_scikit_learns(path, workers):
    from sklearn.metrics import f1_score, recall_score  # which takes seconds

    scores = RunDirectory(path).read_result().result.scores
    for worker in (None, *range(workers)):
        kernel = runner.load_model(path, worker=worker, task=classifier.task)["params"]["kernel"]
        labels = classifier.LABELS, (classifier.FEATURES @ kernel).argmax(axis=1)
        found = [
            scores[f"aggregate_{one.name}"] if worker is None else scores[f"worker_{one.name}"][worker]
            for one in classifier.task.metrics
        ]
        assert found == pytest.approx(
            [f1_score(*labels, average="macro"), *recall_score(*labels, average=None)]
        )
        assert 0.3 < found[0] < 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"backend": "pmap", "steps_per_launch": 4}, {"protocol": "all_reduce"}], ids=str
)
def test_f1_and_each_class_accuracy_equal_scikit_learns_with_a_short_last_batch(settings, tmp_path):
    run = runner.train(
        classifier.task, configured(workers=2, out=tmp_path / "run", **settings), quiet=True
    )
    assert_scores_are_scikit_learns(run.path, 2)


def in_two_processes(fork, out, task, flags):
    place = ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2", "--out", str(out)]
    flags = ["--task", f"tests.support.classifier:{task}", *flags.split(), *place]
    processes = [fork(train.main, [*flags, "--process-id", str(number)]) for number in range(2)]
    assert [one.wait() for one in processes] == [0, 0], "".join(one.output for one in processes)
    return RunDirectory(out).read_result()


@pytest.mark.slow
def test_they_do_with_two_processes_too(fork, tmp_path):
    flags = "--workers 2 --batch-size 8 --epochs 1 --layer-metrics"
    (metrics,) = in_two_processes(fork, tmp_path / "run", "task", flags).metrics
    assert_scores_are_scikit_learns(tmp_path / "run", 2)
    assert metrics.measurements["consensus_distance/kernel"] == pytest.approx(
        metrics.consensus_distance
    )


@pytest.mark.slow
def test_two_processes_under_all_reduce_record_what_one_worker_does(fork, tmp_path):
    flags = "--workers 2 --protocol all_reduce --batch-size 16 --steps 2 --eval-every 1"
    found = in_two_processes(fork, tmp_path / "run", "streamed", flags).metrics[-1]
    right = trained(
        set_up(classifier.streamed, workers=1, batch_size=16, steps=2, eval_every=1)
    ).metrics
    for name in ("training_loss", "scores", "measurements"):
        assert getattr(found, name) == pytest.approx(getattr(right, name), rel=1e-5)


class Rounds(NamedTuple):
    count: jax.Array

    def report(self):
        return {"rounds": self.count}


def counting() -> gj.Protocol:
    def update(updates, state, params=None, **_):
        return updates, Rounds(state.count + 1)

    return gj.Protocol(lambda params: Rounds(jnp.int32(0)), update)


SITES = np.repeat(np.float32([1, 3]), 8)
LAYERS = Task(  # each entry's gradient is the number of the worker's site, or twice that in the head
    data=Dataset(SITES, SITES, validation=SITES),
    init=lambda key: {"blocks": jnp.zeros((2, 4)), "head": jnp.zeros(1)},
    loss=lambda params, site: (
        (params["blocks"].sum() + 2 * params["head"].sum()) * site.mean(),
        {"site": site.mean()},
    ),
    groups=lambda site: site,
    stacked=lambda params: {"blocks": True, "head": False},
    defaults={"learning_rate": 1.0, "momentum": 0.0},
)
BY_SITE = {"workers": 2, "shards": "by_group", "layer_metrics": True}
MEASURED = {"training_site": 2, "gradient_norm": 2 * 12**0.5}
for layer in ("blocks/0", "blocks/1", "head"):
    MEASURED |= {f"gradient_norm/{layer}": 4, f"consensus_distance/{layer}": 4}  # after two steps


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(traffic|bytes)")
def test_all_measurements_reach_the_file_the_curves_callbacks_and_trackers(tmp_path):
    seen, right = [], MEASURED | {"protocol_rounds": 2}
    config = configured(out=tmp_path / "run", **BY_SITE)
    run = runner.train(LAYERS, config, protocol=counting, callback=seen.append, quiet=True)
    assert seen[0].measurements == pytest.approx(right)
    assert RunDirectory(run.path).read_result().metrics[0].measurements == seen[0].measurements
    for line in (json.loads((run.path / "metrics.jsonl").read_text()), run.curves.iloc[0]):
        assert {name: line[name] for name in right} == pytest.approx(right)
    tags = {"training/site", "protocol/rounds", "gradient_norm", "consensus_distance/blocks/1"}
    assert tags <= logs.epoch_scalars(seen[0], (0, 0.0)).keys()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"backend": "pmap", "accumulate": 2}, {"accumulate": 2}], ids=str)
def test_measurements_survive_micro_batches_and_a_pause_within_an_epoch(settings, monkeypatch):
    monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", -1)
    setup = set_up(LAYERS, p=0.0, **BY_SITE, **settings)
    paused, journal = loop.train_to(setup, initial_progress(setup), 1), Journal(setup, None)
    notes = json.loads(json.dumps(journal.notes(paused)))
    resumed = journal.progress(paused.position, notes)._replace(state=paused.state)
    (last,) = loop.epochs_of_one(setup, resumed)
    assert last.metrics.measurements == pytest.approx(MEASURED)


@pytest.mark.slow
def test_asynchronous_workers_record_their_measurements(tmp_path):
    config = configured(asynchronous=True, workers=2, layer_metrics=True, out=tmp_path / "run")
    ones = Dataset(train=(one := np.ones(16, np.float32)), test=one, validation=one)
    (metrics,) = runner.train(dataclasses.replace(LAYERS, data=ones), config, quiet=True).record.metrics
    assert metrics.measurements.keys() == MEASURED.keys()
    assert [metrics.measurements[name] for name in ("training_site", "gradient_norm/head")] == [1, 2]


@pytest.mark.slow
def test_seeds_that_train_together_keep_their_own_measurements():
    setups = [set_up(classifier.task, seed=seed, layer_metrics=True) for seed in (0, 1)]
    (together,) = loop.epochs(RunGroup(setups), [*map(initial_progress, setups)])
    for setup, epoch in zip(setups, together, strict=True):
        assert epoch.metrics.measurements == pytest.approx(
            trained(setup).metrics.measurements, rel=1e-4
        )


@pytest.mark.slow
def test_measurements_change_neither_the_model_nor_the_launches():
    plain = dataclasses.replace(LAYERS, loss=lambda params, site: LAYERS.loss(params, site)[0])
    setups = set_up(plain, p=0.5), set_up(LAYERS, p=0.5, layer_metrics=True)
    without, measured = map(trained, setups)
    assert without.metrics.measurements is None
    assert_close(measured.progress.state, without.progress.state, tolerance=0)
    assert (
        len(
            {
                (type(steps), steps.length)
                for one in setups
                for steps in one.engine.program.steps.values()
            }
        )
        == 1
    )
