"""Tables as Python gives them: a dict with the keys of a file, whose values may be objects."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from gossip_jax.runner.config import DEFAULTS, Config, own, values
from gossip_jax.runner.sweep.table import slug
from gossip_jax.runner.sweep.table_file import Source
from gossip_jax.runner.tasks import hashing
from gossip_jax.runner.tasks.task import Task

TableSource = str | os.PathLike[str] | Mapping[str, Any]

_OF_A_TASK = ("task", "task_args", "dataset", "model", "validation_examples", "aggregate_statistics")


def source_of(table: TableSource, task: Task | str | None) -> Source:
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
        content, directory = dict(table), Path.cwd()
        name = slug(str(content.get("title") or content.get("group") or task_name))
    else:
        file = Source.read(Path(os.path.expanduser(table)))
        if task is None:
            return file
        content, name, directory = file.given, file.name, file.directory
        if isinstance(task, str) and task.rpartition(":")[0].endswith(".py"):
            task = os.path.abspath(os.path.expanduser(task))
    if isinstance(shared := content.get("settings", {}), Config):
        shared = content["settings"] = shared.given()
    if task is not None and isinstance(shared, Mapping):
        if replaced := {"dataset", "task"} & {name for name, one in shared.items() if one != task}:
            content, name = _for_other_task(content, task_name), f"{name}-{task_name}"
        kept = {key: one for key, one in shared.items() if not (replaced and key in _OF_A_TASK)}
        content["settings"] = kept | {"task": task}
    try:
        content = _Converter().table(content)
        text = tomli_w.dumps(content)
    except (TypeError, ValueError) as error:
        raise ValueError(f"table {name}: {error}") from error
    return Source(name, text, directory, content=content)


def _for_other_task(content: dict[str, Any], task: str) -> dict[str, Any]:
    """Keeps the runs apart from the table's own, whose published scores say nothing about them."""
    found = {key: one for key, one in content.items() if key != "thesis"}
    if "group" in found:
        found["group"] = f"{found['group']}-{task.lower().replace('.', '-')}"
    if "title" in found:
        found["title"] = f"{found['title']} (with the task {task})"
    if isinstance(rows := found.get("rows"), Mapping):
        found["rows"] = {
            label: {**row, "published": None} if isinstance(row, Mapping) else row
            for label, row in rows.items()
        }
    return found


class _Converter:
    """Converts a table's values to those of TOML. An object becomes an `own.Given`."""

    def __init__(self) -> None:
        self._named: dict[tuple[str, str], own.Given] = {}  # by setting and text
        self._known: dict[tuple[str, int], own.Given] = {}  # by setting and ID of the object

    def table(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Raises ValueError for a value without such a form. `Source` checks the others."""
        found = {key: one for key, one in content.items() if one is not None}
        if isinstance(shared := found.get("settings", {}), Mapping):
            shared = found["settings"] = self._settings(shared, "", {})
        if isinstance(rows := found.get("rows"), Mapping):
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
        for name, value in given.items():
            if value is not None:
                found[name] = self._value(name, value, label)
            elif name in shared:
                raise ValueError(f"row {label} cannot unset {name}: move it from settings to the rows")
        return found

    def _value(self, name: str, value: object, label: str) -> object:
        value = value.value if isinstance(value, own.Given) else value
        if name == "compressor" and type(value) in (list, tuple):  # it is tuned
            return [self._value(name, one, label) for one in value]  # pyright: ignore
        if name == "protocol" and type(value) in (list, tuple):
            raise ValueError(f"protocol cannot be a list: give each protocol a row; got {value!r:.80}")
        if (name in own.SETTINGS and not isinstance(value, str)) or isinstance(value, Task):
            return self._object(name, value, label)
        if name == "protocol_args" and isinstance(value, Mapping):
            return {key: _argument(key, one) for key, one in value.items()}
        if name in DEFAULTS:
            value = values.as_declared(name, str, value)
        elif isinstance(value, Mapping):  # the published scores
            return {key: values.plain(one) for key, one in value.items()}
        if callable(value) or not isinstance(value, str | int | float | tuple):
            raise ValueError(f"{name} cannot be a {type(value).__name__}{values.own_form(name)}")
        return [*value] if isinstance(value, tuple) else value

    def _object(self, setting: str, value: object, label: str) -> own.Given:
        """Objects of one name get their row's label too, since runs with equal settings are one run."""
        if (setting, id(value)) in self._known:
            return self._known[setting, id(value)]
        if isinstance(value, Task):
            given = own.Given.named(value.name, value)
        else:
            given = own.Given.of(setting, value)
        while (first := self._named.setdefault((setting, given), given)) is not given:
            if not isinstance(value, Task) and (hashing.of_object(value) or "") == hashing.of_object(
                first.value
            ):
                break
            given = own.Given.named(f"{given}_{slug(label).replace('-', '_').replace('.', '_')}", value)
        self._known[setting, id(value)] = given
        return given


def _argument(name: str, value: object) -> object:
    """A list or an array holds the values to tune, and a tuple is one value."""
    if isinstance(value, list | range) or getattr(value, "ndim", 0):
        return [_argument(name, one) for one in value]  # pyright: ignore
    value = values.plain(values.argument("protocol_args", name, value))
    return value if isinstance(value, str | int | float) else repr(value)
