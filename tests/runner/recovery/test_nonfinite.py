"""--on-nan: a diverged worker is named with its step, and the others train on without it."""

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
from gossip_jax._base.keys import Purpose
from gossip_jax._training import health, training
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._pushing import PushState
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.run import frontend
from gossip_jax.runner.run.display import EpochProgress
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.recovery import nonfinite, restore
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.storage.states import adopt
from gossip_jax.runner.tasks.images.datasets import load
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.programs import program
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from gossip_jax.runner.trainer.update.optimizer import make_optimizer
from gossip_jax.runner.util.messages import log, redirected
from gossip_jax.spec._delayed import InFlight
from tests.support.stored import state_at
from tests.support.timings import untimed_metrics
from tests.support.trainer import set_up, shards_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

CONFIG = Config(width=8, epochs=4, p=0.5, backend="vmap", on_nan="isolate")  # 9 steps an epoch
_MOST = 4  # steps at which workers diverge in one test


@pytest.fixture(scope="module")
def digits():
    return load("digits")


@pytest.fixture(scope="module")
def programs(digits) -> Programs:
    """Programs that multiply a worker's gradient by a value at certain steps.

    Both are in the model's state, so that all tests share what is compiled: keys of those steps
    [_MOST, 2], and the value's bits, since a NaN there would count as one of the worker's.
    """

    def make_learner(*arguments: Any) -> Any:
        task = make_healthy(*arguments)

        def init(key: Any) -> Any:
            return task.init(key)[0], {"keys": jnp.zeros((_MOST, 2), jnp.uint32), "bits": _bits(1.0)}

        def loss(params: Any, model_state: Any, batch: Any, key: Any) -> Any:
            is_here = (jax.random.key_data(key)[None] == model_state["keys"]).all(axis=1).any()
            value = jax.lax.bitcast_convert_type(model_state["bits"], jnp.float32)
            healthy, _ = task.loss(params, {}, batch, key)
            return healthy * jnp.where(is_here, value, 1.0), (model_state, {})

        def score(params: Any, model_state: Any, examples: Any) -> Any:
            return task.score(params, {}, examples)

        return task._replace(init=init, loss=loss, score=score)

    made, make_program = Programs(digits), Programs.__call__

    def call(*arguments: Any) -> Any:
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(program, "make_learner", make_learner)
            return make_program(made, *arguments)

    make_healthy, call.digests, call.batches = program.make_learner, made.digests, made.batches
    return call  # pyright: ignore[reportReturnType]


@pytest.fixture
def poison(programs, monkeypatch) -> Callable[..., None]:
    """Makes workers NaN, or infinite, at certain steps."""
    start = initial_progress
    monkeypatch.setattr("gossip_jax.runner.trainer.setup.Programs", lambda *_: programs)

    def at(*where: tuple[int, int], value: float = np.nan) -> None:
        key = gj.keys.run_key(CONFIG.training.seed)
        keys = np.zeros((_MOST, 2), np.uint32)
        for number, (worker, step) in enumerate(where):
            keys[number] = jax.random.key_data(gj.keys.derive(key, Purpose.MODEL, step, worker))

        def start_poisoned(setup: RunSpec) -> Progress:
            progress = start(setup)
            state = jax.tree.map(
                lambda leaf: np.broadcast_to(leaf, (CONFIG.training.workers, *leaf.shape)),
                {"keys": keys, "bits": np.asarray(_bits(value))},
            )
            model_state = setup.engine.program.placement.scatter(state)
            return progress._replace(state=progress.state._replace(model_state=model_state))

        for module in ("journal", "states", "recovery.restore"):
            monkeypatch.setattr(f"gossip_jax.runner.storage.{module}.initial_progress", start_poisoned)
        monkeypatch.setitem(globals(), "initial_progress", start_poisoned)

    return at


def _bits(value: float) -> jax.Array:
    return jax.lax.bitcast_convert_type(jnp.float32(value), jnp.uint32)


@pytest.fixture(autouse=True)
def healthy(poison) -> None:
    """Unless a test says otherwise."""
    poison()


def train(path, dataset, **changes: Any) -> str:
    """Starts or resumes the run in a directory, and returns its output."""
    shown = io.StringIO()
    console = Console(file=shown, width=300)
    config = dataclasses.replace(CONFIG, **changes)
    directory = RunDirectory(path)
    with redirected(log, console):
        frontend.train(Run.open(set_up(config, dataset), directory), console)
    return shown.getvalue()


def checkpoint(path, dataset, epoch: int, **changes: Any) -> Progress:
    setup = set_up(dataclasses.replace(CONFIG, **changes), dataset)
    return state_at(setup, RunDirectory(path).checkpoints, epoch)


def result(path) -> dict[str, Any]:
    return json.loads((path / "result.json").read_text())["result"] | {"updates_per_second": 0}


def of_worker(state: Any, worker: int) -> list[bytes]:
    return [np.asarray(leaf[worker]).tobytes() for leaf in jax.tree.leaves(state)]


@pytest.mark.parametrize(
    ("worker", "step", "value"),
    [(2, 10, np.nan), pytest.param(0, 18, np.inf, marks=pytest.mark.slow)],
)
def test_stop_names_the_worker_and_the_step_and_saves_the_run_as_it_was(
    worker, step, value, poison, digits, tmp_path
):
    poison((worker, step), value=value)
    said = f"worker {worker} became NaN or infinite at step {step}, in epoch 2: stopped"
    with pytest.raises(Diverged, match=said) as error:
        train(tmp_path, digits, on_nan="stop", checkpoint_every=0)
    assert "the run is as it was after epoch 1; resume with: gossip-jax train --resume" in str(
        error.value
    )
    assert not (tmp_path / "result.json").exists()
    assert [line["epoch"] for line in untimed_metrics(tmp_path)] == [1]
    assert RunDirectory(tmp_path).checkpoints.epochs() == [1]
    assert np.asarray(health.finite_workers(checkpoint(tmp_path, digits, 1).state)).all()
    # It stops there again, and continues with another policy.
    with pytest.raises(Diverged, match=said):
        train(tmp_path, digits, on_nan="stop")
    assert f"{said.removesuffix('stopped')}isolated" in train(tmp_path, digits)
    assert result(tmp_path)["consensus_distance"] is not None


@pytest.mark.parametrize("policy", ["stop", "isolate"])
def test_a_nan_that_does_not_recur_in_the_replay_is_reported(policy, digits, monkeypatch, tmp_path):
    """As after a flipped bit. With stop, the run stops; otherwise it continues from the replay."""
    take_steps = Loop.train

    def flip(self, runs, until=None, watch=None):
        (progress,) = take_steps(self, runs, until, watch)
        if progress.epoch == 2 and watch is None:
            params = jax.tree.map(lambda leaf: leaf.at[1].set(np.nan), progress.state.params)
            progress = progress._replace(state=progress.state._replace(params=params))
        return [progress]

    train(tmp_path / "healthy", digits, epochs=2)
    monkeypatch.setattr(Loop, "train", flip)
    said, out = (
        "worker 1 became NaN or infinite in epoch 2, but not in its replay",
        tmp_path / "flipped",
    )
    if policy == "stop":
        with pytest.raises(Diverged, match=f"{said}.* as it was after epoch 1"):
            train(out, digits, on_nan=policy, epochs=2, checkpoint_every=0)
        assert RunDirectory(out).checkpoints.epochs() == [1]
    else:
        assert f"warning: {said}" in train(out, digits, on_nan=policy, epochs=2)
        assert result(out) == result(tmp_path / "healthy")


def test_protocols_that_refuse_masked_rounds_stop_too(poison, digits, tmp_path):
    """The replay must not mask their rounds."""
    poison((2, 10))
    with pytest.raises(Diverged, match="became NaN or infinite at step 10, in epoch 2: stopped"):
        train(tmp_path, digits, on_nan="stop", protocol="exact_diffusion", momentum=0.0, epochs=2)


@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_an_isolated_worker_affects_no_peer_and_no_metric(backend, poison, digits, tmp_path):
    """Every worker communicates at every step, so that a NaN would spread at once."""
    poison((2, 10))  # the first of epoch 2
    shown = train(tmp_path, digits, p=1.0, backend=backend)
    assert shown.count("became NaN") == 1
    assert "worker 2 is isolated since step 10" in shown
    last = checkpoint(tmp_path, digits, 4, p=1.0, backend=backend)
    assert last.isolated == {2: 10}
    assert last.workers == [0, 1, 3]
    assert np.asarray(health.finite_workers(last.state)).all()
    before = set_up(dataclasses.replace(CONFIG, p=1.0, epochs=1, backend=backend), digits)
    ((first, _),) = loop.epochs_of_one(before, initial_progress(before))
    assert of_worker(last.state, 2) == of_worker(first.state, 2)
    assert of_worker(last.state, 1) != of_worker(first.state, 1)
    setup = set_up(dataclasses.replace(CONFIG, p=1.0, backend=backend), digits)
    score = jax.jit(jax.vmap(setup.engine.program.learner(None).score, (0, 0, None)))
    scored = score(last.state.params, last.state.model_state, digits.test)
    right = np.asarray(scored["accuracy"])
    assert result(tmp_path)["worker_accuracy"] == (right / len(digits.test.label)).tolist()
    assert records.read(tmp_path / "result.json").gone == [2]
    others = jax.tree.map(lambda leaf: np.asarray(leaf)[[0, 1, 3]], last.state.params)
    distance = float(gj.metrics.consensus_distance(others))
    assert result(tmp_path)["consensus_distance"] == distance
    sent = last.traffic.bytes_sent
    assert sent[2] == first.traffic.bytes_sent[2] < sent[0]
    assert all(line["training_loss"] is not None for line in untimed_metrics(tmp_path))


def test_a_worker_that_only_received_the_nan_is_not_isolated(poison, digits, tmp_path):
    """Push-sum sends the replica after its step. Without workers 2 and 3, 0 would only send
    here, and be left without weight."""
    poison((2, 3), (3, 3))
    settings = {"protocol": "push_sum", "peers": "graph", "graph": "exponential", "epochs": 16}
    train(tmp_path, digits, **settings)
    last = checkpoint(tmp_path, digits, 16, **settings)
    assert last.isolated == {2: 3, 3: 3}
    assert np.asarray(health.finite_workers(last.state)).all()


def test_each_worker_is_isolated_from_its_own_first_nonfinite_step(poison, digits, tmp_path):
    poison((1, 12), (3, 15), (0, 30))
    shown = train(tmp_path, digits, p=1.0)
    for worker, step, epoch in ((1, 12, 2), (3, 15, 2), (0, 30, 4)):
        said = f"worker {worker} became NaN or infinite at step {step}, in epoch {epoch}: isolated"
        assert said in shown
    assert checkpoint(tmp_path, digits, 4, p=1.0).isolated == {1: 12, 3: 15, 0: 30}


@pytest.mark.parametrize(
    ("diverged", "donor"),
    [([(3, 27)], 0), pytest.param([(3, 20), (0, 27)], 1, marks=pytest.mark.slow)],
)
def test_a_restarted_worker_continues_from_a_healthy_one(diverged, donor, poison, digits, tmp_path):
    """A worker that diverges later in the same epoch is no donor. Step 27 is the last of epoch 3."""
    poison(*diverged)
    shown = train(tmp_path, digits, on_nan="restart")
    for worker, step in diverged:
        said = f"worker {worker} became NaN or infinite at step {step}, in epoch 3: restarted from"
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
def test_a_run_with_a_diverged_worker_resumes_bit_exactly(epoch, policy, poison, digits, tmp_path):
    poison((2, 14))
    whole, pieces = tmp_path / "whole", tmp_path / "pieces"
    train(whole, digits, on_nan=policy)
    train(pieces, digits, on_nan=policy, epochs=epoch)
    train(pieces, digits, on_nan=policy)
    assert untimed_metrics(pieces) == untimed_metrics(whole)
    assert result(pieces) == result(whole)


def test_no_replay_starts_before_an_earlier_isolation(poison, digits, monkeypatch, tmp_path):
    """The checkpoint after that may be damaged."""
    poison((1, 12), (3, 30))
    with monkeypatch.context() as patched:
        patched.setattr(restore, "before", lambda journal, epoch: initial_progress(journal.setup))
        with pytest.raises(Diverged, match="needs its checkpoint of epoch 2"):
            train(tmp_path, digits)
    last = RunDirectory(tmp_path).checkpoints.epochs()[-1]
    finite = np.asarray(health.finite_workers(checkpoint(tmp_path, digits, last).state))
    assert finite.all()


@pytest.mark.parametrize("every", [0, 3])
def test_how_often_a_run_is_saved_does_not_change_the_recovery(every, poison, digits, tmp_path):
    poison((1, 12), (3, 15), (0, 30))
    train(tmp_path / "often", digits)
    train(tmp_path / "seldom", digits, checkpoint_every=every)
    assert untimed_metrics(tmp_path / "seldom") == untimed_metrics(tmp_path / "often")
    assert result(tmp_path / "seldom") == result(tmp_path / "often")


@pytest.mark.parametrize("policy", ["isolate", "restart"])
def test_a_worker_that_diverges_in_an_epoch_that_is_not_validated_is_found(
    policy, poison, digits, tmp_path
):
    poison((1, 12), (3, 22))
    shown = [
        train(tmp_path / str(every), digits, validate_every=4, on_nan=policy, checkpoint_every=every)
        for every in (None, 1)
    ]
    for text in shown:
        assert "worker 1 became NaN or infinite at step 12, in epoch 2" in text
        assert "worker 3 became NaN or infinite at step 22, in epoch 3" in text
    assert untimed_metrics(tmp_path / "None") == untimed_metrics(tmp_path / "1")
    assert result(tmp_path / "None") == result(tmp_path / "1")


@pytest.mark.parametrize("policy", ["isolate", "restart"])
def test_a_run_that_continued_with_a_diverged_worker_can_be_resumed_with_another_policy(
    policy, poison, digits, tmp_path
):
    """The worker is excluded from the next step on."""
    poison((2, 10))
    train(tmp_path, digits, p=0.0, on_nan="continue", epochs=2)
    shown = train(tmp_path, digits, p=0.0, on_nan=policy)
    assert re.findall(r"worker . became NaN.*: (\w+)", shown) == [
        {"isolate": "isolated", "restart": "restarted"}[policy]
    ]
    assert "worker 2 became NaN or infinite at step 19, in epoch 3" in shown
    last = checkpoint(tmp_path, digits, 4, p=0.0, on_nan=policy)
    assert last.isolated == ({2: 19} if policy == "isolate" else {})
    finite = np.asarray(health.finite_workers(last.state))
    assert finite.tolist() == [True, True, policy == "restart", True]


def test_a_restarted_worker_keeps_its_own_share_of_what_is_conserved():
    kept, donor, own = SPECS["push_sum"].kept_at_restart, PushState(1.5), PushState(0.5)
    assert adopt((donor, 1), (own, 0), kept) == (own, 1)
    assert adopt(InFlight(1.0, 1.0, donor), InFlight(0.0, 0.0, own), kept).weight == 0


def test_a_restart_also_resets_nonfinite_state_that_the_worker_would_keep(poison, digits, tmp_path):
    poison((2, 18))
    settings: dict[str, Any] = {"protocol": "push_sum", "peers": "uniform", "p": 0.0}
    train(tmp_path, digits, **settings, on_nan="continue", epochs=2)
    train(tmp_path, digits, **settings, on_nan="restart")
    assert np.asarray(health.finite_workers(checkpoint(tmp_path, digits, 4, **settings).state)).all()


def test_seeds_that_train_together_stay_together_if_a_worker_of_one_diverges(poison, digits, tmp_path):
    poison((1, 12))  # of seed 0: the other has keys of its own
    configs = [dataclasses.replace(CONFIG, epochs=3, seed=seed) for seed in (0, 1)]
    setups = [set_up(config, digits) for config in configs]
    checkpoints = [RunDirectory(tmp_path / str(seed)).checkpoints for seed in (0, 1)]
    said, seen = list[str](), []
    shown = EpochProgress(Console(quiet=True), "seeds", setups[0].engine)
    shown.update = lambda after: seen.append([epoch.progress.epoch for epoch in after])
    with redirected(log, said.append):
        Run.of_table(setups, checkpoints).train(shown)
    assert seen == [[1, 1], [2, 2], [3, 3]]
    assert any("worker 1 became NaN or infinite at step 12, in epoch 2" in text for text in said)


@pytest.mark.parametrize("policy", ["isolate", "restart"])
def test_if_all_workers_diverge_the_run_stops(policy, digits, tmp_path):
    with pytest.raises(
        Diverged, match="epoch 1: all workers diverged; the run is as it was after epoch 0"
    ):
        train(tmp_path, digits, on_nan=policy, learning_rate=1e30)


def test_a_worker_restarts_at_the_end_of_its_epoch_wherever_the_run_pauses(
    digits, poison, monkeypatch, tmp_path
):
    poison((2, 12))
    train(tmp_path / "whole", digits, on_nan="restart", epochs=3)
    take_steps = Loop.train

    def four_steps(self, runs, until=None, watch=None):
        return take_steps(self, runs, until or self._engine.steps_done(runs[0]) + 4, watch)

    monkeypatch.setattr(Loop, "train", four_steps)
    assert "step 12, in epoch 2: restarted" in train(
        tmp_path / "paused", digits, on_nan="restart", epochs=3
    )
    for found, expected in zip(
        untimed_metrics(tmp_path / "paused"), untimed_metrics(tmp_path / "whole"), strict=True
    ):
        assert found == {name: pytest.approx(value, rel=1e-5) for name, value in expected.items()}


def test_a_healthy_run_is_the_same_under_every_policy(digits, tmp_path):
    outcomes = []
    for policy in ("stop", "isolate", "restart", "continue"):
        train(tmp_path / policy, digits, on_nan=policy, epochs=2)
        outcomes.append((untimed_metrics(tmp_path / policy), result(tmp_path / policy)))
    assert all(outcome == outcomes[0] for outcome in outcomes)


def test_a_healthy_run_has_no_checks_in_its_program(digits, monkeypatch):
    """It has no more than those of the model and the protocol, which `training.train_epoch` has too."""
    monkeypatch.undo()  # the fault injection
    setup = set_up(dataclasses.replace(CONFIG, epochs=1), digits, Programs(digits))
    list(loop.epochs_of_one(setup, initial_progress(setup)))
    nonfinite.watched_epoch(setup, initial_progress(setup))
    plain, watched = (opcodes(one.programs["steps"]) for one in setup.engine.program.steps.values())

    task = program.make_learner(resolve(CONFIG), digits)

    def loss(*arguments: Any) -> Any:
        value, (model_state, _) = task.loss(*arguments)
        return value, model_state

    def epoch(state: Any, shard: Any, rounds: Any, key: Any, traced: Any) -> Any:
        optimizer = make_optimizer(resolve(CONFIG), traced, setup.engine.updates_per_epoch)
        return training.train_epoch(loss, optimizer, 32)(state, shard, rounds, key)

    placed: Any = setup.engine.program.placement.map(
        epoch, (0, 0, None, None, None), donate_argnums=(0,)
    )
    rounds = training.draw_rounds(setup.draw, setup.key, 1, setup.engine.updates_per_epoch)
    arguments = initial_progress(setup).state, shards_of(setup), rounds, setup.key, setup.traced
    assert plain["is-finite"] == opcodes(placed.lower(*arguments).compile())["is-finite"]
    assert watched["is-finite"] > plain["is-finite"]


def opcodes(compiled: Any) -> collections.Counter[str]:
    return collections.Counter(re.findall(r" = .*? ([a-z][a-z-]*)\(", compiled.as_text()))


def test_a_run_whose_workers_drop_out_is_the_same_on_every_backend(digits, tmp_path):
    for name in ("vmap", "pmap"):
        train(tmp_path / name, digits, drop_rate=0.4, epochs=2, backend=name)
    ours, theirs = result(tmp_path / "pmap"), result(tmp_path / "vmap")
    assert ours["exchanges"] == theirs["exchanges"]
    # Of 360 images, an accuracy may differ by one.
    assert ours["worker_accuracy"] == pytest.approx(theirs["worker_accuracy"], abs=1.5 / 360)
    losses = [
        [line["training_loss"] for line in untimed_metrics(tmp_path / n)] for n in ("pmap", "vmap")
    ]
    np.testing.assert_allclose(*losses, rtol=1e-4)


def test_workers_that_drop_out_communicate_less_and_resume_bit_exactly(digits, tmp_path):
    train(tmp_path / "plain", digits)
    train(tmp_path / "whole", digits, drop_rate=0.5)
    # An exchange needs both workers.
    share = result(tmp_path / "whole")["exchanges"] / result(tmp_path / "plain")["exchanges"]
    assert 0.1 < share < 0.5
    train(tmp_path / "pieces", digits, drop_rate=0.5, epochs=2)
    train(tmp_path / "pieces", digits, drop_rate=0.5)
    assert untimed_metrics(tmp_path / "pieces") == untimed_metrics(tmp_path / "whole")
    assert result(tmp_path / "pieces") == result(tmp_path / "whole")


def test_a_worker_takes_only_the_steps_of_its_pace(poison, digits, tmp_path):
    poison((2, 4), (3, 17), (2, 6))
    shown = train(tmp_path, digits, pace=(1, 1, 3, 18), epochs=2)
    assert re.findall(r"worker . became NaN or infinite at step \d+", shown) == [
        "worker 2 became NaN or infinite at step 6"
    ]


def test_drop_rate_and_isolation_are_not_for_protocols_that_need_all_workers():
    for protocol in ("all_reduce", "elastic_averaging", "gradient_tracking"):
        with pytest.raises(ValueError, match=f"--drop-rate must be 0 with {protocol}; got 0.1"):
            resolve(Config(protocol=protocol, drop_rate=0.1))
        with pytest.raises(ValueError, match=f"--pace must be left out with {protocol}; got"):
            resolve(Config(protocol=protocol, pace=(1, 1, 1, 2)))
        with pytest.raises(ValueError, match=f"--on-nan must be stop or continue with {protocol}"):
            resolve(Config(protocol=protocol, on_nan="isolate"))
