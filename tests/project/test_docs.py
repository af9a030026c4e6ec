"""The code of the manual runs and prints what it shows, and its links, flags and numbers are right."""

import argparse
import re
import shlex
from pathlib import Path
from typing import get_args

import jax
import pytest

from gossip_jax import cli, graphs
from gossip_jax.runner.config.schedules import GraphName
from gossip_jax.runner.sweep import table_file

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = {
    path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
    for path in sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])
}
ROW = re.compile(
    r"\| ([a-z]+)(?:, k=(\d))?(, in turn)? \| (\d+) \| (\d+) \| ([\d.]+) \| (\d+) \| ([\d.]+) \|"
)
ROWS = ROW.findall(PAGES["docs/graphs.md"])


def blocks(page, language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGES[page], re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("name", ["tutorial", "rounds", "graphs", "meshes", "extending", "own-task"])
@pytest.mark.slow_but_one
def test_the_code_of_a_page_runs_and_prints_what_it_shows(name, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    page, names = f"docs/{name}.md", {}
    if name == "tutorial":  # which changes a script, whose settings these are
        names = {"W": 4, "args": argparse.Namespace(p=1 / 32, alpha=0.5)}
    assert blocks(page, "python")
    with jax.numpy_rank_promotion("allow"):  # the default
        for block in blocks(page, "python"):
            exec(compile(block, page, "exec"), names)
    printed = capsys.readouterr().out
    assert all(output in printed for output in blocks(page, "text"))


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


def test_the_headline_of_the_readme_is_that_of_the_report():
    quoted = re.findall(r"\d+\.\d+(?=%)", PAGES["README.md"])
    first_screen = (ROOT / "results" / "REPORT.md").read_text(encoding="utf-8").split("\n![")[0]
    assert quoted
    assert [figure for figure in quoted if figure not in first_screen] == []


def test_the_report_links_every_study():
    report = ROOT / "results" / "REPORT.md"
    linked = re.findall(r"\]\(([^)]+)\)", report.read_text(encoding="utf-8"))
    pages = [*report.parent.glob("*.md"), *report.parent.glob("studies/*.md")]
    missing = {page.relative_to(report.parent).as_posix() for page in pages} - {report.name, *linked}
    assert not missing, "run python -m experiments.report"


def test_the_table_of_graphs_has_all_families():
    assert {name for name, *_ in ROWS} == {*get_args(GraphName)}
    assert {workers for _, _, _, workers, *_ in ROWS} == {"16"}


@pytest.mark.parametrize(("name", "k", "turns", "workers", "routes", "gap", "rounds", "messages"), ROWS)
def test_a_row_of_the_table_is_what_the_library_computes(
    name, k, turns, workers, routes, gap, rounds, messages
):
    size, in_turn = int(workers), bool(turns)
    arguments = (4, 4) if name == "torus" else (size, int(k)) if k else (size,)
    graph = getattr(graphs, name)(*arguments)
    assert graph.num_routes == int(routes)
    assert graphs.spectral_gap(graph, in_turn) == pytest.approx(float(gap), abs=5e-4)
    assert graphs.rounds_to_consensus(graph, in_turn=in_turn) == int(rounds)
    assert graphs.messages_per_worker(graph, in_turn) == pytest.approx(float(messages), abs=5e-3)


def test_the_example_of_a_table_is_valid():
    (example,) = blocks("docs/comparing.md", "toml")
    all_reduce, dpsgd, choco = table_file.parse("mine", example).rows
    assert [len(row.choices) for row in (all_reduce, dpsgd, choco)] == [3, 3, 9]
