"""`TableResults`: finished runs as DataFrames, as figures, as a short table, and as a report."""

import base64
import functools
import importlib
import io
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from rich.console import Console

from gossip_jax.runner.report import comparison, lines
from gossip_jax.runner.report.results import Results, RowRuns, is_number
from gossip_jax.runner.util.flag_names import in_python

if TYPE_CHECKING:
    import matplotlib.figure
    import pandas

    from gossip_jax.runner.report.document import Figure
    from gossip_jax.runner.report.plots import Band, LeftOut, Scale

_WIDTH = 120  # characters of the table as text


class Figures(list["matplotlib.figure.Figure"]):
    """A list of matplotlib figures, which a notebook shows as pictures."""

    def _repr_mimebundle_(self, include: object = None, exclude: object = None) -> dict[str, str]:
        from gossip_jax.runner.report import static_charts

        pictures = [
            base64.b64encode(static_charts.encoded(figure, "png", dpi=140)).decode() for figure in self
        ]
        bundle = {"image/png": pictures[0]} if pictures else {}
        if len(pictures) > 1:
            tags = (f'<p><img src="data:image/png;base64,{png}" alt="A plot"></p>' for png in pictures)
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

        Group it by `table`, `row` and `length`, or with `expand` by `method` and `size`. Of a tuned
        row, it has only the best choice. The scores of a run that `diverged` are NaN.
        """
        return _frame(lines.runs(self._results))

    @functools.cached_property
    def curves(self) -> "pandas.DataFrame":
        """A line for each validation of those runs, as in `curves.csv`."""
        return _frame(lines.curves(self._results))

    @functools.cached_property
    def trials(self) -> "pandas.DataFrame":
        """A line for each run of every choice, with its last validation scores, as in `trials.csv`.

        `chosen` marks those of the best choice. Test scores are left out, since they must not choose.
        """
        return _frame(lines.trials(self._results))

    @functools.cached_property
    def differences(self) -> "pandas.DataFrame":
        """Each row's `difference` in test score from its `baseline`, as in `differences.csv`.

        It is paired over `n` seeds, with the 95% interval from `low` to `high`, and has a line for each
        score (`of`). A table without a baseline compares each row with all rows before it.
        """
        return _frame(lines.differences(self._results))

    def model(self, row: str, seed: int = 0, *, table: str | None = None) -> Path:
        """Returns the folder of a kept model, for `load_model`. A tuned row gives its best choice's
        model.

        Raises:
          ValueError: there is no such run, or its model was not kept.
        """
        runs, *others = _of_only_table(self._selected([row], table))
        if others:
            raise ValueError(f"{row} was expanded: name one of its rows, such as {runs.row.label!r}")
        if seed not in runs.seeds:
            raise ValueError(f"row {row} has no run of seed {seed}; its seeds are {runs.seeds}")
        record = runs.records[runs.seeds.index(seed)]
        (path,) = (path for path, stored in self._results.records.items() if stored is record)
        folder = lines.model_of(path)
        if folder is None:
            raise ValueError(f"row {row} has no model of seed {seed}: train it with keep_models=True")
        return folder

    def plot(
        self,
        *names: str,
        x: str | None = None,
        y: str | None = None,
        of: str | None = None,
        band: "Band | None" = "seeds",
        yscale: "Scale | None" = None,
        rows: Sequence[str] | str | None = None,
        table: str | None = None,
        ax: Any = None,
        link_mbit: float | None = None,
        latency_ms: float | None = None,
        step_seconds: float | None = None,
    ) -> Any:
        """Plots a recorded quantity, with a figure for each table. Without arguments: the report's.

        Of each table, it shows the runs of full length, or else the longest ones.

        Args:
          names: instead of the other arguments, the report's figures with these name endings, such as
            "against-p", "against-bytes", "consensus", or the metric's name for its curves.
          x: "steps" (the default), "epochs", "examples", "units" (of the task's `count`), "seconds",
            "bytes", "share" (of All-reduce's bytes), "parameters", or a setting, such as "p" or an
            entry of `task_args`. A tuned one shows the tuning runs.
          y: a metric's name, also after "test_" or "validation_", or a column of `curves` or `runs`,
            such as "training_loss". A test score gives a point for each row. Default: the first
            metric; its test score against "share" or an untuned setting, else its validation score.
          of: whose score: "mean" (over workers), "aggregate" (the mean replica), "rank0" or "worst".
            Default: the score by which the table is ranked, or by which a tuned `x` is chosen.
          band: what bands and bars span: "seeds" (± 1 standard deviation), "interval" (the 95%
            confidence interval of the mean), "workers" (the worst to the best), or None.
          yscale: "linear" or "log". Default: "log" if the values are positive and span over two
            decades (one, if the plot shows points), or if `ax` has that scale.
          rows: the labels of the rows to draw, or names of methods. Default: all.
          table: the name of the table, if the folder has several.
          ax: matplotlib axes to draw all rows on, with a line style for each size; or an array with
            axes for each panel. If the legend has no room in them, they shrink or the figure grows.
          link_mbit: makes x the estimated seconds if each worker had a link of this rate in Mbit/s: the
            computing time, plus the transfer time that `overlap` does not hide.
          latency_ms: the time of a round trip on that link. Default: 0.
          step_seconds: a worker's time of computing a step. Default: the run's recorded time, in which
            its workers may have shared a device.

        Returns:
          `ax` if it is given; else a list of matplotlib figures, which a notebook shows.

        Raises:
          ValueError: an argument names nothing that these runs have.
        """
        from gossip_jax.runner.report import plots, static_charts  # matplotlib is slow to import

        texts = {"x": x, "y": y, "of": of, "band": band, "yscale": yscale, "table": table}
        for name, value in texts.items():
            if not isinstance(value, str | None):
                raise ValueError(f"plot: {name} must be one name; got {value!r}")
        _check_link(x, link_mbit=link_mbit, latency_ms=latency_ms, step_seconds=step_seconds)
        link = None if link_mbit is None else plots.Link(link_mbit, latency_ms or 0.0, step_seconds)
        options = x, y, of, yscale, rows, table, ax, link
        is_default = band == "seeds" and all(option is None for option in options)
        if is_default:
            return self._report_figures(names)
        if names:
            raise ValueError("plot takes the names of the report's figures or x, y and so on, not both")

        wanted = [rows] if isinstance(rows, str) else rows
        rows_of_tables = self._selected(wanted, table)
        if yscale is None and any(_is_logarithmic(axes) for axes in np.ravel(ax)):
            yscale = "log"

        def figure_of(shown: list[RowRuns]) -> "Figure":
            in_panels = ax is None or np.size(ax) > 1
            absent = self._absent_rows(shown, wanted)
            return plots.plot(shown, x or "steps", y, of, band, in_panels, link, yscale, absent)

        if ax is None:
            return Figures(static_charts.draw(figure_of(shown)) for shown in rows_of_tables)
        static_charts.draw_on(ax, figure_of(_of_only_table(rows_of_tables)))
        return ax

    def _report_figures(self, endings: Sequence[str]) -> Figures:
        """Draws the report's figures whose names have these endings, or all if none are given."""
        from gossip_jax.runner.report import build, static_charts

        with in_python():
            figures = build.build_any(self._results).figures
        chosen: list[str] = []
        for ending in endings:
            matches = [name for name in figures if f"-{name}".endswith(f"-{ending}")]
            if not matches:
                raise ValueError(f"no figure's name ends in {ending!r}; there are {', '.join(figures)}")
            chosen.extend(matches)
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
          export: a directory for the plots as PDF, and for the DataFrames as CSV.

        Raises:
          ValueError: a record is damaged.
          OSError: a file cannot be read or written.
        """
        from gossip_jax.runner.report import output

        page = Path(os.path.expanduser(html)) if html else None
        exported = Path(os.path.expanduser(export)) if export else None
        with in_python():
            results = self._results
            if not results.has_single_runs:
                # The folder is read again, since it may hold other tables too. A table without a
                # `copy` has no TOML: it was made from the records, and will be made from them again.
                results = Results.of_folder(
                    self.path, [table for table in results.tables if table.copy]
                )
            first_page = output.write_report(results, page, exported)
        return page or first_page

    def __fspath__(self) -> str:
        return str(self.path)

    def __repr__(self) -> str:
        text = io.StringIO()
        console = Console(
            file=text, width=_WIDTH, force_terminal=True, force_jupyter=False, color_system=None
        )
        comparison.show(console, self._results)
        shown = "\n".join(line.rstrip() for line in text.getvalue().splitlines())
        return shown or f"no finished runs in {self.path}"

    def _repr_html_(self) -> str | None:
        return "".join(grid.html() for grid in comparison.overview(self._results)) or None

    def _absent_rows(self, shown: Sequence[RowRuns], wanted: Sequence[str] | None) -> "LeftOut":
        """Returns the wanted rows of a table that have no runs among those shown, by the reason."""
        first = shown[0]
        length = None if first.has_full_length else first.length
        stopped = {row.label for row, _ in self._results.all_stopped(first.table, length)}
        present = {runs.row.label for runs in shown}
        absent = [
            row
            for row in first.table.rows
            if row.label not in present and (wanted is None or row.aliases.intersection(wanted))
        ]
        return {
            "they diverged": [row for row in absent if row.label in stopped],
            "they have no runs of this length": [row for row in absent if row.label not in stopped],
        }

    def _selected(self, labels: Sequence[str] | None, name: str | None) -> list[list[RowRuns]]:
        """Returns the runs of the rows with these labels, as a list for each table that has any.

        They are the runs of full length, or else the longest ones. `name` selects one table. For both
        arguments, None selects all.
        """
        tables = [table for table in self._results.tables if name in (None, table.name)]
        if not tables:
            known = ", ".join(table.name for table in self._results.tables)
            raise ValueError(f"there is no table {name!r}; there are {known}")
        rows = [runs.row for runs in self._results.of(*tables)]
        available_labels = {alias for row in rows for alias in row.aliases}
        wanted = available_labels if labels is None else set(labels)
        missing = wanted - available_labels
        if not wanted or missing:
            raise ValueError(
                f"no runs of the rows {sorted(missing)}; those with runs are {sorted(available_labels)}"
            )
        rows_of_tables: list[list[RowRuns]] = []
        for table in tables:
            # A part holds the runs of one length. Full length comes first, then the longest.
            for part in self._results.parts(table).values():
                chosen = [runs for runs in part if runs.row.aliases & wanted]
                if chosen:
                    rows_of_tables.append(chosen)
                    break
        return rows_of_tables


def _check_link(x: str | None, **numbers: float | None) -> None:
    """Raises ValueError unless the arguments of `plot` that describe a link are valid."""
    for name, value in numbers.items():
        if value is None or (name == "latency_ms" and value == 0):
            continue
        if not (is_number(value) and 0 < value < math.inf):
            raise ValueError(f"plot: {name} must be a positive number; got {value!r}")
        if numbers["link_mbit"] is None or x not in (None, "seconds"):
            raise ValueError("plot: an estimate behind a link needs link_mbit, and x='seconds' or no x")


def _is_logarithmic(axes: object) -> bool:
    from matplotlib.axes import Axes

    return isinstance(axes, Axes) and axes.get_yscale() == "log"


def _of_only_table(rows_of_tables: Sequence[list[RowRuns]]) -> list[RowRuns]:
    """Returns the rows of the one selected table, or raises ValueError if there are several."""
    if len(rows_of_tables) > 1:
        names = ", ".join(rows[0].table.name for rows in rows_of_tables)
        raise ValueError(f"choose a table: table= one of {names}")
    return rows_of_tables[0]


def _frame(frame_lines: lines.Lines) -> "pandas.DataFrame":
    """Returns the lines as a DataFrame. pandas is optional, so it is imported only here."""
    try:
        pandas: Any = importlib.import_module("pandas")
    except ImportError as error:
        raise ModuleNotFoundError(
            "results are DataFrames, which need pandas: pip install pandas", name="pandas"
        ) from error
    return pandas.DataFrame(frame_lines, columns=lines.columns(frame_lines))
