"""The code of the manual runs and prints what it shows, and its links, flags and numbers are right."""

import argparse
import re
import shlex
from pathlib import Path
from typing import get_args

import jax
import numpy as np
import pytest

from gossip_jax import cli, graphs
from gossip_jax.cli import train
from gossip_jax.runner.config import resolve
from gossip_jax.runner.config.schedules import GraphName
from gossip_jax.runner.config.validation import require_effect
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.user import indexed
from tests.support.table_text import parse_table

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = {
    path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
    for path in sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("results/studies/*.md")])
}
ROW = re.compile(r"\| ([a-z]+)(, in turn)? \| (\d+) \| ([\d.]+) \| (\d+) \| ([\d.]+) \|")
ROWS = ROW.findall(PAGES["docs/rounds.md"])


def blocks(page, language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGES[page], re.DOTALL | re.MULTILINE)


def run_programs(page, names):
    assert blocks(page, "python")
    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):  # the defaults
        for block in blocks(page, "python"):
            block = re.sub(r'jax.config.update\("jax_num_cpu_devices".*', "", block)  # they exist
            exec(compile(block, page, "exec"), names)


def run_commands(script):
    for line in script.replace("\\\n", " ").splitlines():
        cli.main(shlex.split(line, comments=True)[1:])


@pytest.mark.parametrize("name", ["tutorial", "rounds", "meshes", "extending"])
@pytest.mark.slow_but_one
def test_the_code_of_a_page_runs_and_prints_what_it_shows(name, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    page, names = f"docs/{name}.md", {}
    if name == "tutorial":  # which changes a script, whose settings these are
        names = {"W": 4, "args": argparse.Namespace(p=1 / 32, alpha=0.5)}
    run_programs(page, names)
    printed = capsys.readouterr().out
    assert all(output in printed for output in blocks(page, "text"))


@pytest.mark.slow
def test_own_tasks_train_and_the_nnx_model_loads_in_both_ways(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    names = {}
    run_programs("docs/own-task.md", names)
    run_programs("docs/export.md", names)
    scored = RunDirectory(Path("runs/digits")).read_result().result.scores["aggregate_accuracy"]
    images, labels = names["classifier"].data.test
    for model in (names["model"], names["exported"]):
        with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
            assert np.mean(model(images).argmax(-1) == labels) == pytest.approx(scored)


def test_the_indexed_dataset_gives_inputs_and_their_next_tokens(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in ("train.bin", "test.bin"):
        np.arange(300, dtype=np.uint16).tofile(name)
    run_programs("docs/data.md", names := {})
    source = names["data"].train
    assert indexed.is_source(source)
    np.testing.assert_array_equal(source[len(source) - 1], [range(129, 257), range(130, 258)])


@pytest.mark.slow
def test_the_table_is_trained_reported_and_plotted(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    page = "docs/comparing.md"
    table, *_ = blocks(page, "toml")
    Path("mine.toml").write_text(table.replace("epochs = 20", "epochs = 1\nwidth = 8"))
    run_commands(blocks(page, "sh")[0])
    run_programs(page, {})
    assert "Gossip" in Path("runs/mine/tables/mine.tex").read_text(encoding="utf-8")
    assert Path("figure.pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.slow
def test_a_run_is_extended_and_another_is_branched(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    script = "".join(blocks("docs/reliability.md", "sh"))
    run_commands(script.replace("--out", "--width 8 --backend vmap --out"))
    assert len(Path("runs/job/metrics.jsonl").read_text(encoding="utf-8").splitlines()) == 4
    assert RunDirectory(Path("runs/cool")).read_result().result.updates == 50


def anchors(path):
    headings = re.findall(r"^#+ (.*)", path.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_lead_to_files_and_headings():
    broken = []
    for page, text in PAGES.items():
        for target, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", text):
            path = (ROOT / page).parent / target if target else ROOT / page
            if not path.is_file() or (anchor and anchor not in anchors(path)):
                broken.append(f"{page}: {target}#{anchor}")
    assert broken == []


def test_the_commands_of_the_manual_have_the_flags_that_it_gives_them(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "500")
    flags = {}
    for command in cli.COMMANDS:
        with pytest.raises(SystemExit):
            cli.main([command, "--help"])
        flags[command] = set(re.findall(r"--[\w-]+", capsys.readouterr().out))
    flags["launch"] |= {"--", *flags["train"], *flags["finetune"]}
    script = "".join(block for page in PAGES for block in blocks(page, "(?:sh|bash)?")).replace(
        "\\\n", " "
    )
    lines = [
        shlex.split(line, comments=True) for line in re.findall(r"^gossip-jax .*", script, re.MULTILINE)
    ]
    assert len(lines) > 10
    for _, command, *arguments in lines:
        assert {one for one in arguments if one.startswith("--")} <= flags[command], arguments


def test_the_manual_trains_built_in_tasks_with_valid_settings():
    script = "".join(block for page in PAGES if "results" not in page for block in blocks(page, "sh"))
    lines = re.findall(r"^gossip-jax train (.*)", script.replace("\\\n", " "), re.MULTILINE)
    lines = [
        line
        for line in lines
        if not re.search(r"--(task|resume|workers auto|init-from|coordinator)", line)
    ]
    assert len(lines) > 5
    for line in lines:
        require_effect(resolve(train.parse(shlex.split(line, comments=True)).run))


def test_the_page_on_slow_networks_shows_what_doctor_suggests(capsys):
    page = "docs/slow-networks.md"
    run_commands(blocks(page, "sh")[0])
    assert capsys.readouterr().out.split() == blocks(page, "text")[0].split()


def test_the_headline_of_the_readme_is_that_of_the_report():
    quoted = re.findall(r"\d+\.\d+(?=%)", PAGES["README.md"])
    first_screen = (ROOT / "results" / "REPORT.md").read_text(encoding="utf-8").split("\n![")[0]
    assert quoted
    assert [figure for figure in quoted if figure not in first_screen] == []


def test_the_narrow_table_of_the_readme_is_that_of_the_report():
    report = (ROOT / "results" / "REPORT.md").read_text(encoding="utf-8")
    for name, code in (("Elastic Gossip", "EG"), ("Gossiping SGD", "GS")):
        scores = re.findall(rf"^\| {code}-4-[\d.]+ \| 1 \| ([\d.]+) \|", report, re.MULTILINE)
        assert f"| {name} | {' | '.join(scores)} |" in PAGES["README.md"]


def test_the_report_links_every_study():
    report = ROOT / "results" / "REPORT.md"
    linked = re.findall(r"\]\(([^)]+)\)", report.read_text(encoding="utf-8"))
    pages = [*report.parent.glob("*.md"), *report.parent.glob("studies/*.md")]
    missing = {page.relative_to(report.parent).as_posix() for page in pages} - {report.name, *linked}
    assert not missing, "run python -m experiments.report"


def test_the_table_of_graphs_has_all_families():
    assert {name for name, *_ in ROWS} == {*get_args(GraphName)}


@pytest.mark.parametrize(("name", "turns", "routes", "gap", "rounds", "messages"), ROWS)
def test_a_row_of_the_table_is_what_the_library_computes(name, turns, routes, gap, rounds, messages):
    in_turn, arguments = bool(turns), (4, 4) if name == "torus" else (16,)
    graph = getattr(graphs, name)(*arguments)
    assert graph.num_routes == int(routes)
    assert graphs.spectral_gap(graph, in_turn) == pytest.approx(float(gap), abs=5e-4)
    assert graphs.rounds_to_consensus(graph, in_turn=in_turn) == int(rounds)
    assert graphs.messages_per_worker(graph, in_turn) == pytest.approx(float(messages), abs=5e-3)


def test_the_example_of_a_table_is_valid():
    example, study, branches = blocks("docs/comparing.md", "toml")
    study += '[settings]\ntask = "scaling_study.py:gpt"\n[rows]\none = { protocol = "all_reduce" }'
    assert len(parse_table("study", study, ROOT / "examples").rows) == 2
    assert [row.label for row in parse_table("branches", branches).rows] == ["first", "cool"]
    assert [len(row.choices) for row in parse_table("mine", example).rows] == [3, 3, 6]
