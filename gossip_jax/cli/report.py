"""Writes the report from the records in a directory: `gossip-jax report --help`."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import tyro

from gossip_jax.runner.report import export, index, sections, single_runs
from gossip_jax.runner.report import links as link_report
from gossip_jax.runner.report.claims import CLAIMS, findings
from gossip_jax.runner.report.gallery import Gallery
from gossip_jax.runner.report.page import page
from gossip_jax.runner.report.summary import Results
from gossip_jax.runner.sweep import rows
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import write_whole


@dataclasses.dataclass(frozen=True)
class Options:
    """Write REPORT.md, a page for each table, figures and LaTeX tables, beside the records.

    With --html, also write the report as one page for a browser, with interactive figures. This page
    needs no network and no other file.
    """

    results: Path = Path("results")
    """The directory that gossip-jax table wrote to."""

    html: Path | None = None
    """The file for the page."""

    runs: tuple[Path, ...] | None = None
    """With --html: directories of finished runs of gossip-jax train. The page then shows these runs
    instead of --results."""

    export: Path | None = None
    """A directory for all figures as PDF, and for all runs and validations as CSV."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line: exits with 2 on bad input."""
    options = tyro.cli(Options, prog="gossip-jax report", args=arguments)
    console = make_console()
    with reported(ValueError, OSError):
        if options.runs == ():
            raise ValueError("--runs needs a directory; leave it out for a report of --results")
        if options.runs and options.export:
            raise ValueError("--export is of --results, not of --runs; leave one out")
        if options.runs:
            report, number = write_runs(options.runs, options.html), len(options.runs)
        else:
            results = Results(options.results, rows.load_all())
            if not (results.records or results.links):
                raise ValueError(f"--results {options.results} holds no records of runs")
            report = write(results, options.results, options.html, options.export)
            number = len(results.records)
    console.print(f"{number} runs: {options.html or report}", soft_wrap=True)


def write_runs(directories: Sequence[Path], html: Path | None) -> Path:
    """Writes the page of runs.

    Raises:
      ValueError: a directory holds no finished run, or no page was asked for.
      OSError: a file cannot be read, or the page not be written.
    """
    if html is None:
        raise ValueError("--runs are for a page: give --html FILE too")
    gallery = Gallery(None)
    text = single_runs.compose(single_runs.read(directories), gallery)
    write_whole(html, page("Runs", {"runs": text}, gallery.charts()))
    return html


def write(
    results: Results, directory: Path, html: Path | None = None, exported: Path | None = None
) -> Path:
    """Writes the report: REPORT.md, and beside it a page for each table, and what all tables share.

    Args:
      results: what it reports.
      directory: where the pages, figures/ and tables/ go.
      html: where all of it goes as one page; None for none.
      exported: the directory for what other programs read; None for none.

    Returns:
      The path of REPORT.md.

    Raises:
      ValueError: a table is called as another page of the report.
      OSError: a file cannot be written.
    """
    gallery = Gallery(directory)
    for name in ("figures", "tables"):
        (directory / name).mkdir(exist_ok=True)
    found = [table for table in results.tables if results.lengths(table)]
    tables = sorted(found, key=lambda table: not table.is_of_thesis)
    of_thesis = [table for table in tables if table.is_of_thesis]
    pages = {table.name: sections.of_table(results, table, directory, gallery) for table in tables}
    further = {}
    if of_thesis:
        judged = [(claim, findings(claim, results)) for claim in CLAIMS]
        further["claims"] = sections.of_claims(judged)
        parts = [index.introduction(results, of_thesis), index.verdicts(judged)]
    else:
        parts = [index.INTRODUCTION]
    if bytes_against_loss := sections.of_bytes(results, tables, gallery):
        further["bytes"] = bytes_against_loss
    if results.links:
        further["links"] = link_report.section(results.links, directory, gallery)
    further["provenance"] = sections.of_provenance(results, directory)
    if taken := {name for name in pages if name.lower() in {"report", *further}}:
        raise ValueError(
            f"the report has a page of its own called {taken.pop()}: give the table's file another name"
        )
    pages = (
        {"REPORT": "\n\n".join([*parts, index.contents(results, tables, further)])} | pages | further
    )
    for name, text in pages.items():
        write_whole(directory / f"{name}.md", text + "\n")
    if html is not None:
        write_whole(html, page("Report", pages, gallery.charts()))
    if exported is not None:
        export.write(results, gallery.figures, exported)
    return directory / "REPORT.md"
