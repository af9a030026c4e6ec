"""The report's page on the race."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from experiments.links import origins
from experiments.race import records
from experiments.race.courses import DIRICHLET_ALPHA, LINKS, LONG, SHORT, Settings
from experiments.race.data import BLOCKS, CONTEXT, MOMENTUM, WORKERS
from experiments.race.entrants import ENTRANTS
from experiments.race.records import Heat, Race
from gossip_jax.runner.report.document import (
    COLORS,
    MARKERS,
    Axis,
    Chart,
    Document,
    Figure,
    Page,
    Panel,
    Series,
    chart,
)
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.util.text_tables import Grid

_NAME = "whole_commands"
_CAPTION = "Time from the start of the commands to a saved model; open markers are lower bounds"
_METHOD = """`python -m experiments.race --course short`, and likewise `long`

All entrants start from the same weights and see the same examples in the same order, at a constant
learning rate. One function scores every saved model. If that model misses the target, the run is
repeated with a tenth more steps, in whole periods, and only the last run counts.

The four hosts are network namespaces, each with its own folder and an empty compilation cache. They
share the cores of one machine, which is listed below. Delays are those of a round trip.

Our entrants are `gossip-jax train --no-collect-models`, up to the exported mean replica on host 0. They
validate about ten times, after whole periods, and write checkpoints. Gossip pairs all workers in every
round, DiLoCo sends bfloat16, and SparseLoCo selects in chunks of 4,096. None uses `--balance`, which
would neglect a slow host's data.

PyTorch's entrants are a short script over gloo that validates as often, and saves host 0's replica.
Both send float32: torchft's quantisation needs Triton and a GPU. With fragments, torchft runs Streaming
DiLoCo. Asynchronous gossip did not race: it needs a Ray node on each host, and such a node looks for a
route to a public address.

Each algorithm tries equally many settings, in three stages that each start from the best so far: the
learning rate; the period and the overlap; and one setting of its own. A trial has no slow link, and
reads only validation scores. Ours run on one device, and torchft's are its own program. DDP takes the
settings of our All-reduce. A link gets the setting with the least estimated time."""


class Time(NamedTuple):
    """An entrant's seconds to a model with the target accuracy."""

    seconds: float
    is_bound: bool  # whether it needs more than that
    of_seeds: tuple[float, ...] = ()  # the measured times, whose median it is


def time_of(race: Race, entrant: str, rate: str) -> Time | None:
    """Returns the measured time, or else a lower bound if that exceeds all times on the link."""
    heats, trial = race.heats.get(rate, {}).get(entrant, {}).values(), race.chosen(entrant, rate)
    if seconds := tuple(heat.seconds for heat in heats):
        is_bound = any(heat.score is None or race.has_missed(heat) for heat in heats)
        return Time(float(np.median(seconds)), is_bound, seconds)
    if not (trial and rate in race.heats and any(entrant in of for of in race.heats.values())):
        return None
    slowest = max((one.seconds for of in race.heats[rate].values() for one in of.values()), default=0)
    return Time(least, True) if (least := trial.sending_seconds(rate)) > slowest else None


def add(document: Document, results: Results) -> None:
    """Adds the page, if the results folder has a race."""
    found = (records.read(results.directory, rules) for rules in (SHORT, LONG))
    if not (races := [race for race in found if race and any(race.heats.values())]):
        return
    parts = [_METHOD]
    for race in races:
        rules = race.course.rules
        name = _NAME if rules is SHORT else f"{_NAME}_{rules.name}"
        parts += [f"## The {rules.name} course", _course(race), document.add_latex(name, times(race))]
        if len(_rates(race)) > 1:
            source = f"{_task(race)}; open markers are lower bounds. {origins.caveat(_origins(race))}"
            parts.append(document.add_figure(name, Figure(plot(race), _CAPTION, source.strip())))
        for grid in (speeds(race.heats), origins.table(_origins(race)), _runs(race), _tuning(race)):
            if grid.lines:
                parts += [f"### {grid.title}", grid.markdown()]
    document.pages[_NAME] = Page("A race of whole commands", parts)


def describe(settings: Settings) -> str:
    """Returns the tuned settings in a few words."""
    fixed = "protocol", "wire_bits", "value_bits", "chunk", "peers", "p", "wire_dtype", "batch_size"
    return ", ".join(
        f"{name.replace('_', ' ')} {value}" for name, value in settings.items() if name not in fixed
    )


def times(race: Race) -> Grid:
    """Returns each entrant's seconds on each link."""

    def cell(time: Time | None) -> str:
        if time is None:
            return ""
        every, text = time.of_seeds, f"{'> ' * time.is_bound}{time.seconds:,.0f}"
        if len(every) > 1:
            return f"{text} ({min(every):,.0f} to {max(every):,.0f})"
        return f"{text} ({'one run' if every else 'not run'})"

    rates = _rates(race)
    lines = [
        (entrant.label, *cells)
        for name, entrant in ENTRANTS.items()
        if any(cells := [cell(time_of(race, name, rate)) for rate in rates])
    ]
    return Grid(
        f"Seconds to a saved model with {_target(race)}",
        ("entrant", *(LINKS[rate].label for rate in rates)),
        tuple(lines),
        "Median and range of the seeds, which the runs below list. An empty cell was not measured. "
        "A lower bound (>) is the time of a run that was cut off or missed the target "
        "or, for one that was not started, the time that its counted bytes need at the link's rate. "
        f"{origins.caveat(_origins(race))}".strip(),
    )


def speeds(heats: Mapping[str, Mapping[str, Mapping[int, Heat]]]) -> Grid:
    """Returns the time of a step apart from the rest of a command. `heats` are as in `Race`."""

    def cell(values: Sequence[float]) -> str:
        spread = f"{min(values):,.1f} to {max(values):,.1f}" if len(values) > 1 else "one run"
        return f"{np.median(values):,.1f} ({spread})"

    lines = []
    for rate, link in LINKS.items():
        for name, entrant in ENTRANTS.items():
            timed = [
                (1000 * training / heat.steps, heat.seconds - training, heat.seconds)
                for heat in heats.get(rate, {}).get(name, {}).values()
                if (training := heat.training_seconds) is not None
            ]
            if timed:
                lines.append((entrant.label, link.label, *map(cell, zip(*timed, strict=True))))
    return Grid(
        "A step apart from the start",
        ("entrant", "link", "ms a step", "s outside the steps", "s in all"),
        tuple(lines),
        "Median and range of the runs whose steps were timed. The steps include their exchanges, and "
        "last from when all hosts are ready until all have finished. Outside them are start-up, "
        "compilation, validation, saving and the exit. Ours write checkpoints during their steps, and "
        "an exchange of torchft can continue during a validation.",
    )


def plot(race: Race) -> Chart:
    """Plots the seconds against the link, with a line for each entrant."""
    series, names = [], [name for name in ENTRANTS if any(name in of for of in race.heats.values())]
    rates = [rate for rate in _rates(race) if LINKS[rate].slowdown == 1]
    for number, name in enumerate(names):
        color, marker = COLORS[number % len(COLORS)], MARKERS[number % len(MARKERS)]
        points = [
            (x, *time[:2], *np.percentile(time.of_seeds or time.seconds, (0, 100)))
            for x, rate in enumerate(rates)
            if (time := time_of(race, name, rate))
        ]
        if points:
            x, y, is_bound, least, most = np.array(points, float).T
            dash = "--" if ENTRANTS[name].needs else "-"
            series.append(Series(ENTRANTS[name].label, x, y, color, dash, marker, band=(least, most)))
            if (bounds := is_bound == 1).any():
                series.append(Series("", x[bounds], y[bounds], color, "", marker, is_hollow=True))
    links = Axis(
        "link of each of four hosts", ticks=tuple(enumerate(LINKS[one].label for one in rates))
    )
    seconds = Axis(f"seconds to a saved model with {_target(race)}", is_log=True)
    return chart(links, seconds, [Panel("", series)], "bands: fastest to slowest seed")


def _rates(race: Race) -> list[str]:
    """Returns the links on which an entrant has a time or a bound."""
    return [rate for rate in LINKS if any(time_of(race, name, rate) for name in ENTRANTS)]


def _task(race: Race) -> str:
    course = race.course
    if course.rules is LONG:
        return f"the bytes of Python's standard library, IID, transformer of width {course.width}"
    return f"{course.dataset}, Dirichlet {DIRICHLET_ALPHA}, MLP of width {course.width:,}"


def _target(race: Race) -> str:
    score = race.course.score
    return f"a loss of {score:g}" if race.course.rules is LONG else f"{100 * score:g}% test accuracy"


def _origins(race: Race) -> origins.Runs:
    return [
        (link.label, heat.provenance)
        for rate, link in LINKS.items()
        for heats in race.heats.get(rate, {}).values()
        for heat in heats.values()
    ]


def _course(race: Race) -> str:
    examples = race.course.rules.batch_size // WORKERS
    text = f"The task: {_task(race)}, and {examples} examples a worker and step. "
    if race.course.rules is LONG:
        return text + (
            f"The model has {BLOCKS} blocks and a context of {CONTEXT} bytes, and is trained with "
            "AdamW. One held-out set serves for tuning and for judging the saved models."
        )
    text += f"The optimizer is SGD with Nesterov momentum {MOMENTUM}."
    if "slow-host" in _rates(race):
        text += " The slow host runs for a quarter of the time, also while it starts and compiles."
    return text


def _runs(race: Race) -> Grid:
    lines = [
        (
            LINKS[rate].label,
            entrant.label,
            describe(heat.settings),
            str(seed),
            f"{heat.steps:,}",
            f"{np.mean(heat.bytes_sent) / 1e6:,.1f}",
            f"{heat.seconds:,.1f}",
            "cut off" if heat.score is None else race.course.shown(heat.score),
        )
        for rate in LINKS
        for name, entrant in ENTRANTS.items()
        for seed, heat in race.heats.get(rate, {}).get(name, {}).items()
    ]
    return Grid(
        "Runs",
        ("link", "entrant", "settings", "seed", "steps", "MB", "s", "score"),
        tuple(lines),
        "MB that a host's interface sent during the whole command, on average.",
    )


def _tuning(race: Race) -> Grid:
    course = race.course
    lines = [
        (
            algorithm,
            describe(trial.settings),
            f"{'' if trial.has_arrived else '> '}{trial.steps:,}",
            f"{trial.bytes_sent / 1e6:,.1f}",
            course.shown(trial.score),
        )
        for algorithm, trials in race.trials.items()
        for trial in trials
    ]
    return Grid(
        "Tuning",
        ("algorithm", "settings", "steps", "MB", "best validation score"),
        tuple(lines),
        f"A trial must pass the target by {course.shown(course.rules.margin)}. It is stopped (>) after "
        f"{course.rules.max_steps:,} steps, or once an earlier one is better on every link.",
    )
