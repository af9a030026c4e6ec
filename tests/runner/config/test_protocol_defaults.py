"""A protocol's own defaults train well, and leave the choices of a task or a user alone."""

import json

import pytest

from gossip_jax import runner
from gossip_jax.cli import demo
from gossip_jax.protocols import SPECS
from gossip_jax.runner import Config
from gossip_jax.runner.config import resolve
from gossip_jax.runner.tasks.user.adapter import TaskInfo

QG = "quasi_global_momentum"
_INFO = TaskInfo((runner.Metric(name="loss"),), (("learning_rate", 0.05), ("momentum", 0.5)))
TASK = {"task": "own.py:task", "task_info": _INFO}


@pytest.mark.parametrize(
    ("given", "momentum", "rate"),
    [
        ({"protocol": "elastic_gossip"}, 0.99, 0.001),
        ({"protocol": "diloco"}, 0.9, 0.005),
        ({"protocol": "diloco", "momentum": 0.99}, 0.99, 0.001),
        ({"protocol": "diloco", "learning_rate": 0.1}, 0.9, 0.1),
        ({"protocol": "diloco", "optimizer": "adamw"}, 0.99, 0.001),
        ({"protocol": "diloco", "dataset": "text"}, 0.99, 0.003),
        ({"protocol": "diloco", **TASK}, 0.5, 0.05),
        ({"protocol": QG}, 0.0, 0.03),
        ({"protocol": QG, "dataset": "text"}, 0.0, 0.003),
        ({"protocol": QG, **TASK}, 0.0, 0.05),
    ],
)
def test_a_protocols_momentum_and_rate_are_a_pair_for_sgd(given, momentum, rate):
    config = resolve(Config(**given))
    assert (config["momentum"], config["learning_rate"]) == (momentum, rate)


def test_adam_adds_no_second_momentum_unless_it_is_given():
    config = Config(protocol=QG, dataset="text")
    assert resolve(resolve(config))["optimizer_args"] == ("b1=0.0",)
    assert resolve(config.replace(optimizer_args=("b1=0.5",)))["optimizer_args"] == ("b1=0.5",)


@pytest.mark.parametrize("given", [{"peers": "pairing"}, {"routes": "at_random"}])
def test_a_protocol_that_needs_every_step_communicates_at_every_step(given):
    assert resolve(Config(protocol="gradient_tracking", **given))["p"] == 1


@pytest.mark.slow
@pytest.mark.usefixtures("optimised")
@pytest.mark.parametrize("protocol", [name for name, spec in SPECS.items() if spec.defaults])
def test_a_narrow_model_learns_digits_with_the_defaults(protocol, tmp_path):
    config = Config(protocol=protocol, width=64, batch_size=32, epochs=60, validate_every=60)
    scores = runner.train(None, config.replace(backend="vmap", out=tmp_path / "run"), quiet=True).scores
    assert scores["aggregate_accuracy"] > 0.85  # rounding alone moves SlowMo from 0.878 to 0.892


@pytest.mark.slow
def test_the_demo_lets_a_protocol_that_needs_every_step_have_it(tmp_path):
    demo.main(["--protocols", QG, "--epochs", "1", "--out", str(tmp_path / "demo")])
    assert json.loads((tmp_path / "demo" / QG / "config.json").read_text())["p"] == 1
