"""Races whole commands over slow links: `python -m experiments.race --help`."""

from gossip_jax import cli

if __name__ == "__main__":
    cli.start_up()

import dataclasses
import itertools
import shlex
import tempfile
from pathlib import Path
from typing import Literal, NamedTuple

import tyro
from rich.console import Console

from experiments.links.namespaces import require_tools
from experiments.race import data, heats, preparation, records, report, tuning
from experiments.race.courses import ALONE, COURSES, Course
from experiments.race.entrants import ENTRANTS, PEERS_PYTHON
from experiments.race.records import Race, Trial
from gossip_jax._base import checks
from gossip_jax.runner.util import cache, memory
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import lock_directory, make_directory


class Plan(NamedTuple):
    """The options whose defaults depend on the course."""

    course: Course
    entrants: tuple[str, ...]
    rates: tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class Options:
    """Time whole commands, from their start to a saved model, on four hosts behind slow links.

    The hosts are network namespaces with their own folders. It needs root and iproute2, and for
    PyTorch's entrants `make peers`. It can be stopped at any moment: the same command then runs
    what is missing.
    """

    course: Literal["short", "long", "digits"] = "short"
    """short: an MLP on non-IID MNIST; long: a transformer on IID text; digits: the short course on
    small images that need no download."""

    entrants: tuple[str, ...] | None = None
    """The programs to race. Default: those of the published race."""

    rate: tuple[str, ...] | None = None
    """The links: 1gbit, 100mbit, 10mbit and slow-host on the short course, and 500kbit on the long one.
    slow-host is 1gbit with a host that runs for a quarter of the time. Without any, it only tunes."""

    seeds: int = 3
    """Runs of each entrant on each link, with different orders of the data."""

    data_dir: Path | None = None
    """Folder with MNIST, as for gossip-jax train."""

    longest: float = 600.0
    """Seconds after which a run is cut off. One whose bytes alone would take longer is not started."""

    out: Path = Path("results")
    """Results directory. The record is its file race.json, or race_long.json."""

    again: bool = False
    """Measure --entrants again on each link of --rate. Their stored runs there, of all seeds, are
    discarded when that link's turn comes. To complete a link after an interrupt, leave this out."""

    def checked(self) -> Plan:
        """Raises ValueError if an option is out of range, or an entrant is not installed."""
        rules = (course := COURSES[self.course]).rules
        entrants = self.entrants or rules.entrants
        rates = rules.links if self.rate is None else self.rate
        tuned = [name for name, entrant in ENTRANTS.items() if entrant.algorithm in rules.searches]
        for name, given, known in (("entrants", entrants, tuned), ("rate", rates, rules.links)):
            if unknown := [one for one in given if one not in known]:
                raise ValueError(f"race: --{name} must be among {', '.join(known)}; got {unknown[0]!r}")
        checks.at_least_one("race", "--seeds", self.seeds)
        if not 0 < self.longest <= 86_400:
            raise ValueError(f"race: --longest must be above 0 and at most a day; got {self.longest}")
        for name in entrants:
            if ENTRANTS[name].needs and not PEERS_PYTHON.exists():
                raise ValueError(
                    f"race: {name} is not installed: run `make peers` in the checkout, or "
                    f"leave it out of --entrants"
                )
        if rates or "torchft" in entrants:
            require_tools()
        return Plan(course, entrants, rates)


def main() -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 or 143 after a signal."""
    options, console = tyro.cli(Options, prog="python -m experiments.race"), make_console()
    with reported(ValueError, OSError):
        plan = options.checked()
        memory.reuse_freed_blocks()
        cache.use()  # only for this process: each host has its own
        prepared = preparation.prepare(plan.course, options.data_dir)
        make_directory(options.out, "--out")
    with (
        reported(ValueError, OSError, kept=options.out),
        lock_directory(options.out),
        tempfile.TemporaryDirectory(prefix="race") as folder,
    ):
        race = records.read(options.out, plan.course.rules) or Race(plan.course)
        if race.course != plan.course:
            raise ValueError(f"{options.out} holds a race on {race.course}; name another --out")
        prepared.save(file := Path(folder, data.FILE))
        for algorithm in dict.fromkeys([*(ENTRANTS[name].algorithm for name in plan.entrants), ALONE]):
            _tune(options, race, algorithm, file, console)
        _race(options, plan, race, file, console)
        for grid in (report.times(race), report.speeds(race.heats)):
            if grid.lines:
                console.print(grid.rich(console.width))
    where = shlex.quote(str(options.out))
    console.print(f"next: python -m experiments.report --results {where}", soft_wrap=True)


def _tune(options: Options, race: Race, algorithm: str, file: Path, console: Console) -> None:
    course, trials = race.course, race.trials.setdefault(algorithm, [])

    def line(trial: Trial) -> str:
        name = f"tuning {algorithm}, {report.describe(trial.settings)}"
        return f"{name}: {course.shown(trial.score)} after {trial.steps} steps"

    with console.status(f"tuning {algorithm}") as status:
        for settings in tuning.untried(course.rules, course.rules.searches[algorithm], trials):
            found = tuning.trial(
                course, algorithm, settings, file, trials, lambda one: status.update(line(one))
            )
            console.print(line(found), soft_wrap=True)
            trials.append(found)
            race.write(options.out)


def _race(options: Options, plan: Plan, race: Race, file: Path, console: Console) -> None:
    for rate in plan.rates:
        done = race.heats.setdefault(rate, {})
        if options.again:
            for name in plan.entrants:
                done.pop(name, None)
        for seed, name in itertools.product(range(options.seeds), plan.entrants):
            trial, heat = race.chosen(name, rate), done.get(name, {}).get(seed)
            if trial is None or trial.sending_seconds(rate) > options.longest:
                continue
            if heat is not None and heat.score is None and heat.seconds < options.longest:
                heat = None  # it was cut off at a lower limit
            while heat is None or race.has_missed(heat):
                if (steps := race.steps(name, trial, seed)) > race.course.rules.max_steps:
                    break
                console.print(
                    f"{name} at {rate}: {steps} steps, {report.describe(trial.settings)}, seed {seed}"
                )
                heat = heats.run(
                    ENTRANTS[name], trial.settings, steps, seed, rate, file, options.longest
                )
                done.setdefault(name, {})[seed] = heat
                race.write(options.out)
    race.write(options.out)  # also the links on which every entrant was hopeless


if __name__ == "__main__":
    main()
