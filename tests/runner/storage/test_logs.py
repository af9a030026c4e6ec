"""Logs hold the run's metrics, as read back by TensorBoard's and wandb's own code."""

import contextlib
import importlib
import importlib.util
import json
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from gossip_jax.runner.storage import logs
from gossip_jax.runner.trainer.progress.results import ACTIVITIES, EpochMetrics, Result

RUN = ("--width", "8", "--epochs", "3", "--backend", "vmap", "--checkpoint-every", "1")
TAGS = {
    "training/loss": "training_loss",
    "validation/accuracy_mean": "validation_accuracy_mean",
    "validation/accuracy_min": "validation_accuracy_min",
    "validation/accuracy_max": "validation_accuracy_max",
    "validation/accuracy_aggregate": "validation_accuracy_aggregate",
    "replicas/consensus_distance": "consensus_distance",
    "traffic/exchanges": "exchanges",
    "traffic/bytes_sent_per_worker": "bytes_sent_per_worker",
}


def measured() -> list[dict[str, float]]:
    return [json.loads(line) for line in Path("run", "metrics.jsonl").read_text().splitlines()]


def result() -> dict:
    return json.loads(Path("run", "result.json").read_text())["result"]


def shown_by_tensorboard() -> dict[str, list[tuple[int, float]]]:
    """The (step, value) pairs of every tag that TensorBoard's reader finds."""
    pytest.importorskip("tensorboardX", reason="needs the extra tensorboard")
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    found = accumulator.EventAccumulator("run/tensorboard").Reload()
    return {
        tag: [(event.step, event.value) for event in found.Scalars(tag)]
        for tag in found.Tags()["scalars"]
    }


@pytest.fixture
def tensorboard(trained):
    pytest.importorskip("tensorboardX", reason="needs the extra tensorboard")
    trained(Path("run"), *RUN, "--log", "tensorboard")


@pytest.mark.slow
@pytest.mark.usefixtures("tensorboard")
def test_tensorboard_shows_what_a_run_measured():
    shown = shown_by_tensorboard()
    metrics = measured()
    for tag, name in TAGS.items():
        assert [step for step, _ in shown[tag]] == [9, 18, 27]
        assert [value for _, value in shown[tag]] == pytest.approx([line[name] for line in metrics])
    speeds = [9 / metrics[0]["seconds"], 9 / (metrics[1]["seconds"] - metrics[0]["seconds"])]
    assert [value for _, value in shown["speed/updates_per_second"]][:2] == pytest.approx(speeds)
    for worker, accuracy in enumerate(result()["worker_accuracy"]):
        assert shown[f"test/worker_accuracy/{worker}"] == [(27, pytest.approx(accuracy))]
    assert shown["test/rank0_accuracy"] == [(27, pytest.approx(result()["rank0_accuracy"]))]
    recorded = {
        "worker_loss/mean/3": [line["worker_training_loss"][3] for line in metrics],
        "worker_loss/largest/3": [line["worker_largest_loss"][3] for line in metrics],
        "process_seconds/scoring/0": [line["process_seconds_scoring"][0] for line in metrics],
        "speed/examples_per_second": [line["examples_per_second"] for line in metrics],
    }
    for tag, values in recorded.items():
        assert [value for _, value in shown[tag]] == pytest.approx(values)
    assert {*shown} - {*TAGS} == {
        "speed/updates_per_second",
        "speed/examples_per_second",
        "speed/wall_seconds_per_update",
        *(f"process_seconds/{activity}/0" for activity in ACTIVITIES),
        *(f"worker_loss/{of}/{worker}" for of in ("mean", "largest") for worker in range(4)),
        "test/rank0_accuracy",
        "test/aggregate_accuracy",
        *(f"test/worker_accuracy/{worker}" for worker in range(4)),
    }


@pytest.mark.usefixtures("tensorboard")
@pytest.mark.slow
def test_tensorboard_shows_each_step_of_a_resumed_run_once(train_cli):
    assert train_cli("--resume", "run", "--epochs", "5")[0] == 0  # with the same log
    losses = shown_by_tensorboard()["training/loss"]
    assert losses == [(line["updates"], pytest.approx(line["training_loss"])) for line in measured()]
    assert len(losses) == 5


@pytest.mark.usefixtures("tensorboard")
@pytest.mark.slow
def test_tensorboard_drops_steps_that_were_trained_again(train_cli):
    """After a kill, the last checkpoint is older than the last logged step."""
    for epoch in ("2", "3"):
        Path("run", "checkpoints", epoch).rename(f"away-{epoch}")
    Path("away-2").rename(Path("run", "checkpoints", "2"))
    Path("run", "result.json").unlink()
    assert train_cli("--resume", "run")[0] == 0
    assert [step for step, _ in shown_by_tensorboard()["training/loss"]] == [9, 18, 27]


def records_of_wandb(file: Path) -> Iterator[bytes]:
    """The records of a wandb file, a LevelDB log with a header of seven bytes."""
    content, at = file.read_bytes(), 7
    while at + 7 <= len(content):
        _, length, kind = struct.unpack_from("<IHB", content, at)
        assert kind == 1, "a record in one piece"
        yield content[at + 7 : at + 7 + length]
        at += 7 + length


def shown_by_wandb() -> list[dict[str, float]]:
    found = []
    messages = importlib.import_module("wandb.proto.wandb_internal_pb2")
    for file in sorted(Path("run").glob("wandb/offline-run-*/*.wandb")):
        for content in records_of_wandb(file):
            record = messages.Record()
            record.ParseFromString(content)
            items = record.history.item
            if items:
                keys = [item.key or "/".join(item.nested_key) for item in items]
                found.append(dict(zip(keys, (json.loads(i.value_json) for i in items), strict=True)))
    return found


@pytest.mark.slow
def test_wandb_logs_the_metrics_offline(train_cli, monkeypatch):
    pytest.importorskip("wandb", reason="needs the extra wandb")
    monkeypatch.delenv("WANDB_MODE", raising=False)
    odd = Path("\udcff")  # a name that is not UTF-8
    odd.mkdir()
    monkeypatch.chdir(odd)
    code, shown, _ = train_cli(*RUN, "--out", "run", "--log", "wandb")
    assert code == 0
    assert "wandb" not in shown
    *epochs, end = shown_by_wandb()
    for kept, line in zip(epochs, measured(), strict=True):
        assert kept["updates"] == line["updates"]
        assert {tag: kept[tag] for tag in TAGS} == {tag: line[name] for tag, name in TAGS.items()}
    assert end["test/rank0_accuracy"] == result()["rank0_accuracy"]


@pytest.mark.slow
def test_a_resumed_run_keeps_its_wandb_id(train_cli, monkeypatch):
    pytest.importorskip("wandb", reason="needs the extra wandb")
    monkeypatch.delenv("WANDB_MODE", raising=False)
    assert train_cli(*RUN, "--out", "run", "--log", "wandb")[0] == 0
    more = ("--epochs", "9", "--on-nan", "continue")
    assert train_cli("--resume", "run", *more)[0] == 0
    names = [path.name for path in Path("run").glob("wandb/offline-run-*")]
    assert len(names) == 2
    # offline-run-TIME-ID, and -1 where two began in the same second
    assert len({name.split("-")[3] for name in names}) == 1


@pytest.mark.parametrize(
    ("variable", "argument", "default", "value"),
    [
        ("WANDB_PROJECT", "project", "gossip_jax", "mine"),
        ("WANDB_MODE", "mode", "offline", "disabled"),
        ("WANDB_NAME", "name", "run", "first try"),
        ("WANDB_RESUME", "resume", "allow", "never"),
    ],
)
def test_wandb_environment_variables_override_the_defaults(
    variable, argument, default, value, monkeypatch
):
    monkeypatch.setitem(sys.modules, "wandb", wandb := mock.MagicMock(run=None))
    for setting, expected in (("", default), (value, value)):
        monkeypatch.setenv(variable, setting)
        with logs._wandb(Path("run"), {}, {}):
            assert wandb.init.call_args.kwargs[argument] == expected


@pytest.mark.slow
def test_the_callers_own_wandb_run_stays_open_and_gets_no_metrics(train_cli, monkeypatch):
    wandb = pytest.importorskip("wandb", reason="needs the extra wandb")
    monkeypatch.setenv("WANDB_RUN_ID", "own")
    settings = wandb.Settings(silent=True, console="off")
    with wandb.init(mode="offline", dir=Path.cwd(), settings=settings) as own:
        assert train_cli(*RUN, "--out", "run", "--log", "wandb")[0] == 0
        own.log({"after": 1})
        assert (wandb.run, own.step) == (own, 1)
    assert len(shown_by_wandb()) == len(measured()) + 1


@pytest.mark.slow
def test_disabled_wandb_writes_nothing(train_cli, monkeypatch):
    pytest.importorskip("wandb", reason="needs the extra wandb")
    monkeypatch.setenv("WANDB_MODE", "disabled")
    code, shown, _ = train_cli(*RUN, "--out", "run", "--log", "wandb")
    assert code == 0
    assert "warning" not in shown
    assert not list(Path().rglob("*.wandb"))


@pytest.mark.parametrize(("name", "package"), [("tensorboard", "tensorboardX"), ("wandb", "wandb")])
def test_a_missing_logger_is_named_with_its_install_command(name, package, train_cli, monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util,
        "find_spec",
        lambda package: None if package in ("tensorboardX", "wandb") else find(package),
    )
    code, _, message = train_cli(*RUN, "--out", "run", "--log", name)
    assert code == 2
    assert f"--log {name} needs {package}" in message
    assert f"pip install '.[{name}]'" in message
    assert not Path("run").exists()


@pytest.mark.slow
@pytest.mark.parametrize("fails", ["to begin", "to write", "to end"])
def test_a_failing_logger_warns_once_and_training_continues(fails, train_cli, monkeypatch):
    ended = []

    @contextlib.contextmanager
    def log(directory: Path, updates: int) -> Iterator[logs.Write]:
        def write(updates: int, figures: dict[str, float]) -> None:
            if fails == "to write":
                raise RuntimeError("no network")

        if fails == "to begin":
            raise RuntimeError("no network")
        yield write
        ended.append(fails)
        raise RuntimeError("no network")

    monkeypatch.setattr(logs, "_tensorboard", log)
    code, shown, message = train_cli(*RUN, "--out", "run", "--log", "tensorboard")
    assert (code, message) == (0, "")
    assert shown.count("no network\n") == 1
    assert len(measured()) == 3
    assert bool(ended) == (fails != "to begin")


def test_scalars_are_tagged_by_group():
    scores = {"validation_perplexity_mean": 3.0}
    metrics = EpochMetrics(2, 20, 0.5, scores, 1.0, 4, 8.0, seconds=6.0)
    assert logs.epoch_scalars(metrics, (10, 1.0)) == {
        "training/loss": 0.5,
        "validation/perplexity_mean": 3.0,
        "replicas/consensus_distance": 1.0,
        "traffic/exchanges": 4,
        "traffic/bytes_sent_per_worker": 8.0,
        "speed/updates_per_second": 2.0,
    }
    found = Result({"rank0_loss": 1.0, "worker_loss": [1.0, 2.0]}, 1.0, 4, 8.0, 0.5, 20, 2.0)
    assert logs.result_scalars(found) == {
        "test/rank0_loss": 1.0,
        "test/worker_loss/0": 1.0,
        "test/worker_loss/1": 2.0,
    }


def test_an_epoch_that_took_no_time_has_no_speed():
    metrics = EpochMetrics(2, 18, 1.0, {}, 0.1, 3, 1.0, seconds=0.5)
    assert logs.epoch_scalars(metrics, previous=(9, 0.25))["speed/updates_per_second"] == 36
    assert "speed/updates_per_second" not in logs.epoch_scalars(metrics, previous=(9, 0.5))
