"""A user's own protocol, compressor and graph, and what a run says about a user's code."""

import csv
import dataclasses
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import cli, runner
from gossip_jax.runner import Config
from gossip_jax.runner.report import comparison, static_charts
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.run import advice
from gossip_jax.runner.tasks.user import loading
from tests.support import own_methods
from tests.support.commands import ROOT
from tests.support.trainer import set_up

SMALL = Config(dataset="quadratic", shards="by_label", epochs=1, backend="vmap", cache=False, out="run")
X = np.ones(403, np.float32)
TASK = runner.Task(
    data=runner.Dataset(X, X[:4], validation=X[:4]),
    init=lambda key: jnp.zeros((1, 1, 1)),
    loss=lambda w, x: jnp.mean((w[0].sum() - x) ** 2),
)


@pytest.fixture(autouse=True)
def in_a_users_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(static_charts, "write_pdf", lambda *_: None)
    shutil.copy(own_methods.__file__, "mine.py")


def edit(old, new, file="mine.py"):
    Path(file).write_text(Path(file).read_text().replace(old, new))


@pytest.mark.slow
def test_objects_equal_the_built_in_protocol_through_a_resume():
    own = {"protocol": own_methods.mixing, "graph": own_methods.circle}
    runner.train(config=SMALL.replace(protocol_args={"part": 1}), quiet=True, **own)
    with pytest.raises(ValueError, match="passed from Python"):
        runner.train(config=Config(resume="run", epochs=2), quiet=True)
    found = runner.train(config=Config(resume="run", epochs=2), quiet=True, **own)
    right = runner.train(config=SMALL.replace(protocol="dpsgd", epochs=2, out="right"), quiet=True)
    assert found.scores["worker_distance"] == pytest.approx(right.scores["worker_distance"], abs=1e-6)
    assert found.record.result.exchanges == right.record.result.exchanges


@pytest.mark.slow
def test_a_periodic_factory_needs_no_graph_and_may_overlap():
    config = SMALL.replace(protocol=lambda: gj.local_sgd(4), overlap=1)
    assert runner.train(config=config, quiet=True).record.result.exchanges == 2


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("old", "new", "settings", "message"),
    [
        ("part * ", "missing * ", {}, r"NameError.*mine.py, line 11"),
        ("part * ", "? ", {}, r"SyntaxError.*mine.py, line 11"),
        ('"workers"), state', '"workers"), 1', {}, "update must return"),
        ('"workers"), state', '"workers")', {}, "update must return a pair"),
        ("gj.Protocol", "", {}, "must return gossip_jax.Protocol"),
        ("part=0.0", "part", {}, "'part'; give `protocol_args`"),
        ("", "", {"protocol_args": ["size=1"]}, "takes part; got size=1"),
        (
            "",
            "",
            {"protocol": "dpsgd", "protocol_args": ["part=1"]},
            "`protocol_args` must be left out",
        ),
        ("", "", {"alpha": 0.1}, "`alpha` must be left out"),
        ("", "", {"asynchronous": True}, "elastic_gossip with asynchronous=True"),
        ("% workers", "% 0", {"graph": "mine.py:circle"}, "mine.py, line 21"),
        ("", "", {"graph": gj.graphs.ring(5)}, "has 5 workers"),
        ("top_k", "none", {"protocol": "choco", "compressor": "mine.py:largest"}, "mine.py, line 17"),
    ],
)
def test_a_mistake_is_named_before_anything_is_written(old, new, settings, message):
    edit(old, new)
    with pytest.raises(ValueError, match=message):
        runner.train(config=SMALL.replace(**{"protocol": "mine.py:mixing"} | settings), quiet=True)
    assert not Path("run").exists()


@pytest.mark.slow
def test_an_edit_of_an_imported_module_takes_effect_and_is_noticed(capsys):
    Path("my_part.py").write_text("PART = 0")
    edit("import optax", "import optax, my_part")
    edit("part * ", "my_part.PART * ")
    apart = runner.train(config=SMALL.replace(protocol="mine.py:mixing"), quiet=True)
    edit("0", "1", "my_part.py")
    mixed = runner.train(config=Config(resume="run", epochs=2, accept_changes=True))
    assert mixed.record.result.consensus_distance < apart.record.result.consensus_distance
    assert "the protocol has changed" in capsys.readouterr().out
    Path("mine.py").unlink()
    loading.forget_edited()
    cli.main(["watch", "run"])
    assert "unknown" in capsys.readouterr().out
    cli.main(["report", "--runs", "run", "--html", "run.html"])


@pytest.mark.slow
def test_a_table_tunes_trains_edits_anew_and_is_reported_without_the_code(capsys, monkeypatch):
    monkeypatch.setattr(static_charts, "write_png", lambda *_: None)
    Path("t.toml").write_text("""
        settings = { dataset = "quadratic", epochs = 1, workers = 16, protocol_args.part = [0, 1] }
        rows.Mine = { protocol = "mine.py:mixing", graph = "mine.py:circle" }
        rows.Gossip = { routes = "matchings" }
    """)
    for seeds in "12":
        cli.main(["table", "t.toml", "--backend", "vmap", "--no-cache", "--seeds", seeds])
        assert ("Mine: the protocol has changed" in capsys.readouterr().out) == (seeds == "2")
        edit("part * ", "0.5 * part * ")
        loading.forget_edited()
    Path("mine.py").unlink()
    cli.main(["report", "--results", "runs", "--export", "csv", "--html", "all.html"])
    results = Results.of_folder(Path("runs"))
    grid = comparison.summaries(results, *results.tables)[None]
    mine, gossip = (dict(zip(grid.header, line, strict=True)) for line in grid.lines)
    assert (mine["n"], mine["bytes sent"], gossip["n"]) == ("2", "unknown", "2")
    assert float(gossip["bytes needed"][:-1]) < float(gossip["bytes sent"][:-1]) / 4
    *_, last = csv.DictReader(Path("csv/runs.csv").read_text().splitlines())
    assert (last["graph"], last.get("width")) == ("", None)


@pytest.mark.slow
def test_the_guide_runs_as_written():
    guide = (ROOT / "docs" / "extending.md").read_text(encoding="utf-8")
    table, commands = re.findall(r"```(?:toml|sh)\n(.*?)```", guide, re.DOTALL)
    shutil.copy(ROOT / "examples" / "clipped_gossip.py", ".")
    Path("robust.toml").write_text(table)
    for command in commands.splitlines():
        cli.main(shlex.split(command)[1:])
    assert "Clipped" in Path("robust/tables/robust.tex").read_text(encoding="utf-8")
    assert any(Path("robust/figures").iterdir())
    results = Results.of_folder(Path("robust"))
    plain, clipped = (runs.scores("mean").mean() for runs in results.of(*results.tables))
    assert plain < 0.6 < 0.8 < clipped


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("parts", "settings", "warning"),
    [
        ({}, {}, "3 of the 403 training examples are left out"),
        (
            {},
            {"workers": 16, "routes": "matchings", "backend": "shard_map"},
            "--peers pairing --p 1 --period 16",
        ),
        ({}, {"optimizer": "muon"}, "Adam"),
        ({}, {"protocol": "dpsgd", "graph": [(0, 1), (2, 3)]}, "(0 1) and (2 3) never learn"),
        (
            {"groups": lambda x: np.arange(403).clip(0, 3)},
            {"shards": "by_group", "epochs": 1},
            "304 of all 403 stay unread",
        ),
    ],
)
def test_what_would_be_silently_wrong_gets_a_warning(parts, settings, warning):
    settings = {"backend": "vmap"} | settings
    config = Config(task="task", task_object=dataclasses.replace(TASK, **parts), **settings)
    assert warning in "".join(advice.warnings(set_up(config)))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:without an effect", "ignore:3 of the 403 training examples")
def test_a_model_that_is_loaded_without_its_classes_warns():
    class Model(NamedTuple):
        weight: jnp.ndarray

    task = dataclasses.replace(TASK, init=lambda key: Model(jnp.zeros(1)))
    run = runner.train(task, SMALL.replace(shards="iid", protocol="no_communication"), quiet=True)
    with pytest.warns(UserWarning, match="task=task"):
        runner.load_model(run)
