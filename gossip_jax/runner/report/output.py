"""Writes a report's files. An unchanged file is left untouched, and a user's file is set aside."""

import csv
import io
from collections.abc import Callable
from pathlib import Path

from gossip_jax.runner.report import html_page, lines, static_charts
from gossip_jax.runner.report.build import build, build_any
from gossip_jax.runner.report.document import FIRST_PAGE, GENERAL_TITLE, Document, figure_path
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep.table import slug
from gossip_jax.runner.util import escaping, ownership
from gossip_jax.runner.util.flag_names import either, flag


def write_report(
    results: Results,
    html: Path | None,
    exported: Path | None,
    build_report: Callable[[Results], Document] = build,
) -> Path:
    """Writes a report, for the command and for Python, and returns the path of its first page.

    Args:
      results: the runs of a whole folder, or single runs, which have no report but the `html`.
      html: a file to which the report is also written as one page.
      exported: a directory for `export`.
      build_report: builds the report of tables.

    Raises:
      ValueError: there is nothing to write.
      OSError: a file cannot be written.
    """
    document = build_any(results, build_report)
    if not (results.records or document.latex):
        remedy = either("run gossip-jax table first, or give --runs", "call `table` first")
        raise ValueError(f"{results.directory} holds no records of a table: {remedy}")
    path = html if results.has_single_runs else write_markdown(document, results.directory)
    if path is None:
        raise ValueError(f"single runs are compared on an HTML page: give {flag('html')} too")
    if exported is not None:
        export(document, results, exported)
    if html is not None:
        write_html(document, html)
    return path


def write_markdown(document: Document, directory: Path) -> Path:
    """Writes the pages, `figures/*.png` and `tables/*.tex`, and returns the path of the first page.

    The general report does not replace a report with another title, such as a project's. It then goes
    into the subfolder `general`. Files of an earlier report that this one lacks are removed.
    """
    first_page = document.pages.get(FIRST_PAGE)
    existing_page = directory / f"{FIRST_PAGE}.md"
    if first_page and first_page.title == GENERAL_TITLE and existing_page.is_file():
        existing_lines = existing_page.read_bytes().splitlines()
        if existing_lines and existing_lines[0] not in (b"", f"# {GENERAL_TITLE}".encode()):
            directory /= "general"
    figures = {directory / figure_path(name): figure for name, figure in document.figures.items()}
    texts = {
        directory / f"tables/{name}.tex": grid.latex(slug(name))
        for name, grid in document.latex.items()
    }
    texts |= {directory / f"{name}.md": page.text for name, page in document.pages.items()}
    for pattern in (figure_path("*"), "tables/*.tex", "*.md", "studies/*.md"):
        for path in sorted(set(directory.glob(pattern)) - {*figures, *texts}):
            ownership.remove(path)
    for path, figure in figures.items():
        static_charts.write_png(figure, path)
    for path, text in texts.items():
        ownership.write(path, text.encode())
    return directory / f"{FIRST_PAGE}.md"


def write_html(document: Document, path: Path) -> None:
    """Writes the whole report as one page."""
    ownership.write(path, html_page.render(document).encode())


def export(document: Document, results: Results, directory: Path) -> None:
    """Writes each figure as PDF, and the `lines` as `runs.csv`, `curves.csv` and so on."""
    for name, figure in document.figures.items():
        static_charts.write_pdf(figure, directory / f"{name}.pdf")
    lines_by_file = {
        "runs": lines.runs(results, is_public=True),
        "curves": lines.curves(results, is_public=True),
        "trials": lines.trials(results, is_public=True),
        "differences": lines.differences(results),
    }
    for name, file_lines in lines_by_file.items():
        text = io.StringIO()
        columns = lines.columns(file_lines)
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(escaping.csv_cell(column) for column in columns)
        for line in file_lines:
            writer.writerow(escaping.csv_cell(line.get(column)) for column in columns)
        ownership.write(directory / f"{name}.csv", text.getvalue().encode())
