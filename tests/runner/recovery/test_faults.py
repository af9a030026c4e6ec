"""A worker that turns NaN is named, with its update; the others train on as they would without it."""

import collections
import dataclasses
import io
import json
import re
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from rich.console import Console

import gossip_jax as gj
from gossip_jax import health, training
from gossip_jax.delayed import InFlight
from gossip_jax.keys import Purpose
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._pushing import PushState
from gossip_jax.runner import training as runner_training
from gossip_jax.runner.config import Config
from gossip_jax.runner.recovery import nonfinite as faults
from gossip_jax.runner.recovery.nonfinite import Diverged, NanRecovery
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.images.datasets import load
from gossip_jax.runner.trainer import loop, program, run
from gossip_jax.runner.trainer.optimizer import make_optimizer
from gossip_jax.runner.trainer.program import Programs
from gossip_jax.runner.trainer.replicas import copy_replica

CONFIG = Config(width=8, epochs=4, p=0.5, backend="vmap", on_nan="isolate")  # 9 updates an epoch
_MOST = 4  # updates at which workers turn sick in a test


@pytest.fixture(scope="module")
def digits():
    return load("digits")


@pytest.fixture(scope="module")
def programs(digits) -> Programs:
    """Of workers whose gradients are multiplied by a value at certain updates.

    Both are in the model's state, so that all tests share what is compiled: keys of those updates
    [_MOST, 2], and the value's bits, since a NaN there would count as one of the worker's.
    """

    def make_learner(*arguments: Any) -> Any:
        task = make_healthy(*arguments)

        def init(key: Any) -> Any:
            return task.init(key)[0], {"keys": jnp.zeros((_MOST, 2), jnp.uint32), "bits": _bits(1.0)}

        def loss(params: Any, model_state: Any, batch: Any, key: Any) -> Any:
            is_here = (jax.random.key_data(key)[None] == model_state["keys"]).all(axis=1).any()
            value = jax.lax.bitcast_convert_type(model_state["bits"], jnp.float32)
            return task.loss(params, {}, batch, key)[0] * jnp.where(is_here, value, 1.0), model_state

        def score(params: Any, model_state: Any, examples: Any) -> Any:
            return task.score(params, {}, examples)

        return task._replace(init=init, loss=loss, score=score)

    made, make_program = Programs(digits), Programs.__call__

    def call(*arguments: Any) -> Any:
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(program, "make_learner", make_learner)
            return make_program(made, *arguments)

    make_healthy = program.make_learner
    return call  # pyright: ignore[reportReturnType]


@pytest.fixture
def poison(programs, monkeypatch) -> Callable[..., None]:
    """Has workers turn NaN, or infinite, at certain updates."""
    start = run.start
    monkeypatch.setattr(run, "Programs", lambda *_: programs)

    def at(*where: tuple[int, int], value: float = np.nan) -> None:
        key = gj.keys.run_key(CONFIG.training.seed)
        keys = np.zeros((_MOST, 2), np.uint32)
        for number, (worker, update) in enumerate(where):
            keys[number] = jax.random.key_data(gj.keys.derive(key, Purpose.MODEL, update, worker))

        def start_poisoned(setup: run.Setup) -> run.Progress:
            progress = start(setup)
            state = jax.tree.map(
                lambda leaf: np.broadcast_to(leaf, (CONFIG.training.workers, *leaf.shape)),
                {"keys": keys, "bits": np.asarray(_bits(value))},
            )
            model_state = setup.program.placement.scatter(state)
            return progress._replace(state=progress.state._replace(model_state=model_state))

        monkeypatch.setattr(run, "start", start_poisoned)

    return at


def _bits(value: float) -> jax.Array:
    return jax.lax.bitcast_convert_type(jnp.float32(value), jnp.uint32)


@pytest.fixture(autouse=True)
def healthy(poison) -> None:
    """Unless a test says otherwise."""
    poison()


def go(path, dataset, **changes: Any) -> str:
    """Trains in a directory from where it is: what was shown."""
    shown = io.StringIO()
    console = Console(file=shown, width=300)
    config = dataclasses.replace(CONFIG, **changes)
    directory = RunDirectory(path)
    course, progress = runner_training.begin(run.set_up(config, dataset), directory, console)
    runner_training.train(course, progress, directory, console)
    return shown.getvalue()


def checkpoint(path, dataset, epoch: int, **changes: Any) -> run.Progress:
    setup = run.set_up(dataclasses.replace(CONFIG, **changes), dataset)
    return runner_training.Journal(setup, RunDirectory(path).checkpoints).restore(epoch)


def lines(path) -> list[dict[str, Any]]:
    return [
        json.loads(line) | {"seconds": 0}
        for line in (path / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
    ]


def result(path) -> dict[str, Any]:
    return json.loads((path / "result.json").read_text())["result"] | {"updates_per_second": 0}


def of_worker(state: Any, worker: int) -> list[bytes]:
    return [np.asarray(leaf[worker]).tobytes() for leaf in jax.tree.leaves(state)]


@pytest.mark.parametrize(
    ("worker", "update", "value"),
    [(2, 10, np.nan), pytest.param(0, 18, np.inf, marks=pytest.mark.slow)],
)
def test_stop_names_the_worker_and_the_update_and_saves_the_run_as_it_was(
    worker, update, value, poison, digits, tmp_path
):
    poison((worker, update), value=value)
    said = f"worker {worker} became NaN or infinite at step {update}, in epoch 2: stopped"
    with pytest.raises(Diverged, match=said) as error:
        go(tmp_path, digits, on_nan="stop", checkpoint_every=0)
    assert "the run is as it was after epoch 1; resume with: gossip-jax train --resume" in str(
        error.value
    )
    assert not (tmp_path / "result.json").exists()
    assert [line["epoch"] for line in lines(tmp_path)] == [1]
    assert RunDirectory(tmp_path).checkpoints.epochs() == [1]
    assert np.asarray(health.finite_workers(checkpoint(tmp_path, digits, 1).state)).all()
    # It stops there again, and goes on with another policy.
    with pytest.raises(Diverged, match=said):
        go(tmp_path, digits, on_nan="stop")
    assert f"{said.removesuffix('stopped')}isolated" in go(tmp_path, digits)
    assert result(tmp_path)["consensus_distance"] is not None


def test_protocols_that_take_only_rounds_of_all_stop_so_too(poison, digits, tmp_path):
    """Their rounds say of nobody that it is away, also where updates are watched."""
    poison((2, 10))
    with pytest.raises(Diverged, match="became NaN or infinite at step 10, in epoch 2: stopped"):
        go(tmp_path, digits, on_nan="stop", protocol="exact_diffusion", momentum=0.0, epochs=2)


@pytest.mark.parametrize("backend", ["vmap", pytest.param("pmap", marks=pytest.mark.slow)])
def test_an_isolated_worker_infects_nobody_and_counts_no_more(backend, poison, digits, tmp_path):
    """Everybody contacts somebody at every update, so that the sickness would spread at once."""
    poison((2, 10))  # the first of epoch 2
    shown = go(tmp_path, digits, p=1.0, backend=backend)
    assert shown.count("became NaN") == 1
    assert "worker 2 is isolated since step 10" in shown
    last = checkpoint(tmp_path, digits, 4, p=1.0, backend=backend)
    assert last.isolated == {2: 10}
    assert last.workers == [0, 1, 3]
    assert np.asarray(health.finite_workers(last.state)).all()
    before = run.set_up(dataclasses.replace(CONFIG, p=1.0, epochs=1, backend=backend), digits)
    ((first, _),) = loop.epochs_of_one(before, run.start(before))
    assert of_worker(last.state, 2) == of_worker(first.state, 2)
    assert of_worker(last.state, 1) != of_worker(first.state, 1)
    setup = run.set_up(dataclasses.replace(CONFIG, p=1.0, backend=backend), digits)
    scored = setup.program.score(last.state.params, last.state.model_state, digits.test)
    right = np.asarray(scored["accuracy"])
    assert result(tmp_path)["worker_accuracy"] == (right / len(digits.test.label)).tolist()
    assert records.read(tmp_path / "result.json").gone == [2]
    others = jax.tree.map(lambda leaf: np.asarray(leaf)[[0, 1, 3]], last.state.params)
    distance = float(gj.metrics.consensus_distance(others))
    assert result(tmp_path)["consensus_distance"] == distance
    sent = last.traffic.bytes_sent
    assert sent[2] == first.traffic.bytes_sent[2] < sent[0]
    assert all(line["training_loss"] is not None for line in lines(tmp_path))


def test_who_has_it_from_another_at_the_same_update_stays(poison, digits, tmp_path):
    """Push-sum sends what an update has made of a replica. Without workers 2 and 3, 0 would only send
    here, and be left without weight."""
    poison((2, 3), (3, 3))
    settings = {"protocol": "push_sum", "peers": "graph", "graph": "exponential", "epochs": 16}
    go(tmp_path, digits, **settings)
    last = checkpoint(tmp_path, digits, 16, **settings)
    assert last.isolated == {2: 3, 3: 3}
    assert np.asarray(health.finite_workers(last.state)).all()


@pytest.mark.slow
def test_each_worker_is_out_from_its_own_first_sick_update(poison, digits, tmp_path):
    poison((1, 12), (3, 15), (0, 30))
    shown = go(tmp_path, digits, p=1.0)
    for worker, update, epoch in ((1, 12, 2), (3, 15, 2), (0, 30, 4)):
        said = f"worker {worker} became NaN or infinite at step {update}, in epoch {epoch}: isolated"
        assert said in shown
    assert checkpoint(tmp_path, digits, 4, p=1.0).isolated == {1: 12, 3: 15, 0: 30}


@pytest.mark.parametrize(
    ("sick", "donor"),
    [([(3, 27)], 0), pytest.param([(3, 20), (0, 27)], 1, marks=pytest.mark.slow)],
)
def test_a_restarted_worker_goes_on_from_a_healthy_one(sick, donor, poison, digits, tmp_path):
    """Who falls sick later in the same epoch is none. Update 27 is the last of epoch 3."""
    poison(*sick)
    shown = go(tmp_path, digits, on_nan="restart")
    for worker, update in sick:
        said = f"worker {worker} became NaN or infinite at step {update}, in epoch 3: restarted from"
        assert f"{said} worker {donor}" in shown
    third, last = (checkpoint(tmp_path, digits, epoch, on_nan="restart") for epoch in (3, 4))
    assert of_worker(third.state, 3) == of_worker(third.state, donor)
    assert third.isolated == last.isolated == {}
    assert of_worker(last.state, 3) != of_worker(last.state, donor)
    assert np.asarray(health.finite_workers(last.state)).all()


@pytest.mark.parametrize(
    ("epoch", "policy"),
    [pytest.param(1, "isolate", marks=pytest.mark.slow), (3, "isolate"), (2, "restart")],
)
def test_a_run_with_a_sick_worker_goes_on_to_the_bit(epoch, policy, poison, digits, tmp_path):
    poison((2, 14))
    whole, pieces = tmp_path / "whole", tmp_path / "pieces"
    go(whole, digits, on_nan=policy)
    go(pieces, digits, on_nan=policy, epochs=epoch)
    go(pieces, digits, on_nan=policy)
    assert lines(pieces) == lines(whole)
    assert result(pieces) == result(whole)


def test_no_epoch_is_trained_again_from_before_a_worker_was_isolated(
    poison, digits, monkeypatch, tmp_path
):
    """Where processes share no file system, only the first has the checkpoint after that."""
    monkeypatch.setattr(faults, "most", lambda number, what: max(number, 0))  # another one has none
    poison((1, 12), (3, 30))
    with pytest.raises(Diverged, match="all processes must see the checkpoint of epoch 2"):
        go(tmp_path, digits)
    last = RunDirectory(tmp_path).checkpoints.epochs()[-1]
    well = np.asarray(health.finite_workers(checkpoint(tmp_path, digits, last).state))
    assert well.all()


@pytest.mark.parametrize("every", [0, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_how_often_a_run_is_saved_does_not_change_what_becomes_of_the_sick(
    every, poison, digits, tmp_path
):
    poison((1, 12), (3, 15), (0, 30))
    go(tmp_path / "often", digits)
    go(tmp_path / "seldom", digits, checkpoint_every=every)
    assert lines(tmp_path / "seldom") == lines(tmp_path / "often")
    assert result(tmp_path / "seldom") == result(tmp_path / "often")


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["isolate", "restart"])
def test_one_that_turns_sick_in_an_epoch_that_is_not_validated_is_found(
    policy, poison, digits, tmp_path
):
    poison((1, 12), (3, 22))
    shown = [
        go(tmp_path / str(every), digits, validate_every=4, on_nan=policy, checkpoint_every=every)
        for every in (None, 1)
    ]
    for text in shown:
        assert "worker 1 became NaN or infinite at step 12, in epoch 2" in text
        assert "worker 3 became NaN or infinite at step 22, in epoch 3" in text
    assert lines(tmp_path / "None") == lines(tmp_path / "1")
    assert result(tmp_path / "None") == result(tmp_path / "1")


@pytest.mark.parametrize("policy", [pytest.param("isolate", marks=pytest.mark.slow), "restart"])
def test_a_run_that_went_on_with_a_sick_worker_can_be_resumed_with_another_policy(
    policy, poison, digits, tmp_path
):
    """Sick already, it is out from the next update on."""
    poison((2, 10))
    go(tmp_path, digits, p=0.0, on_nan="continue", epochs=2)
    shown = go(tmp_path, digits, p=0.0, on_nan=policy)
    assert re.findall(r"worker . became NaN.*: (\w+)", shown) == [
        {"isolate": "isolated", "restart": "restarted"}[policy]
    ]
    assert "worker 2 became NaN or infinite at step 19, in epoch 3" in shown
    last = checkpoint(tmp_path, digits, 4, p=0.0, on_nan=policy)
    assert last.isolated == ({2: 19} if policy == "isolate" else {})
    finite = np.asarray(health.finite_workers(last.state))
    assert finite.tolist() == [True, True, policy == "restart", True]


def test_a_restarted_worker_keeps_its_own_share_of_what_is_conserved():
    weights = PushState(jnp.array([0.5, 1.5, 1.0, 1.0]))
    kept = SPECS["push_sum"].kept_at_restart
    (found, params) = copy_replica((weights, jnp.arange(4)), donor=1, row=0, kept=kept)
    assert found.weight.tolist() == weights.weight.tolist()
    assert params.tolist() == [1, 1, 2, 3]
    in_flight = InFlight(jnp.arange(4.0), jnp.arange(4.0), weights)
    assert copy_replica(in_flight, donor=1, row=0, kept=kept).weight.tolist() == [0, 1, 2, 3]


@pytest.mark.slow
def test_so_can_one_in_which_what_a_worker_keeps_for_itself_is_sick_too(poison, digits, tmp_path):
    poison((2, 18))
    settings: dict[str, Any] = {"protocol": "push_sum", "peers": "uniform", "p": 0.0}
    go(tmp_path, digits, **settings, on_nan="continue", epochs=2)
    go(tmp_path, digits, **settings, on_nan="restart")
    assert np.asarray(health.finite_workers(checkpoint(tmp_path, digits, 4, **settings).state)).all()


@pytest.mark.slow
def test_seeds_that_train_together_stay_together_where_a_worker_of_one_is_sick(
    poison, digits, tmp_path
):
    poison((1, 12))  # of seed 0: the other has keys of its own
    configs = [dataclasses.replace(CONFIG, epochs=3, seed=seed) for seed in (0, 1)]
    setups = [run.set_up(config, digits) for config in configs]
    journals = [
        runner_training.Journal(setup, RunDirectory(tmp_path / str(seed)).checkpoints)
        for seed, setup in enumerate(setups)
    ]
    said, seen = list[str](), []
    loop.train(
        setups,
        runner_training.journals.restore_latest(journals, said.append),
        [lambda after: seen.append([epoch.progress.epoch for epoch in after])],
        NanRecovery(journals, said.append),
    )
    assert seen == [[1, 1], [2, 2], [3, 3]]
    assert any("worker 1 became NaN or infinite at step 12, in epoch 2" in text for text in said)


@pytest.mark.parametrize("policy", [pytest.param("isolate", marks=pytest.mark.slow), "restart"])
def test_where_no_worker_is_well_the_run_stops(policy, digits, tmp_path):
    with pytest.raises(
        Diverged, match="epoch 1: all workers diverged; the run is as it was after epoch 0"
    ):
        go(tmp_path, digits, on_nan=policy, learning_rate=1e30)


def test_a_healthy_run_is_the_same_under_every_policy(digits, tmp_path):
    outcomes = []
    for policy in ("stop", "isolate", "restart", "continue"):
        go(tmp_path / policy, digits, on_nan=policy, epochs=2)
        outcomes.append((lines(tmp_path / policy), result(tmp_path / policy)))
    assert all(outcome == outcomes[0] for outcome in outcomes)


@pytest.mark.slow
def test_nothing_of_this_is_in_the_program_of_a_healthy_run(digits, monkeypatch):
    """It is made of the instructions of `training.train_epoch`, and of no others."""
    monkeypatch.undo()  # what poisons
    setup = run.set_up(dataclasses.replace(CONFIG, epochs=1), digits, Programs(digits))
    list(loop.epochs_of_one(setup, run.start(setup)))
    loop.watched_epoch(setup, run.start(setup))
    plain, watched = map(opcodes, setup.program._compiled.values())

    task = program.make_learner(CONFIG.checked(), digits)

    def epoch(state: Any, shard: Any, rounds: Any, key: Any, traced: Any) -> Any:
        optimizer = make_optimizer(CONFIG.checked(), traced, setup.updates_per_epoch)
        return training.train_epoch(task.loss, optimizer, 32)(state, shard, rounds, key)

    placed: Any = setup.program.placement.map(epoch, (0, 0, None, None, None), donate_argnums=(0,))
    rounds = training.draw_rounds(setup.draw, setup.key, 1, setup.updates_per_epoch)
    arguments = run.start(setup).state, setup.shards, rounds, setup.key, setup.traced
    options = program.compiler_options(setup.program.placement)
    assert plain == opcodes(placed.lower(*arguments).compile(compiler_options=options))
    assert watched["is-finite"] > plain["is-finite"]


def opcodes(compiled: Any) -> collections.Counter[str]:
    return collections.Counter(re.findall(r" = .*? ([a-z][a-z-]*)\(", compiled.as_text()))


@pytest.mark.slow
def test_a_run_whose_workers_drop_out_is_the_same_on_every_backend(digits, tmp_path):
    for name in ("vmap", "pmap"):
        go(tmp_path / name, digits, drop_rate=0.4, epochs=2, backend=name)
    ours, theirs = result(tmp_path / "pmap"), result(tmp_path / "vmap")
    assert ours["exchanges"] == theirs["exchanges"]
    # Of 360 images, an accuracy may differ by one.
    assert ours["worker_accuracy"] == pytest.approx(theirs["worker_accuracy"], abs=1.5 / 360)
    losses = [[line["training_loss"] for line in lines(tmp_path / n)] for n in ("pmap", "vmap")]
    np.testing.assert_allclose(*losses, rtol=1e-4)


def test_workers_that_drop_out_talk_less_and_resume_to_the_bit(digits, tmp_path):
    go(tmp_path / "plain", digits)
    go(tmp_path / "whole", digits, drop_rate=0.5)
    # A contact takes two who are there.
    share = result(tmp_path / "whole")["exchanges"] / result(tmp_path / "plain")["exchanges"]
    assert 0.1 < share < 0.5
    go(tmp_path / "pieces", digits, drop_rate=0.5, epochs=2)
    go(tmp_path / "pieces", digits, drop_rate=0.5)
    assert lines(tmp_path / "pieces") == lines(tmp_path / "whole")
    assert result(tmp_path / "pieces") == result(tmp_path / "whole")


def test_a_worker_makes_those_updates_only_that_its_pace_leaves_it(poison, digits, tmp_path):
    poison((2, 4), (3, 17), (2, 6))
    shown = go(tmp_path, digits, pace=(1, 1, 3, 18), epochs=2)
    assert re.findall(r"worker . became NaN or infinite at step \d+", shown) == [
        "worker 2 became NaN or infinite at step 6"
    ]


def test_drop_rate_and_isolation_are_not_for_protocols_that_need_all_workers():
    for protocol in ("all_reduce", "elastic_averaging", "gradient_tracking"):
        with pytest.raises(ValueError, match=f"--drop-rate must be 0 with {protocol}; got 0.1"):
            Config(protocol=protocol, drop_rate=0.1).checked()
        with pytest.raises(ValueError, match=f"--pace must be left out with {protocol}; got"):
            Config(protocol=protocol, pace=(1, 1, 1, 2)).checked()
        with pytest.raises(ValueError, match=f"--on-nan must be stop or continue with {protocol}"):
            Config(protocol=protocol, on_nan="isolate").checked()
