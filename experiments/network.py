"""Trains with each worker behind a slow link: `python -m experiments.network --help`."""

import dataclasses
import datetime
import functools
import itertools
import json
import os
import shlex
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import tyro

from experiments import tables
from experiments.links import hosts
from experiments.links import records as link_records
from experiments.links import report as link_report
from experiments.links.namespaces import UNLIMITED, bits_per_second, require_tools
from experiments.links.records import LinkRecord
from gossip_jax._training.training import draw_rounds
from gossip_jax.cluster import launcher
from gossip_jax.cluster.launcher import check_slowdown
from gossip_jax.runner.config import (
    DEFAULTS,
    Config,
    DatasetName,
    ProtocolName,
    Resolved,
    names_of,
    resolve,
)
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage.provenance import describe_environment
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.tasks.images.classification import ACCURACY
from gossip_jax.runner.tasks.registry import TASKS
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from gossip_jax.runner.trainer.setup import RunSpec, count_traffic, set_up
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import exists
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import announce

_MAX_INTERVAL = 100  # steps; within an interval, workers that do not communicate wait for nobody
_MAX_RACE_INTERVAL = 25  # the same, if the time to the target accuracy is measured
_STEP_SECONDS = 0.05  # a rough guess of one step's computation
_NUM_INTERVALS = 4  # in a measurement, according to that guess
_TIMEOUT = 6000  # seconds; one interval may have no exchange, and the next several over a slow link
_ENDLESS = 10**7  # steps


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
        if any(config["halve_after"] or config["tenth_after"] for config in self.runs.values()):
            raise ValueError("network: runs count steps, so no row may lower its rate after an epoch")

    def is_race(self, rate: str) -> bool:
        """Returns whether the runs at a rate end at the target accuracy."""
        return rate == UNLIMITED or self.table is not None

    def is_enough(self, record: LinkRecord) -> bool:
        """Returns whether a run has been measured for long enough."""
        if self.is_race(record.settings["rate"]):
            return record.samples[-1][1] >= self.longest or record.reached is not None
        return record.seconds >= self.seconds  # whatever the accuracy: this measures speed

    @functools.cached_property
    def runs(self) -> dict[str, Resolved]:
        """The runs to do at each rate, by name.

        Raises:
          ValueError: a setting is out of range, the rows of --table are not of one size and dataset, or
            their hyperparameter search has not finished.
        """
        if self.table is not None:
            table = tables.load(self.table)
            if len({(row.config.training.workers, row.config.data_key) for row in table.rows}) > 1:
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
    missing, straggler = {}, options.straggler
    for repeat, (name, config) in itertools.product(range(options.seeds), options.runs.items()):
        if repeat:
            config = resolve(config.replace(seed=config["seed"] + repeat))
            name = f"{name}-seed{config['seed']}"
        of_straggler = "" if straggler == 1 else f"-straggler{straggler:g}"
        path = options.out.absolute() / "network" / f"{name}{of_straggler}-{rate}.json"
        if exists(path):
            settings = link_records.settings(config, rate, options.accuracy, straggler)
            if options.is_enough(link_records.read_expected(path, settings)):
                continue
        missing[str(path)] = config
    return missing


def _run(options: Options, rate: str, runs: dict[str, Resolved]) -> None:
    cache.use()  # the dataset is decoded once here, and not by each worker
    dataset = resolve(next(iter(runs.values())).replace(data_dir=options.data_dir)).load()
    for path, config in runs.items():
        record = _measure(options, rate, set_up(config, dataset))
        link_records.write(Path(path), record)
        announce(f"{Path(path).stem}: {record.updates_per_second:.3g} steps/s")


def _measure(options: Options, rate: str, setup: RunSpec) -> LinkRecord:
    """Runs `gossip-jax train` on each host, and reads the counters whenever it logs a validation."""
    config, workers = setup.config, setup.config.training.workers
    settings = link_records.settings(config, rate, options.accuracy, options.straggler)
    about = describe_environment(setup.engine.program.placement) | {"placement": "shard_map"}
    about |= {"began": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")}
    about |= {"cpus": os.cpu_count(), "load": os.getloadavg()[1]}
    del about["devices"], about["local_devices"]  # those of this process
    epochs, counted = list[EpochMetrics](), list[np.ndarray]()
    with tempfile.TemporaryDirectory() as out:
        log = Path(out, "metrics.jsonl")

        def is_enough(names: Sequence[str]) -> bool:
            lines = log.read_bytes().split(b"\n")[:-1] if log.exists() else []
            if len(lines) == len(epochs):
                return False
            # An interval that is seen late has the counters of the next one.
            now, new = np.array([*map(hosts.counters, names)]), lines[len(epochs) :]
            epochs.extend(EpochMetrics.of(json.loads(line)) for line in new)
            counted.extend([now] * len(new))
            return len(epochs) > 1 and options.is_enough(_record(settings, epochs, counted, about))

        flags = [*_flags(options, rate, setup), "--out", out]
        train = launcher.module_command("gossip_jax", "train", *flags)
        commands = [[*train, *hosts.member(host, workers)] for host in range(workers)]
        hosts.run(commands, rate, until=is_enough, straggler=options.straggler)
    if len(epochs) < 2:
        raise ValueError("network: a run has ended before its second validation; give it more steps")
    return _record(settings, epochs, counted, about)


def _flags(options: Options, rate: str, setup: RunSpec) -> list[str]:
    """Returns those of the run, which validates after each interval and saves nothing."""
    config, words = setup.config, list[str]()
    has_end = config.optimization.schedule == "cosine"
    names = {*names_of("result")} - {*config.unused}
    given = {name: value for name, value in config.given().items() if name in names}
    given |= {
        "epochs": None,
        "steps": setup.engine.steps_after(config.training.epochs) if has_end else _ENDLESS,
        "eval_every": _interval(options, rate, setup),
        "validate_every": 1,
        "backend": "shard_map",
        "checkpoint_every": 0,
        "peer_timeout": _TIMEOUT,
        "data_dir": options.data_dir and options.data_dir.absolute(),
    }
    for name, value in given.items():
        if isinstance(value, bool):
            words.append(flag(name, value))
        elif value is not None:
            words += [flag(name), *map(str, value if isinstance(value, tuple) else [value])]
    return words


def _interval(options: Options, rate: str, setup: RunSpec) -> int:
    """Returns the steps between two validations, such that a measurement has several of them.

    If workers synchronise every τ steps, an interval ends at such a step: in between they drift apart.
    """
    rounds, period = draw_rounds(setup.draw, setup.key, 1, 1_000), setup.config["period"]
    sent = count_traffic(setup, rounds).bytes_sent.mean() / 1_000
    step = _STEP_SECONDS + 8 * sent / bits_per_second(rate)
    longest = _MAX_RACE_INTERVAL if options.is_race(rate) else _MAX_INTERVAL
    interval = min(max(int(options.seconds / _NUM_INTERVALS / step), 1), longest)
    return -(-interval // period) * period


def _record(
    settings: dict[str, Any],
    epochs: Sequence[EpochMetrics],
    counted: Sequence[np.ndarray],
    about: dict[str, Any],
) -> LinkRecord:
    """Returns the record of all intervals but the first, in which connections are made.

    `counted` has the `hosts.counters` of all hosts after each interval.
    """
    first, last, name = epochs[0], epochs[-1], f"validation_{ACCURACY.name}_mean"
    samples = [[one.updates, one.seconds, one.scores[name]] for one in epochs]
    of_validation = (last.other_bytes_sent_per_worker or 0) - (first.other_bytes_sent_per_worker or 0)
    sent, framed = (counted[-1] - counted[0] - of_validation).T.tolist()
    return LinkRecord(
        settings=settings,
        updates=last.updates - first.updates,
        seconds=last.seconds - first.seconds,
        exchanges=int(last.exchanges - first.exchanges),
        bytes_counted=[last.bytes_sent_per_worker - first.bytes_sent_per_worker],
        bytes_sent=sent,
        bytes_framed=None if settings["rate"] == UNLIMITED else framed,
        samples=samples,
        reached=next((one[:2] for one in samples if one[2] >= settings["accuracy"]), None),
        provenance=about,
    )


def _terminate(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


if __name__ == "__main__":
    main()
