"""Races whole commands over slow links: `python -m experiments.race --help`."""

from gossip_jax import cli

if __name__ == "__main__":
    cli.start_up()

import dataclasses
import importlib.util
import itertools
import shlex
import tempfile
from pathlib import Path
from typing import Literal

import tyro
from rich.console import Console

from experiments.links.namespaces import require_tools
from experiments.race import data, heats, records, report, tuning
from experiments.race.entrants import ALONE, DEFAULT_ENTRANTS, ENTRANTS, GRIDS, LINKS
from experiments.race.records import Course, Race
from gossip_jax._base import checks
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import lock_directory, make_directory


@dataclasses.dataclass(frozen=True)
class Options:
    """Time whole commands, from their start to a saved model, on four hosts behind slow links.

    The hosts are network namespaces with their own folders. It needs root and iproute2, and for
    PyTorch's entrants the extra `peers`. It can be stopped at any moment: the same command then runs
    what is missing.
    """

    entrants: tuple[str, ...] = DEFAULT_ENTRANTS
    """The programs to race."""

    rate: tuple[str, ...] = tuple(LINKS)
    """The links. Their round trips take 0, 20 and 100 ms; slow-host is 1gbit with a host that runs
    for a quarter of the time. Without any, it only tunes."""

    seeds: int = 3
    """Runs of each entrant on each link, with different orders of the data."""

    dataset: Literal["mnist", "digits"] = "mnist"
    """Dataset."""

    data_dir: Path | None = None
    """Folder with the prepared tensorflow-datasets or the IDX files, as for gossip-jax train."""

    width: int = 1024
    """Units in each of the MLP's three hidden layers."""

    accuracy: float = 0.94
    """The test accuracy that a saved model must have."""

    longest: float = 600.0
    """Seconds after which a run is cut off. One whose bytes alone would take longer is not started."""

    out: Path = Path("results")
    """Results directory. The record is its file race.json."""

    again: bool = False
    """Measure --entrants again on each link of --rate. Their stored runs there, of all seeds, are
    discarded when that link's turn comes. To complete a link after an interrupt, leave this out."""

    def check(self) -> None:
        """Raises ValueError if an option is out of range, or an entrant is not installed."""
        for name, known in (("entrants", ENTRANTS), ("rate", LINKS)):
            if unknown := [one for one in getattr(self, name) if one not in known]:
                raise ValueError(f"race: --{name} must be among {', '.join(known)}; got {unknown[0]!r}")
        checks.at_least_one("race", "--width", self.width)
        checks.at_least_one("race", "--seeds", self.seeds)
        if not 0 < self.accuracy < 1:
            raise ValueError(f"race: --accuracy must be between 0 and 1; got {self.accuracy}")
        if not 0 < self.longest <= 86_400:
            raise ValueError(f"race: --longest must be above 0 and at most a day; got {self.longest}")
        for name in self.entrants if self.rate else ():
            if not all(map(importlib.util.find_spec, ENTRANTS[name].needs)):
                raise ValueError(
                    f"race: {name} is not installed: run pip install '.[peers]' in the checkout, or "
                    f"leave it out of --entrants"
                )


def main() -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 or 143 after a signal."""
    options, console = tyro.cli(Options, prog="python -m experiments.race"), make_console()
    course = Course(options.dataset, options.width, options.accuracy)
    with reported(ValueError, OSError):
        options.check()
        if options.rate:
            require_tools()
        cache.use()  # only for this process: each host has its own
        prepared = tuning.prepare(course, options.data_dir)
        make_directory(options.out, "--out")
    with (
        reported(ValueError, OSError, kept=options.out),
        lock_directory(options.out),
        tempfile.TemporaryDirectory(prefix="race") as folder,
    ):
        race = records.read(options.out) or Race(course)
        if race.course != course:
            raise ValueError(f"{options.out} holds a race on {race.course}; name another --out")
        prepared.save(file := Path(folder, data.FILE))
        _tune(options, race, file, console)
        _race(options, race, file, console)
        for grid in (report.times(race), report.speeds(race.heats)):
            if grid.lines:
                console.print(grid.rich(console.width))
    where = shlex.quote(str(options.out))
    console.print(f"next: python -m experiments.report --results {where}", soft_wrap=True)


def _tune(options: Options, race: Race, file: Path, console: Console) -> None:
    for algorithm in dict.fromkeys([*(ENTRANTS[name].algorithm for name in options.entrants), ALONE]):
        trials = race.trials.setdefault(algorithm, [])
        for settings in GRIDS[algorithm][len(trials) :]:
            name, seen = f"tuning {algorithm}, {report.describe(settings)}", []
            with console.status(name) as status:
                for trial in tuning.trial(settings, file, race.course.accuracy, trials):
                    seen.append(trial)
                    status.update(f"{name}: step {trial.steps}, {trial.accuracy:.2%}")
            console.print(
                f"{name}: {seen[-1].accuracy:.2%} after {seen[-1].steps} steps", soft_wrap=True
            )
            trials.append(seen[-1])
            race.write(options.out)


def _race(options: Options, race: Race, file: Path, console: Console) -> None:
    for rate in options.rate:
        done = race.heats.setdefault(rate, {})
        if options.again:
            for name in options.entrants:
                done.pop(name, None)
        for seed, name in itertools.product(range(options.seeds), options.entrants):
            trial, heat = race.chosen(name, rate), done.get(name, {}).get(seed)
            if trial is None or trial.least_seconds(name, rate) > options.longest:
                continue
            if heat is not None and heat.accuracy is None and heat.seconds < options.longest:
                heat = None  # it was cut off at a lower limit
            while heat is None or race.has_missed(heat):
                if (steps := race.steps(name, trial, seed)) > tuning.MAX_STEPS:
                    break
                settings = trial.settings | {"seed": seed}
                console.print(f"{name} at {rate}: {steps} steps, {report.describe(settings)}")
                heat = heats.run(ENTRANTS[name], settings, steps, rate, file, options.longest)
                done.setdefault(name, {})[seed] = heat
                race.write(options.out)
    race.write(options.out)  # also the links on which every entrant was hopeless


if __name__ == "__main__":
    main()
