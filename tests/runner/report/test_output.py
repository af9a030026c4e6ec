"""The files of a report: which there are, that a user's text stays text, and that they are stable."""

import csv
import dataclasses
import io
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from markdown_it import MarkdownIt
from PIL import Image
from rich.console import Console

import gossip_jax
from gossip_jax.runner.report import output, static_charts
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.document import Axis, Document, Figure, Page, Panel, Series, chart
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.text_tables import Grid
from tests.runner.report.conftest import ALPHA, MNIST, PERIOD
from tests.support.fabricated import rows_of, write_run
from tests.support.table_text import parse_table

TEXTS = [
    "Cost: $5 for 10% or $6",
    "EG 2*3*4",
    "a|b \\| c\\",
    "<script>alert(1)</script> &amp; <b>",
    "=1+1",
    "_a_ __b__ c_d ~~e~~ `f` #",
    "[g](h) ![i](j) [/k]",
    "猫 β",
]
MARKDOWN = MarkdownIt("commonmark").enable(["table", "strikethrough"])


def inline_texts(source: str) -> list[str]:
    """Returns the text of each heading, cell and paragraph, and fails if one has markup."""
    inlines = [token.children for token in MARKDOWN.parse(source) if token.type == "inline"]
    assert {child.type for children in inlines for child in children} <= {"text"}
    return ["".join(child.content for child in children) for children in inlines]


@pytest.mark.parametrize("text", TEXTS)
def test_text_stays_text_in_markdown_and_on_the_terminal(text):
    grid = Grid(text, (text, "n"), ((text, text),), f"Note: {text}")
    source = f"# {escaping.markdown(text)}\n\n{grid.markdown()}"
    assert inline_texts(source) == [text, text, "n", text, text, f"Note: {text}"]
    assert MARKDOWN.parseInline(escaping.code_span(text))[0].children[0].content == text
    Console(file=(shown := io.StringIO()), width=200).print(grid.rich(200))
    assert shown.getvalue().count(text) >= 3


def test_random_punctuation_stays_text_in_markdown(rng):
    for _ in range(500):
        text = "".join(rng.choice([*"\\`*_[]()<>&#|~$!;:-+=. aé1"], 8)).strip() or "a"
        assert inline_texts(Grid("", (text,), ()).markdown()) == [text]


def test_control_characters_and_undecodable_bytes_break_no_line():
    assert escaping.markdown("a\r\n\nb\x1b\udcff") == "a b \ufffd"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("$5 & 10% #1", r"\$5 \& 10\% \#1"),
        ("[1] *", "{[}1{]} {*}"),
        ("--p a_b", r"-{}-p a\_b"),
        (r"\input{x}", r"\textbackslash{}input\{x\}"),
        ("λ < β", r"$\lambda$ $<$ $\beta$"),
        ("Δ=∞ x²", r"$\Delta$=$\infty$ x$^2$"),
        ("Erdo\u030bs", r"Erd\H{o}s"),
        ("猫", r"{\ifdefined\Umathchar 猫\else [U+732B]\fi}"),
    ],
)
def test_text_stays_text_in_latex(text, expected):
    assert escaping.latex(text) == expected


@pytest.mark.slow
def test_text_stays_text_in_plots(tmp_path):
    series = [Series(text, [1, 2], [1, number], "red") for number, text in enumerate(TEXTS)]
    figure = Figure(chart(Axis(TEXTS[0]), Axis(TEXTS[0]), [Panel(TEXTS[0], series)]), "", TEXTS[0])
    static_charts.write_png(figure, tmp_path / "plot.png")  # as mathematics, it could not be parsed
    texts = static_charts.draw(figure).legends[0].get_texts()
    assert [(text.get_text().replace("\n", " "), text.get_parse_math()) for text in texts] == [
        (one, False) for one in TEXTS
    ]


def read_csv(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def test_csv_has_no_formula_and_keeps_negative_numbers(tmp_path):
    names = ("=1+1", "+a", "-b", "@c", "\\t=d", "e,f")
    table = rows_of(tmp_path, *(f'"{one}".p = 0.{n + 1}' for n, one in enumerate(names)))[0].table
    output.export(Document(), Results(tmp_path, [table]), tmp_path)
    lines = read_csv(tmp_path / "curves.csv")
    assert [line["row"] for line in lines] == ["'=1+1", "'+a", "'-b", "'@c", "' =d", "e,f"]
    assert float(lines[0]["validation_accuracy_aggregate"]) == -0.9


def test_csv_has_every_run_and_validation(found, tmp_path):
    output.export(Document(), found, tmp_path)
    runs, curves = read_csv(tmp_path / "runs.csv"), read_csv(tmp_path / "curves.csv")
    used = [record for row in found.of(*found.tables) for record in row.records]
    assert len(runs) == len(used)
    assert {line["run"] for line in runs} == {"/".join(path.parts[-3:]) for path in found.records}
    assert len(curves) == sum(len(record.metrics) for record in used)
    mean = np.mean(used[0].result.flat()["worker_accuracy"])
    assert float(runs[0]["mean_worker_accuracy"]) == pytest.approx(mean)
    assert float(runs[0]["learning_rate"]) == used[0].settings["learning_rate"]
    assert all(bool(run["alpha"]) == (run["protocol"] == "elastic_gossip") for run in runs)
    assert float(curves[0]["training_loss"]) == used[0].metrics[0].training_loss


def test_the_report_has_every_page_and_figure_that_it_links_to(document):
    texts = {name: page.text for name, page in document.pages.items()}
    for table in (MNIST, ALPHA, PERIOD):
        assert f"| [{table.title}]({table.name}.md) |" in texts["REPORT"]
        assert all(f"| {row.label} |" in texts[table.name] for row in table.rows)
    assert {"REPORT", *re.findall(r"\]\((\w+)\.md\)", texts["REPORT"])} == {*texts}
    assert {*re.findall(r"\(figures/(.*?)\.png\)", "".join(texts.values()))} == {*document.figures}


@pytest.mark.parametrize(
    ("others", "is_best"), [((), False), ((0.91, 0.89), False), ((0.911, 0.909), True)], ids=str
)
def test_the_first_page_calls_a_row_best_only_if_its_interval_agrees(others, is_best, tmp_path):
    baseline, gossip = rows_of(tmp_path, "Baseline.protocol = 'all_reduce'", "Gossip.p = 0.25")
    for seed, accuracy in enumerate(others, 1):
        write_run(tmp_path, gossip.table, baseline.row, 0.9, seed)
        write_run(tmp_path, gossip.table, gossip.row, accuracy, seed)
    _, headline, summary, plot, *_ = build(Results(tmp_path, [gossip.table])).pages["REPORT"].parts
    assert re.match(r"Gossip has .* All-reduce's: 25%", headline)
    assert ("best" in headline, "not separate it from Baseline" in headline) == (is_best, not is_best)
    assert "| Baseline |" in summary
    assert "against-bytes.png" in plot


def test_a_page_opens_with_the_rows_that_ran_under_the_commands_that_made_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("my é.toml").write_text("[rows]\n'a b' = {}\nc.p = 0.5\nd.p = 0.25", encoding="utf-8")
    table = table_file.read(Path("my é.toml"))
    for row, seed in ((0, 0), (0, 1), (1, 4)):
        write_run(tmp_path / "out", table, table.rows[row], 0.9, seed, epochs=2)
    table_file.save_copy(table, tmp_path / "out")
    first, second, summary, *_ = build(Results.of_folder(tmp_path / "out")).pages[table.name].parts
    assert first == "`gossip-jax table 'my é.toml' --out out --rows 'a b' --seeds 2 --epochs 2`"
    assert second.endswith("--rows c --seeds 4, --epochs 2`")
    assert re.findall(r"^\| (\w[^|]*) \|", summary, re.MULTILINE) == ["row", "a b", "c"]


def test_tables_with_the_name_of_another_page_get_a_page_of_their_own(tmp_path):
    table = parse_table("t", "[rows]\nA = {}")
    write_run(tmp_path, table, table.rows[0], 0.9)
    tables = [
        dataclasses.replace(table, name=one) for one in ("provenance", "report", "readme", "T", "t")
    ]
    pages = build(Results(tmp_path, tables)).pages
    assert [*pages] == ["REPORT", "provenance-2", "report-2", "readme-2", "T", "t-2", "provenance"]


@pytest.mark.slow
def test_only_files_whose_data_changed_are_written_again(tmp_path, monkeypatch):
    table = rows_of(tmp_path, "A.protocol = 'no_communication'")[0].table

    def write(of=table) -> dict[str, int]:
        output.write_markdown(build(Results(tmp_path, [of])), tmp_path)
        files = (path for path in tmp_path.rglob("*") if path.suffix in (".md", ".tex", ".png"))
        return {path.name: path.stat().st_ino + path.stat().st_mtime_ns for path in files}

    (tmp_path / "figures").mkdir()
    (tmp_path / "figures" / "own.png").write_bytes(b"a user's file")
    before = write()
    picture = tmp_path / "figures" / "mine-1-epochs-accuracy.png"
    content = picture.read_bytes()
    assert content.startswith(b"\x89PNG")
    with monkeypatch.context() as patched:
        patched.setattr(gossip_jax, "__version__", "9.9.9")
        patched.delattr(static_charts, "draw")
        assert write() == before
    write_run(tmp_path, table, table.rows[0], 0.5)
    assert write()["mine-1-epochs-consensus.png"] == before["mine-1-epochs-consensus.png"]
    assert picture.read_bytes() != content
    output.write_markdown(Document(), tmp_path)
    assert [path.name for path in (tmp_path / "figures").iterdir()] == ["own.png"]


def whole_report(folder: Path, number: int) -> list[Path]:
    """Writes every kind of file, each of which depends on the number, and returns them."""
    figure = Figure(chart(Axis("x"), Axis("y"), [Panel("", [Series("", [1], [number], "red")])]), "")
    grid, page = Grid("Scores", ("row",), ((str(number),),), ""), Page("Page", [str(number)])
    output.write_markdown(Document({"page": page}, {"plot": figure}, {"grid": grid}), folder)
    output.write_html(Document({"page": page}), folder / "all.html")
    table = rows_of(folder, f"R{number}.protocol = 'no_communication'")[0].table
    table_file.save_copy(table, folder)
    output.export(Document({}, {"plot": figure}), Results(folder, [table]), folder)
    names = "page.md figures/plot.png tables/grid.tex all.html plot.pdf runs.csv curves.csv"
    return [*(folder / name for name in names.split()), *table_file.copies(folder)]


@pytest.mark.slow
def test_every_kind_of_file_is_replaced_if_it_is_unedited_and_else_set_aside(tmp_path, capsys):
    first = [path.read_bytes() for path in whole_report(tmp_path, 1)]
    paths = whole_report(tmp_path, 2)
    assert not {path.read_bytes() for path in paths} & {*first}
    assert ([*tmp_path.rglob("*.set-aside*")], capsys.readouterr().err) == ([], "")
    with Image.open(paths[1]) as image:
        image.verify()  # the mark is a valid chunk
    edited = {path: path.read_bytes()[:20] + b"an edit" + path.read_bytes()[20:] for path in paths}
    for path, content in edited.items():
        path.write_bytes(content)
    assert [path.read_bytes() for path in whole_report(tmp_path, 1)] == first
    assert {path: Path(f"{path}.set-aside").read_bytes() for path in paths} == edited
    assert capsys.readouterr().err.count("so it was kept as") == len(paths)


@pytest.mark.slow
def test_a_plot_under_another_name_is_the_users(tmp_path):
    plot = whole_report(tmp_path, 1)[1]
    copy = shutil.copyfile(plot, plot.with_name("as_submitted.png"))
    output.write_markdown(Document(), tmp_path)
    assert [*plot.parent.iterdir()] == [copy]


def test_the_pages_of_earlier_releases_are_updated_and_none_is_lost(tmp_path):
    old = {
        name: f"# Old\n\n<!-- Generated by gossip_jax as {name}.md -->\n" for name in ("same", "gone")
    }
    for name, text in (old | {"unmarked": "# Old\n"}).items():
        (tmp_path / f"{name}.md").write_text(text)
    output.write_markdown(Document({"same": Page("Old", []), "unmarked": Page("New", [])}), tmp_path)
    assert {path.name: path.read_text()[:5] for path in tmp_path.iterdir()} == {
        "same.md": "# Old",
        "same.md.set-aside": "# Old",
        "unmarked.md": "# New",
        "unmarked.md.set-aside": "# Old",
        "gone.md.set-aside": "# Old",
    }


def test_a_report_deletes_its_outdated_files_and_keeps_the_users(tmp_path):
    grid = Grid("Scores", ("row",), (("A",),), "A caption.")
    page = Page("Old", ["87.27"])
    output.write_markdown(Document({"old --> é": page, "kept": page}, {}, {"old": grid}), tmp_path)
    shutil.copy(tmp_path / "old --> é.md", tmp_path / "copy.md")
    shutil.copy(tmp_path / "tables" / "old.tex", tmp_path / "tables" / "copy.tex")
    (tmp_path / "notes.md").write_bytes(b"# Caf\xe9")
    (tmp_path / "folder.md").mkdir()
    output.write_markdown(Document({"kept": page}), tmp_path)
    left = {path.name for path in tmp_path.rglob("*.*")}
    assert left == {"kept.md", "copy.md", "copy.tex", "notes.md", "folder.md"}
