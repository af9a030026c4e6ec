"""A run with few synchronisations has no outer momentum by default, and keeps what it began with."""

import json
import math

import pytest

from gossip_jax import runner
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, resolve, to_stored
from gossip_jax.runner.storage.migrations.settings import kept_defaults, upgrade
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.trainer.setup import with_derived
from tests.support.regression import TASK, configured, set_up

OUTER = ("outer_momentum", "outer_learning_rate")


@pytest.mark.parametrize(
    ("protocol", "prefix", "periods", "usual"),
    [
        ("diloco", "outer", 20, (0.9, 0.7)),
        ("streaming_diloco", "outer", 20, (0.9, 0.7)),
        ("slowmo", "slow", 10, (0.5, 1.0)),
        ("noloco", "pair", 10, (0.5, 0.7)),
    ],
)
def test_only_a_long_run_has_an_outer_momentum(protocol, prefix, periods, usual):
    def derived(steps, **given):
        config = resolve(Config(protocol=protocol, period=4, **given))
        config = with_derived(config, steps, ProcessGroup())
        return config[f"{prefix}_momentum"], config[f"{prefix}_learning_rate"]

    assert derived(4 * periods) == usual
    assert derived(4 * periods - 1) == (0, 1)
    assert derived(4, **{f"{prefix}_momentum": usual[0]}) == usual
    assert derived(4, **{f"{prefix}_learning_rate": 0.25}) == (0, 0.25)


@pytest.mark.parametrize("value", [-1.0, math.inf, math.nan])
@pytest.mark.parametrize(
    ("protocol", "name"),
    [
        (protocol, option.name)
        for protocol, spec in SPECS.items()
        for option in spec.options
        if option.kind is float and option.name != "fraction"  # it belongs to a compressor
    ],
)
def test_every_number_of_every_protocol_has_a_range(protocol, name, value):
    with pytest.raises(ValueError, match=rf"must be .*; got {value}"):
        set_up(protocol=protocol, **{name: value})


@pytest.mark.parametrize("compressor", [None, "tests.support.own_methods:largest"])
@pytest.mark.parametrize("protocol", ["diloco", "streaming_diloco"])
def test_an_outer_momentum_is_below_one(protocol, compressor):
    with pytest.raises(ValueError, match=r"outer_momentum must be a number in \[0, 1\); got 1"):
        set_up(protocol=protocol, compressor=compressor, outer_momentum=1.0)


@pytest.mark.parametrize(("epochs", "momentum"), [(4, 0.0), (5, 0.9)])
def test_the_data_gives_the_length_of_a_run_of_epochs(epochs, momentum):
    assert set_up(protocol="diloco", period=3, epochs=epochs).config["outer_momentum"] == momentum


def test_a_process_that_joins_an_extended_run_takes_its_values():
    class Joining(ProcessGroup):
        def barrier(self, name, value=None):
            return [value, dict(zip(OUTER, (0.0, 1.0), strict=True))]

    config = with_derived(resolve(Config(protocol="diloco")), 10**6, Joining())
    assert (*config.select(OUTER).values(),) == (0, 1)


def test_a_short_run_of_an_earlier_release_keeps_its_momentum():
    config = resolve(Config(protocol="diloco", steps=300))
    stored = to_stored(config) | dict(zip(OUTER, (0.9, 0.7), strict=True))
    del stored["derived_defaults"]
    assert kept_defaults(config, upgrade(stored)) == {"outer_momentum": 0.9, "outer_learning_rate": 0.7}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["resume", "if_exists"])
def test_an_extended_run_keeps_its_outer_optimizer(how, tmp_path):
    config = configured(protocol="diloco", period=2, out=tmp_path / "run")
    runner.train(TASK, config, quiet=True)
    again = Config(resume=config["out"]) if how == "resume" else config.replace(if_exists="resume")
    found = runner.train(TASK, again.replace(epochs=4), quiet=True)
    stored = json.loads((config["out"] / "config.json").read_text())
    assert [stored[name] for name in OUTER] == [0, 1]
    whole = config.replace(epochs=4, outer_momentum=0, outer_learning_rate=1, out=tmp_path / "whole")
    assert found.scores == runner.train(TASK, whole, quiet=True).scores


@pytest.mark.slow
def test_the_choices_of_a_table_need_equal_defaults_and_are_found_again(tmp_path):
    table = {
        "settings": {"epochs": 2, "batch_size": 8},
        "rows": {"DiLoCo": {"protocol": "diloco", "period": [1, 6]}},
    }

    def records():
        runner.table(table, task=TASK, seeds=1, out=tmp_path, backend="vmap", quiet=True)
        return {path: path.read_text() for path in tmp_path.glob("runs/*/*/seed-*.json")}

    with pytest.raises(ValueError, match=r"0\.9 in DiLoCo with period 1 and 0\.0 in .* period 6"):
        records()
    table["rows"]["DiLoCo"]["period"] = [3, 6]
    first = records()
    settings = [json.loads(text)["settings"] for text in first.values()]
    assert {(one["period"], one["outer_momentum"]) for one in settings} == {(3, 0.0), (6, 0.0)}
    assert records() == first
