"""A run that starts from a stored one continues its replicas, optimizer and order of the data."""

import collections
import dataclasses
import errno
import functools
import hashlib
import json
import os
import shutil
import types
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset
from gossip_jax.runner.config import resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.run import frontend
from gossip_jax.runner.storage import checkpoints, leaves, records
from gossip_jax.runner.storage.checkpoint_files import MetricBlocks
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.recovery import history, optimizer_state
from gossip_jax.runner.storage.recovery.parent_run import ParentCheckpoint, with_origin
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util.position import Position
from tests.support import regression
from tests.support.regression import X, assert_close, error

slow = pytest.mark.slow
TASK = dataclasses.replace(
    regression.TASK, loss=error, defaults={"learning_rate": 0.01, "momentum": 0.5}
)


@pytest.fixture(autouse=True)
def _standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


class Rows:
    """An indexed source."""

    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class InTurn:
    """A stream that gives the rows in turn."""

    def __init__(self, rows):
        self.rows = rows

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        steps = first_step - 1 + np.arange(num_steps)[:, None]
        places = (steps * num_workers + worker) * batch_size + np.arange(batch_size) + seed
        return self.rows[places % len(self.rows)]


def on(train, task=TASK):
    return dataclasses.replace(task, data=Dataset(train, X[:10], 12, scores_initial=False))


def configured(**settings):
    return Config(**{"batch_size": 12, "backend": "vmap"} | settings)


def train(out, task=TASK, callback=None, **settings):
    return runner.train(task, configured(out=out, **settings), quiet=True, callback=callback)


def model(run, task=TASK, **arguments):
    return runner.load_model(run, task=task, **arguments)["params"]


def batches_of(task, **settings):
    config = resolve(configured(task="task", task_object=task, **settings))
    dataset = config.load()
    return Batches(with_origin(config, dataset), dataset)


def read(batches, steps):
    """Returns [steps, W, B, ...]."""
    workers = range(batches.settings.workers)
    return np.array([[batches.read(one, np.array([step]))[0] for one in workers] for step in steps])


def started_from(run):
    return run.record.provenance[0]["started_from"]


def contents(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {
        path: (hashlib.sha256(path.read_bytes()).digest(), path.stat().st_mtime_ns) for path in files
    }


def falling(rate):
    return optax.linear_schedule(rate, rate / 4, 6)


def injected(rate):
    return optax.inject_hyperparams(optax.adam)(falling(rate))


@pytest.mark.parametrize(
    ("settings", "own", "plain"),
    [
        ({}, None, lambda rate: optax.sgd(rate, 0.5, nesterov=True)),
        pytest.param({"optimizer": "adam"}, None, optax.adam, marks=slow),
        pytest.param({}, lambda rate: optax.adam(falling(rate)), None, marks=slow),
        pytest.param({}, injected, None, marks=slow),
    ],
    ids=["sgd", "adam", "own schedule", "injected schedule"],
)
def test_a_new_rate_equals_a_plain_loop_that_changes_its_rate_there(settings, own, plain, tmp_path):
    stream = InTurn(X)
    task = dataclasses.replace(on(stream), optimizer=own, defaults={} if own else TASK.defaults)
    settings = settings | {"protocol": "all_reduce", "eval_every": 10}
    source = train(tmp_path / "a", task, steps=10, learning_rate=0.02, keep_every=7, **settings)
    before = contents(source.path)
    branch = train(
        tmp_path / "b", task, steps=8, learning_rate=0.005, init_from=f"{source.path}@7", **settings
    )
    assert contents(source.path) == before

    def rate(count):
        first, second = (falling(one) if own else lambda _, one=one: one for one in (0.02, 0.005))
        return jnp.where(count < 7, first(count), second(count - 7))

    optimizer, params = (plain or optax.adam)(rate), task.init(None)
    state = optimizer.init(params)
    for batch in stream.batches(0, 1, 1, 15, 12, 0):
        updates, state = optimizer.update(jax.grad(error)(params, batch), state)
        params = optax.apply_updates(params, updates)
    assert_close(model(branch, task), params)
    assert started_from(branch)["kept"] == ["optimizer"]


@slow
@pytest.mark.parametrize(
    ("data", "first", "second", "whole"),
    [
        (X, {"epochs": 2}, {"steps": 9}, {"epochs": 4}),
        (Rows(X), {"steps": 10}, {"epochs": 1}, {"steps": 40}),
        (InTurn(X), {"steps": 10}, {"steps": 9, "eval_every": 4}, {"steps": 40}),
    ],
    ids=["arrays", "source", "stream"],
)
def test_the_order_and_the_split_continue_also_through_two_branches(
    data, first, second, whole, tmp_path
):
    task = on(data)
    split = {"seed": 3} | ({} if isinstance(data, InTurn) else {"validation_examples": 16})
    first |= {"eval_every": 10} if "steps" in first else {}
    one = train(tmp_path / "a", task, protocol="no_communication", **first, **split)
    two = train(tmp_path / "b", task, protocol="no_communication", init_from=one, **second)
    done = one.record.result.updates + two.record.result.updates
    found, expected = batches_of(task, init_from=two, steps=5), batches_of(task, **whole, **split)
    np.testing.assert_array_equal(read(found, range(1, 6)), read(expected, range(done + 1, done + 6)))
    held_out = (jax.tree.leaves(runner.tasks.data.read(one.validation)) for one in (found, expected))
    np.testing.assert_array_equal(*held_out)

    # With twice the batch size, a worker reads the same examples in half as many steps.
    doubled = read(batches_of(task, init_from=one, steps=5, batch_size=24), [1])
    done = one.record.result.updates
    if isinstance(data, InTurn):  # which is never asked for a step again
        np.testing.assert_array_equal(doubled[0, 0], data.batches(0, 4, done + 1, 1, 6, 3)[0])
    else:
        np.testing.assert_array_equal(doubled[0], np.hstack(read(expected, [done + 1, done + 2])))

    other = on(X + 1 if data is X else type(data)(X + 1))
    anew, new = batches_of(other, init_from=two, steps=5), batches_of(other, steps=5)
    np.testing.assert_array_equal(read(anew, [1, 2]), read(new, [1, 2]))


@slow
@pytest.mark.parametrize("data", [X, Rows(X), InTurn(X)], ids=["arrays", "source", "stream"])
def test_four_workers_then_six_then_three_end_where_four_would(data, tmp_path):
    task, source = on(data), None
    settings = {"protocol": "all_reduce", "eval_every": 9, "checkpoint_every": 1}
    for workers, steps in ((4, 9), (6, 2), (3, 3)):  # a pass has 7 steps
        source = train(
            tmp_path / str(workers), task, workers=workers, steps=steps, init_from=source, **settings
        )
    assert_close(model(source, task), model(train(tmp_path / "all", task, steps=14, **settings), task))


@slow
@pytest.mark.parametrize("data", [X, Rows(X), InTurn(X)], ids=["arrays", "source", "stream"])
def test_a_branch_resumes_without_its_source_and_sees_a_change_of_its_data(data, tmp_path):
    task, settings = (
        on(data),
        {"protocol": "diloco", "period": 2, "eval_every": 4, "outer_momentum": 0.5},
    )
    whole = train(tmp_path / "whole", task, steps=16, **settings)
    source = train(tmp_path / "a", task, steps=8, **settings)
    settings |= {"steps": 8, "init_from": source, "if_exists": "resume"}
    branch = train(tmp_path / "b", task, lambda metrics: True, **settings)
    assert started_from(branch)["kept"] == ["optimizer", "protocol"]
    shutil.rmtree(source)
    edited = X.copy()
    edited[:, 1] += 1
    with pytest.raises(ValueError, match=r"data (has|have) changed"):
        runner.train(on(edited if data is X else type(data)(edited)), Config(resume=branch), quiet=True)
    runner.train(task, Config(resume=branch), quiet=True)
    assert_close(model(branch, task), model(whole, task), tolerance=0)
    assert train(tmp_path / "b", task, **settings).scores == whole.scores


@slow
def test_a_branch_does_not_report_the_score_of_a_model_that_it_never_had(tmp_path):
    task = dataclasses.replace(TASK, data=Dataset(X, X[:10], 12, scores_initial=True))
    source = train(tmp_path / "a", task, steps=2)
    assert "aggregate_initial_loss" in source.scores
    assert "aggregate_initial_loss" not in train(tmp_path / "b", task, steps=2, init_from=source).scores


class Named(NamedTuple):
    """Parameters whose fields are named like those of a state that starts anew."""

    periods: jax.Array
    hyperparams: jax.Array


@slow
def test_the_names_of_the_parameters_do_not_decide_what_is_kept(tmp_path):
    def loss(params, batch):
        return error({"w": params.periods, "b": params.hyperparams}, batch)

    task = dataclasses.replace(
        TASK, init=lambda key: Named(jnp.ones(6), jnp.zeros(())), loss=loss, score=None
    )
    whole = train(tmp_path / "a", task, protocol="all_reduce", steps=4, keep_every=2)
    branch = train(tmp_path / "b", task, protocol="all_reduce", steps=2, init_from=f"{whole.path}@2")
    assert_close(model(branch, task), model(whole, task), tolerance=0)


class Own(NamedTuple):
    number: jax.Array
    moment: jax.Array


def own_momentum(rate_at, start=0, advance=lambda number: number + 1):
    """Returns an optimizer that reads its rate from a number in its state."""

    def update(grads, state, params=None):
        moment, number = optax.tree.add_scale(grads, 0.5, state.moment), advance(state.number)
        return optax.tree.scale(-rate_at(number), moment), Own(number, moment)

    return optax.GradientTransformation(
        lambda params: Own(jnp.asarray(start), optax.tree.zeros_like(params)), update
    )


TO_ZERO = optax.linear_schedule(0.05, 0, 20)
PLATEAU = optax.contrib.reduce_on_plateau(0.5, patience=1, rtol=0.9)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("optimizer", "restarted", "kept"),
    [
        (optax.chain(optax.adam(TO_ZERO), PLATEAU), ["ReduceLROnPlateauState"], {"count", "mu", "nu"}),
        (optax.contrib.prodigy(TO_ZERO), ["ProdigyState"], set()),
        (optax.contrib.momo_adam(TO_ZERO), ["MomoAdamState"], set()),
        (optax.inject_hyperparams(optax.sgd)(0.1, 0.5), ["InjectStatefulHyperparamsState"], {"trace"}),
        (optax.rprop(0.1), ["ScaleByRpropState"], set()),
        (own_momentum(TO_ZERO), ["Own"], set()),
        (own_momentum(lambda count: 0.99**count), ["Own"], set()),
        (own_momentum(lambda rate: rate, 0.1, lambda rate: 0.99 * rate), ["Own"], set()),
        (own_momentum(lambda count: 0.1 / (1 - 0.5**count)), [], {"number", "moment"}),
        (optax.contrib.prodigy(), [], {"count", "exp_avg", "estim_lr"}),
        (optax.contrib.muon(0.1), [], {"count", "mu", "nu"}),
        (optax.contrib.schedule_free_sgd(0.1, 5), [], {"z", "weight_sum"}),
    ],
)
def test_no_state_is_kept_that_may_carry_on_a_schedule_or_a_factor(optimizer, restarted, kept):
    params = {"w": jnp.ones((6, 1)), "b": jnp.zeros(())}
    task = dataclasses.replace(TASK, init=lambda key: params, optimizer=optimizer, defaults={})
    task = dataclasses.replace(task, loss=lambda params, _: params["w"].sum(), score=None)
    divided = optimizer_state.divided(regression.set_up(task, protocol="all_reduce"))
    fields = {field for name in divided.optimizer for field in leaves.path_of(name)}
    assert (divided.restarted, bool(fields)) == (restarted, bool(kept))
    assert kept <= fields
    assert not fields & {"scale", "step_count", "hyperparams"}


@slow
def test_a_branch_has_the_rate_that_its_settings_name_and_says_what_it_kept(tmp_path, capsys):
    optimizer, stream = optax.chain(optax.trace(0.5), own_momentum(TO_ZERO), PLATEAU), InTurn(X / 4)
    task = dataclasses.replace(on(stream), optimizer=optimizer, defaults={})
    source = train(tmp_path / "a", task, protocol="all_reduce", steps=20)
    config = configured(out=tmp_path / "b", protocol="all_reduce", steps=3, init_from=source)
    branch = runner.train(task, config)
    assert "state is kept, except for Own, ReduceLROnPlateauState," in capsys.readouterr().out
    params = task.init(None)
    state = optimizer.init(params)
    for step, batch in enumerate(stream.batches(0, 1, 1, 23, 12, 0)):
        state = (state[0], *optimizer.init(params)[1:]) if step == 20 else state
        value, grads = jax.value_and_grad(error)(params, batch)
        updates, state = optimizer.update(grads, state, value=value)
        params = optax.apply_updates(params, updates)
    assert_close(model(branch, task), params)


@slow
@pytest.mark.parametrize("protocol", ["slowmo", "quasi_global_momentum"])
def test_a_protocols_momentum_does_not_carry_on_the_rate_of_the_source(protocol, tmp_path):
    task = dataclasses.replace(TASK, loss=lambda params, batch: -params["b"], score=None)
    settings = {"protocol": protocol, "momentum": 0, "steps": 24, "period": 2}
    source = train(tmp_path / "a", task, learning_rate=1, **settings)
    new = train(tmp_path / "b", task, learning_rate=0.1, **settings)
    branch = train(tmp_path / "c", task, learning_rate=0.1, init_from=source, **settings)
    before, alone, after = (model(run, task)["b"] for run in (source, new, branch))
    np.testing.assert_allclose(after - before, alone, rtol=1e-4)


def with_master_weights(inner):
    def update(grads, state, params):
        updates, after = inner.update(optax.tree.cast(grads, "float32"), *state[::-1])
        weights = optax.apply_updates(state[0], updates)
        return optax.tree.sub(weights, params), Own(weights, after)

    def init(params):
        return Own(weights := optax.tree.cast(params, "float32"), inner.init(weights))

    return optax.GradientTransformation(init, update)


@slow
@pytest.mark.parametrize(
    ("wrapper", "dtype", "first", "second"),
    [
        (
            with_master_weights,
            "bfloat16",
            {"protocol": "all_reduce"},
            {"protocol": "local_sgd", "period": 2},
        ),
        (
            lambda inner, learning_rate: optax.contrib.schedule_free(inner, learning_rate),
            "float32",
            {"protocol": "diloco", "period": 2, "outer_momentum": 0.0, "outer_learning_rate": 1.0},
            {"protocol": "all_reduce"},
        ),
    ],
    ids=["master weights", "schedule-free"],
)
def test_a_wrapper_and_its_optimizer_keep_their_state_under_another_protocol(
    wrapper, dtype, first, second, tmp_path
):
    task = dataclasses.replace(  # all workers have the same gradient, so the protocol changes nothing
        TASK,
        init=lambda key: jnp.ones(2, dtype),
        loss=lambda weights, batch: weights.astype("float32").sum(),
        score=None,
        wrapper=wrapper,
    )
    source = train(tmp_path / "a", task, steps=6, **first)
    branch = train(tmp_path / "b", task, steps=2, init_from=source, **second)
    assert started_from(branch)["kept"] == ["optimizer"]
    found, expected = (
        model(one, task) for one in (branch, train(tmp_path / "c", task, steps=8, **first))
    )
    assert_close(found.astype("float32"), expected.astype("float32"))


@slow
def test_outer_parameters_are_not_taken_for_those_beside_an_evaluated_model(tmp_path):
    task = dataclasses.replace(TASK, eval_params=lambda params, state: params)
    settings = {"protocol": "diloco", "outer_momentum": 0.5, "period": 4, "eval_every": 8}
    source = train(tmp_path / "a", task, steps=8, keep_every=6, **settings)  # within a period
    branch = train(
        tmp_path / "b", task, steps=4, keep_every=1, init_from=f"{source.path}@6", **settings
    )
    outer = (
        Checkpoints(run.path / "checkpoints")
        .open(Position(0, step))
        .arrays(".opt_state.state[1].params")
        for run, step in ((source, 6), (branch, 1))
    )
    assert_close(*(one[".opt_state.state[1].params['w']"] for one in outer), tolerance=0)


@pytest.fixture(scope="module")
def gossiped(tmp_path_factory):
    """A run whose replicas differ."""
    return train(tmp_path_factory.mktemp("gossiped"), steps=6, eval_every=2, p=0.1, keep_every=3)


STILL = {"steps": 1, "learning_rate": 1e-30}


@slow
def test_each_worker_keeps_its_replica_or_all_start_from_the_mean(gossiped, tmp_path):
    same = train(tmp_path / "same", protocol="no_communication", clip=1.0, init_from=gossiped, **STILL)
    assert started_from(same)["kept"] == ["optimizer"]
    assert not np.allclose(*(model(gossiped, worker=one)["w"] for one in (0, 3)), atol=1e-3)
    for worker in range(4):
        assert_close(model(same, worker=worker), model(gossiped, worker=worker), tolerance=1e-7)
    for name, settings in (("fewer", {"workers": 3}), ("equal", {"protocol": "all_reduce"})):
        branch = train(tmp_path / name, init_from=gossiped, optimizer="adam", **settings, **STILL)
        assert (started_from(branch)["replicas"], started_from(branch)["new"]) == (
            "mean",
            ["optimizer"],
        )
        assert_close(model(branch, worker=2), model(gossiped), tolerance=1e-6)


@slow
@pytest.mark.filterwarnings("ignore:with only 1 synchronisation")
def test_new_outer_parameters_are_the_mean_replica(gossiped, tmp_path):
    branch = train(
        tmp_path, protocol="diloco", period=1, outer_momentum=0.9, init_from=gossiped, **STILL
    )
    assert started_from(branch)["new"] == ["protocol"]
    for worker in (0, 3):
        assert_close(model(branch, worker=worker), model(gossiped), tolerance=1e-6)


@slow
def test_a_short_branch_keeps_the_outer_momentum_also_after_an_overlapped_end(tmp_path):
    settings = {"protocol": "diloco", "period": 4, "overlap": 1}
    source = train(tmp_path / "a", steps=80, eval_every=80, **settings)
    branch = train(tmp_path / "b", init_from=source, steps=4, learning_rate=1e-30, **settings)
    assert branch.record.settings["outer_momentum"] == source.record.settings["outer_momentum"] > 0
    assert started_from(branch)["kept"] == ["optimizer", "protocol"]
    # Without local progress, the one outer step is that of the momentum alone.
    ended = Checkpoints(source.path / "checkpoints").open(1).arrays(".opt_state[1].state.optimizer")
    (momentum,) = (leaf[0] for name, leaf in ended.items() if name.endswith("['w']"))
    assert_close(model(branch)["w"], model(source)["w"] - 0.7 * 0.9**2 * momentum)


@slow
def test_a_replay_after_nan_begins_at_the_source(gossiped, tmp_path):
    def loss(params, batch):
        return error(params, batch) * jnp.where((batch == X[40:41]).all(axis=1).any(), jnp.nan, 1.0)

    task, settings = dataclasses.replace(TASK, loss=loss), {"learning_rate": 1e-30, "epochs": 2}
    settings |= {"protocol": "no_communication", "on_nan": "isolate", "checkpoint_every": 2}
    branch = train(tmp_path, task, init_from=gossiped, **settings)
    worker = min({*range(4)} - {*branch.record.gone})
    assert len(branch.record.gone) == 1
    assert_close(model(branch, task, worker=worker), model(gossiped, worker=worker), tolerance=1e-7)


@slow
def test_kept_checkpoints_change_no_result_and_outlast_another_interval(gossiped, tmp_path):
    longer = runner.train(
        TASK, Config(resume=gossiped, out=tmp_path / "a", steps=14, keep_every=8), quiet=True
    )
    saved = Checkpoints(longer.path / "checkpoints").positions()
    assert {Position(1, 1), Position(3), Position(4)} <= {*saved}
    plain = train(tmp_path / "b", steps=14, eval_every=2, p=0.1, checkpoint_every=0)
    assert longer.scores == plain.scores


@slow
def test_bad_sources_are_refused_before_anything_is_written(gossiped, tmp_path):
    other = train(tmp_path / "other", **STILL)
    wider = dataclasses.replace(TASK, init=lambda key: {"w": jnp.ones(6), "b": jnp.zeros(1)})
    cases = [
        (TASK, tmp_path / "missing", "holds no run"),
        (TASK, f"{gossiped.path}@5", r"no checkpoint of step 5 .* 3, .*6\. .keep_every"),
        (TASK, f"{gossiped.path}@0", "one step of 1 or more"),
        (TASK, [gossiped, other], "hold different runs"),
        (TASK, 3, "must be a list of strings"),
        (wider, gossiped, r"another model: .params\['b'\] is float32\[\] there, and float32\[1\] here"),
    ]
    for task, source, message in cases:
        with pytest.raises(ValueError, match=message):
            train(tmp_path / "new", task, init_from=source, **STILL)
        assert not [*tmp_path.glob("new/[!.]*")]


@slow
def test_the_source_is_part_of_the_identity_wherever_it_is(gossiped, tmp_path):
    again = functools.partial(train, tmp_path / "b", if_exists="resume", **STILL)
    source = shutil.copytree(gossiped, tmp_path / "a")
    branch = again(init_from=f"{source}@3")
    assert json.loads((branch.path / "config.json").read_text())["origin"]["step"] == 3
    assert again(init_from=f"{gossiped.path}@3").scores == branch.scores
    shutil.rmtree(source)
    train(source, steps=3)
    for other in (f"{gossiped.path}@6", f"{source}@3", None):
        with pytest.raises(ValueError, match="did not start from"):
            again(init_from=other)


def table(out, first, later, **arguments):
    settings = {"protocol": "all_reduce", "batch_size": 12, "eval_every": 4, "steps": 4}
    rows = {"first": {"steps": 10} | first, **later}
    source = {"title": "phases", "settings": settings, "rows": rows}
    return runner.table(source, TASK, out=out, backend="vmap", quiet=True, **arguments)


def records_in(out):
    return {path: path.stat().st_mtime_ns for path in out.glob("runs/*/*/seed-*.json")}


@slow
@pytest.mark.filterwarnings("ignore:.*has changed")
def test_rows_share_a_first_phase_and_follow_its_changes(tmp_path):
    out = tmp_path / "table"
    later = {"cool": {"learning_rate": 0.002, "expand": {"init_from": ["first@3", "first"]}}}
    found = table(out, {}, later, seeds=2, runs_at_once=2, rows="cool").runs
    settings = {"protocol": "all_reduce", "eval_every": 4, "seed": 1}
    source = train(tmp_path / "a", steps=10, keep_every=3, **settings)
    alone = train(
        tmp_path / "b", steps=4, learning_rate=0.002, init_from=f"{source.path}@3", **settings
    )
    (score,) = found.query("seed == 1 and row == 'cool, init_from = first@3'")["aggregate_loss"]
    assert score == pytest.approx(alone.scores["aggregate_loss"], rel=1e-5)
    assert len(before := records_in(out)) == len(found) == 6
    table(out, {}, later, seeds=2)
    assert records_in(out) == before

    with pytest.raises(ValueError, match=r"no checkpoint of step 5 .* to train it again"):
        table(out, {}, later | {"late": {"init_from": "first@5"}})
    tuned = {"learning_rate": [0.001, 0.02]}
    found = table(out, tuned, later).runs
    assert len(records_in(out)) == 10
    assert found["aggregate_loss"].min() < alone.scores["aggregate_loss"]
    with pytest.raises(ValueError, match="must stand before it"):
        table(out, {"init_from": "cool"}, later)
    with pytest.raises(ValueError, match="starts from step 11 of a run of 10 steps"):
        table(out, {}, {"late": {"init_from": "first@11"}})


@slow
@pytest.mark.filterwarnings("ignore:.*has changed")
def test_a_row_starts_from_a_stored_run_and_anew_if_that_is_replaced(tmp_path):
    source, out = train(tmp_path / "a", steps=2), tmp_path / "table"
    for _ in range(2):
        table(out, {"init_from": source}, {})
        assert len(records_in(out)) == 1
    shutil.rmtree(source)
    train(source, steps=2, learning_rate=0.02)
    table(out, {"init_from": source}, {})
    assert len(records_in(out)) == 2


@slow
def test_a_table_starts_further_runs_from_the_source_that_it_holds_after_its_deletion(tmp_path):
    source = train(tmp_path / "a", steps=4, eval_every=2, keep_every=2)
    rows = {"last": {"init_from": str(source.path)}, "earlier": {"init_from": f"{source.path}@2"}}
    spec = {"settings": {"batch_size": 12, "steps": 2}, "rows": rows}
    options = {"out": tmp_path / "table", "backend": "vmap", "quiet": True}
    runner.table(spec, TASK, seeds=1, **options)
    shutil.rmtree(source)
    runner.table(spec, TASK, seeds=2, **options)
    paths = tmp_path.glob("table/runs/*/*/seed-*.json")
    assert sorted(records.read(path).settings["origin"]["step"] for path in paths) == [2, 2, 4, 4]


def test_a_run_whose_source_has_left_with_its_process_does_not_start_anew():
    config, processes = resolve(configured(task="task", task_object=TASK)), ProcessGroup()
    processes.is_branch = True
    with pytest.raises(ValueError, match="has left before the run began"):
        with_origin(config, config.load(), processes)


def go_on(source, steps):
    runner.train(TASK, Config(resume=source, steps=steps), quiet=True)


@slow
@pytest.mark.parametrize("moment", ["scan", "link", "set_up"])
def test_a_source_may_delete_its_checkpoint_while_a_branch_starts(moment, tmp_path, monkeypatch):
    settings = {"protocol": "all_reduce", "eval_every": 2, "checkpoint_every": 1}
    source = train(tmp_path / "a", steps=4, **settings)
    longer = shutil.copytree(source, tmp_path / "longer")
    go_on(longer, 10)
    owner, name = {"scan": (Checkpoints, "own_notes"), "link": (Checkpoints, "link")}.get(
        moment, (frontend, "set_up")
    )
    original, calls = getattr(owner, name), []

    def after_more_training(*arguments, **options):
        calls.append(None)
        if len(calls) == 1 + (moment == "scan"):  # the source's last checkpoint is its second
            shutil.rmtree(source.path / "checkpoints" / "2")
            shutil.copytree(longer / "checkpoints" / "5", source.path / "checkpoints" / "5")
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, after_more_training)
    branch = train(tmp_path / "b", init_from=source, **settings, **STILL)
    step = {"scan": 2, "link": 10, "set_up": 4}[moment]
    assert (branch.record.settings["origin"]["step"], started_from(branch)["folder"]) == (
        step,
        str(source.path),
    )
    assert_close(model(branch), model(train(tmp_path / "c", steps=step, **settings)), tolerance=1e-7)
    assert not [*branch.path.glob(".*source*")]


@slow
def test_all_runs_of_a_table_start_from_one_step_of_a_run_that_goes_on(tmp_path, monkeypatch):
    def no_links(*paths):
        raise OSError(errno.EXDEV, "another disk")

    source, out = train(tmp_path / "a", steps=4, eval_every=2), tmp_path / "table"
    first, later = {"init_from": source, "steps": 4}, {"clipped": {"init_from": source, "clip": 1e6}}
    longer = shutil.copytree(source, tmp_path / "longer")
    go_on(longer, 12)

    def advance(metrics):
        if longer.exists():
            shutil.rmtree(source)
            longer.rename(source)

    with monkeypatch.context() as patch:
        patch.setattr(checkpoints, "os", types.SimpleNamespace(**vars(os) | {"link": no_links}))
        losses = table(out, first, later, callback=advance).runs["aggregate_loss"]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    before = records_in(out)
    with pytest.warns(UserWarning, match=r"start from step 4 of .*a@12"):
        table(out, first, later, seeds=2)
    assert before.items() < records_in(out).items()
    assert [records.read(path).settings["origin"]["step"] for path in records_in(out)] == [4] * 4


@slow
def test_branching_and_resuming_read_each_kept_checkpoint_once(tmp_path, monkeypatch):
    settings = {"protocol": "all_reduce", "eval_every": 1, "validate_every": 1}
    source, counts = train(tmp_path / "a", steps=40, keep_every=1, **settings), collections.Counter()

    def count(owner, name, weight=lambda *_: 1):
        original = getattr(owner, name)

        def counted(*arguments):
            counts[name] += weight(*arguments)
            return original(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count(Checkpoints, "_folders")
    count(MetricBlocks, "with_earlier")
    count(history, "_beyond", lambda _, others: len(others) / 40)
    train(tmp_path / "b", init_from=source, **settings, **STILL)
    go_on(source, 41)
    assert max(counts.values()) < 30, counts  # passes over all checkpoints, or over all metrics


@pytest.mark.parametrize("position", [Position(0, 20), Position(1, 20), Position(1)])
def test_a_source_with_epochs_of_unknown_length_is_refused(position, tmp_path, monkeypatch):
    """Earlier releases recorded that length only with the metrics of a validation."""
    notes = {"settings": to_stored(resolve(Config(workers=2))), "metrics": []}
    marks = (history.Mark("start", position),)
    part = history.Part(0, checkpoints.WHOLE, "run", marks, position, (0, 1), (0, 1), 1)
    (tmp_path / "source.json").write_text('{"workers": 2}')
    monkeypatch.setattr(history, "on_disk", lambda *_: {part: notes})
    config = resolve(Config(workers=2, init_from=tmp_path))
    with pytest.raises(ValueError, match=r"before its first validation.*resume"):
        ParentCheckpoint(config)
    notes["steps_per_epoch"] = 30
    assert ParentCheckpoint(config).step == 30 * position.epoch + position.offset
