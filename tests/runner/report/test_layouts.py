"""Figures of random tables hide nothing and clip nothing, and draw or name every row."""

import itertools

import matplotlib.figure
import numpy as np
import pytest
from matplotlib.legend import Legend

from tests.support.studies import results_of, study, write_descent, write_stop

WORDS = ("one-peer", "exponential", "graph", "with", "momentum", "WIDE", "$5", "of_the_drift", "α")
PLOTS = ({}, {"x": "bytes", "y": "test_distance"}, {"x": "bytes"}, {"x": "workers"})


def phrase(rng, most_words):
    return " ".join(rng.choice(WORDS, rng.integers(1, most_words + 1)))


def random_results(folder, rng, num_methods, num_sizes):
    """Returns results, their table, and the last distance of each row that did not diverge."""
    methods = {
        f"M{number}: {phrase(rng, 14)}": f"p = {0.9 / (1 + number)}" for number in range(num_methods)
    }
    sizes = [
        f"name = 'S{number}: {phrase(rng, 4)}', workers = {2 ** (1 + number)}, epochs = {3 + number}"
        for number in range(num_sizes)
    ]
    table = study(methods, sizes)
    decades = rng.choice([1, 4, 20])
    ends = {}
    for number, row in enumerate(table.rows):
        fate = rng.choice(["ends", "diverges", "is stopped"], p=[0.8, 0.1, 0.1]) if number else "ends"
        scores = 10 ** -rng.uniform(0, decades) * rng.uniform(0.1, 1, 2)
        for seed, score in enumerate(scores):
            if fate == "is stopped":
                write_stop(folder, table, row, seed)
            else:
                write_descent(folder, table, row, score, seed, diverged=fate == "diverges")
        if fate == "ends":
            ends[row.label] = scores.mean()
    return results_of(folder, table), table, ends


def tick_labels(axis):
    low, high = axis.get_view_interval()
    ticks = axis.get_major_ticks(len(axis.get_majorticklocs()))
    return [
        tick.label1 for tick in ticks if low <= tick.get_loc() <= high and tick.label1.get_visible()
    ]


def check_boxes(figure):
    """No text or legend leaves the figure or overlaps another, and no legend covers data."""
    figure.draw_without_rendering()
    (legend,) = figure.findobj(Legend)
    texts = list(figure.texts)
    for axes in figure.axes:
        texts += [axes.title, axes.xaxis.label, axes.yaxis.label]
        texts += tick_labels(axes.xaxis) + tick_labels(axes.yaxis)
    artists = [legend, *(text for text in texts if text.get_text())]
    boxes = {artist: artist.get_window_extent() for artist in artists}
    for artist, box in boxes.items():
        assert figure.bbox.padded(1).count_contains(box.corners()) == 4, artist
    for (first, box), (second, other) in itertools.combinations(boxes.items(), 2):
        assert not box.padded(-1).overlaps(other.padded(-1)), (first, second)
    for axes in figure.axes:
        assert min(axes.bbox.size) > 0.7 * figure.dpi
        paths = [line.get_path().transformed(axes.transData) for line in axes.lines]
        if boxes[legend].overlaps(axes.bbox):
            assert not any(path.intersects_bbox(boxes[legend], filled=False) for path in paths)


def check_rows(figure, table, ends):
    """Each row is drawn up to its last score, or the figure says that it is not."""
    (legend,) = figure.findobj(Legend)
    entries = ["".join(text.get_text().split()) for text in legend.get_texts()]
    remarks = "".join("".join(text.get_text().split()) for text in (*figure.texts, legend.get_title()))
    for row in table.rows:
        method = "".join(row.method.split())
        own = [entry for entry in entries if entry.startswith(method)]
        if row.label not in ends:
            assert (
                any("diverged" in entry for entry in own) or method in remarks.partition("diverged")[2]
            )
            continue
        assert own
        shown = [
            value
            for axes in figure.axes
            for line in axes.lines
            if line.get_label().startswith(row.method)
            for value in line.get_ydata()
            if axes.get_ylim()[0] <= value <= axes.get_ylim()[1]
        ]
        is_drawn = np.isclose(shown, ends[row.label], rtol=1e-4, atol=0).any()
        assert is_drawn or any("offthescale" in entry for entry in own)
    assert all(axes.get_ylim()[0] > 0 and axes.get_xlim()[0] >= 0 for axes in figure.axes)


@pytest.mark.parametrize(
    ("seed", "num_methods", "num_sizes"),
    [(0, 2, 2), (1, 1, 1), (2, 12, 4), (3, 12, 1), (4, 1, 4), (5, 7, 3), (6, 4, 2)],
)
@pytest.mark.slow_but_one
def test_a_figure_hides_nothing_and_draws_or_names_every_row(seed, num_methods, num_sizes, tmp_path):
    results, table, ends = random_results(tmp_path, np.random.default_rng(seed), num_methods, num_sizes)
    (default,) = results.plot(**PLOTS[seed % 4], table=table.name)
    size, layout = [((6.4, 4.8), None), ((3.5, 2.5), "constrained"), ((5, 3), "tight")][seed % 3]
    own = matplotlib.figure.Figure(size, layout=layout)
    results.plot(**PLOTS[seed // 2 % 4], ax=own.subplots())
    for figure in (default, own):
        check_boxes(figure)
        check_rows(figure, table, ends)
