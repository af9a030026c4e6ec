"""The host's loop gives the library's epoch, however it dispatches the steps and wherever it pauses."""

import dataclasses
import signal
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax._base import axis
from gossip_jax._training import training
from gossip_jax.protocols import SPECS
from gossip_jax.runner import Dataset
from gossip_jax.runner.config.presets import at_frequency
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.checks import batch_dependence
from gossip_jax.runner.trainer.devices.process_group import PauseRequest, Polls
from gossip_jax.runner.trainer.loop import Hooks, Loop
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.steps.workload import Workload
from gossip_jax.runner.trainer.update.optimizer import make_optimizer
from gossip_jax.runner.util.interrupts import Interrupts
from tests.support import hlo
from tests.support.regression import TASK, X, assert_close, configured, set_up, trained
from tests.support.timings import untimed_metrics
from tests.support.trainer import shards_of


@pytest.fixture
def heavy(monkeypatch):
    monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)


def programs_of(setup):
    (steps,) = setup.engine.program.steps.values()
    return steps.programs


def by_the_library(setup):
    def loss(*arguments):
        value, (model_state, _) = setup.engine.program.learner(None).loss(*arguments)
        return value, model_state

    optimizer = make_optimizer(setup.config, setup.traced, setup.engine.updates_per_epoch, setup.key)
    epoch = training.train_epoch(loss, optimizer, 2)
    rounds = training.draw_rounds(setup.draw, setup.key, 1, setup.engine.updates_per_epoch)
    mapped = setup.engine.program.placement.map(epoch, (0, 0, None, None))
    return mapped(initial_progress(setup).state, shards_of(setup), rounds, setup.key)


CASES = {name: at_frequency(name, 1 / 4) for name in ("elastic_gossip", *SPECS)}
CASES["post_local_sgd"] |= {"start": 3}
CASES["gossip_pga"] |= {"period": 2, "global_period": 5}
CASES["streaming_diloco"] |= {"period": 6, "fragments": 2, "delay": 1}
CASES["staggered"] = {"protocol": "elastic_averaging", "period": 7, "phase": "staggered"}
CASES["delayed"] = {"p": 0.25, "delayed": True}


def on_platforms(*names):
    """Consecutive cases are traced for different platforms, so Elastic Gossip gets all three."""
    return [*(pytest.param("elastic_gossip", id=f"elastic_gossip_{i}") for i in range(3)), *names]


# The trainer tells protocols apart by when they act, and by what they need from the run.
WITH_TURNS = "diloco", "post_local_sgd", "gossip_pga", "streaming_diloco", "staggered", "noloco"


@pytest.mark.slow
@pytest.mark.parametrize("name", on_platforms("all_reduce", "dpsgd", "delayed", *WITH_TURNS))
@pytest.mark.every_platform
def test_heavy_steps_equal_the_librarys_epoch_and_silent_ones_hold_no_collective(name, heavy):
    setup = set_up(**CASES[name], backend="pmap", steps_per_launch=1)
    (progress, metrics), (state, losses) = trained(setup), by_the_library(setup)
    assert_close(progress.state, state)
    assert metrics.training_loss == pytest.approx(float(losses.mean()), rel=1e-5)
    apart = {"gradient", "exchange"} if axis.is_on_cpu() else {"step"}
    assert programs_of(setup).keys() in ({"gradient", "silent", "exchange"}, apart)
    for kind in programs_of(setup).keys() & {"gradient", "silent"}:
        parts, _ = hlo.computations(programs_of(setup)[kind].as_text())
        assert not any(map(hlo.collectives, parts.values()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "settings"),
    [
        ("gpu", {"protocol": "all_reduce"}),
        ("tpu", {"protocol": "dpsgd", "peers": "graph", "graph": "exponential", "routes": "in_turn"}),
    ],
)
def test_an_accelerators_single_program_equals_the_cpus_epoch(platform, settings, heavy, monkeypatch):
    setup = set_up(**settings, backend="pmap", steps_per_launch=1)
    expected, _ = by_the_library(setup)
    monkeypatch.setattr(axis, "_platform", lambda: platform)
    assert_close(trained(setup).progress.state, expected)
    assert programs_of(setup).keys() == {"step"}


@pytest.mark.slow
@pytest.mark.parametrize("name", on_platforms("sparse_loco", "gradient_tracking", "delayed"))
@pytest.mark.every_platform
def test_heavy_steps_on_one_device_overwrite_nothing_that_is_still_read(name, heavy):
    setup = set_up(**CASES[name], backend="vmap", steps_per_launch=1)
    assert_close(trained(setup).progress.state, by_the_library(setup)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"accumulate": 2},
        {"drop_rate": 0.5, "pace": (2, 2, 2, 2)},
        {"backend": "auto", "devices_per_worker": 2},
        {"backend": "shard_map", "workers": 16, "batch_size": 32},
    ],
)
def test_heavy_steps_of_one_worker_at_a_time_equal_light_ones(settings, monkeypatch):
    light = trained(set_up(p=0.25, **settings))
    monkeypatch.setattr(workload, "of", lambda *_, **__: Workload(False, has_convolution=True))
    heavy = trained(set_up(p=0.25, **settings))
    assert_close(heavy.progress.state, light.progress.state)
    assert heavy.metrics.training_loss == pytest.approx(light.metrics.training_loss, rel=1e-5)


@pytest.mark.slow
def test_a_workers_gradient_does_not_pass_over_the_other_rows_of_its_device(monkeypatch):
    monkeypatch.setattr(workload, "of", lambda *_, **__: Workload(False, has_convolution=True))
    trained(setup := set_up(workers=12, batch_size=24))

    def on_all_rows(name):
        parts, entry = hlo.computations(programs_of(setup)[name].as_text())
        return {
            one.opcode for one in hlo.reached(parts, entry, "") if one.shape.startswith("f32[12,6]")
        }

    assert on_all_rows("gradient") == {"parameter"}
    assert on_all_rows("stack") == {"parameter", "fusion", "dynamic-update-slice"}


@pytest.mark.slow
def test_seeds_that_train_together_one_worker_at_a_time_equal_separate_runs(monkeypatch):
    setups = [set_up(p=0.25, seed=seed) for seed in range(2)]
    alone = [trained(setup).progress.state for setup in setups]
    monkeypatch.setattr(workload, "of", lambda *_, **__: Workload(False, has_convolution=True))
    together = Loop(RunGroup(setups)).train([*map(initial_progress, setups)])
    assert_close([one.state for one in together], alone)


@pytest.mark.slow
@pytest.mark.usefixtures("heavy", "optimised")
def test_adam_updates_a_device_without_temporary_copies():
    size = 2**16
    task = dataclasses.replace(
        TASK,
        init=lambda key: jnp.ones(size),
        loss=lambda params, batch: jnp.square(params - batch.mean()).sum(),
        score=lambda params, batch: {"loss": params.mean()},
        defaults={"optimizer": "adamw"},
    )
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        trained(setup := set_up(task, protocol="local_sgd", backend="pmap"))
    assert programs_of(setup)["silent"].memory_analysis().temp_size_in_bytes < size


@pytest.mark.slow
def test_scoring_the_initial_model_builds_no_second_optimizer_state(monkeypatch):
    setup = set_up()
    monkeypatch.setattr(setup.engine.program, "init", None)
    expected = {"loss": float(TASK.score(TASK.init(None), X[:10])["loss"])}
    assert evaluation._of_initial_model(setup, setup.test) == pytest.approx(expected)


def test_only_small_steps_of_known_length_are_light():
    def is_light(function, size=8, state=0):
        return workload.of(jax.make_jaxpr(function)(np.ones((size, size))).jaxpr, state).is_light

    assert is_light(lambda x: x @ x)
    assert not is_light(lambda x: x @ x, size=512)
    assert not is_light(lambda x: x @ x, state=2**23)
    assert not is_light(lambda x: jax.lax.fori_loop(0, 10**5, lambda _, x: x @ x, x))
    assert not is_light(lambda x: jax.lax.while_loop(lambda x: x.sum() > 1, jnp.sin, x))
    assert not is_light(jax.jit(lambda x: jnp.convolve(x[0], x[1])))


@pytest.mark.slow
@pytest.mark.parametrize("operations", [0, 2**24], ids=["heavy", "light"])
def test_pauses_and_a_shorter_last_interval_change_no_bit_and_compile_nothing(operations, monkeypatch):
    monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", operations)
    setup = set_up(p=0.25, steps=12, eval_every=7)
    whole, paused = trained(setup).progress, initial_progress(setup)
    for step in (1, 4, 9, 12):
        paused = loop.train_to(setup, paused, step)
    assert_close(paused.state, whole.state, 0)
    assert (paused.loss, paused.traffic.exchanges) == (whole.loss, whole.traffic.exchanges)
    assert len(setup.engine.program.steps) == 1


@pytest.mark.slow
def test_a_signal_saves_the_next_step_from_which_the_run_resumes_bit_exactly(
    heavy, monkeypatch, tmp_path, capsys
):
    config = configured(p=0.25, steps=20, eval_every=10)
    whole = runner.train(TASK, config.replace(out=tmp_path / "whole"))
    with monkeypatch.context() as patched:
        patched.setattr(Interrupts, "received", signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            runner.train(TASK, config.replace(out=tmp_path / "run"))
    resumed = runner.train(TASK, runner.Config(resume=tmp_path / "run", checkpoint_seconds=0.0))
    assert "resumed at step 1 of 20" in capsys.readouterr().out
    assert_close(runner.load_model(resumed), runner.load_model(whole), 0)
    assert untimed_metrics(resumed.path) == untimed_metrics(whole.path)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("path", ["notes", "notes/model", "run"])
def test_an_export_that_cannot_be_written_is_refused_before_training(path, tmp_path):
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(ValueError, match=r"`export`|export="):
        runner.train(TASK, configured(out=tmp_path / "run", export=tmp_path / path))
    assert [one.name for one in tmp_path.iterdir()] == ["notes"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("period", "backend", "passes"), [(4, "vmap", 1), (4, "pmap", 1), (5, "vmap", 5)]
)
def test_equal_replicas_and_equal_sets_are_scored_once(period, backend, passes, monkeypatch):
    scored, sums_of = [], scoring.sums_of
    monkeypatch.setattr(scoring, "sums_of", lambda m, found: scored.extend(found) or sums_of(m, found))
    monkeypatch.setattr(
        batch_dependence, "dependent_scores", lambda *_: []
    )  # it scores a few more batches
    setup = set_up(protocol="local_sgd", period=period, backend=backend)
    setup = setup._replace(validation=setup.test)
    progress, _ = trained(setup)
    result = evaluation.result(setup, progress)
    assert sum(np.sum(one.examples) for one in scored) == passes * len(setup.test)
    expected = jax.vmap(TASK.score, (0, None))(progress.state.params, setup.test)["loss"]
    assert result.scores["worker_loss"] == pytest.approx(expected.tolist(), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("where", [{}, {"backend": "shard_map", "workers": 16, "batch_size": 16}])
def test_a_cpu_scores_convolutions_outside_any_loop(where, monkeypatch):
    def score(params, batch):
        outputs = jax.lax.conv(batch[:, None], params["w"][None, None], (1,), "SAME")
        return {"loss": jnp.mean(outputs**2)}

    programs, compiled_once = [], scoring.compiled_once
    monkeypatch.setattr(
        scoring, "compiled_once", lambda *given: programs.append(compiled_once(*given)) or programs[-1]
    )
    setup = set_up(dataclasses.replace(TASK, score=score), protocol="no_communication", **where)
    progress, metrics = trained(setup)
    expected = jax.vmap(score, (0, None))(progress.state.params, setup.validation)["loss"]
    assert metrics.worker_scores["loss"] == pytest.approx(expected.tolist(), rel=1e-5)
    assert programs
    assert not any(" while(" in program.as_text() for program in set(programs))


@pytest.mark.slow
def test_a_callers_float64_holds_for_every_block():
    wide = X.astype(np.float64)
    with jax.enable_x64(), jax.numpy_dtype_promotion("standard"):
        setup = set_up(dataclasses.replace(TASK, data=Dataset(wide, wide)), steps=70, eval_every=70)
        assert trained(setup).progress.state.params["w"].dtype == np.float64


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "workers"), [("vmap", 4), ("pmap", 4), ("shard_map", 16)])
def test_heavy_steps_keep_empty_arrays_and_keys(backend, workers, monkeypatch):
    settings = {"p": 0.25, "backend": backend, "workers": workers, "batch_size": 2 * workers}
    task = dataclasses.replace(
        TASK,
        init=lambda key: (TASK.init(key) | {"none": jnp.zeros((0, 2))}, key),
        loss=lambda params, batch, state: (TASK.loss(params, batch, state), jax.random.split(state)[0]),
    )
    light = trained(set_up(task, **settings))
    monkeypatch.setattr(workload, "of", lambda *_, **__: Workload(False, has_convolution=True))
    heavy = trained(set_up(task, **settings))
    assert_close(heavy.progress.state.params, light.progress.state.params)


@pytest.mark.slow
def test_steps_are_reported_with_their_loss():
    seen, setup = [], set_up()
    Loop(RunGroup([setup]), Hooks(on_step=lambda *now: seen.append(now))).train(
        [initial_progress(setup)]
    )
    assert seen == [(12, [pytest.approx(trained(setup).metrics.training_loss)])]


@pytest.mark.parametrize(
    ("own", "other", "agreed"),
    [
        (PauseRequest.NONE, PauseRequest.STOP, PauseRequest.STOP),
        (PauseRequest.CHECKPOINT, PauseRequest.NONE, PauseRequest.NONE),
        (PauseRequest.CHECKPOINT, PauseRequest.CHECKPOINT, PauseRequest.CHECKPOINT),
    ],
)
def test_processes_pause_one_poll_after_any_must_stop_or_all_want_to_save(own, other, agreed):
    processes = SimpleNamespace(size=2, post=lambda vote, name: lambda: [vote, [other, *vote[1:]]])
    polls = Polls(processes, lambda: own)
    assert [polls.poll(polls.next), polls.poll(polls.next)] == [PauseRequest.NONE, agreed]


@pytest.mark.slow
def test_a_callers_mesh_does_not_matter(tmp_path):
    with jax.set_mesh(jax.make_mesh((2, 4), ("data", "model"))):
        finished = runner.train(TASK, configured(backend="pmap", out=tmp_path / "run"))
    assert_close(
        runner.load_model(finished, worker=1)["params"]["w"],
        trained(set_up()).progress.state.params["w"][1],
    )


@pytest.mark.slow
def test_a_callers_debug_nans_stops_the_step():
    setup = set_up(dataclasses.replace(TASK, data=Dataset(X * np.nan, X)))
    with jax.debug_nans(), pytest.raises(FloatingPointError):
        Loop(RunGroup([setup])).train([initial_progress(setup)])
