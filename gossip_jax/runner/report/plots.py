"""`plot`, which charts any recorded quantity of rows over their progress or a setting."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.doctor.timing import Timing
from gossip_jax.runner.report import labels, results
from gossip_jax.runner.report.document import DASHES, PARTLY_SHOWN, Axis, Figure, Panel, Series, chart
from gossip_jax.runner.report.results import SCORES, RowRuns, grouped, is_number, plotted_volume
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.table import Row, name_of
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util.text_tables import fraction

Band = Literal["seeds", "interval", "workers"]
Scale = Literal["linear", "log"]
LeftOut = Mapping[str, Sequence[Row]]
"""Rows that a figure does not show, by a reason that can follow "since"."""

_PROGRESS = ("steps", "epochs", "examples", "units", "seconds", "bytes", "share")
_NAMES = {"p": "communication probability p", "alpha": "moving rate α", "period": "period τ"}
_LINEAR = ("alpha", "momentum", "participation")  # other settings of a wide range get a log scale
_OF_MODELS = ("model", "width", "context", "layers", "features", "task_args")
_MAX_TICKS = 9  # whose labels fit side by side
_ROUNDING = 1e-4  # a consensus distance below this may be rounding error
_TWO_DECADES = 100
_MARGIN = 0.07  # above and below the data, as a share of their range
_FAR = 20  # times the range of the better rows, beyond which a score is an outlier
_MANY = 4  # fewer rows may be close together by chance, so the gap must also be half of their score


class Link(NamedTuple):
    """A network link of each worker, behind which to estimate a run's seconds."""

    mbit: float  # a second, in each direction
    latency_ms: float = 0.0  # of a round trip
    step_seconds: float | None = None  # of computing; None for the time that the run has recorded


class _Quantity(NamedTuple):
    """What the y axis shows."""

    label: str
    read: Callable[[Record, Mapping[str, Any]], Sequence[float]]
    """Its value in a run's result or in a validation, and the lowest and the highest worker's."""
    is_final: bool  # it is in a run's result, and not in its validations
    metric: Metric | None = None  # of a score
    of: str = ""


class _Curve(NamedTuple):
    """A row's mean over seeds, and the edges of its band."""

    runs: RowRuns
    x: np.ndarray  # empty: the row has no place on the axis, and becomes a reference line
    y: np.ndarray  # [3, T]
    least: np.ndarray  # [T], the value of the lowest seed
    published: float  # NaN if there is no comparable score
    is_point: bool  # it has only the end of training


@np.errstate(invalid="ignore", over="ignore")  # a score may be huge or not finite
def plot(
    rows: Sequence[RowRuns],
    x: str = "steps",
    y: str | None = None,
    of: str | None = None,
    band: Band | None = "seeds",
    in_panels: bool = True,
    link: Link | None = None,
    yscale: Scale | None = None,
    left_out: LeftOut | None = None,
) -> Figure:
    """Returns a figure of rows of one table. `TableResults.plot` describes the arguments.

    With `in_panels`, each size has a panel; in a table without sizes, each number of workers and each
    partition of the data. Otherwise, sizes differ in their dashes. The figure names the rows that the
    caller has `left_out`, and those that it leaves out itself.

    Raises:
      ValueError: an argument is invalid, or no row has recorded the quantities.
    """
    setting = "" if x in _PROGRESS else _setting(rows, x)
    is_tuned = any(len(runs.trials_along(setting)) > 1 for runs in rows)
    is_test = x == "share" or (bool(setting) and not is_tuned)
    quantity = _quantity(rows, y or rows[0].table.metric.name, of, "test" if is_test else "validation")
    if band not in (None, *get_args(Band)) or (band == "workers" and not quantity.metric):
        raise ValueError(f"band must be seeds, interval, None or, for a score, workers; got {band!r}")
    if yscale not in (None, *get_args(Scale)):
        raise ValueError(f"yscale must be linear, log or None; got {yscale!r}")
    table = rows[0].table
    omitted = dict(left_out or {})
    if y and not quantity.metric:  # such as a measurement of some protocols only
        recording = [runs for runs in rows if y in _at_end(runs.records[0])]
        omitted[f"they do not record {quantity.label}"] = _others(rows, recording)
        rows = recording or rows
    is_timed = x == "seconds" if link is None else link.step_seconds is None
    warnings = list[str]()
    if is_timed or "second" in (y or ""):
        timed, warnings = _timed_alike(rows, link)
        omitted["they trained in groups"] = _others(rows, timed)
        rows = timed
    shown = [one for runs in rows for one in runs.trials_along(setting)] if is_tuned else rows
    axis, place = _over_setting(shown, setting) if setting else _over_progress(rows, x, link)
    is_points = bool(setting) or quantity.is_final or x == "share"
    curves = [_curve(runs, place, axis.is_log, quantity, band, is_points) for runs in shown]
    unknown = {curve.runs.row.label for curve in curves if np.isnan(curve.x[-1:]).any()}
    counted = x if x in ("examples", "units") else "bytes"
    omitted[f"their {counted} are unknown"] = [runs.row for runs in rows if runs.row.label in unknown]
    curves = [curve for curve in curves if curve.runs.row.label not in unknown]
    if not any(len(one.x) for one in curves):
        raise ValueError(f"no row has a value for x={x!r}: it is unknown, 0, or not used")
    note = _note(curves, band, is_points)
    if band == "seeds" and any((curve.y[1] <= 0).any() for curve in curves) and _are_positive(curves):
        curves = [_above_lowest_seed(curve) for curve in curves]
        note += ", cut at the lowest seed"
    y_axis = _y_axis(curves, quantity, yscale, is_late=not is_points and not axis.is_log)
    free = _free(curves, setting, is_points)
    if table.sizes:
        panels = _panels_of_sizes(curves, setting, free, in_panels)
    else:
        panels = _panels(curves, setting, free, in_panels)
    absences = [
        f"Left out, since {reason}: {labels.listed(table, absent)}"
        for reason, absent in omitted.items()
        if absent
    ]
    warnings = [*absences, *warnings]
    remarks = list(warnings)
    if link is not None:
        computing = f"{link.step_seconds:g} s a step" if link.step_seconds else "the recorded time"
        remarks.append(f"The estimate is {computing}, and the transfers that the steps do not hide")
    if x in ("bytes", "share") and plotted_volume(rows) is results.NEEDED:
        remarks.append("Only the bytes that the protocol's contacts need are counted")
    if is_tuned and any(runs.row.grid[1:] for runs in rows):
        remarks.append("Other tuned settings have the values that were chosen")
    if any(runs.survivors and runs.diverged_seeds for runs in shown):
        remarks.append("Seeds that diverged are left out of the means")
    if not is_points and any(0 < runs.num_ended_early < len(runs.records) for runs in shown):
        remarks.append("After a seed has ended early, its curve is the mean of the others")
    if not all(runs.has_standard_data for runs in rows):
        remarks.append("These are not the standard images")
    what = f"{quantity.label[0].upper()}{quantity.label[1:]}, against {axis.label}"
    source = ". ".join([f"{table.title}; {labels.lengths(rows)}", *remarks])
    caption = ". ".join([f"{what}; {note.rstrip('.')}", *remarks])
    shares_x = bool(setting) or not table.sizes  # sizes may train for very different lengths
    return Figure(chart(axis, y_axis, panels, note, shares_x), caption, source, tuple(warnings))


def _others(rows: Sequence[RowRuns], kept: Sequence[RowRuns]) -> list[Row]:
    """Returns the rows that are not among those `kept`."""
    kept_labels = {runs.row.label for runs in kept}
    return [runs.row for runs in rows if runs.row.label not in kept_labels]


def _timed_alike(rows: Sequence[RowRuns], link: Link | None) -> tuple[Sequence[RowRuns], list[str]]:
    """Returns the runs whose seconds can be compared, and a warning if some have trained in groups."""
    if not any(one.runs_at_once > 1 for runs in rows for one in runs.records):
        return rows, []
    alone = [
        dataclasses.replace(runs, records=records)
        for runs in rows
        if (records := tuple(one for one in runs.records if one.runs_at_once == 1))
    ]
    if not alone:
        return rows, [
            "These runs trained in groups, and each has an equal share of its group's seconds"
        ]
    remedy = "train with runs_at_once=1" if link is None else "give step_seconds"
    return alone, [
        f"Runs in groups are left out, since their seconds are shared; to draw them, {remedy}"
    ]


def _at_end(record: Record) -> dict[str, Any]:
    """Returns the values of a run's last validation and of its result."""
    return record.metrics[-1].flat() | record.result.flat()


def _setting(rows: Sequence[RowRuns], x: str) -> str:
    """Returns the full name of a setting: `weight_decay` may be `optimizer_args.weight_decay`."""
    used = {name for runs in rows for name, value in runs.settings.items() if value is not None}
    found = [x] if x in used else sorted(name for name in used if x == name.partition(".")[2])
    if len(found) != 1:
        known = found or [*_PROGRESS, *sorted(used)]
        raise ValueError(f"x must be one of {', '.join(known)}; got {x!r}")
    return found[0]


def _quantity(rows: Sequence[RowRuns], y: str, of: str | None, split: str) -> _Quantity:
    """Finds a score, which is of `split` unless `y` says otherwise, or any other recorded number."""
    records = [record for runs in rows for record in runs.records]
    metrics = {one.name: one for one in (*rows[0].config.task.metrics, rows[0].table.metric)}
    splits = {"": split, "validation_": "validation", "test_": "test"}
    scores = {start + name: (splits[start], one) for start in splits for name, one in metrics.items()}
    if y not in scores:
        during = {name: one for run in records for name, one in run.metrics[-1].flat().items()}
        every = {name: one for run in records for name, one in run.result.flat().items()} | during
        if not is_number(every.get(y)):
            numbers = [name for name, one in every.items() if is_number(one)]
            raise ValueError(f"y must be one of {', '.join([*scores, *numbers])}; got {y!r}")
        if of is not None:
            raise ValueError(f"`of` chooses among the scores of replicas, and {y} is no score")
        label = y.replace("_", " ")
        return _Quantity(label, lambda _, values: [values.get(y, math.nan)] * 3, y not in during)
    split, metric = scores[y]
    key = f"validation_{metric.name}"
    keys = {"mean": f"{key}_mean", "aggregate": f"{key}_aggregate", "rank0": f"worker_{key}"}
    keys["worst"] = f"{key}_{'min' if metric.is_higher_better else 'max'}"
    recorded = set(keys.values()).intersection(*(run.metrics[0].flat() for run in records))
    known = [one for one in SCORES if split == "test" or keys[one] in recorded]
    whose = of or (rows[0].main_score if rows[0].main_score in known else "mean")
    if whose not in known:
        raise ValueError(f"these runs have their {split} scores of {', '.join(known)}; got of={of!r}")

    def read(record: Record, values: Mapping[str, Any]) -> Sequence[float]:
        if split == "validation":
            value = np.ravel(values[keys[whose]])[0]
            edges = values[f"{key}_min"], values[f"{key}_max"]
        else:
            workers = results.worker_scores(record, metric)
            value = results.score_of(record, metric, whose)
            edges = (workers.min(), workers.max())
        return [metric.scale * one for one in (value, *edges)]

    return _Quantity(f"{split} {metric.heading}, {SCORES[whose]}", read, split == "test", metric, whose)


_Place = Callable[[RowRuns, Mapping[str, Any]], float | None]
"""Returns the x of a row at a validation; None if the row does not use the setting."""


def _over_progress(rows: Sequence[RowRuns], x: str, link: Link | None) -> tuple[Axis, _Place]:
    volume = plotted_volume(rows)
    if link is not None:
        latency = f", {link.latency_ms:g} ms" * bool(link.latency_ms)
        axis = Axis(f"estimated seconds behind {link.mbit:,g} Mbit/s{latency} (log scale)", is_log=True)
        return axis, lambda runs, values: _seconds_behind(link, runs.config, values)
    if x == "examples":
        return Axis("examples of all workers"), _examples
    if x == "units":
        return Axis("units of the task's count"), lambda _, values: values.get("units", math.nan)
    if x == "share":
        axis = Axis(f"bytes {volume.word}, in % of All-reduce's (log scale)", is_log=True)
        return axis, lambda runs, _: 100 * volume.share(runs)
    if x == "bytes":
        axis = Axis(f"MB {volume.word} by a worker (log scale)", is_log=True)
        return axis, lambda _, values: values.get(volume.key, math.nan) / 1e6
    key = {"steps": "updates", "epochs": "epoch", "seconds": "seconds"}[x]
    return Axis("seconds of training" if x == "seconds" else x), lambda _, values: values[key]


def _examples(runs: RowRuns, values: Mapping[str, Any]) -> float:
    """Before 0.10.0, examples were not recorded. They are known if every worker took every step."""
    config = runs.config
    skips = config.skips_steps or config["participation"] < 1 or config["balance"]
    is_known = not (skips or any(run.gone for run in runs.records))
    return values.get("examples", values["updates"] * config["batch_size"] if is_known else math.nan)


def _seconds_behind(link: Link, config: Resolved, values: Mapping[str, Any]) -> float:
    """Estimates the seconds of training up to a validation, with `doctor`'s time of a transfer."""
    steps = values["updates"]
    workers = config["workers"]
    computing = values["seconds"] if link.step_seconds is None else steps * link.step_seconds
    if config.spec.needs_schedule:  # each exchange is counted once for its two workers
        messages = exchanges = min(2 * values["exchanges"] / workers, steps)
    else:  # a ring all-reduce
        exchanges = values["exchanges"]
        messages = values["exchanges"] * (workers - 1)
    timing = Timing.of_link(link.mbit, link.latency_ms / 1000)
    transfers = timing.seconds(messages, values["bytes_sent_per_worker"])
    overlapped = steps if config["asynchronous"] else min(exchanges * config["overlap"], steps)
    return computing + float(np.maximum(transfers - computing * overlapped / steps, 0))


def _over_setting(rows: Sequence[RowRuns], name: str) -> tuple[Axis, _Place]:
    """Numbers lie at their values, and a schedule among them nowhere. Other values are categories."""
    periods = {runs.config["period"] for runs in rows if runs.settings.get("p") is not None}
    by_period = name == "p" and len(periods) > 1

    def value(runs: RowRuns) -> Any:
        found = runs.settings.get(name)
        return found / runs.config["period"] if by_period and is_number(found) else found

    label = _NAMES.get(name, name.rpartition(".")[2].replace("_", " "))
    values = [one for one in map(value, rows) if one is not None]
    numbers = sorted(set(filter(is_number, values)))
    if not numbers:
        places = {text: place for place, text in enumerate(dict.fromkeys(map(str, values)))}
        axis = Axis(label, False, (-0.5, len(places) - 0.5), tuple(enumerate(places)))
        return axis, lambda runs, _: places.get(str(value(runs)))
    least = min((one for one in numbers if one or name != "p"), default=0)
    is_log = least > 0 and name not in _LINEAR and (name == "p" or numbers[-1] >= 4 * least)
    text = {"p": fraction, "parameters": "{:,}".format}.get(name, "{:g}".format)
    scaled = math.log if is_log else float
    kept = list[float]()
    gap = (scaled(numbers[-1]) - scaled(least)) / _MAX_TICKS
    for one in sorted((one for one in numbers if one >= least), key=lambda one: len(text(one))):
        kept += [one] * all(abs(scaled(one) - scaled(other)) >= gap for other in kept)
    label += ", or 1 / period τ" * by_period + " (log scale)" * is_log
    axis = Axis(label, is_log, ticks=tuple((one, text(one)) for one in sorted(kept)))
    return axis, lambda runs, _: one if is_number(one := value(runs)) else None


_Point = list[tuple[Record, dict[str, Any]]]
"""The runs that one point of a curve averages, each with its values there."""


def _curve(
    runs: RowRuns, place: _Place, is_log: bool, quantity: _Quantity, band: Band | None, is_point: bool
) -> _Curve:
    """Reduces a row over the seeds that did not diverge. If all did, it is drawn up to there."""
    records = runs.survivors or runs.records
    ends = [(run, _at_end(run) if quantity.is_final else run.metrics[-1].flat()) for run in records]
    points = ([] if is_point else _validations(records, quantity)) or [ends]
    x = [[place(runs, values) for _, values in point] for point in points]
    if runs.has_identical_seeds and band != "workers":
        band = None
    y = np.array([_reduced(point, quantity, band) for point in points]).T
    is_level = x[0][0] is None or (is_log and not any(map(any, x)))
    metric = runs.table.metric
    is_comparable = quantity.is_final and quantity.metric == metric and runs.is_full and not is_level
    published = getattr(runs.row.published, quantity.of) if is_comparable else None
    places = np.array([] if is_level else [np.array(one, float).mean() for one in x])
    return _Curve(
        runs, places, y[:3], y[3], math.nan if published is None else metric.scale * published, is_point
    )


def _validations(records: Sequence[Record], quantity: _Quantity) -> list[_Point]:
    """Returns a point for each step at which all runs that had not ended measured the quantity."""
    is_of_mean = (
        quantity.of == "aggregate"
        or quantity.label.endswith(" aggregate")
        or quantity.label.startswith("consensus distance")
    )
    by_step: dict[int, _Point] = {}
    for run in records:
        for one in run.metrics:
            if not (is_of_mean and one.mean_age):
                by_step.setdefault(one.updates, []).append((run, one.flat()))
    ends = [run.metrics[-1].updates for run in records]
    return [
        by_step[step]
        for step in sorted(by_step)
        if len(by_step[step]) == sum(step <= end for end in ends)
    ]


def _reduced(point: _Point, quantity: _Quantity, band: Band | None) -> Sequence[float]:
    """Returns the mean of a point's runs, its band's edges, and the least; NaN if one has diverged."""
    if any(values["diverged"] for _, values in point):
        return [math.nan] * 4
    found = np.array([quantity.read(run, values) for run, values in point])
    if band == "workers":
        return [*found.mean(axis=0), found[:, 0].min()]
    seeds = found[:, 0]
    half = math.nan
    if band and len(seeds) > 1:
        half = results.half_interval(seeds) if band == "interval" else seeds.std(ddof=1)
    return [seeds.mean(), seeds.mean() - half, seeds.mean() + half, seeds.min()]


def _are_positive(curves: Sequence[_Curve]) -> bool:
    return not any((curve.least <= 0).any() for curve in curves)


def _above_lowest_seed(curve: _Curve) -> _Curve:
    """Cuts a band that could reach below 0, and so down to the end of a logarithmic axis."""
    mean, low, high = curve.y
    return curve._replace(y=np.array([mean, np.maximum(low, curve.least), high]))


def _free(curves: Sequence[_Curve], setting: str, is_points: bool) -> tuple[str, ...]:
    """Returns the settings in which the rows on one line may differ; none if each row is a curve."""
    if not is_points:
        return ()
    free = labels.FREQUENCY if setting in ("", "p") else (setting,)
    if setting == "parameters" or (not setting and _are_joined_by_size(curves)):
        free = _sizes([curve.runs for curve in curves])
    rows = curves[0].runs.table.rows
    coupled = (names for row in rows for names in row.coupled if set(names) & set(free))
    return tuple(dict.fromkeys(itertools.chain(free, *coupled)))


def _panels(
    curves: Sequence[_Curve], setting: str, free: tuple[str, ...], in_panels: bool
) -> list[Panel]:
    """Groups curves by their workers and data, if `in_panels`. A single worker joins the fewest."""
    by_workers = in_panels and setting != "workers"
    by_data = in_panels and setting not in labels.PARTITION
    omit = ("workers",) * by_workers + labels.PARTITION * by_data
    fewest = min({one.runs.config["workers"] for one in curves} - {1}, default=1)

    def key(curve: _Curve) -> tuple[int, str]:
        config = curve.runs.config
        return max(config["workers"], fewest) * by_workers, labels.partition(config) * by_data

    panels = []
    for (workers, data), some in sorted(grouped(curves, key).items(), key=lambda item: item[0][0]):
        title = ", ".join(filter(None, (f"W = {workers}" * by_workers, data)))
        lines = _lines(some, lambda row: labels.kind(row, free))
        panels.append(Panel(title, _series(lines, setting, free, omit, in_panels)))
    return panels


def _panels_of_sizes(
    curves: Sequence[_Curve], setting: str, free: tuple[str, ...], in_panels: bool
) -> list[Panel]:
    """Gives each size a panel, or a dash in one panel. Sizes that differ in `free` share a line."""

    def names(row: Row) -> list[str]:
        fixed = ([entry for entry in size if not set(entry.settings) & set(free)] for size in row.sizes)
        return list(dict.fromkeys(map(name_of, fixed)))

    table = curves[0].runs.table
    titles = list(dict.fromkeys(name for row in table.rows for name in names(row)))
    joins_methods = bool(setting) and titles == table.sizes  # x is a setting in which they differ
    panels = []
    for title in titles:
        some = [curve for curve in curves if title in names(curve.runs.row)]
        if some:
            lines = _lines(some, lambda row: labels.kind(row, free) if joins_methods else row.method)
            panels.append(Panel(title, _series(lines, setting, free, (), in_panels)))
    if in_panels or len(panels) == 1:
        return panels
    merged = []
    for panel in panels:
        dash = labels.dash_of_size(titles.index(panel.title))
        for series in panel.series:
            if len(series.x) == 1:  # a point has no line to show its size
                merged.append(
                    dataclasses.replace(series, dash="", size=panel.title, notes=[panel.title])
                )
            else:
                merged.append(dataclasses.replace(series, dash=dash, size=panel.title))
    return [Panel("", merged)]


def _lines(curves: Sequence[_Curve], kind: Callable[[Row], object]) -> list[list[_Curve]]:
    """Connects the points of rows of one kind, from left to right."""

    def key(curve: _Curve) -> tuple[str, object]:
        row = curve.runs.row
        return ("kind", kind(row)) if curve.is_point and len(curve.x) else ("label", row.label)

    lines = []
    for line in grouped(curves, key).values():  # repeated runs are at one place, and are not connected
        is_function = len({one.x[-1] for one in line if len(one.x)}) == len(line)
        parts = [line] if is_function else grouped(line, lambda one: one.runs.row.label).values()
        lines += [sorted(part, key=lambda one: one.x[-1:].sum()) for part in parts]
    return lines


def _series(
    lines: Sequence[Sequence[_Curve]],
    setting: str,
    free: tuple[str, ...],
    omit: Collection[str],
    in_panels: bool,
) -> list[Series]:
    """Names and styles the lines of a panel, and adds their published scores."""
    table = lines[0][0].runs.table
    is_points = lines[0][0].is_point
    series = list[Series]()
    rows = [list({one.runs.row.label: one.runs for one in line}.values()) for line in lines]
    for line, own, name in zip(lines, rows, labels.legend_names(rows, omit), strict=True):
        style = labels.styles(table, free * (len(own) > 1), in_panels)[own[0].row.label]
        remarks = labels.incidents([one.runs for one in line])
        if any(curve.runs.survivors and not np.isfinite(curve.y[0, -1]) for curve in line):
            has_values = any(np.isfinite(curve.y[0]).any() for curve in line)
            remarks += (PARTLY_SHOWN if has_values else "not finite",)
        x = np.hstack([one.x for one in line])
        (y, low, high) = np.hstack([one.y for one in line])
        if not len(x):
            taken = [one.dash for one in series if not len(one.x)]  # it has no markers to tell it by
            dash = min((style.dash, *DASHES), key=taken.count)
            name += " (sends nothing)" * (not setting)
            band = low[-1:], high[-1:]
            series.append(Series(name, (), y[-1:], style.color, dash, band=band, remarks=remarks))
            continue
        notes = _notes(line, free) if is_points and not setting else ()
        style = style._replace(dash=style.dash if len(x) > 1 else "")
        series.append(Series(name, x, y, *style, (low, high), is_points, notes, remarks))
        if np.isfinite(scores := [one.published for one in line]).any():
            name += ": thesis" if table.is_from_thesis else ": published"
            theirs = style._replace(dash=":" * (len(x) > 1), is_hollow=not style.is_hollow)
            series.append(Series(name, x, scores, *theirs, is_points=True))
    return series


def _notes(line: Sequence[_Curve], free: Collection[str]) -> list[str]:
    """Says of each point of a line over bytes what its size is, or else how often it communicates."""
    notes = []
    for curve in line:
        along = [entry for entry in curve.runs.row.size if set(entry.settings) & set(free)]
        notes.append(name_of(along) or labels.short_frequency(curve.runs.config))
    return notes


def _are_joined_by_size(curves: Sequence[_Curve]) -> bool:
    """Returns whether rows have several sizes, and no two differ only in how often they communicate."""
    if len({one.runs.settings["parameters"] for one in curves} - {None}) < 2:
        return False
    return len({labels.kind(one.runs.row, labels.FREQUENCY) for one in curves}) == len(curves)


def _sizes(rows: Sequence[RowRuns]) -> tuple[str, ...]:
    """Returns the settings of the model and the task that differ only with the number of parameters."""
    names = {name for runs in rows for name in runs.settings if name.partition(".")[0] in _OF_MODELS}
    equal = grouped(rows, lambda runs: runs.settings["parameters"]).values()
    return tuple(
        name
        for name in sorted(names)
        if all(len({repr(runs.settings.get(name)) for runs in some}) == 1 for some in equal)
    )


def _note(curves: Sequence[_Curve], band: Band | None, is_points: bool) -> str:
    """Says what the bands and bars mean."""
    seeds = labels.seeds_in_words(curve.runs for curve in curves)
    mean = seeds if seeds == "one seed" else f"mean of {seeds}"
    if not any(np.isfinite(one.y[1]).any() for one in curves):
        return mean
    has_bands = not is_points or any(not len(one.x) for one in curves)
    shapes = " and ".join(["bars"] * is_points + ["bands"] * has_bands)
    meanings = {"seeds": "± 1 s.d.", "interval": "95% interval", "workers": "worst to best worker"}
    return f"{mean}; {shapes}: {meanings[band or 'seeds']}"


def _y_axis(curves: Sequence[_Curve], quantity: _Quantity, yscale: Scale | None, is_late: bool) -> Axis:
    """Returns the y axis. By default, it is logarithmic if the values span over two decades.

    A row that has blown up does not count, unless all have.

    Raises:
      ValueError: a logarithmic axis is asked for, and no value is positive.
    """
    metric = quantity.metric
    most = metric.scale if metric is not None and metric.is_share else math.inf
    curves = [curve for curve in curves if not _has_blown_up(curve.runs, quantity)] or curves
    means = _finite([curve.y[0] for curve in curves])
    positive = means[means > 0]
    is_distance = quantity.label.startswith("consensus distance")
    if yscale == "log" and not len(positive):
        raise ValueError(f"a logarithmic axis needs positive values, and the {quantity.label} has none")
    if yscale is None and len(positive) and means.min() >= 0:
        is_accuracy = metric is not None and metric.is_share and metric.is_higher_better
        is_wide = positive.max() > _TWO_DECADES * positive.min() and not is_accuracy
        yscale = "log" if is_wide or is_distance else "linear"
    if yscale == "log":
        low, high = _log_limits(curves, _above_rounding(positive) if is_distance else positive)
        return Axis(quantity.label, is_log=True, limits=(low, min(high, most)))
    if metric is not None:
        curves = _without_outliers(curves, metric)
    skips_start = is_late and metric is not None  # in the first fifth of training, all runs are far off
    late = [curve.y[:, (curve.y.shape[1] - 1) // 5 * skips_start :] for curve in curves]
    values = _finite([*late, np.array([curve.published for curve in curves])])
    if not len(values):
        return Axis(quantity.label)
    margin = _MARGIN * (np.ptp(values) or abs(values[0]) or 1)
    low = values.min() - margin
    high = values.max() + margin
    if len(means) and means.min() >= 0 and low <= 0:
        low = means.min() / 2  # it also suits a logarithmic scale that a user sets later
    return Axis(quantity.label, limits=(low, min(high, most)))


def _finite(arrays: Sequence[np.ndarray]) -> np.ndarray:
    values = np.hstack([array.ravel() for array in arrays])
    return values[np.isfinite(values)]


def _has_blown_up(runs: RowRuns, quantity: _Quantity) -> bool:
    """Returns whether a score or a loss has grown by over two decades since the first validation."""
    metric = quantity.metric
    if metric is not None and not metric.is_higher_better:
        key = f"validation_{metric.name}_mean"
    elif quantity.label == "training loss":
        key = "training_loss"
    else:
        return False
    for record in runs.survivors or runs.records:
        first, last = (record.metrics[index].flat().get(key, math.nan) for index in (0, -1))
        if first > 0 and (last > _TWO_DECADES * first or record.diverged):
            return True
    return False


def _above_rounding(distances: np.ndarray) -> np.ndarray:
    """Leaves out consensus distances that are tiny and far below the others, as after averaging."""
    tiny = distances[distances <= _ROUNDING]
    others = distances[distances > _ROUNDING]
    is_apart = len(tiny) and len(others) and others.min() > _TWO_DECADES * tiny.max()
    return others if is_apart else distances


def _log_limits(curves: Sequence[_Curve], means: np.ndarray) -> tuple[float, float]:
    """Returns limits for these positive means, and for their bands up to a decade below them."""
    edges = _finite([*(curve.y[1:] for curve in curves), np.array([one.published for one in curves])])
    powers = np.log10(np.hstack([means, edges[edges > means.min() / 10]]))
    margin = _MARGIN * (np.ptp(powers) or 1)
    low, high = 10 ** np.clip([powers.min() - margin, powers.max() + margin], -300, 300)
    return low, high


def _without_outliers(curves: Sequence[_Curve], metric: Metric) -> list[_Curve]:
    """Leaves out a minority of rows that end far worse than the rest, such as a collapsed run."""
    sign = -1 if metric.is_higher_better else 1
    losses = sign * np.array([one.y[0, -1] for one in curves])
    ranked = np.sort(losses[np.isfinite(losses)])
    bound = math.inf
    for kept in range(len(ranked) - 1, len(ranked) // 2, -1):
        worst = ranked[kept - 1]
        gap = ranked[kept] - ranked[kept - 1]
        if gap > _FAR * (worst - ranked[0]) > 0 and (kept >= _MANY or gap > abs(worst) / 2):
            bound = worst
    return [curve for curve, loss in zip(curves, losses, strict=True) if not loss > bound]
