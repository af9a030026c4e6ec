"""`table` and `load_results`: tables of experiments, from Python."""

import functools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from rich.console import Console

from gossip_jax._training.workers import Backend
from gossip_jax.runner.config import OnNan, values
from gossip_jax.runner.report import single_runs, terminal
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.report.table_results import TableResults
from gossip_jax.runner.run import caller
from gossip_jax.runner.run.console import python_terms
from gossip_jax.runner.run.console.display import cell_of
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.sweep import command, table_dict, table_file
from gossip_jax.runner.sweep.options import TableOptions
from gossip_jax.runner.sweep.outlook import Outlook
from gossip_jax.runner.sweep.sweep import Plan
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.sweep.table_file import Source
from gossip_jax.runner.sweep.versions import Matcher
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util.cli import require_devices
from gossip_jax.runner.util.files import require_local

_Path = str | os.PathLike[str]


def table(
    source: table_dict.TableSource,
    task: Task | str | None = None,
    *,
    seeds: int = 1,
    out: _Path | None = None,
    quiet: bool = False,
    rows: Sequence[str] | str | None = None,
    epochs: int | None = None,
    steps: int | None = None,
    train_examples: int | None = None,
    seeds_at_once: int = 1,
    jobs: Literal[1, "auto"] = 1,
    on_nan: OnNan | None = None,
    backend: Backend = "auto",
    steps_per_launch: int | Literal["auto"] = "auto",
    data_dir: _Path | None = None,
    download: bool = False,
    cache: bool = True,
    accept_changes: bool = False,
) -> TableResults:
    """Trains the missing runs of a table in this process, as `gossip-jax table` does.

    The same call resumes after an interrupt, and trains nothing if all runs have finished. If the
    code or the data of a row have changed, it is trained anew. Its earlier runs stay in the folder,
    and count again if the edit is undone.

    Args:
      source: a table file, a name such as "thesis:mnist_protocols", or a dict with the keys of a table
        file. In a dict, `task`, `protocol`, `compressor` and `graph` may be objects.
      task: a `Task` or "FILE.py:NAME". It replaces the task or dataset in the table's settings.
      seeds: the number of runs of each row, with the seeds 0, 1, ...
      out: the results folder. Default: "runs".
      quiet: print nothing. Warnings are then issued as Python's.
      rows: the labels of the rows to run. Default: all.
      epochs: train for this many instead of the table's. Such runs are stored and shown separately.
      steps: likewise.
      train_examples: train on a subset of this size, likewise.
      seeds_at_once: the number of seeds to train in one program.
      jobs: only one, since this process holds the devices.
      on_nan: what to do when a worker diverges, as in `Config`.
      backend: where the replicas are placed, as in `Config`.
      steps_per_launch: as in `Config`.
      data_dir: the directory that holds the datasets.
      download: download a missing dataset into it.
      cache: cache compiled programs and decoded datasets.
      accept_changes: use stored runs that cannot be compared, as after an upgrade of JAX.

    Returns:
      All of the table's runs in the folder, also those of earlier calls.

    Raises:
      ValueError: the table, the task, the data or a record is invalid.
      OSError: a file cannot be read or written.
      KeyboardInterrupt: an interrupt. The first saves the run, and a second does not wait for that.
      Failed: some runs have failed. All others have finished, and `load_results` reads them.
    """
    flags = {
        "seeds": seeds,
        "out": "runs" if out is None else out,
        "rows": [rows] if isinstance(rows, str) else rows if rows is None else [*map(str, rows)],
        "epochs": epochs,
        "steps": steps,
        "train_examples": train_examples,
        "seeds_at_once": seeds_at_once,
        "on_nan": on_nan,
        "backend": backend,
        "steps_per_launch": steps_per_launch,
        "data_dir": data_dir,
        "download": download,
        "cache": cache,
        "accept_changes": accept_changes,
    }
    if jobs not in (1, "auto"):
        raise ValueError(
            f"table: jobs must be 1, since a table from Python runs in the process that holds the "
            f"devices; got {jobs!r}. Several processes with the same `out` divide its runs"
        )
    with caller.call(quiet) as console:
        return _table(source, task, _options(flags), console)


def _options(flags: dict[str, object]) -> TableOptions:
    paths = {"out": Path | None, "data_dir": Path | None}
    given = {name: values.as_declared(name, paths.get(name), one) for name, one in flags.items()}
    options = TableOptions(**given)  # pyright: ignore[reportArgumentType]
    values.require_types(options, "table")
    return options


def _table(
    given: table_dict.TableSource, task: Task | str | None, options: TableOptions, console: Console
) -> TableResults:
    source = table_dict.source_of(given, task)
    options.make_devices(source.max_workers)
    require_devices()
    results, outlook = train_table(source, options, console, is_call=True)
    outlook.require_success()
    return TableResults(results)


def train_table(
    source: Source, options: TableOptions, console: Console, is_call: bool = False
) -> tuple[Results, Outlook]:
    """Trains and shows a table, for `table` and the command. Raises like `command.train`."""
    options.check()
    planned = list[Table]()

    def make_plan(options: TableOptions) -> Plan:
        planned[:] = (plan := _plan(source, options)).tables
        return plan

    outlook = command.train(options, source.max_workers, make_plan, console, is_call=is_call)
    # With --jobs, other processes have planned.
    results = Results(
        options.out, planned or [table_file.with_stored_versions(source.table(), options.out)]
    )
    if cell_of(console) is None:  # a cell shows what is returned
        terminal.show(console, results)
    return results, outlook


def _plan(source: Source, options: TableOptions) -> Plan:
    table, matcher = source.table(), Matcher(options)
    table = matcher.matched(table, {row.label for row in table.select(options.rows)})
    rows = table.select(options.rows)
    runs = functools.partial(options.runs, table, rows, range(options.seeds))
    runs()  # refuses settings that are out of range
    Results(options.out, [table])  # a table that contradicts a record must not replace its copy
    return Plan(
        lambda: [runs()],
        lambda: runs(guess=True),
        [table],
        [*options.warnings(rows), *matcher.warnings],
        matcher.datasets,
    )


def load_results(folder: _Path | Sequence[_Path], *, tables: Sequence[_Path] = ()) -> TableResults:
    """Reads finished runs, as `gossip-jax report` does. It runs none of their code, and writes nothing.

    Args:
      folder: a results folder of `table`; or the directory of a run of `train`, or a list of those.
      tables: table files to use instead of the folder's copies.

    Raises:
      ValueError: it holds no finished run, or a record is damaged.
      OSError: a file cannot be read.
    """
    is_one = isinstance(folder, str | os.PathLike)
    paths = [Path(os.path.expanduser(one)) for one in ([folder] if is_one else folder)]  # pyright: ignore
    with python_terms.in_errors():
        if not paths:
            raise ValueError("load_results: folder must name at least one run; got an empty list")
        require_local(paths[0], "the folder")
        if not is_one or RunDirectory(paths[0]).has_config:
            return TableResults(single_runs.read(paths))
        results = Results.of_folder(paths[0], [table_file.read(Path(one)) for one in tables])
        if not results.records:
            raise ValueError(f"{paths[0]} holds no finished run of `table` or `train`")
        return TableResults(results)
