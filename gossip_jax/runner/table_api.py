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
from gossip_jax.runner.sweep.sweep import Agenda
from gossip_jax.runner.sweep.table import Table, slug
from gossip_jax.runner.sweep.table_file import TableFile
from gossip_jax.runner.sweep.versions import Matcher
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag, in_python

_Path = str | os.PathLike[str]
TableSource = _Path | Mapping[str, Any]

_PATH_OPTIONS = ("out", "data_dir")
_TASK_SETTINGS = (
    "task",
    "task_args",
    "dataset",
    "model",
    "validation_examples",
    "aggregate_statistics",
)
"""The shared settings that are dropped when another task replaces a table's task."""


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
    code or the data of a row have changed, it is trained again. Its earlier runs stay in the folder,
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
      epochs: train for this many epochs instead of the table's. Such runs are stored and shown
        separately.
      steps: train for this many steps. Such runs are separate too.
      train_examples: train on a subset of this size. Such runs are separate too.
      runs_at_once: the most runs to train together in one program. "auto": as many as fill a device,
        or with a `callback` one.
      jobs: only one, since this process holds the devices.
      on_nan: what to do when a worker diverges, as in `Config`.
      backend: where the replicas are placed, as in `Config`.
      steps_per_launch: the steps in one call of a compiled program, as in `Config`.
      data_dir: the directory that holds the datasets.
      download: download a missing dataset into it.
      cache: cache compiled programs and decoded datasets.
      accept_changes: use stored runs that cannot be compared, as after an upgrade of JAX.

    Returns:
      All of the table's runs in the folder, also those of earlier calls.

    Raises:
      ValueError: the table, the task, the data or a record is invalid.
      OSError: a file cannot be read or written.
      KeyboardInterrupt: an interrupt. The first one saves the run; a second does not wait for the save.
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
        file = _read_table(source, task)
        options = _options_from(arguments)
        results, outlook = train_table(file, options, console, is_call=True, callback=callback)
        outlook.require_success()
    return TableResults(results)


def _options_from(arguments: Mapping[str, Any]) -> TableOptions:
    """Returns the arguments of `table` as the command would have parsed them."""
    fields: dict[str, Any] = {}
    for field in dataclasses.fields(TableOptions):
        value = arguments.get(field.name)
        if value is not None:
            declared = (Path | None) if field.name in _PATH_OPTIONS else None
            fields[field.name] = values.as_declared(field.name, declared, value)
    seeds = fields.get("seeds")
    if isinstance(seeds, tuple):
        # The final comma marks a list: "3," is the seed 3, whereas "3" is a number of seeds.
        fields["seeds"] = ",".join(repr(seed) for seed in seeds) + ","
    rows = arguments["rows"]
    if isinstance(rows, str):
        fields["rows"] = (rows,)
    elif rows is not None:
        fields["rows"] = tuple(str(label) for label in rows)
    options = TableOptions(**fields)
    values.require_types(options, "table")
    return options


def train_table(
    file: TableFile,
    options: TableOptions,
    console: Console,
    is_call: bool = False,
    callback: Callable[..., object] | None = None,
) -> tuple[Results, Outlook]:
    """Trains and shows a table, for `table` and the command. It raises what `command.train` raises.

    `is_call` says whether the caller is `table`, and `callback` is that function's argument.

    Returns:
      The table's finished runs, and what is left or has failed.
    """
    options.check()
    planned_tables: list[Table] = []

    def make_agenda() -> Agenda:
        agenda = _plan_runs(file, options)
        planned_tables[:] = agenda.tables
        return agenda._replace(callback=callback)

    outlook = command.train(options, file.max_workers, make_agenda, console, is_call=is_call)
    if not planned_tables:  # With --jobs, only the child processes have called `make_agenda`.
        planned_tables.append(table_file.with_stored_versions(file.table(), options.out))
    results = Results(options.out, planned_tables)
    if cell_of(console) is None:  # A notebook's cell shows the returned value by itself.
        comparison.show(console, results)
    return results, outlook


def _plan_runs(file: TableFile, options: TableOptions) -> Agenda:
    """Matches the selected rows with their stored runs, validates them, and lists their runs."""
    table = table_file.with_stored_versions(file.table(), options.out)
    matcher = Matcher(options)
    table = dataclasses.replace(table, seeds=tuple(sorted({*table.seeds, *options.named_seeds})))
    labels = {row.label for row in table.with_parents(table.select(options.rows))}
    table = matcher.matched(table, labels)
    rows = table.with_parents(table.select(options.rows))
    list_runs = functools.partial(options.runs, table, rows, options.named_seeds)
    # Listing the runs refuses settings that are out of range.
    record_paths = {run.record_path(options.out) for run in list_runs()}
    # This raises if the table contradicts a record. Such a table must not replace the folder's copy.
    Results(options.out, [table])
    require_equal_data(rows, options)
    warnings = [
        *require_equal_defaults(table, options, matcher.num_steps),
        *options.warnings(rows),
        *matcher.warnings,
    ]
    records_without_model = [
        path for path in record_paths if path.exists() and not model_path(path).exists()
    ]
    if options.keep_models and records_without_model:
        warnings.append(
            f"{len(records_without_model)} of the runs finished without {flag('keep_models')}, and "
            f"have no model; to train one again, move its record out of "
            f"{options.out / 'runs' / table.group}"
        )
    return Agenda(
        lambda: [list_runs()], lambda: list_runs(guess=True), [table], warnings, matcher.datasets
    )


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
    folders = [folder] if isinstance(folder, str | os.PathLike) else folder
    paths = [Path(os.path.expanduser(path)) for path in folders]  # pyright: ignore
    with in_python():
        replacements = [table_file.read(Path(path)) for path in tables]
        return TableResults(Results.of_paths(paths, replacements))


def _read_table(table: TableSource, task: Task | str | None) -> TableFile:
    """Parses a table from a path, a name or a dict. `task`, if given, replaces the table's task.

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
    if isinstance(task, Task):
        task_name = slug(task.name)
    elif task:
        task_name = slug(task.rpartition(":")[2])
    else:
        task_name = "table"
    if isinstance(table, Mapping):
        content = dict(table)
        directory = Path.cwd()
        name = slug(str(content.get("title") or content.get("group") or task_name))
    else:
        file = TableFile.read(Path(os.path.expanduser(table)))
        if task is None:
            return file
        content = file.given
        name = file.name
        directory = file.directory
        if isinstance(task, str) and task.rpartition(":")[0].endswith(".py"):
            # As a setting of the table, a relative path would start at the table's file.
            task = os.path.abspath(os.path.expanduser(task))
    shared = content.get("settings", {})
    if isinstance(shared, Config):
        shared = shared.given()
        content["settings"] = shared
    if task is not None and isinstance(shared, Mapping):
        settings = dict(shared)
        has_other_task = any(key in settings and settings[key] != task for key in ("dataset", "task"))
        if has_other_task:
            content = _for_other_task(content, task_name)
            name = f"{name}-{task_name}"
            settings = {key: value for key, value in settings.items() if key not in _TASK_SETTINGS}
        content["settings"] = settings | {"task": task}
    with prefixed(f"table {name}", TypeError, ValueError):
        content = _Converter().table(content)
        text = table_file.dumps(content)
    return TableFile(name, text, directory, content=content)


def _for_other_task(content: dict[str, Any], task_name: str) -> dict[str, Any]:
    """Returns a table's content for use with another task.

    The runs get a separate folder and title. The published scores are dropped, since they say nothing
    about the new task.
    """
    adapted = {key: value for key, value in content.items() if key != "thesis"}
    if "group" in adapted:
        adapted["group"] = f"{adapted['group']}-{task_name.lower().replace('.', '-')}"
    if "title" in adapted:
        adapted["title"] = f"{adapted['title']} (with the task {task_name})"
    rows = adapted.get("rows")
    if isinstance(rows, Mapping):
        # `_Converter` leaves out a key whose value is None.
        adapted["rows"] = {
            label: {**row, "published": None} if isinstance(row, Mapping) else row
            for label, row in rows.items()
        }
    return adapted


class _Converter:
    """Converts the values of a table from Python to values that TOML can store.

    An object, such as a task or a schedule, becomes a `user_objects.Given`: a name that holds the
    object. In the methods, `label` is the label of the row that has the value, or "" outside the rows.
    """

    def __init__(self) -> None:
        self._by_name: dict[tuple[str, str], user_objects.Given] = {}  # by setting and name
        self._by_id: dict[tuple[str, int], user_objects.Given] = {}  # by setting and ID of the object

    def table(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the converted table, or raises ValueError for a value that TOML cannot store.

        Parts with a wrong structure are passed on unchanged, since `TableFile` reports them.
        """
        converted = {key: value for key, value in content.items() if value is not None}
        shared = converted.get("settings", {})
        if isinstance(shared, Mapping):
            shared = self._settings(shared, label="", shared={})
            converted["settings"] = shared
        if "expand" in converted:
            converted["expand"] = self._value("expand", converted["expand"], label="")
        rows = converted.get("rows")
        if isinstance(rows, Mapping):
            converted["rows"] = {}
            for label, row in rows.items():
                if isinstance(row, Config):
                    row = row.given()
                if isinstance(row, Mapping) and isinstance(shared, Mapping):
                    row = self._settings(row, str(label), shared)
                converted["rows"][str(label)] = row
        return converted

    def _settings(
        self, settings: Mapping[str, Any], label: str, shared: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Converts a mapping of settings, and leaves out those that are None.

        `shared` holds the table's settings, which a row cannot unset by None.
        """
        require_known(settings.keys() - {"published", "expand", "baseline"}, SETTINGS)
        converted: dict[str, Any] = {}
        for name, value in settings.items():
            if value is not None:
                converted[name] = self._value(name, value, label)
            elif name in shared:
                raise ValueError(f"row {label} cannot unset {name}: move it from settings to the rows")
        return converted

    def _value(self, name: str, value: object, label: str) -> object:
        """Converts the value of the key `name`: a setting, "expand", "published" or "baseline".

        A list or tuple for a setting that takes objects, such as `protocol`, holds alternatives.
        The exception is a graph that is given as a list of edges.
        """
        if isinstance(value, user_objects.Given):
            value = value.value
        if isinstance(value, list | tuple) and any(item is None for item in value):
            raise ValueError(
                f"{name} cannot have None among its values, since a table is stored as TOML: add a "
                f"row that leaves out {name}"
            )
        if name == "expand" and isinstance(value, Mapping):
            return {key: self._expansion(key, items, label) for key, items in value.items()}
        if name in values.ARGUMENTS and isinstance(value, Mapping):
            return {key: _convert_argument(name, key, argument) for key, argument in value.items()}
        if isinstance(value, list | tuple) and name in (*user_objects.SETTINGS, "task"):
            is_edge_list = name == "graph" and not all(isinstance(item, str) for item in value)
            # A subclass, such as the named tuple of an optimizer, is one object.
            if type(value) in (list, tuple) and not is_edge_list:
                return self._alternatives(name, value, label)
        if isinstance(value, Task):
            return self._object(name, value, label)
        type_name = type(value).__name__
        if name in DEFAULTS:
            # This wraps a user's object in a `Given`, and makes a path a string.
            value = values.as_declared(name, str, value)
            if isinstance(value, user_objects.Given):
                return self._object(name, value.value, label)
        elif isinstance(value, Mapping):  # the published scores
            return {key: values.plain(item) for key, item in value.items()}
        if not all(isinstance(item, str | int | float) for item in jax.tree.leaves([value])):
            raise ValueError(f"{name} cannot be such a {type_name}{values.own_form(name)}")
        return _tuples_to_lists(value)

    def _expansion(self, name: str, items: object, label: str) -> object:
        """Converts a list of `expand`: the values of a setting, or mappings of coupled settings."""
        if name in DEFAULTS or not isinstance(items, list | tuple):
            return self._alternatives(name, items, label)
        if items and all(isinstance(item, Mapping) for item in items):
            return [self._coupled_settings(item, label) for item in items]
        return self._alternatives(name, items, label)

    def _coupled_settings(self, entry: Mapping[str, Any], label: str) -> dict[str, Any]:
        """Converts an entry of `expand` that sets several settings together, and may have a name."""
        settings = {key: value for key, value in entry.items() if key != ENTRY_NAME}
        converted = self._settings(settings, label, shared={})
        if ENTRY_NAME in entry:
            return {ENTRY_NAME: entry[ENTRY_NAME]} | converted
        return converted

    def _alternatives(self, name: str, items: object, label: str) -> object:
        """Converts several values of a setting, or of an argument such as `task_args.width`."""
        setting, _, argument = str(name).partition(".")
        if argument:
            if isinstance(items, tuple):
                items = list(items)
            return _convert_argument(setting, argument, items)
        if not isinstance(items, list | tuple) or any(item is None for item in items):
            return self._value(name, items, label)
        if name in user_objects.RATES:
            # Schedules all have the same name, so a number tells them apart.
            return [self._value(name, item, f"{label}{n}") for n, item in enumerate(items, start=1)]
        return [self._value(name, item, label) for item in items]

    def _object(self, setting: str, value: object, label: str) -> user_objects.Given:
        """Gives an object a name that no other object of this setting has.

        Only the name is stored, so the runs of two objects with one name would count as the same run.
        The row's label is therefore appended to a name that is taken.
        """
        if (setting, id(value)) in self._by_id:
            return self._by_id[setting, id(value)]
        if isinstance(value, Task):
            named = user_objects.Given.named(value.name, value)
        else:
            named = user_objects.Given.of(setting, value)
        while (setting, named) in self._by_name:
            suffix = slug(label).replace("-", "_").replace(".", "_")
            named = user_objects.Given.named(f"{named}_{suffix}", value)
        self._by_name[setting, named] = named
        self._by_id[setting, id(value)] = named
        return named


def _tuples_to_lists(value: object) -> object:
    if isinstance(value, tuple):
        return [_tuples_to_lists(item) for item in value]
    return value


def _convert_argument(setting: str, name: str, value: object) -> object:
    """Converts an argument of a user's function, such as an entry of `task_args`.

    A list, a range or an array holds the values to tune, and a tuple is one value.
    """
    if hasattr(value, "__array__") and not isinstance(value, type):
        value = np.asarray(value).tolist()
    if isinstance(value, list | range):
        return [_convert_argument(setting, name, item) for item in value]
    literal = values.storable(setting, name, value)
    if isinstance(literal, str | int | float):
        return literal
    return keywords.Written.of(literal)
