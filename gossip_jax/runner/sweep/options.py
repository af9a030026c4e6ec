"""The flags of the commands that run tables, and the runs that follow from them.

A row's *grid* holds the values that it tunes, and a *choice* is one combination of them. A *trial* is
the run of one choice with `TUNING_SEED`. A *branch* is a row that starts from the runs of its *parent*
row.
"""

import dataclasses
import functools
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Literal

import tyro

from gossip_jax._base import checks
from gossip_jax._training.workers import Backend
from gossip_jax.runner.config import LogName, OnNan, Resolved, resolve
from gossip_jax.runner.config.origin import split_step
from gossip_jax.runner.config.sections import StepsPerLaunch
from gossip_jax.runner.config.validation import check_steps_per_launch
from gossip_jax.runner.storage import logs
from gossip_jax.runner.storage.recovery.parent_run import held_for_table
from gossip_jax.runner.sweep.planned_run import PlannedRun, model_path
from gossip_jax.runner.sweep.table import TUNING_SEED, Row, Table, best_choice
from gossip_jax.runner.util import cache, escaping
from gossip_jax.runner.util.cli import make_cpu_devices, require_devices
from gossip_jax.runner.util.flag_names import either, flag

MAX_SEEDS = 1_000
MAX_JOBS = 256
MAX_RUNS = 20_000
"""The number of rows times the number of seeds."""

_SPAN = re.compile(r" *(\d+)(?:-(\d+))? *")  # one seed, such as 2, or a range, such as 5-9


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepOptions:
    """The seeds, length and place of the runs."""

    seeds: Annotated[int | str, tyro.conf.arg(metavar="N|LIST")] = 1
    """Number of runs of each row, with the seeds 0, 1, ... Or the seeds themselves, as 2,4 or 5-9. A
    single one is 4-4. A tuned row also trains seed 0, but reports it only if it is among these."""

    epochs: int | None = None
    """Train for this many epochs instead of the table's. Such runs are stored and reported separately.
    """

    steps: int | None = None
    """Like --epochs, in steps."""

    train_examples: int | None = None
    """Train on a subset of this size, and cut the table's validation_examples to a fifth of it. Such
    runs are stored and reported separately."""

    runs_at_once: Annotated[int | Literal["auto"], tyro.conf.arg(metavar="N|auto")] = "auto"
    """The most runs to train together in one program. They may differ in their seeds and in numbers
    such as p or the learning rate. auto: as many as fill a device. Give 1 to compare seconds."""

    num_jobs: Annotated[int | Literal["auto"], tyro.conf.arg(name="jobs", metavar="N|auto")] = 1
    """Number of processes that train runs side by side, each on its own GPUs or TPU chips. auto: as
    many as have the devices and the memory for the largest run."""

    on_nan: OnNan | None = None
    """What to do when a worker diverges, as in gossip-jax train. A run that stops has no scores, and
    the other runs continue. isolate and restart are ignored for protocols that need all workers.
    Default: the table's on_nan; else continue if the table has a grid, else stop."""

    backend: Backend = "auto"
    """Where the replicas are placed, as in gossip-jax train. On CPU, every backend but vmap creates a
    device for each worker."""

    steps_per_launch: StepsPerLaunch = "auto"
    """The most steps in one launch of a compiled program, as in gossip-jax train."""

    data_dir: Path | None = None
    """The directory that holds the datasets, as in gossip-jax train. Default: $TFDS_DATA_DIR, or
    ~/tensorflow_datasets."""

    download: bool = False
    """Download mnist, fashion_mnist or cifar10 into --data-dir, unless it is there."""

    cache: bool = True
    """Cache compiled programs and decoded datasets in ~/.cache/gossip_jax ($XDG_CACHE_HOME)."""

    accept_changes: bool = False
    """Use a row's stored runs although its code cannot be compared with theirs, as after an upgrade of
    JAX. They record that. A row that is known to have changed is always trained anew."""

    keep_models: bool = False
    """Keep each run's final replicas in OUT/models, for gossip-jax export and load_model."""

    log: LogName | None = None
    """Also log each run's metrics, as in gossip-jax train, to a folder in OUT/logs."""

    out: Path = Path("runs")
    """The results folder. Records and a copy of the table go to OUT/runs/GROUP."""

    @property
    def named_seeds(self) -> tuple[int, ...]:
        """The seeds in order. Raises ValueError if there are none, or too many."""
        if isinstance(self.seeds, str):
            text = self.seeds
        else:
            checks.at_least_one("table", flag("seeds"), self.seeds)
            text = f"0-{self.seeds - 1}"
        spans: list[tuple[int, int]] = []  # the first and the last seed of each part
        for part in text.removesuffix(",").split(","):
            match = _SPAN.fullmatch(part)
            if match is None or (match[2] and int(match[1]) > int(match[2])):
                listed = either("or seeds such as 2,4 or 5-9", "or a list of whole numbers from 0")
                raise ValueError(
                    f"table: {flag('seeds')} must be a number of runs, {listed}; got {text}"
                )
            spans.append((int(match[1]), int(match[2] or match[1])))
        num_seeds = sum(last - first + 1 for first, last in spans)
        if num_seeds > MAX_SEEDS:
            raise ValueError(f"table: {flag('seeds')} must be {MAX_SEEDS} or less; got {num_seeds}")
        largest = max(last for _, last in spans)
        if largest >= 2**32:
            raise ValueError(f"table: {flag('seeds')} must be below 2^32; got {largest}")
        return tuple(sorted({seed for first, last in spans for seed in range(first, last + 1)}))

    def check(self) -> None:
        """Raises ValueError if a flag is out of range, or a logger is not installed."""
        _ = self.named_seeds
        counts = ("runs_at_once", self.runs_at_once, MAX_SEEDS), ("jobs", self.num_jobs, MAX_JOBS)
        for name, value, limit in counts:
            if value != "auto" and value not in range(1, limit + 1):
                raise ValueError(
                    f"table: {flag(name)} must be auto, or from 1 to {limit}; got {value!r}"
                )
        check_steps_per_launch("table", self.steps_per_launch)
        logs.require_installed(self.log)
        if self.epochs is not None and self.steps is not None:
            raise ValueError(f"table: give {flag('epochs')} or {flag('steps')}, not both")

    def runs(
        self, table: Table, rows: Sequence[Row], seeds: Sequence[int], guess: bool = False
    ) -> list[PlannedRun]:
        """Returns the runs of these rows and seeds, as far as they are known.

        A row with a grid first needs a run of each choice with `TUNING_SEED`. Its other seeds are known
        once those have finished; until then, `guess` gives them the first choice. A row that starts
        from a parent row adds the parent's runs. Without `guess`, a run is listed only once its parent
        run has finished.

        Raises:
          ValueError: a row's settings are out of range, or a record is damaged or has other settings.
          OSError: a record cannot be read.
        """
        if len(rows) * len(seeds) > MAX_RUNS:
            raise ValueError(
                f"table: {len(rows):,} rows with {len(seeds):,} seeds are more than the limit of "
                f"{MAX_RUNS:,} runs; use {flag('rows')}, or fewer {flag('seeds')}"
            )
        rows = table.with_parents(rows)
        # The trials of a tuned row need the runs of its parent rows with the same seed.
        needs_trials = {row.label for row in table.with_parents(row for row in rows if row.grid)}
        runs: list[PlannedRun] = []
        for row in rows:
            if not guess:
                parent = table.parent_of(row)
                if parent is not None and self._at_best_choice(table, parent) is None:
                    continue
            if row.label in needs_trials:
                runs.extend(self._trials(table, row))
            chosen = self._at_best_choice(table, row)
            if chosen is None and guess:
                chosen = row.at(row.choices[0])
            if chosen is not None:
                runs.extend(self._run(table, chosen, seed) for seed in seeds)
        if guess:
            return runs
        return [run for run in runs if run.parent_record is None or run.parent_record.exists()]

    def parent_run(self, table: Table, row: Row, seed: int) -> PlannedRun | None:
        """Returns the run that a row starts from. While the parent row is tuned, this is a guess."""
        parent = table.parent_of(row)
        if parent is None:
            return None
        chosen = self._at_best_choice(table, parent)
        if chosen is None:
            chosen = parent.at(parent.choices[0])
        return self._run(table, chosen, seed)

    def _trials(self, table: Table, row: Row) -> list[PlannedRun]:
        return [self._run(table, row.at(choice), TUNING_SEED) for choice in row.choices]

    def _at_best_choice(self, table: Table, row: Row) -> Row | None:
        """Returns a row at the best choice of its grid, or None until all its trials have finished."""
        if not row.grid:
            return row
        records = [run.record(self.out) for run in self._trials(table, row)]
        finished = [record for record in records if record is not None]
        if len(finished) < len(records):
            return None
        return row.at(best_choice(table.metric, table.validation_scores(row, finished)))

    def _run(self, table: Table, row: Row, seed: int) -> PlannedRun:
        """Returns the run of a row with one seed, linked to its parent run if it has one."""
        template = self._cached_template(table, row)
        config = template.config.with_seed(seed)
        parent = self.parent_run(table, row, seed)
        if parent is None:
            return template._replace(config=config)
        parent_record = parent.record_path(self.out)
        step = self._start_step(row, parent.config)
        folder = os.path.abspath(model_path(parent_record))
        if step:
            folder += f"@{step}"
        config = Resolved.unchecked(config, init_folders=(folder,))
        return template._replace(config=config, parent_record=parent_record)

    def _start_step(self, row: Row, parent: Resolved) -> int | None:
        """Returns the step of its parent run at which a row starts, or None for the last step.

        The row starts from the end instead of its step if --epochs is given, or if --steps ends the
        parent run before that step. Without --steps, a parent run that is too short raises ValueError.
        """
        _, step = split_step(row.config["init_from"])
        parent_steps = parent.training.steps
        is_beyond = bool(step and parent_steps and step > parent_steps)
        if is_beyond and self.steps is None:
            raise ValueError(
                f"row {row.label} starts from step {step} of a run of {parent_steps} steps"
            )
        return None if is_beyond or self.epochs is not None else step

    @functools.cached_property
    def _cached_template(self) -> Callable[[Table, Row], PlannedRun]:
        """`_template` with a cache, since resolving is slow and a sweep often asks for its runs."""
        return functools.cache(self._template)

    def _template(self, table: Table, row: Row) -> PlannedRun:
        """Returns a row's run with seed 0, from which those with other seeds are derived."""
        workers = row.config.training.workers
        if self.train_examples is not None and self.train_examples % workers:
            raise ValueError(
                f"table: {flag('train_examples')} are divided among the {workers} workers of "
                f"{row.label}, so they must be a multiple of that; got {self.train_examples}"
            )
        config = self.config_of(row)
        name, *old_names = row.names(config)
        values = row.tuned_values(row.choice_of(config.settings()))
        choice = "".join(f" {setting} = {value}" for setting, value in values.items())
        config = self.placed(config, **dict(row.kept))
        branches: list[Row] = []
        for other in table.rows:
            parent = table.parent_of(other)
            if parent is not None and parent.label == row.label:
                branches.append(other)
        start_steps = {self._start_step(branch, config) for branch in branches}
        keep_steps = sorted(step for step in start_steps if step)
        config = Resolved.unchecked(
            config, keep_steps=keep_steps, init_folders=self.folders_of(table, row)
        )
        return PlannedRun(
            label=escaping.one_line(row.label),
            group=table.group,
            name=name,
            config=config,
            choice=choice,
            old_names=tuple(old_names),
            is_parent=bool(branches),
            short_label=escaping.one_line(row.short_label),
        )

    def folders_of(self, table: Table, row: Row) -> tuple[str, ...]:
        """Returns the folders with the one checkpoint that a row's `init_from` stands for.

        The checkpoint of a run outside the table is first copied to OUT/sources, so that all runs start
        from the same one. The name of a parent row is not resolved here: `_run` replaces it by the
        folder of the parent run with the same seed.
        """
        folders = table.folders_of(row)
        if not folders or table.parent_of(row):
            return folders
        key = (folders, self.out / "sources" / table.group)
        if key not in self._held_folders:
            self._held_folders[key] = held_for_table(row.config, *key)
        return self._held_folders[key]

    @functools.cached_property
    def _held_folders(self) -> dict[tuple[tuple[str, ...], Path], tuple[str, ...]]:
        """The results of `held_for_table`, by its last two arguments."""
        return {}

    def config_of(self, row: Row) -> Resolved:
        """Returns the settings of a row with seed 0, at the wanted length. Raises like `Row.run`."""
        return row.run(0, self.epochs, self.train_examples, self.steps, on_nan=self.on_nan)

    def placed(self, config: Resolved, **kept: object) -> Resolved:
        """Returns the settings with those flags that change no result, and any `kept` defaults."""
        # With --jobs, pmap becomes "auto", since a job may have fewer devices than a row has workers.
        # "auto" allows for that, and still chooses pmap for the other rows.
        changed = config.replace(
            backend="auto" if self.backend == "pmap" and self.num_jobs != 1 else self.backend,
            steps_per_launch=self.steps_per_launch,
            # Absolute, because a relative path would start at the table's file.
            data_dir=self.data_dir.absolute() if self.data_dir and config.task.uses_data_dir else None,
            download=self.download and "download" in config.task.reads,
            accept_changes=self.accept_changes,
            log=self.log,
            **kept,
        )
        return resolve(changed)

    def warnings(self, rows: Sequence[Row]) -> list[str]:
        """Describes the flags and the table's settings that do not take effect in these rows."""
        warnings = [warning for row in rows for warning in row.warnings]
        tasks = [row.config.task for row in rows]
        if self.data_dir and not any(task.uses_data_dir for task in tasks):
            warnings.append(f"without an effect on these rows: {flag('data_dir')}")
        if self.download and not any("download" in task.reads for task in tasks):
            warnings.append(f"without an effect on these rows: {flag('download', True)}")
        return warnings

    def prepare(self, max_workers: int) -> None:
        """Enables the cache, and has JAX create its devices. Raises ValueError if it finds none.

        `max_workers` counts all rows, selected or not, because rounding depends on the number of
        devices.
        """
        if self.cache:
            cache.use()
        if self.backend != "vmap":
            make_cpu_devices(max_workers)
        require_devices()


@dataclasses.dataclass(frozen=True, kw_only=True)
class TableOptions(SweepOptions):
    """The options of a single table."""

    rows: tuple[str, ...] | None = None
    """Labels of the rows to run. Default: all."""
