"""What the factory of a user's protocol, compressor or graph gets, and what it may then do."""

import ast
import dataclasses
import functools
import json
import sys
from pathlib import Path

import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import cli, runner
from gossip_jax.runner import Config
from gossip_jax.runner.config import outer, resolve, to_stored
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.runs import edited
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.planned_run import PlannedRun
from gossip_jax.runner.tasks.user.loading import CodeFiles, syntax
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.trainer.update.optimizer import make_parts
from gossip_jax.spec import Spec
from tests.support import own_methods
from tests.support.table_text import parse_table

SMALL = Config(
    dataset="quadratic", shards="by_label", steps=8, eval_every=8, backend="vmap", cache=False
)
NEW_FIELDS = ("can_sample", "options", "arguments", "needs_learning_rate")
HERE = __name__


@pytest.fixture(autouse=True)
def in_a_users_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


def server_sgd(rate=1.0, period=2, momentum=None):
    return gj.diloco(optax.sgd(rate, momentum), period)


def mixing(period=3, nesterov=True):
    return own_methods.mixing(1 / period)


def half(fraction=0.5):
    return gj.compression.top_k(fraction)


def got(setting="protocol", **settings):
    return factory_arguments.of(resolve(Config(**settings)))[setting]


def rows(text):
    return parse_table("t", text.replace("HERE", HERE), Path.cwd()).rows


def as_release_0_6_stored(config):
    stored = to_stored(config) | outer.open_defaults(config)
    if info := stored["protocol_info"]:
        stored["protocol_info"] = {name: one for name, one in info.items() if name not in NEW_FIELDS}
    return stored


@pytest.mark.parametrize(
    ("settings", "period"),
    [
        ({}, "3"),
        ({"period": 1}, "1"),
        ({"period": 5}, "5"),
        ({"period": 5, "protocol_args": ["period=7"]}, "7"),
    ],
)
def test_a_given_setting_reaches_the_factory_and_no_default_of_ours_does(settings, period):
    assert got(protocol=mixing, **settings) == {"period": period, "nesterov": "True"}


def test_a_flag_reaches_the_factory_also_with_our_default_value():
    parsed = Config(protocol=mixing, nesterov=False)
    for flags, right in ((["--p", "1"], "True"), (["--no-nesterov"], "False")):
        assert factory_arguments.of(resolve(parsed.as_typed(flags)))["protocol"]["nesterov"] == right


@pytest.mark.parametrize("protocol", ["choco", "diloco", "sparse_loco", gj.diloco])
def test_a_compressor_keeps_its_default_also_when_stored(protocol):
    assert got("compressor", protocol=protocol, compressor=half, fraction=0.2) == {"fraction": "0.2"}
    config = resolve(Config(protocol=protocol, compressor=f"{HERE}:half"))
    for one in (config, resolve(from_stored(to_stored(config)))):
        assert one.protocol_options["compressor"].name == half().name


def test_a_compressor_without_a_default_gets_that_of_the_protocol():
    assert got("compressor", protocol="sparse_loco", compressor=own_methods.largest) == {
        "fraction": "0.03125"
    }


def test_a_run_of_release_0_6_keeps_what_its_factory_got():
    stored = as_release_0_6_stored(resolve(Config(protocol=f"{HERE}:mixing", period=5)))
    config = resolve(from_stored(stored))
    assert factory_arguments.of(config)["protocol"]["period"] == "3"
    assert to_stored(config) == stored


@pytest.mark.parametrize("default", [{}, {"learning_rate": None}, {"learning_rate": 0.7}], ids=str)
@pytest.mark.parametrize("warmup", [0, 2])
def test_only_a_numeric_default_keeps_the_runs_learning_rate_from_a_factory(default, warmup):
    def factory(learning_rate):
        rates.append(learning_rate(5) if callable(learning_rate) else learning_rate)
        return gj.local_sgd(1)

    rates, is_numeric = [], default.get("learning_rate") is not None
    protocol = functools.partial(factory, **default)
    config = resolve(Config(protocol=protocol, learning_rate=0.25, warmup=warmup))
    make_parts(config.compiled(), config.traced, 10)
    assert rates[-1] == (0.7 if is_numeric else 0.25)
    stored = dataclasses.replace(config["protocol_info"], keeps_learning_rate=False)  # as before 0.9.0
    make_parts(resolve(config.replace(protocol_info=stored)).compiled(), config.traced, 10)
    assert rates[-1] == (0.7 if is_numeric and not warmup else 0.25)
    decided = resolve(config.replace(protocol_args=["learning_rate=0.5"]))
    make_parts(decided.compiled(), decided.traced, 10)
    assert (rates[-1], [*factory_arguments.warnings(decided)]) == (0.5, [])


def test_a_factorys_key_follows_the_seed_also_in_init():
    def factory(key):
        return gj.Protocol(lambda params: key, lambda updates, state, *_, **__: (updates, state))

    config = resolve(Config(protocol=factory, seed=2**31 + 1))
    state = make_parts(config.compiled(), config.traced, 10)[1].init(None)
    assert state == gj.keys.run_key(2**31 + 1)


@pytest.mark.parametrize("protocol", [server_sgd, Spec(factory=server_sgd)], ids=["plain", "spec"])
def test_what_a_protocol_can_do_follows_from_it_with_or_without_a_spec(protocol):
    config = resolve(Config(protocol=protocol, participation=0.5, worker_weights="examples", overlap=1))
    assert (config.sync_period, config.spec.needs_schedule) == (2, False)
    for name, value in {"drop_rate": 0.3, "pace": (1, 1, 1, 2), "on_nan": "isolate"}.items():
        with pytest.raises(ValueError, match=name.replace("_", "-")):
            resolve(Config(protocol=protocol, **{name: value}))


def test_a_protocol_that_acts_between_synchronisations_cannot_claim_to_sample():
    wrapped = Spec(factory=lambda: gj.Protocol(*gj.local_sgd(2)), can_overlap=True, can_sample=True)
    with pytest.raises(ValueError, match="--participation"):
        resolve(Config(protocol=wrapped, participation=0.5))


@pytest.mark.parametrize("allows_dropout", [False, True])
def test_dropout_gets_a_warning_unless_the_spec_allows_it(allows_dropout):
    config = Config(protocol=Spec(factory=mixing, allows_dropout=allows_dropout), drop_rate=0.1)
    assert ("--drop-rate" in "".join(factory_arguments.warnings(resolve(config)))) != allows_dropout


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*stay unread")
def test_an_own_method_samples_like_the_built_in_one_and_reports_its_arguments(capsys):
    config = SMALL.replace(participation=0.5, worker_weights="examples", momentum=0.0)
    found = runner.train(config=config.replace(out="own"), protocol=server_sgd)
    said = capsys.readouterr().out
    built_in = {"protocol": "diloco", "period": 2, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
    assert found.scores == runner.train(config=config.replace(out="run", **built_in), quiet=True).scores
    assert "server_sgd(rate=1.0, period=2, momentum=None)" in said
    assert "warning: `momentum` does not set the argument momentum" in said
    assert found.record.provenance[0]["arguments"]["protocol"]["period"] == "2"


def test_a_row_adds_to_the_shared_arguments_and_names_what_it_does_not_get():
    text = """
        [settings]
        period = 10
        alpha = 0.25
        width = 8
        dataset = "quadratic"
        protocol_args = { rate = [0.5, 1.0], part = 1 }
        [rows]
        A = { protocol = "HERE:server_sgd", protocol_args = ["momentum=0.5"] }
        B = { protocol = "all_reduce", p = 0.5 }
        C = { protocol = "choco", compressor = "HERE:half", bits = 2 }
    """
    own, plain, compressed = rows(text)
    assert [factory_arguments.of(own.at(one).config)["protocol"] for one in own.choices] == [
        {"rate": rate, "period": "10", "momentum": "0.5"} for rate in ("0.5", "1.0")
    ]
    common = "without an effect in any row: width"
    assert own.warnings == (common, "A: without an effect in this row: alpha, protocol_args.part")
    assert plain.warnings == (common, "B: without an effect in this row: p")
    assert "has no such argument: --bits" in compressed.warnings[-1]
    Path("copy.toml").write_text(parse_table("t", text.replace("HERE", HERE), Path.cwd()).copy)
    assert table_file.read_copy(Path("copy.toml")).rows[0].config == own.config


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    out = tmp_path_factory.mktemp("run") / "run"
    return runner.train(config=SMALL.replace(protocol="no_communication", out=out), quiet=True).record


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "earlier", "refusal"),
    [
        ('protocol = "HERE:mixing"', {}, None),
        ('protocol = "HERE:mixing", period = 5', {}, r"period=3.* there, .*period=5"),
        ('protocol = "choco", compressor = "HERE:half"', {"fraction": 0.5}, None),
        ('protocol = "choco", compressor = "HERE:half"', {"fraction": 0.1}, "fraction=0.1"),
        ('optimizer = "lamb"', {"layerwise": False}, None),
        ('optimizer = "lamb", layerwise = true', {"layerwise": False}, "layerwise"),
        ('protocol = "diloco", participation = 0.5', {"share_statistics": False}, None),
        ('protocol = "diloco", share_statistics = true', {"share_statistics": False}, "statistics"),
    ],
)
def test_a_table_takes_an_earlier_record_only_for_the_same_run(record, row, earlier, refusal):
    config = rows(f"rows.A = {{ {row} }}")[0].run(0)
    stored = as_release_0_6_stored(config) | earlier
    settings = {name: stored[name] for name in config.settings()} | {
        name: value for name, value in record.settings.items() if name not in stored
    }
    planned = PlannedRun("A", "t", "name", config)
    records.write(planned.record_path(Path()), records.Record(settings, record.result, (), []))
    if refusal is None:
        assert planned.record(Path()).settings == settings
    else:
        with pytest.raises(ValueError, match=refusal):
            planned.record(Path())


@pytest.mark.slow
def test_seeds_that_train_together_each_have_their_key():
    Path("mine.py").write_text(
        "import gossip_jax as gj, jax\n"
        "def drawing(key):\n"
        "    drawn = jax.random.normal(key)\n"
        "    return gj.Protocol(lambda _: drawn, lambda u, old, *_, **__: (u + 9 * (drawn - old), old))"
    )
    Path("t.toml").write_text("""
        settings = { dataset = "quadratic", epochs = 1 }
        rows = { A = { protocol = "mine.py:drawing" }, B = { protocol = "no_communication" } }
    """)
    cli.main(
        ["table", "t.toml", "--backend", "vmap", "--no-cache", "--seeds", "2", "--runs-at-once", "2"]
    )
    own, plain = (
        json.loads(path.read_text())["result"]["worker_distance"]
        for path in sorted(Path().rglob("seed-1.json"))
    )
    np.testing.assert_allclose(own, plain, rtol=1e-4)


@pytest.mark.slow
def test_the_function_of_a_graph_is_called_for_each_run():
    def lattice(workers):
        return [(i, (i + hop) % workers) for i in range(workers) for hop in range(1, reach + 1)]

    for reach in (1, 2):
        config = SMALL.replace(protocol="dpsgd", out=str(reach))
        result = runner.train(config=config, graph=lattice, quiet=True).record.result
        assert result.exchanges == 8 * {1: 4, 2: 6}[reach]


@pytest.mark.slow
def test_a_resumed_run_notices_another_partial_function():
    first, second = (functools.partial(gj.local_sgd, period=period) for period in (2, 4))
    runner.train(config=SMALL.replace(out="run"), protocol=first, quiet=True)
    with pytest.raises(ValueError, match="the protocol has changed"):
        runner.train(config=Config(resume="run", steps=16), protocol=second)


def test_the_digest_of_code_is_the_same_in_all_versions_of_python():
    code = """for a, b in x:\n    print(f"{a['k']:>{b}} {a!r:{b}}", lambda: 0)\ndef f(x=None): ..."""
    Path("mine.py").write_text(code)
    assert CodeFiles.of(Path("mine.py"), Path()).digest.endswith("-f63ad8d5ff635c17")
    for old, new in ((">", "<"), ("None", "0"), ("!r", ""), ("0", "False"), ("0", "''")):
        assert syntax(ast.parse(code)) != syntax(ast.parse(code.replace(old, new)))


@pytest.mark.parametrize(
    ("digests", "is_edited"),
    [("a-x b-x", False), ("a a-x b-x", False), ("a-x b-y", True), ("a b-x", True), ("a b", True)],
)
def test_digests_are_compared_across_versions_and_with_those_of_release_0_6(digests, is_edited):
    assert bool(edited({"code": {"task": one}} for one in digests.split())) == is_edited
