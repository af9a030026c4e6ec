"""`table` and `load_results`: tables of experiments, from Python."""

import dataclasses
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import jax
import numpy as np
from rich.console import Console

from gossip_jax._training.workers import Backend
from gossip_jax.runner.config import DEFAULTS, Config, LogName, OnNan, user_objects, values
from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.report.table_results import TableResults
from gossip_jax.runner.run import caller
from gossip_jax.runner.run.display import cell_of
from gossip_jax.runner.sweep import command, table_file
from gossip_jax.runner.sweep.defaults import require_equal_data, require_equal_defaults
from gossip_jax.runner.sweep.options import TableOptions
from gossip_jax.runner.sweep.outlook import Outlook
from gossip_jax.runner.sweep.planned_run import model_path
from gossip_jax.runner.sweep.rows import ENTRY_NAME, SETTINGS, require_known
from gossip_jax.runner.sweep.sweep import Plan
from gossip_jax.runner.sweep.table import Table, slug
from gossip_jax.runner.sweep.table_file import Source
from gossip_jax.runner.sweep.versions import Matcher
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag, in_python

_Path = str | os.PathLike[str]
TableSource = _Path | Mapping[str, Any]

_PATHS = ("out", "data_dir")
_OF_A_TASK = ("task", "task_args", "dataset", "model", "validation_examples", "aggregate_statistics")


def table(
    source: TableSource,
    task: Task | str | None = None,
    *,
    seeds: int | Sequence[int] = 1,
    out: _Path | None = None,
    quiet: bool = False,
    rows: Sequence[str] | str | None = None,
    keep_models: bool = False,
    log: LogName | None = None,
    callback: Callable[..., object] | None = None,
    epochs: int | None = None,
    steps: int | None = None,
    train_examples: int | None = None,
    runs_at_once: int | Literal["auto"] = "auto",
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
        file. In a dict, `task`, `protocol`, `compressor` and `graph` may be objects, and `p` and
        `alpha` optax schedules.
      task: a `Task` or "FILE.py:NAME". It replaces the task or dataset in the table's settings.
      seeds: the number of runs of each row, with the seeds 0, 1, ...; or a list of seeds.
      out: the results folder. Default: "runs".
      quiet: print nothing. Warnings are then issued as Python's.
      rows: the labels of the rows to run. Default: all.
      keep_models: keep each run's final replicas. `TableResults.model` finds them for `load_model`.
      log: "tensorboard" or "wandb". Each run has a log of its own, below `out`/logs.
      callback: as for `train`, in each run. It also gets the arguments `row` (the label), `seed` and
        `config`, if it names them.
      epochs: train for this many instead of the table's. Such runs are stored and shown separately.
      steps: likewise.
      train_examples: train on a subset of this size, likewise.
      runs_at_once: the most runs to train together in one program. "auto": as many as fill a device,
        or with a `callback` one.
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
    arguments = locals()
    if jobs not in (1, "auto"):
        raise ValueError(
            f"table: jobs must be 1, since a table from Python runs in the process that holds the "
            f"devices; got {jobs!r}. Several processes with the same `out` divide its runs"
        )
    if callback is not None and not (callable(callback) and runs_at_once in (1, "auto")):
        raise ValueError(
            "table: `callback` must be a function, and needs runs_at_once=1, since it may end a run"
        )
    with caller.call(quiet) as console:
        results, outlook = train_table(
            _source_of(source, task), _options(arguments), console, True, callback
        )
        outlook.require_success()
    return TableResults(results)


def _options(arguments: Mapping[str, Any]) -> TableOptions:
    """Returns the arguments of `table` as the command would have parsed them."""
    given: dict[str, Any] = {
        one.name: values.as_declared(one.name, Path | None if one.name in _PATHS else None, value)
        for one in dataclasses.fields(TableOptions)
        if (value := arguments.get(one.name)) is not None
    }
    seeds = given.get("seeds")
    if isinstance(seeds, tuple):
        given["seeds"] = f"{','.join(map(repr, seeds))},"
    rows = arguments["rows"]
    if rows is not None:
        given["rows"] = (rows,) if isinstance(rows, str) else tuple(map(str, rows))
    values.require_types(options := TableOptions(**given), "table")
    return options


def train_table(
    source: Source,
    options: TableOptions,
    console: Console,
    is_call: bool = False,
    callback: Callable[..., object] | None = None,
) -> tuple[Results, Outlook]:
    """Trains and shows a table, for `table` and the command. Raises like `command.train`."""
    options.check()
    planned = list[Table]()

    def make_plan() -> Plan:
        planned[:] = (plan := _plan(source, options)).tables
        return plan._replace(callback=callback)

    outlook = command.train(options, source.max_workers, make_plan, console, is_call=is_call)
    # With --jobs, other processes have planned.
    shown = planned or [table_file.with_stored_versions(source.table(), options.out)]
    results = Results(options.out, shown)
    if cell_of(console) is None:  # a cell shows what is returned
        comparison.show(console, results)
    return results, outlook


def _plan(source: Source, options: TableOptions) -> Plan:
    table = table_file.with_stored_versions(source.table(), options.out)
    matcher = Matcher(options)
    table = dataclasses.replace(table, seeds=tuple(sorted({*table.seeds, *options.named_seeds})))
    labels = {row.label for row in table.with_sources(table.select(options.rows))}
    table = matcher.matched(table, labels)
    rows = table.with_sources(table.select(options.rows))
    runs = functools.partial(options.runs, table, rows, options.named_seeds)
    paths = {run.record_path(options.out) for run in runs()}  # refuses settings that are out of range
    Results(options.out, [table])  # a table that contradicts a record must not replace its copy
    require_equal_data(rows, options)
    warnings = [
        *require_equal_defaults(table, options, matcher.num_steps),
        *options.warnings(rows),
        *matcher.warnings,
    ]
    lacking = [path for path in paths if path.exists() and not model_path(path).exists()]
    if options.keep_models and lacking:
        warnings.append(
            f"{len(lacking)} of the runs finished without {flag('keep_models')}, and have no model; to "
            f"train one again, move its record out of {options.out / 'runs' / table.group}"
        )
    return Plan(lambda: [runs()], lambda: runs(guess=True), [table], warnings, matcher.datasets)


def load_results(folder: _Path | Sequence[_Path], *, tables: Sequence[_Path] = ()) -> TableResults:
    """Reads finished runs, as `gossip-jax report` does. It runs none of their code, and writes nothing.

    Args:
      folder: a results folder of `table`; or any other folder with runs, a run, or a list of those.
        Each directory with runs then becomes a row.
      tables: table files to use instead of the folder's copies.

    Raises:
      ValueError: it holds no finished run, or a record is damaged.
      OSError: a file cannot be read.
    """
    is_one = isinstance(folder, str | os.PathLike)
    paths = [Path(os.path.expanduser(one)) for one in ([folder] if is_one else folder)]  # pyright: ignore
    with in_python():
        return TableResults(Results.of_paths(paths, [table_file.read(Path(one)) for one in tables]))


def _source_of(table: TableSource, task: Task | str | None) -> Source:
    """Returns the source of a path, a name or a dict, with `task` in place of its own.

    Raises:
      ValueError: the table cannot be read, or has a value that no setting takes.
    """
    if not isinstance(table, str | os.PathLike | Mapping):
        raise ValueError(
            f"table: source must be a path, a name such as 'thesis:mnist_protocols', or a dict with "
            f"the keys of a table file; got {type(table).__name__}"
        )
    if not isinstance(task, Task | str | None):
        raise ValueError(f"table: task must be a Task or 'FILE.py:NAME'; got {type(task).__name__}")
    task_name = slug(task.name if isinstance(task, Task) else (task or "table").rpartition(":")[2])
    if isinstance(table, Mapping):
        content = dict(table)
        directory = Path.cwd()
        name = slug(str(content.get("title") or content.get("group") or task_name))
    else:
        file = Source.read(Path(os.path.expanduser(table)))
        if task is None:
            return file
        content = file.given
        name = file.name
        directory = file.directory
        if isinstance(task, str) and task.rpartition(":")[0].endswith(".py"):
            task = os.path.abspath(os.path.expanduser(task))
    shared = content.get("settings", {})
    if isinstance(shared, Config):
        shared = content["settings"] = shared.given()
    if task is not None and isinstance(shared, Mapping):
        replaced = {name for name in ("dataset", "task") if shared.get(name, task) != task}
        if replaced:
            content = _for_other_task(content, task_name)
            name = f"{name}-{task_name}"
        kept = {key: one for key, one in shared.items() if not (replaced and key in _OF_A_TASK)}
        content["settings"] = kept | {"task": task}
    with prefixed(f"table {name}", TypeError, ValueError):
        content = _Converter().table(content)
        text = table_file.dumps(content)
    return Source(name, text, directory, content=content)


def _for_other_task(content: dict[str, Any], task: str) -> dict[str, Any]:
    """Keeps the runs apart from the table's own, whose published scores say nothing about them."""
    found = {key: one for key, one in content.items() if key != "thesis"}
    if "group" in found:
        found["group"] = f"{found['group']}-{task.lower().replace('.', '-')}"
    if "title" in found:
        found["title"] = f"{found['title']} (with the task {task})"
    rows = found.get("rows")
    if isinstance(rows, Mapping):
        found["rows"] = {
            label: {**row, "published": None} if isinstance(row, Mapping) else row
            for label, row in rows.items()
        }
    return found


class _Converter:
    """Converts a table's values to those of TOML. An object becomes an `own.Given`."""

    def __init__(self) -> None:
        self._named: dict[tuple[str, str], user_objects.Given] = {}  # by setting and text
        self._known: dict[tuple[str, int], user_objects.Given] = {}  # by setting and ID of the object

    def table(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Raises ValueError for a value without such a form. `Source` checks the others."""
        found = {key: one for key, one in content.items() if one is not None}
        shared = found.get("settings", {})
        if isinstance(shared, Mapping):
            shared = found["settings"] = self._settings(shared, "", {})
        if "expand" in found:
            found["expand"] = self._value("expand", found["expand"], "")
        rows = found.get("rows")
        if isinstance(rows, Mapping):
            found["rows"] = {}
            for label, row in rows.items():
                row = row.given() if isinstance(row, Config) else row
                is_valid = isinstance(row, Mapping) and isinstance(shared, Mapping)
                found["rows"][str(label)] = self._settings(row, str(label), shared) if is_valid else row
        return found

    def _settings(
        self, given: Mapping[str, Any], label: str, shared: Mapping[str, Any]
    ) -> dict[str, Any]:
        found = dict[str, Any]()
        require_known(given.keys() - {"published", "expand", "baseline"}, SETTINGS)
        for name, value in given.items():
            if value is not None:
                found[name] = self._value(name, value, label)
            elif name in shared:
                raise ValueError(f"row {label} cannot unset {name}: move it from settings to the rows")
        return found

    def _value(self, name: str, value: object, label: str) -> object:
        value = value.value if isinstance(value, user_objects.Given) else value
        if isinstance(value, list | tuple) and any(one is None for one in value):
            raise ValueError(
                f"{name} cannot have None among its values, since a table is stored as TOML: add a "
                f"row that leaves out {name}"
            )
        if name == "expand" and isinstance(value, Mapping):
            return {key: self._expanded(key, one, label) for key, one in value.items()}
        if name in values.ARGUMENTS and isinstance(value, Mapping):
            return {key: _argument(name, key, one) for key, one in value.items()}
        if isinstance(value, list | tuple) and name in (*user_objects.SETTINGS, "task"):
            are_edges = name == "graph" and not all(isinstance(one, str) for one in value)
            if type(value) in (list, tuple) and not are_edges:
                return self._each(name, value, label)
        if isinstance(value, Task):
            return self._object(name, value, label)
        kind = type(value).__name__
        if name in DEFAULTS:
            value = values.as_declared(name, str, value)
            if isinstance(value, user_objects.Given):
                return self._object(name, value.value, label)
        elif isinstance(value, Mapping):  # the published scores
            return {key: values.plain(one) for key, one in value.items()}
        if not all(isinstance(one, str | int | float) for one in jax.tree.leaves([value])):
            raise ValueError(f"{name} cannot be such a {kind}{values.own_form(name)}")
        return _listed(value)

    def _expanded(self, name: str, given: object, label: str) -> object:
        """Converts a list of `expand`: the values of a setting, or mappings of coupled settings."""
        items: Any = given if name not in DEFAULTS and isinstance(given, list | tuple) else ()
        if items and all(isinstance(one, Mapping) for one in items):
            return [self._entry(item, label) for item in items]
        return self._each(name, given, label)

    def _entry(self, given: Mapping[str, Any], label: str) -> dict[str, Any]:
        """Converts coupled settings, which may have a name."""
        named = {key: value for key, value in given.items() if key == ENTRY_NAME}
        settings = {key: value for key, value in given.items() if key != ENTRY_NAME}
        return named | self._settings(settings, label, {})

    def _each(self, name: str, given: object, label: str) -> object:
        """Converts several values of a setting. Schedules, which have one name, get their number."""
        setting, _, entry = str(name).partition(".")
        if entry:
            return _argument(setting, entry, list(given) if isinstance(given, tuple) else given)
        if not isinstance(given, list | tuple) or any(one is None for one in given):
            return self._value(name, given, label)
        labels = (f"{label}{n + 1}" if name in user_objects.RATES else label for n in range(len(given)))
        return list(map(functools.partial(self._value, name), given, labels))

    def _object(self, setting: str, value: object, label: str) -> user_objects.Given:
        """Objects of one name get their row's label too, since runs with equal settings are one run."""
        if (setting, id(value)) in self._known:
            return self._known[setting, id(value)]
        if isinstance(value, Task):
            given = user_objects.Given.named(value.name, value)
        else:
            given = user_objects.Given.of(setting, value)
        while self._named.setdefault((setting, given), given) is not given:
            given = user_objects.Given.named(
                f"{given}_{slug(label).replace('-', '_').replace('.', '_')}", value
            )
        self._known[setting, id(value)] = given
        return given


def _listed(value: object) -> object:
    return list(map(_listed, value)) if isinstance(value, tuple) else value


def _argument(setting: str, name: str, value: object) -> object:
    """A list or an array holds the values to tune, and a tuple is one value."""
    if hasattr(value, "__array__") and not isinstance(value, type):
        value = np.asarray(value).tolist()
    if isinstance(value, list | range):
        return [_argument(setting, name, one) for one in value]
    value = values.storable(setting, name, value)
    return value if isinstance(value, str | int | float) else keywords.Written.of(value)
