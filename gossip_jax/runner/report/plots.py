"""`plot`, which charts any recorded quantity of rows over their progress or a setting.

A `RowRuns` holds the runs of one row at one length. Each is reduced to a `_Curve`, which may be a
single point. A line is a set of curves that are connected, and the `free` settings are those that vary
along it. A size is a combination of the settings that a table expands, such as W = 8.
"""

import dataclasses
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

Band = Literal["seeds", "interval", "workers"]
Scale = Literal["linear", "log"]
LeftOut = Mapping[str, Sequence[Row]]
"""Rows that a figure does not show, by a reason that can follow "since"."""

# The values of `x` that measure the progress of training. Any other value names a setting.
_PROGRESS = ("steps", "epochs", "examples", "units", "seconds", "bytes", "share")
_NAMES = {"p": "communication probability p", "alpha": "moving rate α", "period": "period τ"}
_LINEAR = ("alpha", "momentum", "participation")  # other settings of a wide range get a log scale
_MODEL_SETTINGS = ("model", "width", "context", "layers", "features", "task_args")
_MAX_TICKS = 9  # the number of tick labels that fit side by side
_ROUNDING = 1e-4  # a consensus distance below this may be rounding error
_ONE_DECADE = 10
_TWO_DECADES = 100
_MARGIN = 0.07  # above and below the data, as a share of their range
# A score is an outlier if its gap to the better rows exceeds their range by this factor.
_OUTLIER_FACTOR = 20
# Fewer better rows may be close together by chance, so the gap must then also exceed half their score.
_ENOUGH_ROWS = 4


class Link(NamedTuple):
    """Each worker's network link, for estimating how long a run would take over it."""

    mbit: float  # the rate in Mbit/s, in each direction
    latency_ms: float = 0.0  # the time of a round trip
    step_seconds: float | None = None  # a step's computing time; None for the recorded time


class _Quantity(NamedTuple):
    """What the y axis shows."""

    label: str
    read: Callable[[Record, Mapping[str, Any]], Sequence[float]]
    """`read(record, values)` returns [the value, the lowest worker's, the highest worker's].

    `values` are those of the run's result or of one validation, by their stored names.
    """
    is_final: bool  # whether it is in a run's result, and not in its validations
    metric: Metric | None = None  # None unless it is a score
    of: str = ""  # a key of SCORES, if it is a score


class _Curve(NamedTuple):
    """A row's mean over seeds, and the edges of its band, at each of T points."""

    runs: RowRuns
    x: np.ndarray  # [T]; empty if the row has no place on the axis, and becomes a horizontal line
    y: np.ndarray  # [3, T]: the mean, the lower edge and the upper edge
    least: np.ndarray  # [T], the value of the lowest seed
    published: float  # NaN if there is no comparable score
    is_point: bool  # whether the curve shows only the end of training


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
    # The x axis shows a setting, or else the progress of training, for which `setting` is "".
    setting = "" if x in _PROGRESS else _full_setting_name(rows, x)
    is_tuned = any(len(runs.trials_along(setting)) > 1 for runs in rows)
    is_test = x == "share" or (bool(setting) and not is_tuned)
    table = rows[0].table
    split = "test" if is_test else "validation"
    default_of = table.chosen_by if is_tuned else rows[0].main_score
    quantity = _find_quantity(rows, y or table.metric.name, of, split, default_of)
    if band not in (None, *get_args(Band)) or (band == "workers" and not quantity.metric):
        raise ValueError(f"band must be seeds, interval, None or, for a score, workers; got {band!r}")
    if yscale not in (None, *get_args(Scale)):
        raise ValueError(f"yscale must be linear, log or None; got {yscale!r}")

    # Select the rows that can be drawn, and note why the others cannot.
    omitted = dict(left_out or {})
    if y and not quantity.metric:  # Only some protocols may record this quantity.
        recording_rows = [runs for runs in rows if y in _at_end(runs.records[0])]
        omitted[f"they do not record {quantity.label}"] = _rows_not_among(rows, recording_rows)
        if recording_rows:
            rows = recording_rows
    x_is_measured_time = x == "seconds"
    if link is not None:  # The estimate behind a link uses the measured time of a step, unless given.
        x_is_measured_time = link.step_seconds is None
    y_is_measured_time = "second" in (y or "")  # as in "seconds" and "updates_per_second"
    timing_warnings: list[str] = []
    if x_is_measured_time or y_is_measured_time:
        timed_rows, timing_warnings = _comparable_in_time(rows, link)
        omitted["they trained in groups"] = _rows_not_among(rows, timed_rows)
        rows = timed_rows
    shown = [trial for runs in rows for trial in runs.trials_along(setting)] if is_tuned else rows

    # Reduce each row to a curve, or to a point.
    x_axis, x_value = _over_setting(shown, setting) if setting else _over_progress(rows, x, link)
    is_points = bool(setting) or quantity.is_final or x == "share"
    curves = [_curve(runs, x_value, x_axis.is_log, quantity, band, is_points) for runs in shown]
    labels_without_x = {curve.runs.row.label for curve in curves if np.isnan(curve.x[-1:]).any()}
    counted_noun = x if x in ("examples", "units") else "bytes"
    omitted[f"their {counted_noun} are unknown"] = [
        runs.row for runs in rows if runs.row.label in labels_without_x
    ]
    curves = [curve for curve in curves if curve.runs.row.label not in labels_without_x]
    if not any(len(curve.x) for curve in curves):
        raise ValueError(f"no row has a value for x={x!r}: it is unknown, 0, or not used")
    note = _band_note(curves, band, is_points)
    if band == "seeds" and any((curve.y[1] <= 0).any() for curve in curves) and _are_positive(curves):
        curves = [_above_lowest_seed(curve) for curve in curves]
        note += ", cut at the lowest seed"

    # Arrange the curves in panels.
    # Over a decade, a linear axis would crowd the lowest points at its end, and cut their markers.
    y_axis = _y_axis(curves, quantity, yscale, log_ratio=_ONE_DECADE if is_points else _TWO_DECADES)
    free = _free_settings(curves, setting, is_points)
    if table.sizes:
        panels = _panels_of_sizes(curves, setting, free, in_panels)
    else:
        panels = _panels(curves, setting, free, in_panels)

    # Write the texts around the chart.
    warnings = [
        f"Left out, since {reason}: {labels.listed(table, absent)}"
        for reason, absent in omitted.items()
        if absent
    ]
    warnings.extend(timing_warnings)
    remarks = list(warnings)
    if not all(len(curve.x) for curve in curves):
        remarks.append("A horizontal line is the final value of a row that has no place on the x axis")
    remarks.extend(_remarks_on_hidden_rows(curves, y_axis))
    if link is not None:
        computing_text = f"{link.step_seconds:g} s a step" if link.step_seconds else "the recorded time"
        remarks.append(
            f"The estimate is {computing_text}, and the transfers that the steps do not hide"
        )
    if x in ("bytes", "share") and plotted_volume(rows) is results.NEEDED:
        remarks.append("Only the bytes that the protocol's contacts need are counted")
    if is_tuned and any(len(runs.row.grid) > 1 for runs in rows):
        remarks.append("Other tuned settings have the values that were chosen")
    if any(runs.survivors and runs.diverged_seeds for runs in shown):
        remarks.append("Seeds that diverged are left out of the means")
    if not is_points and any(0 < runs.num_ended_early < len(runs.records) for runs in shown):
        remarks.append("After a seed has ended early, its curve is the mean of the others")
    if not all(runs.has_standard_data for runs in rows):
        remarks.append("These are not the standard images")
    y_name = _with_scale(y_axis)
    subject = f"{y_name[0].upper()}{y_name[1:]}, against {_with_scale(x_axis)}"
    source = ". ".join([f"{table.title}; {labels.lengths(rows)}", *remarks])
    caption = ". ".join([f"{subject}; {note.rstrip('.')}", *remarks])
    shares_x = bool(setting) or not table.sizes  # Sizes may train for very different lengths.
    return Figure(chart(x_axis, y_axis, panels, note, shares_x), caption, source, tuple(warnings))


def _with_scale(axis: Axis) -> str:
    """Names an axis in a caption."""
    return f"{axis.label} (log scale)" if axis.is_log else axis.label


def _remarks_on_hidden_rows(curves: Sequence[_Curve], y_axis: Axis) -> list[str]:
    """Names the rows that are in the legend but have no value within the y axis, with the reasons."""
    low, high = y_axis.limits
    if low is None or high is None:  # The axis will be fitted to all values.
        low, high = -math.inf, math.inf
    rows_by_reason: dict[str, list[Row]] = {}
    for row_curves in grouped(curves, lambda curve: curve.runs.row.label).values():
        means = _finite([curve.y[0] for curve in row_curves])
        if not len(means):
            reason = "they have no finite value"
        elif y_axis.is_log and not means.any():
            reason = "they are 0 at every point and the scale is logarithmic"
        elif not any(low <= mean <= high for mean in means):
            reason = "they are off the scale"
        else:
            continue
        rows_by_reason.setdefault(reason, []).append(row_curves[0].runs.row)
    table = curves[0].runs.table
    return [
        f"Not visible, since {reason}: {labels.listed(table, rows)}"
        for reason, rows in rows_by_reason.items()
    ]


def _rows_not_among(rows: Sequence[RowRuns], kept: Sequence[RowRuns]) -> list[Row]:
    kept_labels = {runs.row.label for runs in kept}
    return [runs.row for runs in rows if runs.row.label not in kept_labels]


def _comparable_in_time(
    rows: Sequence[RowRuns], link: Link | None
) -> tuple[Sequence[RowRuns], list[str]]:
    """Returns the runs whose seconds can be compared, and a warning if some have trained in groups.

    The runs of a group share one program and its time. They are left out, unless no run trained alone.
    """
    if not any(record.runs_at_once > 1 for runs in rows for record in runs.records):
        return rows, []
    solo_rows: list[RowRuns] = []
    for runs in rows:
        records = tuple(record for record in runs.records if record.runs_at_once == 1)
        if records:
            solo_rows.append(dataclasses.replace(runs, records=records))
    if not solo_rows:
        return rows, [
            "These runs trained in groups, and each has an equal share of its group's seconds"
        ]
    remedy = "train with runs_at_once=1" if link is None else "give step_seconds"
    return solo_rows, [
        f"Runs in groups are left out, since their seconds are shared; to draw them, {remedy}"
    ]


def _at_end(record: Record) -> dict[str, Any]:
    """Returns the values of a run's last validation and of its result."""
    return record.metrics[-1].flat() | record.result.flat()


def _full_setting_name(rows: Sequence[RowRuns], x: str) -> str:
    """Returns the full name of a setting: `weight_decay` may be `optimizer_args.weight_decay`."""
    used = {name for runs in rows for name, value in runs.settings.items() if value is not None}
    matches = [x] if x in used else sorted(name for name in used if x == name.partition(".")[2])
    if len(matches) != 1:
        known = matches or [*_PROGRESS, *sorted(used)]
        raise ValueError(f"x must be one of {', '.join(known)}; got {x!r}")
    return matches[0]


def _find_quantity(
    rows: Sequence[RowRuns], y: str, of: str | None, split: str, default_of: str
) -> _Quantity:
    """Returns the quantity that `y` names: a score, or any other recorded number.

    A score is taken from `split`, "validation" or "test", unless `y` starts with the name of a split.
    It is that of `default_of` if `of` is None.
    """
    records = [record for runs in rows for record in runs.records]
    metrics = {metric.name: metric for metric in (*rows[0].config.task.metrics, rows[0].table.metric)}
    scores: dict[str, tuple[str, Metric]] = {}  # the split and the metric, by each name that `y` may be
    for prefix, prefix_split in (("", split), ("validation_", "validation"), ("test_", "test")):
        for name, metric in metrics.items():
            scores[prefix + name] = prefix_split, metric
    if y in scores:
        return _score_quantity(rows, *scores[y], of, default_of)

    validation_values: dict[str, Any] = {}
    result_values: dict[str, Any] = {}
    for record in records:
        validation_values.update(record.metrics[-1].flat())
        result_values.update(record.result.flat())
    recorded = result_values | validation_values
    if not is_number(recorded.get(y)):
        numbers = [name for name, value in recorded.items() if is_number(value)]
        raise ValueError(f"y must be one of {', '.join([*scores, *numbers])}; got {y!r}")
    if of is not None:
        raise ValueError(f"`of` chooses among the scores of replicas, and {y} is no score")

    def read(record: Record, values: Mapping[str, Any]) -> Sequence[float]:
        value = values.get(y, math.nan)
        return [value, value, value]  # It has no range over the workers.

    return _Quantity(y.replace("_", " "), read, is_final=y not in validation_values)


def _score_quantity(
    rows: Sequence[RowRuns], split: str, metric: Metric, of: str | None, default_of: str
) -> _Quantity:
    """Returns a "validation" or "test" score. `of` is a key of `SCORES`, and says whose score it is.

    Raises:
      ValueError: the runs have not recorded that score.
    """
    key = f"validation_{metric.name}"
    validation_keys = {
        "mean": f"{key}_mean",
        "aggregate": f"{key}_aggregate",
        "rank0": f"worker_{key}",
        "worst": f"{key}_min" if metric.is_higher_better else f"{key}_max",
    }
    recorded = set(validation_keys.values())
    for runs in rows:
        for record in runs.records:
            recorded.intersection_update(record.metrics[0].flat())
    available = [name for name in SCORES if split == "test" or validation_keys[name] in recorded]
    score_key = of or (default_of if default_of in available else "mean")
    if score_key not in available:
        raise ValueError(
            f"these runs have their {split} scores of {', '.join(available)}; got of={of!r}"
        )

    def read(record: Record, values: Mapping[str, Any]) -> Sequence[float]:
        if split == "validation":
            # "rank0" reads a list of all workers.
            value = np.ravel(values[validation_keys[score_key]])[0]
            edges = values[f"{key}_min"], values[f"{key}_max"]
        else:
            workers = results.worker_scores(record, metric)
            value = results.score_of(record, metric, score_key)
            edges = workers.min(), workers.max()
        return [metric.scale * score for score in (value, *edges)]

    label = f"{split} {metric.heading}, {SCORES[score_key]}"
    return _Quantity(label, read, is_final=split == "test", metric=metric, of=score_key)


_XValue = Callable[[RowRuns, Mapping[str, Any]], float | None]
"""`x_value(runs, values)` returns the x of a row, given the values of one of its validations.

None means that the row has no place on the axis, and becomes a horizontal line. NaN means that its x
is unknown, so that the row is left out.
"""


def _over_progress(rows: Sequence[RowRuns], x: str, link: Link | None) -> tuple[Axis, _XValue]:
    """Returns the x axis for one of `_PROGRESS`, and the function that places a row on it.

    With a `link`, the axis shows the estimated seconds over that link, whatever `x` is.
    """
    volume = plotted_volume(rows)
    if link is not None:
        latency = f", {link.latency_ms:g} ms" if link.latency_ms else ""
        axis = Axis(f"estimated seconds behind {link.mbit:,g} Mbit/s{latency}", is_log=True)
        return axis, lambda runs, values: _seconds_behind(link, runs.config, values)
    if x == "examples":
        return Axis("examples of all workers"), _examples
    if x == "units":
        return Axis("units of the task's count"), lambda _, values: values.get("units", math.nan)
    if x == "share":
        axis = Axis(f"bytes {volume.word}, in % of All-reduce's", is_log=True)
        return axis, lambda runs, _: 100 * volume.share(runs)
    if x == "bytes":
        axis = Axis(f"MB {volume.word} by a worker", is_log=True)
        return axis, lambda _, values: values.get(volume.key, math.nan) / 1e6
    key = {"steps": "updates", "epochs": "epoch", "seconds": "seconds"}[x]
    return Axis("seconds of training" if x == "seconds" else x), lambda _, values: values[key]


def _examples(runs: RowRuns, values: Mapping[str, Any]) -> float:
    """Returns the examples that all workers have trained on up to a validation.

    Before 0.10.0, they were not recorded. They are then known only if every worker took every step.
    """
    config = runs.config
    skips = config.skips_steps or config["participation"] < 1 or config["balance"]
    is_known = not (skips or any(run.gone for run in runs.records))
    return values.get("examples", values["updates"] * config["batch_size"] if is_known else math.nan)


def _seconds_behind(link: Link, config: Resolved, values: Mapping[str, Any]) -> float:
    """Estimates the seconds of training up to a validation, if each worker had this link.

    They are the computing time, plus the part of the transfers that overlapping steps do not hide. A
    transfer is timed as in `doctor`.
    """
    steps = values["updates"]
    workers = config["workers"]
    computing_seconds = values["seconds"] if link.step_seconds is None else steps * link.step_seconds
    if config.spec.needs_schedule:
        # The record counts an exchange once for both of its workers, so a worker has 2 / W of them.
        exchanges = min(2 * values["exchanges"] / workers, steps)
        messages = exchanges
    else:  # a ring all-reduce
        exchanges = values["exchanges"]
        messages = exchanges * (workers - 1)
    timing = Timing.of_link(link.mbit, link.latency_ms / 1000)
    transfer_seconds = timing.seconds(messages, values["bytes_sent_per_worker"])
    overlapped_steps = steps if config["asynchronous"] else min(exchanges * config["overlap"], steps)
    return computing_seconds + float(
        np.maximum(transfer_seconds - computing_seconds * overlapped_steps / steps, 0)
    )


def _over_setting(rows: Sequence[RowRuns], name: str) -> tuple[Axis, _XValue]:
    """Returns the x axis for a setting, and the function that places a row on it.

    Numbers lie at their values, and a schedule among numbers has no place. If there are no numbers, the
    values are categories. If the rows that use p differ in their period, an axis of p shows p / period.
    """
    periods = {runs.config["period"] for runs in rows if runs.settings.get("p") is not None}
    divides_by_period = name == "p" and len(periods) > 1

    def value_of(runs: RowRuns) -> Any:
        value = runs.settings.get(name)
        return value / runs.config["period"] if divides_by_period and is_number(value) else value

    def number_of(runs: RowRuns, _: Mapping[str, Any]) -> float | None:
        value = value_of(runs)
        return value if is_number(value) else None

    label = _NAMES.get(name, name.rpartition(".")[2].replace("_", " "))
    values = [value_of(runs) for runs in rows]
    numbers = sorted({value for value in values if is_number(value)})
    if not numbers:
        categories = dict.fromkeys(str(value) for value in values if value is not None)
        places = {text: place for place, text in enumerate(categories)}
        axis = Axis(label, limits=(-0.5, len(places) - 0.5), ticks=tuple(enumerate(places)))
        return axis, lambda runs, _: places.get(str(value_of(runs)))

    # A row with p = 0 does not communicate. It becomes a horizontal line, and allows a log scale.
    least = min((number for number in numbers if number != 0 or name != "p"), default=0)
    is_log = least > 0 and name not in _LINEAR and (name == "p" or numbers[-1] >= 4 * least)
    if divides_by_period:
        label = "probability p, or 1 / period τ"
    ticks = _setting_ticks(name, [number for number in numbers if number >= least], is_log)
    return Axis(label, is_log, ticks=ticks), number_of


def _setting_ticks(name: str, numbers: Sequence[float], is_log: bool) -> tuple[tuple[float, str], ...]:
    """Returns ticks at a setting's sorted values. Of two that would collide, the shorter text stays."""
    scaled = math.log if is_log else float
    min_gap = (scaled(numbers[-1]) - scaled(numbers[0])) / _MAX_TICKS
    places: list[float] = []
    for number in sorted(numbers, key=lambda number: len(labels.value_text(name, number))):
        if all(abs(scaled(number) - scaled(place)) >= min_gap for place in places):
            places.append(number)
    return tuple((place, labels.value_text(name, place)) for place in sorted(places))


_Point = list[tuple[Record, dict[str, Any]]]
"""The runs that one point of a curve averages, each with its values there."""


def _curve(
    runs: RowRuns,
    x_value: _XValue,
    is_log: bool,
    quantity: _Quantity,
    band: Band | None,
    is_point: bool,
) -> _Curve:
    """Reduces a row over the seeds that did not diverge. If all did, it ends at the divergence.

    With `is_point`, or if `_validations` finds none, the curve is one point at the end of training.
    `is_log` says whether the x axis is logarithmic.
    """
    records = runs.survivors or runs.records
    points = [] if is_point else _validations(records, quantity)
    if not points:
        last_point: _Point = []
        for record in records:
            values = _at_end(record) if quantity.is_final else record.metrics[-1].flat()
            last_point.append((record, values))
        points = [last_point]

    x_of_seeds = [[x_value(runs, values) for _, values in point] for point in points]
    is_off_log_axis = is_log and not any(any(point_x) for point_x in x_of_seeds)  # Every x is 0.
    is_horizontal = x_of_seeds[0][0] is None or is_off_log_axis
    x = np.array([] if is_horizontal else [np.array(point_x, float).mean() for point_x in x_of_seeds])

    if runs.has_identical_seeds and band != "workers":
        band = None
    reduced = np.array([_reduced(point, quantity, band) for point in points]).T

    metric = runs.table.metric
    is_comparable = (
        quantity.is_final and quantity.metric == metric and runs.is_full and not is_horizontal
    )
    score = getattr(runs.row.published, quantity.of) if is_comparable else None
    published = math.nan if score is None else metric.scale * score
    return _Curve(runs, x, y=reduced[:3], least=reduced[3], published=published, is_point=is_point)


def _validations(records: Sequence[Record], quantity: _Quantity) -> list[_Point]:
    """Returns a point for each step at which all runs that had not ended measured the quantity."""
    needs_mean_replica = (
        quantity.of == "aggregate"
        or quantity.label.endswith(" aggregate")
        or quantity.label.startswith("consensus distance")
    )
    by_step: dict[int, _Point] = {}
    for record in records:
        for metrics in record.metrics:
            # With a `mean_age` above 0, the mean replica was not measured at this validation.
            if not (needs_mean_replica and metrics.mean_age):
                by_step.setdefault(metrics.updates, []).append((record, metrics.flat()))
    ends = [record.metrics[-1].updates for record in records]
    return [
        by_step[step]
        for step in sorted(by_step)
        if len(by_step[step]) == sum(step <= end for end in ends)
    ]


def _reduced(point: _Point, quantity: _Quantity, band: Band | None) -> Sequence[float]:
    """Returns the mean of a point's runs, the edges of its band, and the lowest seed's value.

    The edges are NaN if there is no band. All four are NaN if a run has diverged.
    """
    if any(values["diverged"] for _, values in point):
        return [math.nan] * 4
    readings = np.array([quantity.read(record, values) for record, values in point])
    if band == "workers":
        return [*readings.mean(axis=0), readings[:, 0].min()]
    seed_values = readings[:, 0]
    half_width = math.nan
    if band and len(seed_values) > 1:
        half_width = (
            results.half_interval(seed_values) if band == "interval" else seed_values.std(ddof=1)
        )
    return [
        seed_values.mean(),
        seed_values.mean() - half_width,
        seed_values.mean() + half_width,
        seed_values.min(),
    ]


def _are_positive(curves: Sequence[_Curve]) -> bool:
    """Returns whether no seed has a value of 0 or less. NaN does not count."""
    return not any((curve.least <= 0).any() for curve in curves)


def _above_lowest_seed(curve: _Curve) -> _Curve:
    """Raises the lower edge of a band to the value of the lowest seed.

    Otherwise the band of positive values could reach below 0, and so to the end of a logarithmic axis.
    """
    mean, low, high = curve.y
    return curve._replace(y=np.array([mean, np.maximum(low, curve.least), high]))


def _free_settings(curves: Sequence[_Curve], setting: str, is_points: bool) -> tuple[str, ...]:
    """Returns the settings in which the rows on one line may differ; none if each row is a curve.

    They are the `setting` on the x axis, where p stands for all of `labels.FREQUENCY`, and "parameters"
    for the `_size_settings`. On an axis of progress, they are `labels.FREQUENCY`, or the
    `_size_settings` if the rows `_are_joined_by_size`.
    """
    if not is_points:
        return ()
    free = labels.FREQUENCY if setting in ("", "p") else (setting,)
    if setting == "parameters" or (not setting and _are_joined_by_size(curves)):
        free = _size_settings([curve.runs for curve in curves])
    # A setting that the table's `expand` changes together with a free one is free too.
    names = list(free)
    for row in curves[0].runs.table.rows:
        for coupled in row.coupled:
            if set(coupled) & set(free):
                names.extend(coupled)
    return tuple(dict.fromkeys(names))


def _panels(
    curves: Sequence[_Curve], setting: str, free: tuple[str, ...], in_panels: bool
) -> list[Panel]:
    """Gives each number of workers and each partition of the data a panel, if `in_panels`.

    A single worker is drawn in the panel of the fewest workers.
    """
    splits_workers = in_panels and setting != "workers"
    splits_partitions = in_panels and setting not in labels.PARTITION
    title_settings: list[str] = []  # the settings that the legend can omit
    if splits_workers:
        title_settings.append("workers")
    if splits_partitions:
        title_settings.extend(labels.PARTITION)
    fewest_workers = min({curve.runs.config["workers"] for curve in curves} - {1}, default=1)

    def panel_of(curve: _Curve) -> tuple[int, str]:
        """Returns a panel's number of workers and its partition; 0 and "" if it shows all."""
        config = curve.runs.config
        workers = max(config["workers"], fewest_workers) if splits_workers else 0
        partition = labels.partition(config) if splits_partitions else ""
        return workers, partition

    by_panel = grouped(curves, panel_of)
    panels = []
    for workers, partition in sorted(by_panel, key=lambda key: key[0]):
        title_parts = [f"W = {workers}"] if splits_workers else []
        if partition:
            title_parts.append(partition)
        lines = _lines(by_panel[workers, partition], lambda row: labels.settings_key(row, free))
        panels.append(
            Panel(", ".join(title_parts), _series(lines, setting, free, title_settings, in_panels))
        )
    return panels


def _panels_of_sizes(
    curves: Sequence[_Curve], setting: str, free: tuple[str, ...], in_panels: bool
) -> list[Panel]:
    """Gives each size a panel, or a dash in one panel. Sizes that differ in `free` share a line."""

    def titles_of(row: Row) -> list[str]:
        """Names a row's panels: its sizes, without the entries that vary along a line."""
        names: list[str] = []
        for size in row.sizes:
            names.append(name_of(entry for entry in size if not set(entry.settings) & set(free)))
        return list(dict.fromkeys(names))

    table = curves[0].runs.table
    titles = list(dict.fromkeys(title for row in table.rows for title in titles_of(row)))
    # `table.sizes` holds the full names of the sizes. If no title has lost an entry, the sizes do not
    # differ in the setting on the x axis, so the methods do, as with two rows of different p. A line
    # then connects such methods. Otherwise it follows one method through its sizes.
    joins_methods = bool(setting) and titles == table.sizes
    panels = []
    for title in titles:
        panel_curves = [curve for curve in curves if title in titles_of(curve.runs.row)]
        if panel_curves:
            lines = _lines(
                panel_curves,
                lambda row: labels.settings_key(row, free) if joins_methods else row.method,
            )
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


def _lines(curves: Sequence[_Curve], key_of: Callable[[Row], object]) -> list[list[_Curve]]:
    """Connects the points of the rows with equal keys, from left to right. Other curves stay alone."""

    def line_of(curve: _Curve) -> tuple[str, object]:
        row = curve.runs.row
        return ("key", key_of(row)) if curve.is_point and len(curve.x) else ("label", row.label)

    lines: list[list[_Curve]] = []
    for line in grouped(curves, line_of).values():
        # Rows that repeat each other lie at the same x, and are not connected.
        has_distinct_x = len({curve.x[-1] for curve in line if len(curve.x)}) == len(line)
        parts = [line] if has_distinct_x else grouped(line, lambda curve: curve.runs.row.label).values()
        for part in parts:
            lines.append(sorted(part, key=lambda curve: curve.x[-1] if len(curve.x) else 0.0))
    return lines


def _series(
    lines: Sequence[Sequence[_Curve]],
    setting: str,
    free: tuple[str, ...],
    omit: Collection[str],
    in_panels: bool,
) -> list[Series]:
    """Names and styles the lines of a panel, and adds their published scores.

    `setting` is the one on the x axis, or "" for an axis of progress. The names leave out the settings
    in `omit`, which the panel's title gives.
    """
    table = lines[0][0].runs.table
    is_points = lines[0][0].is_point
    series: list[Series] = []
    rows_of_lines: list[list[RowRuns]] = []
    for line in lines:
        # A tuned row has several points, but is listed once.
        by_label = {curve.runs.row.label: curve.runs for curve in line}
        rows_of_lines.append(list(by_label.values()))
    names = labels.legend_names(rows_of_lines, omit)
    for line, rows, name in zip(lines, rows_of_lines, names, strict=True):
        styles = labels.styles(table, free if len(rows) > 1 else (), in_panels)
        style = styles[rows[0].row.label]
        tuned_setting = setting if len(rows) == 1 else ""  # Only a tuned row has several points.
        remarks = labels.incidents([curve.runs for curve in line], tuned_setting)
        if any(curve.runs.survivors and not np.isfinite(curve.y[0, -1]) for curve in line):
            has_values = any(np.isfinite(curve.y[0]).any() for curve in line)
            remarks += (PARTLY_SHOWN if has_values else "not finite",)
        x = np.hstack([curve.x for curve in line])
        y, low, high = np.hstack([curve.y for curve in line])

        if not len(x):
            # A horizontal line has no markers, so it takes the dash that such lines have used least.
            used_dashes = [other.dash for other in series if not len(other.x)]
            dash = min((style.dash, *DASHES), key=used_dashes.count)
            if not setting:
                name += " (sends nothing)"
            band = low[-1:], high[-1:]
            series.append(Series(name, (), y[-1:], style.color, dash, band=band, remarks=remarks))
            continue

        notes = _point_notes(line, free) if is_points and not setting else ()
        if len(x) == 1:
            style = style._replace(dash="")
        series.append(
            Series(
                name, x, y, *style, band=(low, high), is_points=is_points, notes=notes, remarks=remarks
            )
        )
        published = [curve.published for curve in line]
        if np.isfinite(published).any():
            name += ": thesis" if table.is_from_thesis else ": published"
            published_style = style._replace(
                dash=":" if len(x) > 1 else "", is_hollow=not style.is_hollow
            )
            series.append(Series(name, x, published, *published_style, is_points=True))
    return series


def _point_notes(line: Sequence[_Curve], free: Collection[str]) -> list[str]:
    """Returns a note for each point of a line over bytes: its size, or else its p and τ."""
    notes = []
    for curve in line:
        varying_entries = [entry for entry in curve.runs.row.size if set(entry.settings) & set(free)]
        notes.append(name_of(varying_entries) or labels.short_frequency(curve.runs.config))
    return notes


def _are_joined_by_size(curves: Sequence[_Curve]) -> bool:
    """Returns whether a line should connect models of different numbers of parameters.

    That needs several such numbers, and no two rows that differ only in how often they communicate.
    """
    if len({curve.runs.settings["parameters"] for curve in curves} - {None}) < 2:
        return False
    distinct_keys = {labels.settings_key(curve.runs.row, labels.FREQUENCY) for curve in curves}
    return len(distinct_keys) == len(curves)


def _size_settings(rows: Sequence[RowRuns]) -> tuple[str, ...]:
    """Returns the model's and the task's settings in which all rows of one parameter count agree."""
    names = {
        name for runs in rows for name in runs.settings if name.partition(".")[0] in _MODEL_SETTINGS
    }
    by_parameters = grouped(rows, lambda runs: runs.settings["parameters"])

    def has_one_value(name: str, same_size: Sequence[RowRuns]) -> bool:
        return len({repr(runs.settings.get(name)) for runs in same_size}) == 1

    return tuple(
        name
        for name in sorted(names)
        if all(has_one_value(name, same_size) for same_size in by_parameters.values())
    )


def _band_note(curves: Sequence[_Curve], band: Band | None, is_points: bool) -> str:
    """Says what the bands and bars mean."""
    seeds = labels.seeds_in_words(curve.runs for curve in curves)
    mean = seeds if seeds == "one seed" else f"mean of {seeds}"
    if not any(np.isfinite(curve.y[1]).any() for curve in curves):
        return mean
    if not is_points:
        shapes = "bands"
    elif any(not len(curve.x) for curve in curves):  # A horizontal line has a band.
        shapes = "bars and bands"
    else:
        shapes = "bars"
    meanings = {"seeds": "± 1 s.d.", "interval": "95% interval", "workers": "worst to best worker"}
    return f"{mean}; {shapes}: {meanings[band or 'seeds']}"


def _y_axis(
    curves: Sequence[_Curve], quantity: _Quantity, yscale: Scale | None, log_ratio: float
) -> Axis:
    """Returns the y axis, with limits that fit the curves.

    By default, it is logarithmic for a consensus distance, and if the largest value exceeds
    `log_ratio` times the smallest, unless the values are accuracies or some are negative.

    A row that has blown up does not count, unless all have.

    Raises:
      ValueError: a logarithmic axis is asked for, and no value is positive.
    """
    metric = quantity.metric
    ceiling = metric.scale if metric is not None and metric.is_share else math.inf
    stable = [curve for curve in curves if not _has_blown_up(curve.runs, quantity)]
    if stable:
        curves = stable
    means = _finite([curve.y[0] for curve in curves])
    positive = means[means > 0]
    is_distance = quantity.label.startswith("consensus distance")
    if yscale == "log" and not len(positive):
        raise ValueError(f"a logarithmic axis needs positive values, and the {quantity.label} has none")
    if yscale is None and len(positive) and means.min() >= 0:
        is_accuracy = metric is not None and metric.is_share and metric.is_higher_better
        is_wide = positive.max() > log_ratio * positive.min() and not is_accuracy
        yscale = "log" if is_wide or is_distance else "linear"
    if yscale == "log":
        low, high = _log_limits(curves, _above_rounding(positive) if is_distance else positive)
        return Axis(quantity.label, is_log=True, limits=(low, min(high, ceiling)))
    if metric is not None:
        curves = _without_outliers(curves, metric)
    published = np.array([curve.published for curve in curves])
    values = _finite([*(curve.y for curve in curves), published])
    if not len(values):
        return Axis(quantity.label)
    margin = _MARGIN * (np.ptp(values) or abs(values[0]) or 1)
    low = values.min() - margin
    high = values.max() + margin
    if len(means) and means.min() >= 0 and low <= 0:
        low = (
            means.min() / 2
        )  # If positive, this also suits a logarithmic scale that a user sets later.
    return Axis(quantity.label, limits=(low, min(high, ceiling)))


def _finite(arrays: Sequence[np.ndarray]) -> np.ndarray:
    values = np.hstack([array.ravel() for array in arrays])
    return values[np.isfinite(values)]


def _has_blown_up(runs: RowRuns, quantity: _Quantity) -> bool:
    """Returns whether the quantity has grown by over two decades in some run, or all runs diverged.

    Only the training loss and a score of which lower is better can blow up, and only if they were
    positive at the first validation.
    """
    metric = quantity.metric
    if metric is not None and not metric.is_higher_better:
        key = f"validation_{metric.name}_mean"
    elif quantity.label == "training loss":
        key = "training_loss"
    else:
        return False
    for record in runs.survivors or runs.records:
        first = record.metrics[0].flat().get(key, math.nan)
        last = record.metrics[-1].flat().get(key, math.nan)
        if first > 0 and (last > _TWO_DECADES * first or record.diverged):
            return True
    return False


def _above_rounding(distances: np.ndarray) -> np.ndarray:
    """Leaves out consensus distances that are tiny and far below the others, as after averaging."""
    tiny = distances[distances <= _ROUNDING]
    others = distances[distances > _ROUNDING]
    if len(tiny) and len(others) and others.min() > _TWO_DECADES * tiny.max():
        return others
    return distances


def _log_limits(curves: Sequence[_Curve], means: np.ndarray) -> tuple[float, float]:
    """Returns limits for these positive means, and for their bands up to a decade below them."""
    published = np.array([curve.published for curve in curves])
    edges = _finite([*(curve.y[1:] for curve in curves), published])
    powers = np.log10(np.hstack([means, edges[edges > means.min() / 10]]))
    margin = _MARGIN * (np.ptp(powers) or 1)
    low, high = 10 ** np.clip([powers.min() - margin, powers.max() + margin], -300, 300)
    return low, high


def _without_outliers(curves: Sequence[_Curve], metric: Metric) -> list[_Curve]:
    """Leaves out a minority of rows that end far worse than the rest, such as a collapsed run."""
    sign = -1 if metric.is_higher_better else 1
    losses = sign * np.array([curve.y[0, -1] for curve in curves])  # Lower is better.
    ranked = np.sort(losses[np.isfinite(losses)])
    bound = math.inf
    # Try each cut that keeps a majority. The last one that qualifies keeps the fewest rows.
    for num_kept in range(len(ranked) - 1, len(ranked) // 2, -1):
        worst_kept = ranked[num_kept - 1]
        spread = worst_kept - ranked[0]
        gap = ranked[num_kept] - worst_kept
        is_far = spread > 0 and gap > _OUTLIER_FACTOR * spread
        if is_far and (num_kept >= _ENOUGH_ROWS or gap > abs(worst_kept) / 2):
            bound = worst_kept
    # A row that ends in NaN stays, since NaN is not greater than the bound.
    return [curve for curve, loss in zip(curves, losses, strict=True) if not loss > bound]
