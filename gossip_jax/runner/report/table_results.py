"""`TableResults`: finished runs as DataFrames, as figures, as a short table, and as a report."""

import base64
import dataclasses
import functools
import importlib
import io
import os
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from gossip_jax.runner.report import comparison, terminal
from gossip_jax.runner.report.lines import Lines, lines
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.util.grids import Grid
from gossip_jax.runner.util.spelling import in_python

if TYPE_CHECKING:
    import matplotlib.figure
    import pandas

_WIDTH = 120  # characters of the table as text


class Figures(list["matplotlib.figure.Figure"]):
    """A list of matplotlib figures, which a notebook shows as pictures."""

    def _repr_mimebundle_(self, include: object = None, exclude: object = None) -> dict[str, str]:
        from gossip_jax.runner.report import static_charts

        pictures = [base64.b64encode(static_charts.png(one)).decode() for one in self]
        bundle = {"image/png": pictures[0]} if pictures else {}
        if len(pictures) > 1:
            tags = (f'<p><img src="data:image/png;base64,{one}" alt="A plot"></p>' for one in pictures)
            bundle["text/html"] = "".join(tags)
        return bundle


class TableResults:
    """Finished runs, from `table` or `load_results`. It can be used as the path of their folder.

    It prints, and shows in a notebook, as a table of test scores: mean ± standard deviation over seeds.
    """

    def __init__(self, results: Results):
        self._results = results

    @property
    def path(self) -> Path:
        """The results folder."""
        return self._results.directory

    @functools.cached_property
    def runs(self) -> "pandas.DataFrame":
        """A line for each run, with its settings and test scores, as in `runs.csv`.

        Group it by `table`, `row` and `length`. Of a tuned row, it has only the best choice.
        """
        return _frame(lines(self._results)[0])

    @functools.cached_property
    def curves(self) -> "pandas.DataFrame":
        """A line for each validation of those runs, as in `curves.csv`."""
        return _frame(lines(self._results)[1])

    def plot(self, *names: str) -> Figures:
        """Returns a list of the report's matplotlib figures, which a notebook shows.

        Args:
          names: only the figures whose names end so, such as "against-p", "against-bytes",
            "consensus", or the metric's name for its curves.

        Raises:
          ValueError: no figure has such a name.
        """
        from gossip_jax.runner.report import build, static_charts  # matplotlib is slow to import

        figures, chosen = build.build_any(self._results).figures, list[str]()
        for name in names:
            if not (found := [one for one in figures if f"-{one}".endswith(f"-{name}")]):
                raise ValueError(f"no figure's name ends in {name!r}; there are {', '.join(figures)}")
            chosen += found
        return Figures(static_charts.draw(figures[name]) for name in chosen or figures)

    def report(
        self,
        *,
        html: str | os.PathLike[str] | None = None,
        export: str | os.PathLike[str] | None = None,
    ) -> Path:
        """Writes the report of the whole folder, as `gossip-jax report` does, and returns its path.

        Args:
          html: also write it as one interactive page. Single runs have no other report.
          export: a directory for the plots as PDF, and for `runs.csv` and `curves.csv`.

        Raises:
          ValueError: a record is damaged.
          OSError: a file cannot be read or written.
        """
        from gossip_jax.runner.report import output

        page, exported = (Path(os.path.expanduser(one)) if one else None for one in (html, export))
        with in_python():
            results = self._results
            if not results.has_single_runs:  # the folder may hold other tables too
                results = Results.of_folder(self.path, [one for one in results.tables if one.copy])
            first_page = output.write_report(results, page, exported)
        return page or first_page

    def __fspath__(self) -> str:
        return str(self.path)

    def __repr__(self) -> str:
        console = Console(
            file=(text := io.StringIO()), width=_WIDTH, force_jupyter=False, color_system=None
        )
        for grid in self._summaries():
            console.print(grid.rich(_WIDTH))
        shown = "\n".join(line.rstrip() for line in text.getvalue().splitlines())
        return shown or f"no finished runs in {self.path}"

    def _repr_html_(self) -> str | None:
        return "".join(grid.html() for grid in self._summaries()) or None

    def _summaries(self) -> list[Grid]:
        """Returns the terminal's tables, without the rows that have not run."""
        return [
            dataclasses.replace(
                grid, lines=tuple(line for line in grid.lines if comparison.NOT_RUN not in line[1:])
            )
            for grid in terminal.summaries(self._results)
        ]


def _frame(found: Lines) -> "pandas.DataFrame":
    try:
        return importlib.import_module("pandas").DataFrame(found)
    except ImportError as error:
        raise ModuleNotFoundError(
            "runs and curves are DataFrames, which need pandas: pip install pandas", name="pandas"
        ) from error
