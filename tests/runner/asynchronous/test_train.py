"""`gossip-jax train --asynchronous` on threads."""

import json
import threading
from pathlib import Path

import jax
import numpy as np
import pytest

from gossip_jax import asynchronous, runner
from gossip_jax.asynchronous.exchange import Phase
from gossip_jax.cli import watch
from gossip_jax.runner import Config
from gossip_jax.runner.asynchronous import driver, pool
from gossip_jax.runner.asynchronous.timeline import timeline
from gossip_jax.runner.asynchronous.worker import LocalTraining
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer.data.read_digests import Reading
from gossip_jax.runner.trainer.setup import initial_progress
from tests.runner.asynchronous import line
from tests.support.commands import PATIENCE, wait_for
from tests.support.trainer import set_up

TASK = f"{Path(line.__file__)}:task"
FLAGS = ("--asynchronous", "--task", TASK, "--workers", 2, "--batch-size", 8, "--p", 0.25)
STEPS_PER_EPOCH = 45


def pace(monkeypatch, num_workers):
    """Has all workers finish a step, and all messages arrive, before any takes the next one."""
    peers, exchange = {}, asynchronous.Peer.exchange

    def needs_a_step():
        sides = [side for peer in peers.values() if (side := peer._machine.open)]
        accepted = {side.id for side in sides if side.phase is Phase.ACCEPTED}
        return all(
            side.phase in (Phase.ACCEPTED, Phase.READY)
            or (side.phase is Phase.REQUESTED and side.id in accepted)
            for side in sides
        )

    barrier = threading.Barrier(num_workers, lambda: wait_for(needs_a_step), PATIENCE)

    def paced(peer, params):
        peers[peer.name], params = peer, exchange(peer, params)
        barrier.wait()
        return params

    monkeypatch.setattr(asynchronous.Peer, "exchange", paced)


def steps_of_workers(finished):
    return [counters["steps"] for counters in finished.record.provenance[-1][driver.COUNTERS]]


def batches_of(local, worker, steps_done):
    return (batch for batch, _ in local.batches(worker, steps_done, Reading()))


def first_state(setup):
    return jax.tree.map(lambda leaf: np.array(leaf[0]), initial_progress(setup).state)


@pytest.mark.slow
def test_a_run_ends_after_the_total_of_steps_resumes_and_can_be_watched(train_cli, called, monkeypatch):
    pace(monkeypatch, 2)
    code, _, errors = train_cli(*FLAGS, "--epochs", 2, "--straggler", 5, "--out", "run")
    assert code == 0, errors
    finished = runner.train(config=Config(resume="run", epochs=5), quiet=True)

    assert steps_of_workers(finished) == [5 * STEPS_PER_EPOCH] * 2
    assert max(finished.scores["aggregate_loss"], *finished.scores["worker_loss"]) < 0.1  # from 7
    lines = [json.loads(text) for text in Path("run/metrics.jsonl").read_text().splitlines()]
    assert [metrics["updates"] for metrics in lines] == [STEPS_PER_EPOCH * i for i in range(1, 6)]
    events = asynchronous.read_events("run/events.jsonl")
    applied = sum(event.kind == "apply" for event in events)
    assert finished.record.result.exchanges == applied // 2 > 20
    assert Path("run/timeline.png").stat().st_size
    assert "finished" in called(watch.main, "run")[1]


@pytest.mark.slow
def test_the_log_of_a_run_replays_to_its_replicas(tmp_path, monkeypatch):
    config = Config(asynchronous=True, workers=3, batch_size=6, p=0.5, steps=200)
    config = config.replace(task="line", task_object=line.task(frozen=True), learning_rate=0.001)
    pace(monkeypatch, 3)
    out = tmp_path / "run"
    finished = runner.train(config=config.replace(out=out), quiet=True)
    assert finished.record.result.exchanges > 20

    setup = set_up(config)
    local = LocalTraining(setup)
    workers = {f"worker-{i}": i for i in range(3)}
    states = {name: first_state(setup) for name in workers}
    batches = {name: batches_of(local, i, 0) for name, i in workers.items()}
    frozen = jax.device_get(setup.engine.program.frozen)

    def step(name, index, params):
        state = jax.device_get(states[name]._replace(params=params))
        states[name], _ = local.step(state, frozen, next(batches[name]), workers[name], index + 1, 1)
        return states[name].params

    events = asynchronous.read_events(out / "events.jsonl")
    replayed = asynchronous.replay(events, lambda name: states[name].params, step)
    for name, i in workers.items():
        loss = line.task().loss(replayed[name], setup.test)
        assert loss == pytest.approx(finished.scores["worker_loss"][i], rel=1e-4)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:wire_bits=4 sends 100%")
def test_wire_bits_reach_the_peers(tmp_path, monkeypatch):
    join, bits = asynchronous.LocalGroup.join, []

    def noting(*arguments, **options):
        bits.append(options["wire_bits"])
        return join(*arguments, **options)

    monkeypatch.setattr(asynchronous.LocalGroup, "join", noting)
    config = Config(asynchronous=True, workers=2, batch_size=8, epochs=1, wire_bits=4)
    runner.train(TASK, config.replace(out=tmp_path / "run"), quiet=True)
    assert bits == [4, 4]


@pytest.mark.slow
def test_the_learning_rate_follows_the_total_and_batches_the_workers_own_steps():
    config = Config(asynchronous=True, task=TASK, workers=2, batch_size=8, steps=100, warmup=10)
    setup = set_up(config.replace(backend="vmap"), resolve(config).load())
    local = LocalTraining(setup)
    batches = batches_of(local, 1, 0)
    first_70 = [next(batches) for _ in range(70)]
    np.testing.assert_array_equal(next(batches_of(local, 1, 69))[0], first_70[-1][0])

    def change(own, shared):
        return local.step(first_state(setup), None, first_70[0], 1, own, shared)[0].params["w"]

    np.testing.assert_array_equal(change(1, 50), change(7, 50))
    assert np.all(np.abs(change(50, 2)) < np.abs(change(50, 50)) / 2)


@pytest.mark.slow
def test_a_worker_on_ray_sets_up_only_itself_and_steps_and_scores_like_a_thread():
    config = Config(ray="auto", workers=3, batch_size=6, cache=False)
    config = resolve(config.replace(task="line", task_object=line.task(frozen=True)))
    alone, among = pool._load(config, {}, {}, True, 2), LocalTraining(set_up(config))
    assert alone.setup.engine.workers == (2,)
    frozen, params = jax.device_get(alone.setup.engine.program.frozen), []
    for local in (among, alone):
        state, _ = local.step(first_state(among.setup), frozen, next(batches_of(local, 2, 5)), 2, 6, 6)
        params.append(state.params["w"])
    np.testing.assert_array_equal(*params)
    loss = line.task().loss(state.params, among.setup.validation)
    assert alone.validate(state) == ({"loss": pytest.approx(loss)}, len(among.setup.validation[0]))
    with pytest.raises(ValueError, match="the driver has read"):
        pool._load(config, {"sha256": "other"}, {}, True, 2)


@pytest.mark.slow
def test_a_run_finishes_without_a_worker_that_hangs(tmp_path, monkeypatch):
    hangs, may_continue, batches = threading.Event(), threading.Event(), LocalTraining.batches

    def hanging(self, worker, *position):
        for number, batch in enumerate(batches(self, worker, *position)):
            if worker == 1 and number == 1:
                hangs.set()
                may_continue.wait()
            elif number == 1:
                hangs.wait()
            yield batch

    close = pool.ThreadPool.close
    monkeypatch.setattr(LocalTraining, "batches", hanging)
    monkeypatch.setattr(pool.ThreadPool, "close", lambda self: (may_continue.set(), close(self)))
    config = Config(asynchronous=True, workers=3, batch_size=6, epochs=3, exchange_timeout=2)
    finished = runner.train(TASK, config.replace(out=tmp_path / "run"), quiet=True)
    assert 1 in finished.record.gone
    first, _, last = finished.scores["worker_loss"]
    # The loss is convex, so this holds for the mean of the two that are left. One of them has taken
    # half of the steps. If the other took none, their mean has a quarter of the initial loss of 7.
    assert finished.scores["aggregate_loss"] <= min((first + last) / 2 + 1e-6, 2)


@pytest.mark.slow
def test_a_worker_that_diverges_stops_the_run(train_cli):
    code, _, errors = train_cli(*FLAGS, "--learning-rate", 100, "--out", "run")
    assert code == 1
    assert "diverged" in errors
    assert "--on-nan continue" in errors


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"asynchronous": True, "protocol": "diloco"}, "--protocol must be elastic_gossip.*diloco"),
        ({"ray": "auto", "protocol": "all_reduce"}, "--protocol must be elastic_gossip.*all_reduce"),
        ({"asynchronous": True, "peers": "pairing"}, "--peers must be uniform"),
        ({"asynchronous": True, "pace": (1, 1, 1, 5)}, "--pace must be left out"),
        ({"asynchronous": True, "straggler": 0.5}, "--straggler must"),
        ({"asynchronous": True, "exchange_timeout": float("nan")}, "--exchange-timeout must"),
        ({"straggler": 5}, "--straggler must be left out without --asynchronous"),
    ],
)
def test_settings_that_do_not_fit_are_refused_by_name(settings, named):
    with pytest.raises(ValueError, match=named):
        resolve(Config(**settings))


def test_the_timeline_joins_each_snapshot_to_the_partners_correction():
    def side(peer, partner, snapshot, applied):
        return [
            asynchronous.Event("snapshot", peer, 1, 100 + snapshot, "x", partner),
            asynchronous.Event("apply", peer, 5, 100 + applied, "x", partner),
        ]

    steps, lanes = timeline(side("a", "b", 0, 4) + side("b", "a", 1, 3)).axes
    (lines,) = lanes.collections
    assert sorted(line.tolist() for line in lines.get_segments()) == [
        [[0, 0], [3, 1]],
        [[1, 1], [4, 0]],
    ]
    assert steps.lines[0].get_xydata().tolist() == [[0, 1], [4, 5]]
