"""The figures of a report, on their way into it: pictures beside it, and what an HTML page draws."""

import io
from pathlib import Path

from matplotlib.figure import Figure

from gossip_jax.runner.report.charts import Panel, panels
from gossip_jax.runner.report.figures import PLOTS
from gossip_jax.runner.report.summary import RowRuns


class Gallery:
    """Takes the figures of a report one by one."""

    def __init__(self, directory: Path | None):
        """Pictures go to `directory`/figures, which is there; nowhere, for None."""
        self._directory = directory
        self.figures: dict[str, Figure] = {}
        """All of them, by the path that the report's Markdown has of its picture."""
        self.shown: dict[str, str] = {}
        """The place of each in the report, in Markdown, by its name."""
        self._images = set[str]()  # paths of those that are no charts of lines

    def charts(self) -> dict[str, list[Panel] | bytes]:
        """What every figure shows, by its path."""
        return {
            path: _png(figure) if path in self._images else panels(figure)
            for path, figure in self.figures.items()
        }

    def show(self, name: str, figure: Figure, caption: str, is_image: bool = False) -> str:
        """Takes a figure; its place in the report, in Markdown.

        Args:
          name: of the picture.
          figure: the figure.
          caption: what a reader is told who does not see it.
          is_image: whether it is no chart of lines, and is shown as it is.

        Raises:
          OSError: the picture cannot be written.
        """
        path = f"figures/{name}.png"
        if self._directory is not None:
            (self._directory / path).unlink(missing_ok=True)  # it may be a link, and lead elsewhere
            figure.savefig(self._directory / path, dpi=110, metadata={"Software": None})
        self.figures[path], self.shown[name] = figure, f"![{caption}]({path})"
        if is_image:
            self._images.add(path)
        return self.shown[name]

    def show_all(self, runs: list[RowRuns], name: str, words: str) -> list[str]:
        """Takes every kind of figure that these runs make: the parts of the report, in Markdown.

        Args:
          runs: of one table.
          name: what the names of all pictures begin with.
          words: what is shown, written below each.
        """
        parts, metric = [], runs[0].table.metric
        for plot in PLOTS:
            figure = plot.draw(runs)
            if figure is not None and _compares(figure):
                caption = plot.caption.format(metric=metric.label)
                figure.supxlabel(words, fontsize="small", color="0.4")
                kind = plot.name.format(metric=metric.name)
                parts.append(f"{self.show(f'{name}-{kind}', figure, caption)}\n\n*{caption}.*")
        return parts


def _compares(figure: Figure) -> bool:
    """Whether it has more than one curve, or one over several rows: else the table tells it better."""
    names = {name for axes in figure.axes for name in axes.get_legend_handles_labels()[1]}
    over_rows = (container[0].get_xdata() for axes in figure.axes for container in axes.containers)
    return len(names) > 1 or any(len(rows) > 1 for rows in over_rows)


def _png(figure: Figure) -> bytes:
    file = io.BytesIO()
    figure.savefig(file, format="png", dpi=110, metadata={"Software": None})
    return file.getvalue()
