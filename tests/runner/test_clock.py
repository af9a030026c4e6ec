"""The run's steps are the only clock: of the learning rate, of the model's state and of the loss."""

import dataclasses
import functools
import json
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from gossip_jax import runner
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.run import advice
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.trainer.compilation import compiler
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.steps import compiled, cpu
from tests.support.regression import assert_close, set_up, trained

STEPS = 8
X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = Dataset(X, X[:8], validation=X[8:16])
SHORT = {"steps": STEPS, "eval_every": STEPS, "workers": 2, "protocol": "all_reduce"}
FALLING = {"learning_rate": 1.0, "schedule": "linear"}
RATES = 1 - np.arange(STEPS) / STEPS

# A step has a gradient only in its own weight, so the weights record the rate of each step.
RECORDER = Task(
    data=DATA,
    init=lambda key: jnp.zeros(STEPS),
    loss=lambda weights, batch, step: -weights[step],
    score=lambda weights, batch: {"loss": weights.sum()},
    optimizer=optax.sgd,
)
recorder = functools.partial(dataclasses.replace, RECORDER)


@pytest.fixture(autouse=True)
def _standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # which optax's schedules need
        yield


def configured(**settings):
    return runner.Config(batch_size=8, backend="vmap", **settings)


def summing(optimizer):
    return optax.MultiSteps(optimizer, 2)


def sam(optimizer):
    return optax.contrib.sam(optimizer, optax.sgd(0.1))


def weights_of(task, **settings):
    return trained(set_up(task, **SHORT | FALLING | settings)).progress.state.params[0]


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ({"optimizer": lambda rate: summing(optax.sgd(rate))}, RATES[1::2].repeat(2) / 2),
        ({"wrapper": summing}, RATES[1::2].repeat(2) / 2),
        ({"optimizer": lambda rate: sam(optax.sgd(rate))}, RATES * (np.arange(STEPS) % 2)),
        (
            {
                "optimizer": lambda rate: optax.identity(),
                "wrapper": lambda inner, learning_rate: summing(
                    optax.chain(inner, optax.sgd(learning_rate))
                ),
            },
            RATES[1::2].repeat(2) / 2,
        ),
    ],
    ids=["MultiSteps", "wrapper", "SAM", "the wrapper's rate"],
)
@pytest.mark.slow_but_one
def test_a_schedule_ends_with_the_run_however_the_optimizer_counts(parts, expected):
    assert_close(weights_of(recorder(**parts)), expected)


def test_an_optimizer_that_counts_each_step_reads_the_schedule_where_it_likes():
    task = recorder(optimizer=lambda rate: optax.sgd(lambda count: rate(count + 1)))
    assert_close(weights_of(task), RATES - 1 / STEPS)


@pytest.mark.slow
def test_a_slower_optimizer_still_reads_a_fixed_point_of_the_schedule():
    task = recorder(optimizer=lambda rate: summing(optax.sgd(lambda count: rate(count) / rate(4))))
    assert_close(weights_of(task), RATES[1::2].repeat(2))


def test_milestones_after_the_end_are_named():
    setup = set_up(
        RECORDER, **SHORT | {"eval_every": 2, "tenth_after": (3, 4, 20), "halve_after": (1,)}
    )
    (warning,) = (text for text in advice.warnings(setup) if "milestones" in text)
    assert "4 20." in warning
    assert "halve" not in warning


@pytest.fixture(params=[compiled.Looped, compiled.Split, cpu.ByRow])
def implementation(request, monkeypatch):
    if request.param is cpu.ByRow:  # it is chosen only if each worker has its own replica
        monkeypatch.setattr(Program, "can_hold_one_model", lambda *_: False)
    return request.param


def launch_by(implementation, monkeypatch):
    choose = compiler.choose

    def chosen(*arguments):
        return [choose(*arguments)[-1]._replace(implementation=implementation, length=1)]

    monkeypatch.setattr(compiler, "choose", chosen)


@pytest.mark.slow_but_one
def test_a_loss_gets_the_number_of_steps_done_in_every_micro_batch(implementation, monkeypatch):
    launch_by(implementation, monkeypatch)
    assert_close(weights_of(RECORDER, accumulate=2, eval_every=3), RATES)


@pytest.mark.slow
def test_an_asynchronous_loss_gets_the_step_of_the_schedule(tmp_path):
    settings = {"protocol": "elastic_gossip", "asynchronous": True, "workers": 2, "p": 0.0}
    task = recorder(
        loss=lambda weights, batch, step: (weights.sum(), {"lag": step}),
    )
    config = configured(**SHORT | settings | {"steps": 40, "eval_every": 20, "out": tmp_path})
    first, second = runner.train(task, config, quiet=True).curves["training_lag"]
    assert 0 < first < second < 40


def test_a_step_size_is_no_step():
    task = recorder(loss=lambda weights, batch, step=0.25: -step * weights.sum())
    assert_close(weights_of(task), np.full(STEPS, 0.25 * RATES.sum()))


def test_a_loss_that_serves_as_the_score_has_finished_its_annealing():
    def loss(weights, batch, step):
        return optax.linear_schedule(0.0, 3.0, 1000)(step) + weights.sum()

    setup = set_up(recorder(loss=loss, score=None), **SHORT)
    assert "same step" in setup.warnings[0]
    assert setup.engine.program.learner(None).score(jnp.zeros(STEPS), {}, X[:1])["loss"] == 3
    assert not set_up(recorder(loss=loss, score=loss), **SHORT).warnings


def plain_with_key():
    return recorder(score=lambda weights, batch, key: {"loss": jax.random.uniform(key)})


def nnx_with_key():
    return Task.from_nnx(
        lambda rngs: nnx.Linear(3, STEPS, rngs=rngs),
        lambda model, batch, step: -model.bias[step],
        data=DATA,
        score=lambda model, batch, key: {"loss": jax.random.uniform(key)},
        optimizer=optax.sgd,
    )


@pytest.mark.parametrize("make", [plain_with_key, nnx_with_key])
@pytest.mark.slow_but_one
def test_a_score_gets_one_key_for_all_workers_and_validations(make, tmp_path):
    settings = SHORT | FALLING | {"eval_every": 4, "protocol": "no_communication", "out": tmp_path}
    task = make()
    run = runner.train(task, configured(**settings), quiet=True)
    scores = [run.curves[f"validation_loss_{name}"] for name in ("min", "max", "aggregate")]
    assert 0 < run.scores["aggregate_loss"] < 1
    assert_close(np.array(scores), np.full((3, 2), run.scores["aggregate_loss"]))
    assert_close(jax.tree.leaves(runner.load_model(run, task=task)["params"])[0], RATES)


def test_the_default_of_a_scores_key_stays():
    task = recorder(score=lambda weights, batch, key=None: {"loss": jnp.float32(key is None)})
    learner = set_up(task, **SHORT).engine.program.learner(None)
    assert learner.score(jnp.zeros(STEPS), {}, X[:1])["loss"] == 1


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (
            recorder(loss=lambda weights, batch, epoch: 0.0),
            "needs epoch.*: key, step, state, frozen\\.",
        ),
        (recorder(score=lambda weights, batch, *, step: {}), "needs step.*: key, state, frozen\\."),
        (recorder(init=lambda key, batch: batch), "init function needs batch.*: frozen\\."),
        (
            Task.from_nnx(
                lambda rngs: nnx.Linear(1, 1, rngs=rngs), lambda model, batch, rng: 0, data=DATA
            ),
            "needs rng.*: key, step\\.",
        ),
    ],
    ids=["loss", "score", "init", "NNX"],
)
@pytest.mark.slow_but_one
def test_another_argument_is_refused_with_those_that_exist(task, message):
    with pytest.raises(ValueError, match=message):
        set_up(task, **SHORT)


def with_state(state, loss, **parts):
    return Task(
        data=DATA,
        init=lambda key: (jnp.ones(3), state),
        loss=loss,
        score=lambda weights, batch: {"loss": weights.sum()},
        defaults={"learning_rate": 0.05, "momentum": 0.0},
        **parts,
    )


def distillation(weights, batch, state):
    pull = jnp.sum((weights - state["teacher"]) ** 2) * state["step"] / STEPS
    new = {
        "step": state["step"] + 1,
        "teacher": 0.5 * state["teacher"] + 0.5 * weights,
        "only scored": 0.5 * state["only scored"] + 0.5 * weights,
        "key": jax.random.split(state["key"])[0],
    }
    return jnp.mean((batch @ weights) ** 2) + pull, new


TEACHER = {"step": jnp.int32(0), "teacher": jnp.ones(3), "only scored": jnp.ones(3)}
DISTILLATION = with_state(TEACHER | {"key": jax.random.PRNGKey(1)}, distillation)


def state_after(task, **settings):
    state = trained(set_up(task, **SHORT | settings)).progress.state
    return state.params, state.model_state


@pytest.mark.slow_but_one
def test_micro_batches_advance_a_teacher_and_a_counter_once_a_step(implementation, monkeypatch):
    whole = state_after(DISTILLATION)
    launch_by(implementation, monkeypatch)
    assert_close(state_after(DISTILLATION, accumulate=4), whole)


@pytest.mark.slow
def test_an_empty_micro_batch_does_not_stop_the_counter():
    task = dataclasses.replace(DISTILLATION, count=lambda batch: jnp.sum(batch[:, 0] > 0))
    whole, parts = (state_after(task, accumulate=count)[1]["step"] for count in (1, 4))
    np.testing.assert_array_equal(parts, whole)


@pytest.mark.slow
def test_micro_batches_draw_other_noise_from_a_key_and_a_counter():
    def loss(weights, batch, state):
        noise = jax.random.normal(jax.random.fold_in(state["key"], state["count"]))
        return weights.sum(), state | {"count": state["count"] + 1}, {"x": noise, "square": noise**2}

    task = with_state({"key": jax.random.key(0), "count": jnp.int32(0)}, loss)
    last = trained(set_up(task, **SHORT | {"steps": 1, "workers": 1, "accumulate": 4}))
    measured = last.progress.metrics.measurements
    assert measured["training_square"] - measured["training_x"] ** 2 > 0.01
    assert last.progress.state.model_state["count"] == 1


@pytest.mark.slow
def test_statistics_that_training_does_not_read_advance_together_with_their_count():
    def loss(weights, batch, state):
        count = state["count"] + 1
        return weights.sum(), {
            "count": count,
            "mean": state["mean"] + (batch.mean() - state["mean"]) / count,
        }

    task = with_state({"count": jnp.float32(0), "mean": jnp.float32(0)}, loss)
    whole, parts = (state_after(task, accumulate=count)[1]["mean"] for count in (1, 4))
    assert_close(parts, whole)


@pytest.mark.parametrize("protocol", ["all_reduce", "local_sgd"])
@pytest.mark.slow_but_one
def test_micro_batches_count_the_examples_of_the_whole_batch_without_computing_on_it(protocol):
    def loss(weights, batch, state):
        return jnp.mean(jnp.tanh(batch @ weights)) * state / 100, state + len(batch)

    task = with_state(jnp.int32(0), loss)
    settings = SHORT | {"protocol": protocol, "batch_size": 42}
    settings |= {"period": 2} if protocol == "local_sgd" else {}
    setup = set_up(task, **settings, accumulate=3)
    state = trained(setup).progress.state
    assert_close((state.params, state.model_state), state_after(task, **settings))
    (steps,) = setup.engine.program.steps.values()
    lines = [line for program in steps.programs.values() for line in program.as_text().splitlines()]
    shapes = [line.partition(" tanh(")[0].rpartition("[")[2] for line in lines if " tanh(" in line]
    assert shapes
    assert not any("21" in shape for shape in shapes)


def test_micro_batches_are_refused_if_training_reads_state_of_the_batch():
    def loss(weights, batch, state):
        return weights.sum() * state["later"], {
            "seen": 0.9 * state["seen"] + batch.mean(),
            "later": state["seen"],
        }

    task = with_state({"seen": jnp.float32(0), "later": jnp.float32(0)}, loss)
    set_up(task, **SHORT | {"protocol": "local_sgd"})
    with pytest.raises(ValueError, match=r"accumulate.* would train another model.*state\['later'\]"):
        set_up(task, **SHORT | {"protocol": "local_sgd", "accumulate": 2})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "settings", "corrected"),
    [
        (recorder(wrapper=summing), FALLING, "learning rate"),
        (DISTILLATION, {"accumulate": 2}, "model state"),
        (RECORDER, FALLING | {"accumulate": 2}, None),
    ],
)
def test_a_run_of_an_earlier_release_records_what_is_corrected(
    task, settings, corrected, tmp_path, monkeypatch
):
    config = configured(**SHORT | settings | {"eval_every": 4, "out": tmp_path})
    with monkeypatch.context() as patch:
        versions = provenance.versions() | {"gossip_jax": "0.11.0"}
        patch.setattr(provenance, "versions", lambda: versions)
        runner.train(task, config, quiet=True, callback=lambda metrics: True)
    with warnings.catch_warnings(action="ignore"):
        runner.train(task, runner.Config(resume=tmp_path), quiet=True)
    first, second = json.loads((tmp_path / "result.json").read_text())["provenance"]
    assert "corrected" not in first
    assert [corrected in text for text in second.get("corrected", [])] == ([True] if corrected else [])
