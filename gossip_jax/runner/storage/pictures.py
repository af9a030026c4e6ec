"""Saves the plots of a run, and plots how its examples are partitioned among the workers."""

import io
import math
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from gossip_jax.runner.util import ownership


def save(figure: Figure, path: Path) -> None:
    """Writes a PNG file, after renaming a user's file that has the same name."""
    content = io.BytesIO()
    figure.savefig(content, format="png", dpi=110)
    ownership.write(path, content.getvalue())


def plot_shards(label_counts: Mapping[str, np.ndarray], size: tuple[float, float] = (5, 4)) -> Figure:
    """Plots each worker's number of examples of each class, with a panel for each partition.

    Args:
      label_counts: int [W, classes], by the title of the panel. Two panels stand in a row.
      size: the figure's width, and the height of a row of panels, in inches.
    """
    num_columns = min(len(label_counts), 2)
    num_rows = math.ceil(len(label_counts) / num_columns)
    width, row_height = size
    figure = Figure(figsize=(width, num_rows * row_height), layout="constrained")
    scale_ends = colour_scale_ends(label_counts)
    for number, (title, counts) in enumerate(label_counts.items(), start=1):
        axes = figure.add_subplot(num_rows, num_columns, number)
        image = axes.imshow(
            counts.T, aspect="auto", origin="lower", cmap="Blues", vmin=0, vmax=scale_ends[title]
        )
        axes.set(title=title, xlabel="worker", ylabel="class")
        axes.locator_params(integer=True)
        figure.colorbar(image, ax=axes, label="examples", ticks=MaxNLocator(5, integer=True))
    return figure


def colour_scale_ends(label_counts: Mapping[str, np.ndarray]) -> dict[str, int]:
    """Returns the count at which each panel's colour scale ends.

    Panels with as many workers share a scale. With more workers, each has fewer examples, so one scale
    for all panels would leave some blank.
    """
    return {
        title: max(int(other.max()) for other in label_counts.values() if len(other) == len(counts))
        for title, counts in label_counts.items()
    }
