"""Workers can train with any optax optimizer; other names are refused with the valid choices."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax.runner.config import Config, optimizers, resolve, typed
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.update.optimizer import make_optimizer
from gossip_jax.schedules.rounds import silent_round
from tests.support.table_text import parse_table
from tests.support.trainer import set_up

PARAMS = {"weight": jnp.arange(1.0, 5.0).reshape(2, 2)}
GRADS = {"weight": jnp.full((2, 2), 3.0)}


@pytest.fixture(autouse=True)
def promotion():
    """optax's Adam mixes float and int32."""
    with jax.numpy_dtype_promotion("standard"):
        yield


def moves(optimizer: Any, updates: int = 3) -> np.ndarray:
    """The result of some optimizer steps with a constant gradient."""
    params: Any
    params, state = PARAMS, optimizer.init(PARAMS)
    for _ in range(updates):
        change, state = optimizer.update(GRADS, state, params)
        params = optax.apply_updates(params, change)
    return np.asarray(params["weight"])


def local(**settings: Any) -> Any:
    """The optimizer built from settings, with a protocol that does not communicate."""
    config = resolve(Config(protocol="no_communication", workers=1, **settings))
    return make_optimizer(config.compiled(), config.traced, updates_per_epoch=10)


def alone(optimizer: Any, round: Any = None) -> np.ndarray:
    """Like `moves`, on a worker axis of size one."""
    return np.asarray(
        jax.vmap(lambda _: moves_in_axis(optimizer, round), axis_name="workers")(jnp.zeros(1))[0]
    )


def moves_in_axis(optimizer: Any, round: Any) -> jax.Array:
    change, _ = optimizer.update(GRADS, optimizer.init(PARAMS), PARAMS, round=round)
    return change["weight"]


@pytest.mark.slow
def test_a_protocols_own_randomness_depends_on_the_seed():
    choice = {"protocol": "choco", "compressor": "random_k", "fraction": 0.5, "gamma": 0.5}
    config = resolve(Config(**choice, workers=2))

    @jax.jit
    def first_update(seed: jax.Array) -> jax.Array:
        key = gj.keys.run_key(seed)
        made = make_optimizer(config.compiled(), config.traced, updates_per_epoch=10, key=key)

        def of_worker(theta: jax.Array) -> Any:
            return made.update(theta, made.init(theta), theta, round=config.draw(key, 1))[0]

        return jax.vmap(of_worker, axis_name="workers")(jnp.arange(16.0).reshape(2, 8))

    assert (first_update(jnp.uint32(0)) != first_update(jnp.uint32(1))).any()


@pytest.mark.slow
def test_slow_momentum_follows_a_decaying_learning_rate():
    settings = Config(protocol="slowmo", workers=1, period=2, learning_rate=0.1, tenth_after=(1,))
    made = make_optimizer(resolve(settings).compiled(), resolve(settings).traced, updates_per_epoch=4)
    rate = optax.piecewise_constant_schedule(0.1, {4: 0.1})
    momentum = resolve(settings).optimization.momentum
    expected = gj.decentralise(
        optax.sgd(rate, momentum, nesterov=True), gj.slowmo(2, learning_rate=rate)
    )

    def after_updates(optimizer: Any) -> Any:
        params: Any
        params, state = PARAMS, optimizer.init(PARAMS)
        for step in range(1, 9):
            round = silent_round(1, step)
            change, state = optimizer.update(GRADS, state, params, round=round)
            params = optax.apply_updates(params, change)
        return params["weight"]

    found, want = (
        jax.vmap(lambda _, one=one: after_updates(one), axis_name="workers")(jnp.zeros(1))
        for one in (made, expected)
    )
    np.testing.assert_allclose(found, want, rtol=1e-6)


@pytest.mark.parametrize("name", optimizers.OPTIMIZERS)
def test_every_listed_name_builds_an_optimizer(name):
    optimizers.check(name, ())


def test_the_default_optimizer_is_sgd_with_nesterov_momentum():
    expected = optax.sgd(0.001, momentum=0.99, nesterov=True)
    np.testing.assert_array_equal(
        moves(optimizers.make("sgd", (), 0.001, momentum=0.99)), moves(expected)
    )
    assert resolve(Config()).optimization.optimizer == "sgd"


def test_arguments_reach_optax():
    made = optimizers.make("adamw", ("weight_decay=0.5", "b2=0.9"), 0.1, momentum=0.99)
    np.testing.assert_array_equal(moves(made), moves(optax.adamw(0.1, weight_decay=0.5, b2=0.9)))
    plain = optimizers.make("sgd", ("nesterov=false",), 0.1, momentum=0.9)
    np.testing.assert_array_equal(moves(plain), moves(optax.sgd(0.1, momentum=0.9)))
    optimizers.check("adam", ("mu_dtype=bfloat16",))


def test_sgd_adds_weight_decay_to_the_gradient_before_momentum():
    made = optimizers.make("sgd", ("weight_decay=0.5",), 0.1, momentum=0.9)
    sgd = optax.sgd(0.1, momentum=0.9, nesterov=True)
    np.testing.assert_array_equal(moves(made), moves(optax.chain(optax.add_decayed_weights(0.5), sgd)))


@pytest.mark.slow
def test_the_settings_determine_the_optimizer_of_a_run():
    made = local(optimizer="sgd", momentum=0.0, learning_rate=0.5, clip=1.5)
    # The gradient's norm is 6, so it is clipped to a quarter.
    np.testing.assert_allclose(alone(made), np.full((2, 2), -0.5 * 3 / 4), rtol=1e-6)


@pytest.mark.parametrize("name", sorted({*optimizers.OPTIMIZERS} - {"rprop"}))
@pytest.mark.filterwarnings("ignore")  # raised by optax
@pytest.mark.slow
def test_every_optimizer_accepts_a_learning_rate_schedule(name):
    made = local(optimizer=name, halve_after=(1,))
    before, after = (alone(made, gj.Round([-1], step=step)) for step in (10, 11))
    np.testing.assert_allclose(after, before / 2, rtol=1e-3)


def test_a_state_initialised_from_the_learning_rate_uses_that_of_the_run():
    settings: dict[str, Any] = {"dataset": "quadratic", "protocol": "no_communication"}
    programs = Programs(resolve(Config(**settings)).load())
    for rate in (0.5, 0.25):
        config = Config(**settings, optimizer="rprop", learning_rate=rate, backend="vmap")
        state = initial_progress(set_up(config, programs._dataset, programs)).state
        assert rate in {float(leaf.max()) for leaf in jax.tree.leaves(state.opt_state)}


@pytest.mark.slow
def test_the_learning_rate_warms_up_and_decays_to_a_tenth():
    rate: Any = optimizers.schedule(2.0, warmup=4, decay=optimizers.Decay("cosine", 14))
    found = [float(rate(jnp.int32(update))) for update in (0, 3, 4, 9, 14, 20)]
    np.testing.assert_allclose(found, [0.5, 2, 2, 1.1, 0.2, 0.2], rtol=1e-6)
    rising: Any = optimizers.schedule(optax.piecewise_constant_schedule(2.0, {8: 0.5}), 4, None)
    np.testing.assert_allclose([float(rising(update)) for update in (0, 7, 9)], [0.5, 2, 1])
    assert optimizers.schedule(2.0, 0, None) == 2.0


@pytest.mark.slow
def test_the_program_depends_on_the_run_length_only_with_a_decay_schedule():
    falls, stays = (resolve(Config(schedule=kind, epochs=3)) for kind in ("cosine", "constant"))
    assert falls.compiled().training.epochs == 3
    assert stays.compiled() == dataclasses.replace(stays, epochs=9).compiled()
    made = local(schedule="cosine", epochs=3)  # of ten steps each
    begun, half_way = (alone(made, gj.Round([-1], step=step)) for step in (1, 16))
    np.testing.assert_allclose(half_way, 0.55 * begun, rtol=1e-6)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"optimizer": "adamx"}, r"--optimizer must be one of adabelief, .*, yogi; got adamx"),
        ({"optimizer": "lbfgs"}, "--optimizer must be one of"),
        (
            {"optimizer": "adamw", "optimizer_args": ("decay=1",)},
            "the names of adamw are b1, b2, .*weight_decay.*; got decay=1",
        ),
        ({"optimizer": "adamw", "optimizer_args": ("b1",)}, "must be NAME=VALUE"),
        ({"optimizer_args": ("momentum=0.5",)}, "momentum is set by --momentum"),
        ({"optimizer": "lion", "optimizer_args": ("learning_rate=1",)}, "is set by --learning-rate"),
        (
            {"optimizer": "adamw", "optimizer_args": ("weight_decay=much",)},
            "--optimizer-args weight_decay=much: adamw rejects them",
        ),
        ({"optimizer_args": ("nesterov=no",)}, "nesterov must be true or false; got no"),
        ({"clip": -1.0}, "--clip must be 0 or more, and finite; got -1.0"),
        ({"warmup": -1}, "--warmup must be 0 or more whole steps, .*; got -1"),
        (
            {"schedule": "cosine", "halve_after": (3, 5)},
            "needs --schedule constant, and it is cosine; got 3 5",
        ),
        ({"optimizer": "rprop", "halve_after": (3,)}, "rprop ignores a learning rate that changes"),
        ({"optimizer": "rprop", "dataset": "text"}, "give --schedule constant --warmup 0"),
    ],
)
def test_invalid_optimizer_settings_are_refused(settings, said):
    with pytest.raises(ValueError, match=said):
        resolve(Config(**settings))


@pytest.mark.slow
def test_a_resumed_run_keeps_its_optimizer_and_cannot_extend_a_decay_schedule(shallow_mlp, train_cli):
    options = "--width 8 --epochs 2 --backend vmap --optimizer adamw --optimizer-args weight_decay=0.1 "
    options += "b2=0.95 --schedule cosine --warmup 3 --clip 1 --out run"
    code, _, said = train_cli(*options.split())
    assert code == 0, said
    settings = json.loads(Path("run/result.json").read_text())["settings"]
    kept = {"optimizer": "adamw", "optimizer_args": ["weight_decay=0.1", "b2=0.95"], "clip": 1.0}
    assert kept.items() <= settings.items()
    code, _, said = train_cli("--resume", "run", "--epochs", "3")
    assert code == 2
    assert "--epochs is 3, but 2 in the run in run: with --schedule cosine it cannot be changed" in said


def test_records_without_an_optimizer_default_to_sgd():
    now = resolve(Config()).settings()
    names = ("optimizer", "optimizer_args", "schedule", "warmup", "clip")
    assert upgrade({key: value for key, value in now.items() if key not in names}) == now


def test_a_table_gives_optimizer_arguments_as_a_list_of_strings():
    head = 'title = "T"\ngroup = "g"\n[rows]\n'
    table = parse_table("t", head + 'A = { optimizer = "adamw", optimizer_args = ["b1=0.8"] }')
    assert table.rows[0].config.optimization.optimizer_args == ("b1=0.8",)
    with pytest.raises(ValueError, match="must be a list of strings; got 3"):
        typed("optimizer_args", 3)
    with pytest.raises(ValueError, match="must be a list of whole numbers"):
        typed("halve_after", ["3"])
