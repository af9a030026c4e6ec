"""Saves the plots of a run, and plots how its examples are partitioned among the workers."""

import io
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from gossip_jax.runner.util import ownership


def save(figure: Figure, path: Path) -> None:
    """Writes a PNG file, after renaming a user's file that has the same name."""
    content = io.BytesIO()
    figure.savefig(content, format="png", dpi=110)
    ownership.write(path, content.getvalue())


def plot_shards(label_counts: Mapping[str, np.ndarray]) -> Figure:
    """Plots each worker's number of examples of each class, with a panel for each partition.

    Args:
      label_counts: int [W, classes], by the title of the panel.
    """
    figure = Figure(figsize=(5 * len(label_counts), 4), layout="constrained")
    panels = np.atleast_1d(figure.subplots(1, len(label_counts)))
    largest = max(counts.max() for counts in label_counts.values())  # one scale for all panels
    for axes, (title, counts) in zip(panels, label_counts.items(), strict=True):
        image = axes.imshow(counts.T, aspect="auto", origin="lower", cmap="Blues", vmin=0, vmax=largest)
        axes.set(title=title, xlabel="worker", ylabel="class")
        axes.locator_params(integer=True)
        figure.colorbar(image, ax=axes, label="examples")
    return figure
