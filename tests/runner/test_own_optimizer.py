"""A task's optimizer and wrapper under the protocols. `test_every_optimizer.py` has them alone."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax import contrib

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer import setup as setups
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.steps import workload
from tests.support.regression import assert_close, configured, set_up, trained

STEPS = 8
TARGETS = np.float32([1, -2, 4, 3])


class Targets:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.full((num_steps, batch_size), TARGETS[worker])


def loss(params, batch):
    return jnp.mean((getattr(params, "fast", params).astype(jnp.float32) - batch.mean()) ** 2)


BASE = Task(
    data=Dataset(Targets(), TARGETS[:1], validation=TARGETS[:1]),
    init=lambda key: jnp.ones(2) / 2,
    loss=loss,
    optimizer=optax.sgd,
    defaults={"learning_rate": 0.125, "steps": STEPS, "eval_every": STEPS},
)
changed = functools.partial(dataclasses.replace, BASE)


@pytest.fixture(autouse=True)
def standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


def master_weights(inner):
    def init(params):
        master = optax.tree.cast(params, jnp.float32)
        return master, inner.init(master)

    def update(grads, state, params):
        updates, inner_state = inner.update(optax.tree.cast(grads, jnp.float32), state[1], state[0])
        master = optax.apply_updates(state[0], updates)
        return optax.tree.sub(master, params), (master, inner_state)

    return optax.GradientTransformation(init, update)


def sam(inner, **keywords):
    return contrib.sam(inner, optax.sgd(0.05), **keywords)


WRAPPED = {
    "schedule_free": changed(wrapper=lambda inner: contrib.schedule_free(inner, 0.125)),
    "lookahead": changed(
        init=lambda key: optax.LookaheadParams.init_synced(jnp.ones(2) / 2),
        wrapper=lambda inner: optax.lookahead(inner, 3, 0.5),
    ),
    "sam": changed(wrapper=functools.partial(sam, opaque_mode=True)),
    "master weights": changed(init=lambda key: jnp.ones(2, jnp.bfloat16) / 2, wrapper=master_weights),
}


def by_the_library(task, setup):
    """Trains as docs/optax.md says."""
    inner = gj.decentralise(
        optax.sgd(0.125), gj.elastic_gossip(0.5), setup.draw, gj.training.rounds_key(0)
    )
    optimizer = task.wrapper(inner)

    def train(target):
        def step(carry, _):
            params, state = carry
            gradient = jax.grad(lambda params: loss(params, target))
            grads, is_sam = gradient(params), isinstance(state, contrib.SAMState)
            extra = {"grad_fn": lambda params, _: gradient(params)} if is_sam else {}
            updates, state = optimizer.update(getattr(grads, "fast", grads), state, params, **extra)
            return (optax.apply_updates(params, updates), state), None

        params, state = jax.lax.scan(
            step, (task.init(None), optimizer.init(task.init(None))), length=STEPS
        )[0]
        is_free = isinstance(state, contrib.ScheduleFreeState)
        return contrib.schedule_free_eval_params(state, params) if is_free else params

    return jax.jit(jax.vmap(train, axis_name="workers"))(TARGETS)


@pytest.mark.slow
@pytest.mark.parametrize("name", WRAPPED)
@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_a_wrapper_goes_around_the_protocol_as_in_the_library(name, backend, monkeypatch):
    if backend == "pmap":  # the gradient is then a program of its own
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", -1)
    setup = set_up(WRAPPED[name], p=0.5, backend=backend)
    progress = trained(setup).progress
    assert_close(*optax.tree.cast((progress.state.params, by_the_library(WRAPPED[name], setup)), float))
    rounds = gj.training.draw_rounds(setup.draw, setup.key, 1, STEPS)
    plain = gj.traffic.point_to_point(rounds, np.zeros(2, np.float32))  # in each case
    np.testing.assert_array_equal(progress.traffic.bytes_sent, plain.bytes_sent)


@pytest.mark.slow
def test_the_eval_params_are_scored_and_exported_and_the_trained_ones_resumed(tmp_path):
    doubled = changed(
        optimizer=lambda rate: optax.sgd(rate, 0.5),
        eval_params=lambda params, state: 2 * params + 0 * state[0].trace,
    )
    settings = configured(
        protocol="diloco", period=2, outer_momentum=0.1, clip=9.0, eval_every=4
    ).replace(epochs=20)
    plain = dataclasses.replace(doubled, eval_params=None)
    right = (
        2
        * runner.load_model(runner.train(plain, settings.replace(out=tmp_path / "plain"), quiet=True))[
            "params"
        ]
    )
    runner.train(doubled, settings.replace(steps=4, out=tmp_path / "run"), quiet=True)
    run = runner.train(doubled, Config(resume=tmp_path / "run", steps=STEPS), quiet=True)
    assert_close(runner.load_model(run)["params"], right)
    assert run.scores["aggregate_loss"] == pytest.approx(float(loss(right, TARGETS[:1])), rel=1e-5)


@pytest.mark.parametrize(
    ("task", "settings", "message"),
    [
        (changed(optimizer=contrib.schedule_free_sgd), {}, r"second copy.*wrapper=optax"),
        (changed(optimizer=contrib.madgrad), {}, "undoes each exchange. Use all_reduce"),
        (changed(wrapper=WRAPPED["lookahead"].wrapper), {}, "return optax.LookaheadParams"),
        (changed(wrapper=contrib.mechanize), {}, "undoes each exchange"),
        (changed(wrapper=lambda inner: optax.apply_if_finite(inner, 1)), {}, "deadlocks"),
        (
            changed(wrapper=lambda inner: optax.chain(inner, optax.scale(-1.0))),
            {},
            "into the task's opt",
        ),
        (changed(wrapper=sam), {"protocol": "local_sgd", "period": 3}, "opaque_mode=True"),
        (WRAPPED["schedule_free"], {"overlap": 1}, "--overlap exchanges the parameters outside"),
        (WRAPPED["sam"], {"asynchronous": True}, "--asynchronous exchanges the parameters outside"),
    ],
)
@pytest.mark.slow_but_one
def test_what_a_protocol_would_spoil_is_refused_in_the_terms_of_a_task(task, settings, message):
    with pytest.raises(ValueError, match=message) as raised:
        set_up(task, **settings)
    assert "decentralise" not in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "num_programs"),
    [
        (lambda rate: optax.sgd(rate / 2 * 2), 1),
        (lambda rate: optax.sgd(optax.constant_schedule(float(rate))), 2),
    ],
)
def test_rates_share_a_program_unless_the_optimizer_needs_a_number(optimizer, num_programs):
    config = configured(task="task", task_object=changed(optimizer=optimizer), steps=1)
    programs, used = Programs(dataset := resolve(config).load()), set()
    for rate in (0.25, 0.5):
        setup = setups.set_up(resolve(config.replace(learning_rate=rate, p=0.0)), dataset, programs)
        assert_close(trained(setup).progress.state.params[:, 0], 0.5 - rate * (0.5 - TARGETS))
        used.add(setup.engine.program)
    assert len(used) == num_programs


SLOPE = changed(loss=lambda params, batch: params.sum())
WARM_UP = [min(step / 4, 1) for step in range(1, STEPS + 1)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "settings", "rates"),
    [
        (optax.inject_hyperparams(optax.sgd), {}, WARM_UP),
        (lambda rate: optax.scale(-rate), {}, WARM_UP),
        (lambda rate: optax.MultiSteps(optax.sgd(rate), 4), {}, WARM_UP[3::4]),
        (optax.inject_hyperparams(optax.sgd), {"pace": (2, 1, 1, 1)}, WARM_UP[1::2]),
        (optax.inject_hyperparams(optax.sgd), {"plain_task": False}, WARM_UP[:1] * STEPS),
    ],
    ids=["schedule", "only a number", "a slower count", "skipped steps", "stored run"],
)
def test_a_schedule_reaches_the_optimizer(optimizer, settings, rates):
    task = dataclasses.replace(SLOPE, optimizer=optimizer)
    setup = set_up(task, p=0.0, learning_rate=1.0, warmup=4, **settings)
    assert_close(trained(setup).progress.state.params[0, 0], 0.5 - sum(rates))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "all_reduces"),
    [
        (optax.MultiSteps(optax.sgd(0.1), 4), 2),
        (optax.MultiSteps(optax.sgd(0.1), lambda step: step + 1), 3),
        (optax.chain(optax.clip(1.0), optax.MultiSteps(optax.sgd(0.1), 4)), STEPS),
        (sam(optax.sgd(0.1), opaque_mode=True, sync_period=3), 3 * STEPS),
    ],
)
def test_bytes_are_counted_for_each_all_reduce(optimizer, all_reduces):
    setup = set_up(changed(optimizer=optimizer), protocol="all_reduce", workers=2, eval_every=3)
    assert trained(setup).metrics.bytes_sent_per_worker == all_reduces * 8


def test_an_own_optimizer_is_said_to_ignore_stacked_layers():
    assert "apply only to a named one" in set_up(changed(stacked=lambda params: True)).warnings[0]


def scaled(learning_rate, scale=1.0):
    return optax.sgd(scale * learning_rate)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("plain_task", "scale"), [(True, 2), (False, 1)], ids=["new", "stored"])
def test_optimizer_args_reach_a_tasks_optimizer_unless_its_run_began_without(plain_task, scale):
    settings = {"optimizer_args": {"scale": 2}, "plain_task": plain_task, "steps": 1}
    setup = set_up(changed(optimizer=scaled), protocol="no_communication", **settings)
    assert ("optimizer_args" not in setup.config.unused) == plain_task
    assert_close(trained(setup).progress.state.params[:, 0], 0.5 - scale * 0.125 * (0.5 - TARGETS))


@pytest.mark.parametrize(("optimizer", "takes"), [(scaled, "scale"), (optax.sgd(0.1), "none")])
def test_optimizer_args_that_a_tasks_optimizer_lacks_are_refused(optimizer, takes):
    with pytest.raises(ValueError, match=f"--optimizer-args .* optimizer takes {takes}; got decay=1"):
        set_up(changed(optimizer=optimizer, defaults={"steps": 1}), optimizer_args={"decay": 1})
