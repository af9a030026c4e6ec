"""Runs of every release are read, and one of each format resumes to the results that its release got.

The checks in `../shared/compat` resume more kinds of run.
"""

import json
import shutil
import tarfile

import jax
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.protocols import SPECS
from gossip_jax.runner.storage import checkpoint_files, states
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.programs import program
from gossip_jax.runner.util.position import Position
from tests.compat.conftest import ARCHIVES
from tests.support.stored import state_at
from tests.support.trainer import set_up
from tools.make_stored_runs import LONG_EPOCHS, LONG_HISTORY, OVERLAP_PENDING, STOPPED_AT, TWO_PROCESSES


def names(version):
    with tarfile.open(ARCHIVES / f"{version}.tar.xz") as archive:
        return [name for name in archive.getnames() if "/" not in name]


VERSIONS = sorted(path.name.removesuffix(".tar.xz") for path in ARCHIVES.glob("0.*.tar.xz"))
APART = (TWO_PROCESSES, LONG_HISTORY)
ALL = [(version, name) for version in VERSIONS for name in names(version) if name not in APART]
QUICK = [("0.1.0", "momentum_0_halved"), ("0.2.0", "streaming_diloco")]


def marked(cases):
    return [pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow) for case in cases]


def last_metrics(directory):
    return json.loads((directory / "metrics.jsonl").read_text().splitlines()[-1])


def assert_resumes(directory, epochs, expected, train_cli):
    with jax.numpy_dtype_promotion("standard"):  # optax's schedules mix int32 and float
        code, shown, message = train_cli("--resume", directory, "--epochs", epochs)
    assert code == 0, message
    assert f"resumed at epoch {epochs // 2}" in shown
    assert "warning" not in shown
    assert_ends_with(directory, expected)


def assert_ends_with(directory, expected):
    found = last_metrics(directory)
    for name in ("training_loss", "consensus_distance", "exchanges", "bytes_sent_per_worker"):
        assert found[name] == pytest.approx(expected[name], rel=1e-5, abs=1e-6), name


def test_every_protocol_of_0_2_0_is_stored():
    assert len(set(names("0.2.0")) & set(SPECS)) == 20


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("version", "name"), marked(ALL))
@jax.numpy_dtype_promotion("standard")  # optax's schedules mix int32 and float
def test_a_stored_state_loads(version, name, stored):
    directory = RunDirectory(stored(version, name))
    config = directory.read_config()
    setup = set_up(config)
    progress = state_at(setup, directory.checkpoints, 1)
    like = setup.engine.worker_state
    assert jax.tree.structure(progress.state) == jax.tree.structure(like)
    arrays = directory.checkpoints.open(1).arrays(".params")
    kernel = arrays[".params['Dense_0']['kernel']"]
    loaded = states.to_host(setup.engine, progress.state).values()
    np.testing.assert_array_equal([state.params["Dense_0"]["kernel"] for state in loaded], kernel)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("version", "name"),
    marked(
        [
            *QUICK,
            ("0.1.0", "momentum_0_all_reduce"),  # its momentum has another place in the chain
            ("0.3.0", "streaming_diloco"),
            ("0.4.0", "sparse_loco"),
            ("0.6.0", "elastic_gossip"),
            ("0.10.0", "corrected_gossip"),
        ]
    ),
)
def test_a_stored_run_resumes_as_its_release_resumed_it(version, name, stored, train_cli):
    directory = stored(version, name)
    assert_resumes(directory, 2, json.loads((directory / "expected.json").read_text()), train_cli)
    assert RunDirectory(directory).checkpoints.open(2).format == checkpoint_files.FORMAT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "position"),
    [
        (OVERLAP_PENDING, Position(1, STOPPED_AT - 9)),
        ("overlap_ends_at_exchange", Position(1)),
        ("overlap_ends_before_due", Position(1)),
        ("shares", Position(1)),
    ],
)
def test_a_run_with_overlap_or_shares_applies_each_exchange_once(name, position, stored, train_cli):
    directory = stored("0.5.0", name)
    assert RunDirectory(directory).checkpoints.positions()[-1] == position
    with jax.numpy_dtype_promotion("standard"):
        code, shown, message = train_cli("--resume", directory, "--epochs", 2)
    assert code == 0, message
    assert_ends_with(directory, json.loads((directory / "expected.json").read_text()))
    assert "resumed at epoch 1 of 2" + f", step {STOPPED_AT}" * bool(position.offset) in shown


@pytest.mark.slow
def test_a_run_whose_p_falls_continues_with_smaller_corrections_and_records_that(stored, train_cli):
    directory = stored("0.10.0", "falling_p")
    with jax.numpy_dtype_promotion("standard"):
        code, shown, message = train_cli("--resume", directory, "--epochs", 2)
    assert code == 0, message
    assert "corrected_gossip was changed since this run began" in shown + message
    earlier = json.loads((directory / "expected.json").read_text())
    assert last_metrics(directory)["consensus_distance"] != pytest.approx(
        earlier["consensus_distance"], 0.01
    )
    starts = RunDirectory(directory).checkpoints.open(2).notes["provenance"]
    assert [start["protocol_revision"] for start in starts] == [1, 2]


@pytest.mark.slow
def test_a_run_resumes_with_the_metrics_of_its_blocks(stored, train_cli):
    directory = stored("0.9.0", LONG_HISTORY)
    saved = RunDirectory(directory).checkpoints.open(LONG_EPOCHS)
    assert (saved.format, saved.notes["gaps"]) == (6, [])
    earlier = (directory / "metrics.jsonl").read_text().splitlines()
    assert saved.notes["metrics"] == [*map(json.loads, earlier)]
    expected = json.loads((directory / "expected.json").read_text())
    assert_resumes(directory, 2 * LONG_EPOCHS, expected, train_cli)
    assert len(RunDirectory(directory).read_result().metrics) == 2 * LONG_EPOCHS


@pytest.mark.slow
def test_one_process_resumes_the_folders_of_two_copied_together(stored, train_cli):
    both = stored("0.4.0", TWO_PROCESSES)
    joined = shutil.copytree(both / "0", both / "1", dirs_exist_ok=True)
    assert_resumes(joined, 2, json.loads((joined / "expected.json").read_text()), train_cli)


@pytest.mark.parametrize("version", ["0.4.0", "0.6.0"])
def test_each_folder_of_two_processes_holds_the_mean_of_their_replicas(version, stored):
    both = stored(version, TWO_PROCESSES)
    replicas = [
        runner.load_model(both / str(i), worker=i)["params"]["Dense_0"]["kernel"] for i in (0, 1)
    ]
    assert not np.allclose(*replicas)
    for folder in ("0", "1"):
        mean = runner.load_model(both / folder)["params"]["Dense_0"]["kernel"]
        np.testing.assert_allclose(mean, np.mean(replicas, axis=0), atol=1e-7)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_finished_run_is_read(version, stored):
    directory = stored(version, "elastic_gossip")
    record = RunDirectory(directory).read_result()
    written = json.loads((directory / "result.json").read_text())
    assert record.result.flat() == written.get("result", written)
    assert [one.flat() for one in record.metrics] == [last_metrics(directory) | {"diverged": False}]
    assert record.settings == RunDirectory(directory).read_config().settings()
    assert record.provenance[0]["versions"]["gossip_jax"] == version


@pytest.mark.slow
def test_a_stored_model_gives_its_test_score(stored):
    directory = RunDirectory(stored("0.1.0", "elastic_gossip"))
    config, model = directory.read_config(), runner.load_model(directory.path)
    dataset = config.load()
    correct = program.make_learner(config, dataset).score(model["params"], {}, dataset.test)
    expected = directory.read_result().result.scores["aggregate_accuracy"]
    assert correct["accuracy"] / len(dataset.test.label) == pytest.approx(expected)
    replicas = directory.checkpoints.open(1).arrays(".params")[".params['Dense_0']['kernel']"]
    np.testing.assert_allclose(model["params"]["Dense_0"]["kernel"], replicas.mean(axis=0), atol=1e-7)
