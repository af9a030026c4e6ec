"""Trains with each worker behind a slow link: `python -m experiments.network --help`."""

import dataclasses
import functools
import itertools
import json
import shlex
import signal
from pathlib import Path
from types import FrameType

import tyro

from experiments import tables
from experiments.links import hosts
from experiments.links import records as link_records
from experiments.links import report as link_report
from experiments.links.namespaces import UNLIMITED, bits_per_second, require_tools
from experiments.links.worker import Job
from gossip_jax.cluster import launcher
from gossip_jax.cluster.launcher import check_slowdown
from gossip_jax.runner.config import DEFAULTS, Config, DatasetName, ProtocolName, Resolved, resolve
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.tasks.images.classification import ACCURACY
from gossip_jax.runner.tasks.registry import TASKS
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import exists


@dataclasses.dataclass(frozen=True)
class Options:
    """Train on CPUs, with each worker in its own network namespace, behind a link of a given rate.

    It measures steps a second, bytes sent, and the time to a target accuracy. It needs root and
    iproute2. It can be stopped at any moment: the same command then runs what is missing, or was
    measured for less time than is now requested.
    """

    rate: tuple[str, ...] = ("unlimited", "1gbit", "100mbit", "10mbit")
    """Rates of the links, in each direction: a number with kbit, mbit or gbit, or "unlimited"."""

    protocols: tuple[ProtocolName, ...] = ("no_communication", "all_reduce", "elastic_gossip")
    """Protocols to compare."""

    p: tuple[float, ...] = (1 / 8, 1 / 32, 1 / 128)
    """Communication probabilities. A protocol that uses p is run with each of them."""

    workers: int = 4
    """Number of workers. Each is a process."""

    dataset: DatasetName = "mnist"
    """Dataset."""

    data_dir: Path | None = None
    """Folder with the prepared tensorflow-datasets or the IDX files, as for gossip-jax train."""

    width: int = DEFAULTS["width"]
    """Units in each of the MLP's three hidden layers."""

    batch_size: int = DEFAULTS["batch_size"]
    """Examples in a step, over all workers."""

    table: str | None = None
    """A table of experiments/tables, such as race. Its rows are run with their own settings, instead of
    --protocols, --p, --workers, --dataset, --width and --batch-size, and each ends at --accuracy."""

    straggler: float = 1.0
    """Slow the last worker down by this factor, including its communication."""

    accuracy: float = 0.9
    """Target for the workers' mean validation accuracy. The time to reach it is measured."""

    seconds: float = 20.0
    """Seconds to train with each protocol at a limited rate."""

    longest: float = 600.0
    """Seconds after which a run ends even if it has not reached --accuracy: for runs at an unlimited
    rate, and for those of a --table."""

    out: Path = Path("results")
    """Results directory. The records go into its folder network/."""

    seeds: int = 1
    """Number of seeds. The protocols take turns, so that a drift in the machine's speed affects all."""

    def check(self) -> None:
        """Raises ValueError if an option is out of range."""
        if not 2 <= self.workers <= 64:
            raise ValueError(f"network: --workers must be 2 to 64; got {self.workers}")
        check_slowdown("network", self.straggler)
        if not 0 < self.accuracy < 1:
            raise ValueError(f"network: --accuracy must be between 0 and 1; got {self.accuracy}")
        for name in ("seconds", "longest", "seeds"):
            if not 0 < getattr(self, name) < float("inf"):
                raise ValueError(f"network: --{name} must be positive; got {getattr(self, name)}")
        for name in ("rate", "protocols", "p"):
            if not getattr(self, name):
                raise ValueError(f"network: --{name} needs at least one value")
        for rate in self.rate:
            bits_per_second(rate)
        for dataset in {config.data.dataset for config in self.runs.values()}:
            if ACCURACY not in TASKS[dataset].metrics:
                raise ValueError(f"network: --dataset must be scored by accuracy; got {dataset}")

    @functools.cached_property
    def runs(self) -> dict[str, Resolved]:
        """The runs to do at each rate, by name.

        Raises:
          ValueError: a setting is out of range, the rows of --table are not of one size and dataset, or
            their hyperparameter search has not finished.
        """
        if self.table is not None:
            table = tables.load(self.table)
            if len({(row.config.training.workers, row.config.source) for row in table.rows}) > 1:
                raise ValueError(
                    f"network: the rows of --table {self.table} must all have the same workers and "
                    f"dataset"
                )
            rows = self._chosen(table) if any(row.grid for row in table.rows) else table.rows
            # These names become file names.
            return {f"{table.name}-{row.label}".replace("/", "_"): row.config for row in rows}
        found = {}
        for protocol in self.protocols:
            config = resolve(
                Config(
                    dataset=self.dataset,
                    protocol=protocol,
                    workers=self.workers,
                    width=self.width,
                    batch_size=self.batch_size,
                )
            )
            for p in self.p if config.depends_on_p else (None,):
                size = f"W{self.workers}-width{self.width}"
                name = f"{protocol}-{size}" if p is None else f"{protocol}-p{p}-{size}"
                found[name] = config if p is None else resolve(dataclasses.replace(config, p=p))
        return found

    def _chosen(self, table: Table) -> list[Row]:
        """Returns the rows with the settings that validated best in the table's runs."""
        results, found = Results(self.out, [table]), list[Row]()
        for row in table.rows:
            runs = results.runs(table, row)
            if row.grid and (not runs or len(runs[0].tried) < len(row.choices)):
                raise ValueError(
                    f"network: validation has not chosen the settings of {row.label} yet: first run "
                    f"python -m experiments.table {table.name} --out {shlex.quote(str(self.out))}"
                )
            found.append(runs[0].row if row.grid else row)
        return found


def main() -> None:
    """Runs the command line: exits with 2 on bad input, with 130 or 143 on an interrupt."""
    options = tyro.cli(Options, prog="python -m experiments.network")
    console = make_console()
    signal.signal(signal.SIGTERM, _terminate)  # so that `network` cleans up
    with reported(ValueError, OSError, kept=options.out):
        options.check()
        require_tools()
        missing = {rate: _missing(options, rate) for rate in options.rate}
        for rate, runs in missing.items():
            if runs:
                console.print(f"{len(runs)} runs over links of {rate}")
                _run(options, rate, runs)
        records = link_records.read_all(options.out)
        for title, group in link_report.groups(records).items():
            console.print(link_report.measured(group, title).rich(console.width))
    console.print(f"{len(records)} records in {options.out / 'network'}", soft_wrap=True)
    where = shlex.quote(str(options.out))
    console.print(f"next: python -m experiments.report --results {where}", soft_wrap=True)


def _missing(options: Options, rate: str) -> dict[str, Resolved]:
    """Returns the runs whose record is missing or too short, by the record's path.

    Raises:
      ValueError: a record has different settings.
    """
    missing, straggler, job = {}, options.straggler, _job(options, rate, {})
    for repeat, (name, config) in itertools.product(range(options.seeds), options.runs.items()):
        if repeat:
            config = config.replace(seed=config["seed"] + repeat)
            name = f"{name}-seed{config['seed']}"
        of_straggler = "" if straggler == 1 else f"-straggler{straggler:g}"
        path = options.out.absolute() / "network" / f"{name}{of_straggler}-{rate}.json"
        if exists(path):
            settings = link_records.settings(config, rate, options.accuracy, straggler)
            record = link_records.read_expected(path, settings)
            if job.is_enough(record.seconds, record.samples[-1][1], record.reached):
                continue
        missing[str(path)] = config
    return missing


def _job(options: Options, rate: str, runs: dict[str, Resolved]) -> Job:
    """Returns the workers' job for one rate."""
    first = next(iter(options.runs.values()))
    return Job(
        runs={path: config.settings() for path, config in runs.items()},
        rate=rate,
        workers=first.training.workers,
        accuracy=options.accuracy,
        straggler=options.straggler,
        seconds=options.seconds,
        longest=options.longest,
        is_race=rate == UNLIMITED or options.table is not None,
        data_dir=str(options.data_dir.absolute()) if options.data_dir else None,
    )


def _run(options: Options, rate: str, runs: dict[str, Resolved]) -> None:
    cache.use()  # the dataset is decoded once here, and not by each worker
    next(iter(runs.values())).replace(data_dir=options.data_dir).load()
    job = _job(options, rate, runs)
    worker = launcher.module_command("experiments.links.worker", json.dumps(dataclasses.asdict(job)))
    hosts.run([[*worker, str(i)] for i in range(job.workers)], rate, straggler=options.straggler)


def _terminate(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


if __name__ == "__main__":
    main()
