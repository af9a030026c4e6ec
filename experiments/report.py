"""`python -m experiments.report`: `gossip-jax report` with the thesis's claims and the slow links."""

from gossip_jax import cli

if __name__ == "__main__":
    cli.start_up()

import dataclasses
import re
from pathlib import Path
from urllib.parse import quote

import tyro

from experiments import mixing, tables
from experiments.links import report as link_report
from experiments.race import report as race_report
from experiments.thesis import pages as thesis_pages
from gossip_jax.cli import report
from gossip_jax.runner.report.build import build, default_command
from gossip_jax.runner.report.document import FIRST_PAGE, Document, Page
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util import ownership

_STUDIES = (
    "corrected",
    "heterogeneous",
    "heterogeneous_mnist",
    "language",
    "language_compression",
    "mnist_wire_bits",
    "topologies",
    "whole_commands",
)
"""The generated pages that are not about the thesis."""


@dataclasses.dataclass(frozen=True)
class Options(report.Options):
    """Write the report as gossip-jax report does, with the thesis's claims and the slow links."""

    results: Path = Path("results")
    """The folder that experiments.table wrote to."""


def main() -> None:
    """Runs the command. Exits with 2 on bad input."""
    report.run(tyro.cli(Options, prog="python -m experiments.report"), tables.load_all, build_report)


def build_report(results: Results) -> Document:
    """Returns the general report with this project's pages, and links to those in `studies/`."""
    document = build(results, [thesis_pages.add, race_report.add, link_report.add], _command)
    for table in results.tables:
        if table.name in document.pages and (graphs := mixing.of_table(table)):
            figure = document.add_figure(f"{table.name}-mixing", mixing.figure(graphs))
            title, parts = document.pages[table.name]
            document.pages[table.name] = Page(
                title, [*parts, "## Mixing alone", mixing.grid(graphs).markdown(), figure]
            )
    links = []
    for path in sorted(results.directory.glob("studies/[!.]*.md")):
        if path.stem not in document.pages and not ownership.is_marked(path):
            heading = path.read_text(encoding="utf-8", errors="replace").partition("\n")[0]
            links.append(f"- [{heading.removeprefix('# ') or path.stem}](studies/{quote(path.name)})")
    if links:
        title, (*parts, footer) = document.pages[FIRST_PAGE]
        document.pages[FIRST_PAGE] = Page(title, [*parts, "## Other studies", "\n".join(links), footer])
    document.pages = dict(map(_placed, document.pages.items()))
    return document


def _placed(named: tuple[str, Page]) -> tuple[str, Page]:
    """Moves a page to `studies/` if it belongs there, and adjusts its links."""
    name, (title, parts) = named
    if name in _STUDIES:
        return f"studies/{name}", Page(
            title, [one.replace("](figures/", "](../figures/") for one in parts]
        )
    link = re.compile(rf"\]\((?=({'|'.join(_STUDIES)})\.md\))")
    return name, Page(title, [link.sub("](studies/", one) for one in parts])


def _command(table: Table, results: Path) -> list[str]:
    if table.directory != tables.DIRECTORY:
        return default_command(table, results)
    return [
        "python",
        "-m",
        "experiments.table",
        table.name,
        *["--out", str(results)] * (results != Options.results),
    ]


if __name__ == "__main__":
    main()
