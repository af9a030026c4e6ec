"""The flags of the commands that run tables, and the jobs that follow from them."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from gossip_jax import checks
from gossip_jax.runner.config import OnNan
from gossip_jax.runner.sweep import tuning
from gossip_jax.runner.sweep.job import Job
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.util import cache, escaping
from gossip_jax.runner.util.cli import flag, make_cpu_devices, require_devices
from gossip_jax.workers import Backend

MAX_SEEDS = 1_000
MAX_RUNS = 20_000
"""The number of rows times the number of seeds."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepOptions:
    """The seeds, length and place of the runs."""

    seeds: int = 1
    """Number of runs of each row, with the seeds 0, 1, ..."""

    epochs: int | None = None
    """Train for this many epochs instead of the table's. Such runs are stored and reported separately.
    """

    steps: int | None = None
    """Like --epochs, in steps."""

    train_examples: int | None = None
    """Train on a subset of this size. Such runs are stored and reported separately."""

    seeds_at_once: int = 1
    """Number of seeds to train in one program, under vmap. This gains nothing on a CPU."""

    on_nan: OnNan | None = None
    """What to do when a worker diverges, as in gossip-jax train. A run that stops gets no record, and
    the other runs continue. isolate and restart are ignored for protocols that need all workers.
    Default: the table's on_nan; else continue if the table has a grid, else stop."""

    backend: Backend = "auto"
    """Where the replicas are placed, as in gossip-jax train. On CPU, every backend but vmap creates a
    device for each worker."""

    data_dir: Path | None = None
    """The directory of prepared tensorflow-datasets, or of IDX files, as in gossip-jax train. Default:
    $TFDS_DATA_DIR, or ~/tensorflow_datasets."""

    cache: bool = True
    """Cache compiled programs and decoded datasets in ~/.cache/gossip_jax ($XDG_CACHE_HOME)."""

    out: Path = Path("runs")
    """The results folder. Records and a copy of the table go to OUT/runs/GROUP."""

    def check(self) -> None:
        """Raises ValueError if a flag is out of range."""
        for name in ("seeds", "seeds_at_once"):
            value = getattr(self, name)
            checks.at_least_one("table", flag(name), value)
            if value > MAX_SEEDS:
                raise ValueError(f"table: {flag(name)} must be {MAX_SEEDS} or less; got {value}")
        if self.epochs is not None and self.steps is not None:
            raise ValueError("table: give --epochs or --steps, not both")

    def jobs(self, table: Table, rows: Sequence[Row], seeds: Sequence[int]) -> list[Job]:
        """Returns the runs of these rows and seeds, as far as they are known.

        A row with a grid first needs a run of each choice with `tuning.SEED`. Its other seeds are known
        once those have finished.

        Raises:
          ValueError: a row's settings are out of range, or a record is damaged or has other settings.
          OSError: a record cannot be read.
        """
        if len(rows) * len(seeds) > MAX_RUNS:
            raise ValueError(
                f"table: {len(rows):,} rows with {len(seeds):,} seeds are more than the limit of "
                f"{MAX_RUNS:,} runs; use --rows, or fewer --seeds"
            )
        found: list[Job] = []
        for row in rows:
            if row.grid:
                trials = [self._job(table, row.at(choice), tuning.SEED) for choice in row.choices]
                records = [one for job in trials if (one := job.record(self.out)) is not None]
                found += trials  # finished ones too, to warn if their protocol has changed since
                if len(records) < len(trials):
                    continue
                row = row.at(tuning.best(table.metric, tuning.scores(table, row, records)))
            found += [self._job(table, row, seed) for seed in seeds]
        return found

    def _job(self, table: Table, row: Row, seed: int) -> Job:
        workers = row.config.training.workers
        if self.train_examples is not None and self.train_examples % workers:
            raise ValueError(
                f"table: --train-examples are divided among the {workers} workers of {row.label}, so "
                f"they must be a multiple of that; got {self.train_examples}"
            )
        config = row.run(seed, self.epochs, self.train_examples, self.steps, self.on_nan)
        # Absolute, because a relative path would start at the table's file.
        data_dir = self.data_dir.absolute() if self.data_dir and config.task.uses_data_dir else None
        name, *old_names = row.names(config)
        return Job(
            escaping.one_line(row.label),
            table.group,
            name,
            config.replace(backend=self.backend, data_dir=data_dir),
            "".join(
                f" {name} = {value}"
                for name, value in row.tuned_values(row.choice_of(config.settings())).items()
            ),
            tuple(old_names),
        )

    def prepare(self, max_workers: int) -> None:
        """Enables the cache and creates CPU devices. Raises ValueError if JAX finds no device.

        `max_workers` counts all rows, selected or not, because rounding depends on the number of
        devices.
        """
        if self.cache:
            cache.use()
        if self.backend != "vmap":
            make_cpu_devices(max_workers)
        require_devices()
