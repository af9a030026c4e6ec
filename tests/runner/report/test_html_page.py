"""The HTML report is one file that works offline, with the pages and values of the Markdown report."""

import dataclasses
import html
import json
import math
import re
from pathlib import Path

import pytest

from gossip_jax.cli import report
from gossip_jax.runner.report import output
from gossip_jax.runner.report.build import build, build_any
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage import records
from tests.support import browser
from tests.support.fabricated import accuracy_of, write_run, write_single_run
from tests.support.table_text import parse_table

MARKUP = "</script><b>$5 *or* &amp; $6</b>"
TABLE = parse_table(
    "Plotly",  # as an element's id, this would be a global variable
    f"title = '{MARKUP}'\n[settings]\nepochs = 5\nshards = 'dirichlet'\n[rows]\n"
    f"'{MARKUP}'.p = 0.5\nGossip.p = 0.25\nBaseline.protocol = 'all_reduce'",
)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """The report as a document, and the path of its page."""
    results = tmp_path_factory.mktemp("results")
    for number, row in enumerate(TABLE.rows):
        counts = {"label_counts": [[1, 2]] * 4}
        write_run(results, TABLE, row, 0.95 + 0.001 * number, provenance=counts)
    output.write_html(document := build(Results(results, [TABLE])), results / "report.html")
    return document, results / "report.html"


def body_of(path: Path) -> str:
    return path.read_text(encoding="utf-8").partition("<main>")[2].partition("</main>")[0]


def plots_of(path: Path) -> list[dict]:
    return [*map(json.loads, re.findall(r'"application/json">(.*?)</script>', body_of(path)))]


def names_in(plot: dict) -> list[str]:
    return [html.unescape(trace["name"]) for trace in plot["data"] if trace.get("showlegend")]


def test_the_page_has_every_figure_and_its_links_stay_inside(written):
    document, path = written
    body = body_of(path)
    captions = {*map(html.unescape, re.findall(r'aria-label="(.*?)"', body))}
    assert captions == {figure.caption for figure in document.figures.values()}
    assert {*re.findall(r'href="#?(.*?)"', body)} <= {*re.findall(r'<section id="(.*?)"', body)}
    assert "<b>" not in body
    assert html.escape(MARKUP, quote=False) in body


@pytest.mark.slow
@browser.needed
def test_a_browser_draws_the_plots_offline_and_they_respond(written):
    _, path = written
    with browser.opened() as (page, errors, requests):
        page.set_viewport_size({"width": 390, "height": 800})
        page.goto(path.as_uri())
        page.wait_for_selector("body.drawn")
        assert page.locator(".js-plotly-plot").count() == len(plots_of(path)) >= 6
        assert page.locator("h1").nth(1).inner_text() == MARKUP
        curves = page.locator("[aria-label*='against steps']").first
        assert curves.locator(".legendtext").all_text_contents() == [MARKUP, "Gossip", "Baseline"]
        lines = curves.locator(".scatterlayer .trace")
        assert lines.count() == 3
        curves.locator(".legendtoggle").first.click()
        lines.nth(2).wait_for(state="detached")
        assert lines.count() == 2
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
    assert errors == []
    assert [url for url in requests if not url.startswith("data:")] == [path.as_uri()]


@pytest.fixture
def two_runs(tmp_path, monkeypatch) -> tuple[str, str]:
    monkeypatch.chdir(tmp_path)
    for seed in (0, 1):
        write_single_run(Path(f"run-{seed}"), "width = 8", seed)
    return "run-0", "run-1"


def test_single_runs_are_compared_by_settings_scores_and_curves(two_runs, called):
    assert called(report.main, "--runs", *two_runs, "--html", "a.html") == (0, "2 runs: a.html\n", "")
    assert not Path("REPORT.md").exists()
    record = json.loads(Path("run-1", "result.json").read_text())
    cells = re.findall(r"<td.*?>(.*?)</td>", body_of(Path("a.html")))
    assert f"{100 * record['result']['rank0_accuracy']:.2f}" in cells
    assert cells[:3] == ["--seed", "0", "1"]  # what differs comes first
    assert {"--dataset", "--width"} <= {*cells}
    assert "--momentum" not in cells  # it has its default
    first, second = (trace for trace in plots_of(Path("a.html"))[0]["data"] if trace["showlegend"])
    assert (first["name"], second["name"]) == two_runs
    assert first["line"]["color"] != second["line"]["color"]
    expected = [100 * metrics["validation_accuracy_mean"] for metrics in record["metrics"]]
    assert second["y"] == pytest.approx(expected, rel=1e-5)


def test_a_diverged_run_and_unusual_folder_names_are_compared_too(two_runs, called):
    record = records.read(Path("run-0", "result.json"))
    scores = accuracy_of([math.nan] * 4, math.nan)
    result = record.result._replace(consensus_distance=math.nan, scores=scores)
    metrics = [one._replace(scores=dict.fromkeys(one.scores, math.nan)) for one in record.metrics]
    records.write(
        Path("a|$b_$c", "result.json"), dataclasses.replace(record, result=result, metrics=metrics)
    )
    Path("run-0").rename("_first")
    Path("run-1").rename("na\udcffme")
    assert called(report.main, "--runs", "_first", "a|$b_$c", "na\udcffme", "--html", "a.html")[0] == 0
    names = ["_first", "a|$b_$c", "na\ufffdme"]
    assert names_in(plots_of(Path("a.html"))[0]) == [names[0], f"{names[1]} (not finite)", names[2]]
    assert re.findall(r"<th\b.*?>(.*?)</th>", body_of(Path("a.html")))[1:4] == names


@pytest.mark.parametrize(("p", "is_shown"), [(1.0, False), (1 / 32, True)])
def test_single_runs_list_the_settings_that_differ_from_the_protocol_defaults(p, is_shown, tmp_path):
    write_single_run(tmp_path, f"protocol = 'noloco', p = {p}")
    assert ("| --p |" in build_any(Results.of_paths([tmp_path])).pages["runs"].text) == is_shown


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["--runs", "empty", "--html", "a.html"], "empty holds no finished run"),
        (["--runs", "empty"], "give --html FILE too"),
        (["--runs", "--html", "a.html"], "--runs needs a directory"),
    ],
)
def test_bad_runs_are_refused(arguments, cause, called, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, message = called(report.main, *arguments)
    assert (code, cause in message, [*tmp_path.iterdir()]) == (2, True, [])
