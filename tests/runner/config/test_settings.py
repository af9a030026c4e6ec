"""Each setting declares whether it affects the result, the compiled program or the placement."""

import dataclasses
import os
import pickle
import subprocess
import sys
import typing
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import (
    DEFAULTS,
    Config,
    TrainingConfig,
    names_of,
    names_that_may_change,
    resolve,
    typed,
)
from gossip_jax.runner.config.config import SECTIONS
from gossip_jax.runner.config.validation import require_effect
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.schedules import traffic
from gossip_jax.spec import Spec, communication_period, moving_rate
from tests.support.cases import drawn, pairs, run, values


@pytest.fixture(scope="module")
def programs():
    return Programs(datasets.load("digits"))


def test_every_setting_affects_either_the_result_or_the_placement():
    declared = list(DEFAULTS)
    assert sorted(names_of("result") + names_of("place")) == sorted(declared)


def test_on_nan_is_a_result_setting():
    isolated = Config(on_nan="isolate").settings()
    assert isolated["on_nan"] == "isolate"
    old = {name: value for name, value in isolated.items() if name != "on_nan"}
    assert upgrade(old)["on_nan"] == "stop"  # the default for older records


def test_a_resumed_run_may_change_only_the_listed_result_settings():
    """A text file may have moved, since its checksum identifies it."""
    may_change = set(names_of("result")) & set(names_that_may_change())
    assert may_change == {
        "accumulate",
        "epochs",
        "steps",
        "total_examples",
        "on_nan",
        "text_file",
        "text_encoding",
        "text_field",
    }


def test_a_protocol_with_a_static_period_is_compiled_for_each_period(programs, monkeypatch):
    seen = []

    def patient(alpha: Any, period: int) -> optax.GradientTransformationExtraArgs:
        seen.append((alpha, period))
        return gj.elastic_gossip(alpha)

    spec = Spec(
        factory=patient,
        label="Patient Gossip",
        summary="nothing yet",
        rounds="peers",
        traffic=lambda rounds, params, period: traffic.point_to_point(rounds, params),
        options=(moving_rate(0.5), dataclasses.replace(communication_period(), is_traced=False)),
    )
    monkeypatch.setitem(SPECS, "patient", spec)
    config = resolve(Config(protocol="patient", backend="vmap"))
    often, seldom = (programs(dataclasses.replace(config, period=period), 9) for period in (1, 8))
    assert often is not seldom
    assert programs(dataclasses.replace(config, period=8, alpha=0.1), 9) is seldom  # α is traced
    seldom.step.parts({"learning_rate": jnp.float32(0.1), "alpha": jnp.float32(0.25)})
    assert seen == [(0.25, 8)]


def test_the_compiled_config_holds_only_settings_that_affect_the_program(programs):
    def compiled(**settings):
        return resolve(Config(backend="vmap", **settings)).compiled()

    assert compiled(p=0.5, seed=3, alpha=0.1, period=8, momentum=0.5) == compiled()
    diloco = {"protocol": "diloco", "optimizer": "adamw", "outer_momentum": 0.9, "clip": 1, "warmup": 5}
    diloco["optimizer_args"] = {"weight_decay": 0.1, "b2": 0.95}
    numbers = {"period": 8, "outer_learning_rate": 0.3, "outer_momentum": 0.5, "clip": 2, "warmup": 9}
    numbers["optimizer_args"] = {"weight_decay": 0, "b2": 0.95}
    assert compiled(**diloco | numbers) == compiled(**diloco)
    for other in ({"outer_momentum": 0}, {"clip": 0}, {"warmup": 0}, {"optimizer_args": {"b2": 0.9}}):
        assert compiled(**diloco | other) != compiled(**diloco)


def test_protocols_that_need_all_workers_refuse_dropout_and_nan_recovery():
    for name, spec in SPECS.items():
        for config in (Config(drop_rate=0.5), Config(on_nan="isolate"), Config(on_nan="restart")):
            config = dataclasses.replace(config, protocol=name)
            if not spec.tolerates_dropout:
                with pytest.raises(ValueError, match=name):
                    resolve(config)
            else:
                resolve(config)


@pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS)
def test_every_option_of_a_protocol_is_a_setting_of_the_same_type_and_default(spec):
    config = resolve(Config(protocol=spec.name))
    for option in spec.options:
        assert option.name in names_of("protocol")
        if (
            option.name != "gain"
        ):  # which is derived; see tests/runner/trainer/options/test_corrections.py
            assert config.protocol_options[option.name] == option.default_for(config.training.workers)
        for value in typing.get_args(option.kind) or [option.kind(1)]:
            assert typed(option.name, value) == value


def test_no_two_groups_have_a_setting_of_one_name():
    """A protocol's option becomes a setting by itself, and could hide another."""
    names = [name for section in SECTIONS.values() for name in vars(section())]
    assert len(names) == len({*names})


def test_settings_can_be_sent_to_another_process():
    config = resolve(Config(protocol="diloco", period=7))
    assert pickle.loads(pickle.dumps(config)) == config


def test_settings_are_given_flat_or_in_groups():
    grouped = Config(training=TrainingConfig(workers=2, epochs=3), halve_after=[1], out="run")
    assert grouped == Config(workers=2, epochs=3, halve_after=(1,), out=Path("run"))
    with pytest.raises(TypeError, match="no setting 'epoch'; did you mean 'epochs'"):
        Config(epoch=3)


@pytest.mark.parametrize(
    ("given", "unused"),
    [
        ({"protocol": "all_reduce", "p": 0.5, "period": 8}, ["p", "period"]),
        ({"protocol": "dpsgd", "p": 0.5, "alpha": 0.3}, ["alpha", "p"]),
        ({"protocol": "dpsgd", "routes": "at_random", "p": 0.5}, []),
        ({"protocol": "local_sgd", "period": 8}, []),
        ({"protocol": "local_sgd", "routes": "pairs"}, ["routes"]),
        ({"routes": "pairs"}, []),
        ({"protocol": "dpsgd", "routes": "pairs"}, ["routes"]),
        ({"routes": "in_turn"}, ["routes"]),
        ({"protocol": "elastic_gossip", "p": 0.5, "alpha": 0.3, "period": 2}, []),
        ({"protocol": "all_reduce", "peers": "pairing"}, ["peers"]),
        ({"optimizer": "adamw", "momentum": 0.5, "width": 8}, ["momentum"]),
        ({"dataset": "text", "width": 8, "augment": True, "layers": 3}, ["augment", "width"]),
        ({"layers": 3, "text_bytes": 100, "train_examples": 64}, ["layers", "text_bytes"]),
        ({"model": "resnet20", "dataset": "cifar10", "width": 8}, ["width"]),
        ({"protocol": "choco", "bits": 2, "fraction": 0.2}, ["bits"]),
        ({"protocol": "choco", "compressor": "quantise", "bits": 2, "fraction": 0.2}, ["fraction"]),
    ],
)
def test_unused_settings_are_detected(given, unused):
    config = Config(**given)
    assert resolve(config).without_effect(config) == unused


@pytest.mark.parametrize(
    ("name", "given", "direct"),
    [
        (
            "noloco",
            {"period": 1, "pair_momentum": 0.3, "pair_learning_rate": 0.6},
            lambda: gj.noloco(1, 0.3, 0.6, pull=0.6),
        ),
        (
            "diloco",
            {"period": 1, "outer_learning_rate": 0.6, "outer_momentum": 0.3},
            lambda: gj.diloco(optax.sgd(0.6, momentum=0.3, nesterov=True), 1),
        ),
        (
            "sparse_loco",
            {"compressor": "identity", "fraction": 0.1, "bits": 4, "period": 1}
            | {"error_decay": 0.3, "sparse_learning_rate": 0.6},
            lambda: gj.sparse_loco(gj.compression.identity(), 1, 0.3, 0.6),
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.slow
def test_an_option_reaches_its_factory_argument(name, given, direct, rng):
    make: Any = SPECS[name].make
    (start, gradients), rounds = values(rng, 4), drawn(pairs(1)(4))
    found, wanted = (run(one, rounds, start, gradients)[0] for one in (make(**given), direct()))
    np.testing.assert_array_equal(found, wanted)


RING = gj.graphs.ring(4)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("given", "draw"),
    [
        ({}, gj.schedules.static(RING, 3)),
        ({"routes": "in_turn"}, gj.schedules.round_robin(RING, 3)),
        ({"routes": "at_random"}, gj.schedules.random_turn(RING, 0.5, 3)),
        ({"peers": "pairing"}, gj.pairing(4, 0.5, 3)),
        ({"peers": "uniform", "workers": 10}, gj.uniform_peers(10, 0.5, 3)),
        (
            {"peers": "uniform", "workers": 10, "routes": "pairs"},
            gj.uniform_peers(10, 0.5, 3, routes="pairs"),
        ),
    ],
    ids=str,
)
def test_the_rounds_of_a_run_follow_its_settings(given, draw):
    config = resolve(Config(protocol="dpsgd", p=0.5, period=3, batch_size=120, **given))
    assert config.draw.graph == draw.graph
    jax.tree.map(np.testing.assert_array_equal, drawn(config.draw, 30), drawn(draw, 30))


BEFORE_DEVICES = """
import jax
from experiments import tables
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.optimizers import OPTIMIZERS
tables.load_all()
for name in OPTIMIZERS:
    resolve(Config(optimizer=name))
jax.config.update("jax_num_cpu_devices", 3)
assert len(jax.devices("cpu")) == 3
"""


@pytest.mark.slow
def test_settings_are_checked_before_jax_initialises_its_devices():
    """Afterwards, neither the device count nor multi-process training could be configured."""
    of_tests = {"XLA_FLAGS", "JAX_NUM_CPU_DEVICES"}
    here = {name: value for name, value in os.environ.items() if name not in of_tests}
    command = [sys.executable, "-c", BEFORE_DEVICES]
    subprocess.run(command, cwd=Path(__file__).parents[3], env=here, check=True, timeout=300)


def test_wire_bits_are_refused_with_a_protocol_that_would_ignore_them():
    require_effect(resolve(Config(protocol="elastic_gossip", wire_bits=4)))
    with pytest.raises(ValueError, match="--wire-bits must be left out with diloco"):
        require_effect(resolve(Config(protocol="diloco", wire_bits=4)))


def test_changed_settings_must_be_resolved_again():
    changed = resolve(Config(steps=100, eval_every=10)).replace(steps=200)
    assert type(changed) is Config
    assert resolve(changed)["epochs"] == 20


@pytest.mark.parametrize(
    ("given", "every"),
    [
        ({"steps": 40}, 5),
        ({"steps": 200}, 1),
        ({"steps": 40, "validate_every": 1}, 1),
        ({"steps": 40, "eval_every": 4}, 1),
    ],
)
def test_a_short_run_is_not_validated_every_few_steps_unless_that_is_asked_for(given, every):
    config = resolve(Config(**given))
    assert config["validate_every"] == every
    assert resolve(config) == config
