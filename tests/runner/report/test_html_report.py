"""The HTML report is one file that opens from a disk, and shows what REPORT.md and runs hold."""

import contextlib
import io
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from html.parser import HTMLParser
from pathlib import Path

import pytest

from gossip_jax.cli import report as document
from gossip_jax.runner.report.page import page
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep import rows
from tests.support.commands import PATIENCE
from tests.support.fabricated import report_in, write_run

MNIST = rows.load("mnist_protocols")
LABELS = ("AR-4", "NC-4", "EG-4-0.125", "EG-4-0.031")


@pytest.fixture(scope="module")
def results(tmp_path_factory) -> Path:
    """A directory with a report, and its page: for all tests, which only read it."""
    path = tmp_path_factory.mktemp("results")
    for number, row in enumerate(MNIST.select(LABELS)):
        write_run(path, MNIST, row, 0.95 + 0.001 * number, epochs=5)
    arguments = ["report", "--results", str(path), "--html", str(path / "report.html")]
    with pytest.MonkeyPatch.context() as patched, contextlib.redirect_stdout(io.StringIO()) as said:
        patched.setattr(sys, "argv", arguments)
        document.main()
    assert said.getvalue() == f"4 runs: {path / 'report.html'}\n"
    return path


@pytest.fixture
def command(called) -> Callable[..., tuple[int, str]]:
    """Runs `python -m experiments.report` here: its exit code, and what it said."""

    def run(*arguments: str) -> tuple[int, str]:
        code, shown, message = called(document.main, *arguments)
        return code, shown + message

    return run


class Page(HTMLParser):
    """What is in a page: its text, and what each tag was given."""

    def __init__(self, path: Path):
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data):
        self.text += data


def charts_of(path: Path) -> list[list[dict]]:
    found = re.findall(r'<script type="application/json">(.*?)</script>', path.read_text("utf-8"))
    return [json.loads(chart) for chart in found]


def test_the_page_has_a_chart_for_every_figure_of_the_report_and_all_its_words(results):
    report = report_in(results)
    shown = Page(results / "report.html")
    images = re.findall(r"^!\[(.*?)\]\(figures/", report, re.MULTILINE)
    names = [
        str(attributes["aria-label"]) for _, attributes in shown.tags if "aria-label" in attributes
    ]
    assert sorted(names) == sorted(images)
    assert len(charts_of(results / "report.html")) == len(images) >= 4
    for heading in re.findall(r"^#+ (.*)", report, re.MULTILINE):
        assert re.sub(r"\[(.*)\]\(.*\)", r"\1", heading) in shown.text
    links = {str(attributes["href"]) for tag, attributes in shown.tags if tag == "a"}
    assert "#mnist_protocols" in links
    ids = {f"#{attributes['id']}" for tag, attributes in shown.tags if tag == "section"}
    assert {link for link in links if not link.startswith("https://")} <= ids
    assert "EG-4-0.031" in shown.text


def test_charts_hold_the_figures_of_the_records(results):
    (path,) = results.rglob("elastic_gossip-W4-p0.125*/seed-0.json")
    metrics = records.read(path).metrics
    curves = {
        curve["label"]: curve
        for panel in charts_of(results / "report.html")[0]
        for curve in panel["curves"]
    }
    assert curves.keys() == {*LABELS}
    curve = curves["EG-4-0.125"]
    assert curve["x"] == [epoch.updates for epoch in metrics]
    means = [100 * epoch.scores["validation_accuracy_mean"] for epoch in metrics]
    assert curve["y"] == pytest.approx(means, rel=1e-5)


def test_the_page_needs_no_other_file_and_no_network(results):
    loads = ("src", "srcset", "data", "action", "poster")
    for tag, attributes in Page(results / "report.html").tags:
        assert tag not in ("link", "img", "iframe", "object", "base", "image")
        assert not [name for name in loads if name in attributes]
    text = (results / "report.html").read_text(encoding="utf-8")
    assert "default-src 'none'" in text  # a browser would refuse to load anything
    assert not re.search(r"url\(\s*['\"]?(https?:|//)|@import|fetch\(|XMLHttpRequest", text)


def test_markup_in_names_is_shown_as_text():
    name = "</script><script>alert(1)</script>"
    panel = {"title": name, "curves": []}
    text = page(name, {name: f"# {name}\n\n![{name}](figures/x.png)\n"}, {"figures/x.png": [panel]})  # pyright: ignore
    assert "<script>alert" not in text
    assert text.count("<script") == 2  # the chart's data, and what draws it


@pytest.fixture
def two_runs(trained) -> tuple[str, str]:
    for seed in ("0", "1"):
        run = ("--width", "8", "--epochs", "2", "--backend", "vmap", "--seed", seed)
        trained(Path(f"run-{seed}"), *run)
    return "run-0", "run-1"


def test_runs_are_compared_by_settings_figures_and_curves(two_runs, command):
    code, said = command("--runs", *two_runs, "--html", "runs.html")
    assert (code, said) == (0, "2 runs: runs.html\n")
    assert not Path("REPORT.md").exists()
    shown = Page(Path("runs.html"))
    rank0 = json.loads(Path("run-1", "result.json").read_text())["result"]["rank0_accuracy"]
    assert f"{100 * rank0:.2f}" in shown.text
    cells = re.findall(r"<td.*?>(.*?)</td>", Path("runs.html").read_text("utf-8"))
    assert cells[:3] == ["--seed", "0", "1"]  # what differs comes first
    assert {"--dataset", "--width"} <= {*cells}  # and then what is not at its default
    assert "--momentum" not in cells
    ((panel,), *_) = charts_of(Path("runs.html"))
    assert [curve["label"] for curve in panel["curves"]] == ["run-0", "run-1"]
    assert len({curve["color"] for curve in panel["curves"]}) == 2


def test_a_run_that_diverged_and_odd_names_are_compared_too(two_runs, train_cli, command):
    """matplotlib would leave out the one name, and take the other for mathematics."""
    sick = ("--learning-rate", "1e30", "--on-nan", "continue", "--backend", "vmap", "--width", "8")
    assert train_cli(*sick, "--epochs", "2", "--out", "a$b_$c")[0] == 0
    Path("run-0").rename("_first")
    Path("run-1").rename("na\udcffme")
    assert command("--runs", "_first", "a$b_$c", "na\udcffme", "--html", "runs.html")[0] == 0
    ((panel,), *_) = charts_of(Path("runs.html"))
    assert {curve["label"] for curve in panel["curves"]} == {"./_first", "a$b_$c", "na\ufffdme"}


def test_what_is_no_finished_run_is_named(two_runs, command):
    Path("run-1", "result.json").unlink()
    code, said = command("--runs", *two_runs, "--html", "runs.html")
    assert (code, said.startswith("error: --runs run-1 holds no finished run")) == (2, True)
    code, said = command("--runs", "run-0")
    assert (code, "give --html FILE too" in said) == (2, True)
    code, said = command("--runs", "--html", "runs.html")  # as of a shell's pattern that fits nothing
    assert (code, "--runs needs a directory" in said) == (2, True)
    assert not Path("runs.html").exists()


TRY_IT = """<script>
const button = document.querySelector(".legend button"), svg = document.querySelector(".panel > svg");
button.click();
const point = svg.querySelectorAll("polyline")[1].points[2], frame = svg.getBoundingClientRect();
const unit = frame.width / 640;
svg.onmousemove({ clientX: frame.left + point.x * unit, clientY: frame.top + point.y * unit });
if (!isFinite(scale({ log: true, limits: [1, 10] }, 0, 1)(0))) console.error("no place for a zero");
</script></html>"""


def test_a_browser_draws_it_from_the_disk_and_its_figures_answer(results, tmp_path):
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        pytest.skip("needs Chromium")
    path, text = tmp_path / "report.html", (results / "report.html").read_text("utf-8")
    path.write_text(text.replace("</html>", TRY_IT), encoding="utf-8")
    options = ("--headless", "--no-sandbox", "--disable-gpu", "--enable-logging=stderr", "--v=0")
    profile = f"--user-data-dir={tmp_path / 'profile'}"
    done = subprocess.run(
        [browser, *options, profile, "--virtual-time-budget=5000", "--dump-dom", path.as_uri()],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert "CONSOLE" not in done.stderr, done.stderr
    drawn = sum(len(panel["curves"]) for chart in charts_of(path) for panel in chart)
    assert drawn > 10
    assert done.stdout.count('<g clip-path="url(') == sum(map(len, charts_of(path)))
    assert done.stdout.count("<polyline") >= drawn
    assert '<g class="hidden">' in done.stdout
    (told,) = re.findall(r'<div class="tip" [^>]*>(.*?)</div>', done.stdout, re.DOTALL)
    curve = charts_of(path)[0][0]["curves"][1]
    assert told.splitlines()[0] == curve["label"]
    assert told.splitlines()[1] == f"updates: {curve['x'][2]:,.0f}"
