"""What the commands that run tables are told alike."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from gossip_jax import checks
from gossip_jax.runner.config import OnNan
from gossip_jax.runner.sweep import tuning
from gossip_jax.runner.sweep.rows import Row, Table
from gossip_jax.runner.sweep.sweep import Job
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import flag, make_cpu_devices, require_devices
from gossip_jax.workers import Backend

_MOST_SEEDS = 1_000


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepOptions:
    """Which runs of a row, how long, where."""

    seeds: int = 1
    """Runs of each row, with the seeds 0, 1, ..."""

    epochs: int | None = None
    """Epochs of each run, instead of the table's. Such runs are kept beside the others and labelled."""

    train_examples: int | None = None
    """Train on so many examples only. Such runs are kept beside the others and labelled."""

    seeds_at_once: int = 1
    """Seeds of a row that train in one program (vmap over seeds). It does not pay on a CPU."""

    on_nan: OnNan | None = None
    """What to do when a worker turns NaN, as in gossip-jax train. Where not given: as the table says,
    else stop, or continue in a table in which validation chooses settings. A run that stops has no
    record; the other runs go on. For protocols that need all workers, isolate and restart count as not
    given."""

    backend: Backend = "auto"
    """Where replicas are, as gossip-jax train has it. On CPU, all but vmap make as many CPU devices as
    there are workers."""

    data_dir: Path | None = None
    """Where the prepared datasets of tensorflow-datasets are, or the IDX files, as gossip-jax train
    has it. Where not given: $TFDS_DATA_DIR, ~/tensorflow_datasets or, beside the checkout,
    shared/data/tfds."""

    cache: bool = True
    """Keep compiled programs and decoded datasets in ~/.cache/gossip_jax ($XDG_CACHE_HOME), for the
    next run to find."""

    out: Path = Path("results")
    """The directory of the results."""

    def check(self) -> None:
        """Raises ValueError where one is out of range."""
        for name in ("seeds", "seeds_at_once"):
            value = getattr(self, name)
            checks.at_least_one("table", flag(name), value)
            if value > _MOST_SEEDS:
                raise ValueError(f"table: {flag(name)} must be {_MOST_SEEDS} or less; got {value}")

    def jobs(self, table: Table, rows: Sequence[Row], seeds: Sequence[int]) -> list[Job]:
        """The runs of rows with these seeds, as far as it is known which they are.

        Where a row has a grid, that is once `tuning.SEED` has been run with all of its choices: until
        then, its runs are those.

        Raises:
          ValueError: a row's settings are out of range, or a record is damaged or of other settings.
          OSError: a record cannot be read.
        """
        found: list[Job] = []
        for row in rows:
            if row.grid:
                tried = self._jobs(table, [*map(row.at, row.choices)], [tuning.SEED])
                records = [one for job in tried if (one := job.record(self.out)) is not None]
                found += tried  # also once all are there: what a choice rests on may be of older code
                if len(records) < len(tried):
                    continue
                row = row.at(tuning.best(table.metric, tuning.scores(table, row, records)))
            found += self._jobs(table, [row], seeds)
        return found

    def _jobs(self, table: Table, rows: Sequence[Row], seeds: Sequence[int]) -> list[Job]:
        """The runs of these rows as they are: row by row."""
        for row in rows:
            if self.train_examples is not None and self.train_examples % row.config.training.workers:
                raise ValueError(
                    f"table: --train-examples are divided among the {row.config.training.workers} workers of "
                    f"{row.label}, so there must be a multiple of that; got {self.train_examples}"
                )
        place = {"backend": self.backend, "data_dir": self.data_dir}
        runs = [
            (row, row.run(seed, self.epochs, self.train_examples, self.on_nan))
            for row in rows
            for seed in seeds
        ]
        return [
            Job(
                row.label,
                table.group,
                row.name(config),
                dataclasses.replace(config, **place),
                "".join(f" {name} = {config[name]}" for name, _ in row.grid),
            )
            for row, config in runs
        ]

    def prepare(self, tables: Sequence[Table]) -> None:
        """Has JAX make CPU devices for all rows, so that a row runs alike whichever others are run; and
        keep what it compiles. ValueError where JAX finds no device.
        """
        if self.cache:
            cache.use()
        if self.backend != "vmap":
            make_cpu_devices(max(row.config.training.workers for table in tables for row in table.rows))
        require_devices()
