"""`gossip-jax report`: writes the report of a results folder, or of single runs."""

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

import tyro

from gossip_jax.runner.report import output
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import require_local


@dataclasses.dataclass(frozen=True)
class Options:
    """Write REPORT.md, a page for each table, plots and LaTeX tables into a results folder.

    With --html, also write the report as one interactive page that needs no network and no other file.
    If REPORT.md has a title of its own, as the thesis's has, the report goes to the subfolder general.
    """

    results: Path = Path("runs")
    """The folder that gossip-jax table wrote to."""

    html: Path | None = None
    """The HTML file to write."""

    runs: tuple[Path, ...] | None = None
    """With --html: compare the finished runs in these directories, instead of reporting --results."""

    export: Path | None = None
    """A directory for all plots as PDF, and for all results, curves, trials and differences as CSV."""

    tables: tuple[Path, ...] = ()
    """Table files to use instead of the folder's copies. If it has neither, each of its run folders
    becomes a row."""

    def check(self) -> None:
        """Raises ValueError if a path is a URL, or if the flags contradict each other."""
        for name in ("results", "html", "export"):
            path = getattr(self, name)
            if path is not None:
                require_local(path, f"--{name}")
        if self.runs == ():
            raise ValueError("--runs needs a directory; leave it out for a report of --results")
        if self.runs and (self.export or self.tables):
            raise ValueError("--export and --tables apply to --results, not to --runs; leave one out")
        if self.runs and self.html is None:
            raise ValueError("--runs are compared on an HTML page: give --html FILE too")


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with 2 on bad input."""
    run(tyro.cli(Options, prog="gossip-jax report", args=arguments))


def run(
    options: Options,
    known_tables: Callable[[], Sequence[Table]] = tuple,
    build_report: Callable[[Results], Document] = build,
) -> None:
    """Writes the report.

    Args:
      options: the command's flags.
      known_tables: `known_tables()` returns a project's own tables; by default, none.
      build_report: `build_report(results)` returns the document. A project may add its own pages.
    """
    console = make_console()
    with reported(ValueError, OSError):
        options.check()
        if options.runs:
            results = Results.of_paths(options.runs)
        else:
            tables = list(known_tables())
            tables.extend(table_file.read(file) for file in options.tables)
            # A later table replaces an earlier one of the same name.
            tables_by_name = {(table.group, table.name): table for table in tables}
            results = Results.of_folder(options.results, list(tables_by_name.values()))
        path = output.write_report(results, options.html, options.export, build_report)
    if not options.runs and path.parent != options.results:
        console.print(f"another report is in {options.results}, and was kept", soft_wrap=True)
    console.print(f"{len(results.records)} runs: {options.html or path}", soft_wrap=True)
