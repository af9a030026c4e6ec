"""The file format of tables: validation, limits, and the copy that a results folder keeps."""

import contextlib
import dataclasses
import difflib
import itertools
import math
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import tomli_w

from gossip_jax.runner.config import DEFAULTS, KINDS, Config, names_of, resolve, typed
from gossip_jax.runner.config.own import Given, is_from_python, is_own
from gossip_jax.runner.config.validation import LIMITS, require_effect
from gossip_jax.runner.sweep import row_settings, thesis, toml_file
from gossip_jax.runner.sweep.table import CHOSEN_BY, Choice, Published, Row, Table, digest, slug
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util import escaping, ownership

MAX_ROWS = 1_000
MAX_CHOICES = 10_000
"""Combinations of tuned values, summed over all rows."""
MAX_LABEL = 1_000
"""Characters in the title or in a row's label."""

_KEYS = {
    "title": str,
    "group": str,
    "order": int,
    "thesis": bool,
    "baseline": str,
    "chosen_by": str,
    "settings": dict,
    "rows": dict,
}
_ASYNCHRONOUS = {"asynchronous", "ray", "straggler", "exchange_timeout"}
_SETTINGS = {*names_of("result")} - {
    "seed",
    "validate_every",
    "task_info",
    "protocol_info",
    *_ASYNCHRONOUS,
}
_TUNABLE = {*names_of("protocol"), "p", "learning_rate", "momentum", "warmup", "clip"}
_PUBLISHED = [one.name for one in dataclasses.fields(Published)]
_RESOLVED = "resolved"
"""The section of a copy with what came from outside the file: its name, other tables and tasks."""
_VERSIONS = f"[{_RESOLVED}.versions]"
_MAX_COPY_BYTES = 8 * toml_file.MAX_BYTES


def read(path: Path) -> Table:
    """Reads a table and imports its tasks. Raises ValueError, naming the file and the place in it."""
    return Source.read(path).table()


def parse(name: str, text: str, directory: Path | None = None) -> Table:
    """Like `read`, for the text of a file `name`.toml in `directory`."""
    return Source(name, text, directory).table()


def copy_path(table: Table, results: Path) -> Path:
    """Returns the place of a table's copy in a results folder."""
    return results / "runs" / table.group / f"{table.name}.toml"


def save_copy(table: Table, results: Path) -> None:
    """Keeps a table beside its records, so that it moves with them and a report needs no other file."""
    text, versions = table.copy, {row.label: row.version for row in table.rows if row.version}
    text = text.partition(f"\n{_VERSIONS}\n")[0]  # the table may be a copy itself
    if versions:
        text = f"{text.rstrip()}\n\n{_VERSIONS}\n{tomli_w.dumps(versions)}"
    ownership.write(copy_path(table, results), text.encode())


def stored_versions(table: Table, results: Path) -> dict[str, str]:
    """Returns the version with which each row was last run, as far as the table's copy tells."""
    try:
        copy = Source.read(copy_path(table, results), _MAX_COPY_BYTES)
    except ValueError:  # there is none
        return {}
    return {label: str(copy.versions.get(label, "")) for label in copy.given["rows"]}


def with_stored_versions(table: Table, results: Path) -> Table:
    """Returns a table whose rows have the runs that were trained last."""
    versions = stored_versions(table, results)
    rows = (
        dataclasses.replace(row, version=versions.get(row.label, row.version)) for row in table.rows
    )
    return dataclasses.replace(table, rows=(*rows,))


def copies(results: Path) -> list[Path]:
    """Returns the paths of the tables that a results folder keeps."""
    return sorted(results.glob("runs/*/[!.]*.toml"))


def read_copy(path: Path) -> Table:
    """Reads what `save_copy` wrote. This executes no code of a task."""
    return Source.read(path, _MAX_COPY_BYTES).table(import_tasks=False)


class Source:
    """A parsed file whose rows are not yet validated, so that no task has been imported."""

    def __init__(
        self,
        name: str,
        text: str,
        directory: Path | None,
        where: str | None = None,
        content: dict[str, Any] | None = None,
    ):
        """Parses the text, unless Python gives its `content`."""
        self.name, self._text, self.directory = name, text, directory
        self._where = f"table {where or name}"
        with _prefixed(self._where):
            content = toml_file.loads(text) if content is None else dict(content)
            self._is_copy = _RESOLVED in content
            resolved = _section(content.pop(_RESOLVED, {}), _RESOLVED)
            self._tasks = _section(resolved.pop("tasks", {}), "tasks")
            self._protocols = _section(resolved.pop("protocols", {}), "protocols")
            self.versions = _section(resolved.pop("versions", {}), "versions")
            self._implied = {} if self._is_copy else _implied(name, content, directory)
            self._content = content | resolved | self._implied
            _check_keys(self._content)

    @classmethod
    def read(cls, path: Path, max_bytes: int = toml_file.MAX_BYTES) -> "Source":
        """Reads a file or an installed table, or raises ValueError."""
        file = thesis.locate(path)
        with _prefixed(f"table {path}"):
            text = toml_file.read_text(file, max_bytes)
        return cls(file.name.removesuffix(".toml"), text, file.absolute().parent, str(path))

    @property
    def given(self) -> dict[str, Any]:
        """The keys of the table, with the rows that it takes from another."""
        implied = self._implied.keys() - {"rows"}
        return {key: value for key, value in self._content.items() if key not in implied}

    @property
    def max_workers(self) -> int:
        """The most workers of any row. CPU devices must be made before a task's code uses JAX."""
        shared = self._content.get("settings", {}).get("workers", DEFAULTS["workers"])
        rows = [row for row in self._content["rows"].values() if isinstance(row, dict)]
        counts = [row.get("workers", shared) for row in rows]
        return max((n for n in counts if type(n) is int and 1 <= n <= LIMITS["workers"]), default=1)

    def table(self, import_tasks: bool = True) -> Table:
        """Returns the validated table, or raises ValueError."""
        content = self._content
        rows = self._rows(import_tasks)
        metrics = {row.config.task.metric for row in rows}
        if len(metrics) > 1:
            labels = " and ".join(sorted(metric.label for metric in metrics))
            raise ValueError(f"{self._where}: all rows must be scored by one metric; got {labels}")
        return Table(
            slug(self.name),
            content["title"],
            content["group"],
            content.get("order", 1_000),
            _with_distinct_names(rows),
            content.get("thesis", False),
            content.get("baseline"),
            content.get("chosen_by", "mean"),
            self.directory,
            self._copy(rows),
        )

    def _rows(self, import_tasks: bool) -> list[Row]:
        shared, given = self._content.get("settings", {}), self._content["rows"]
        if any(isinstance(one, dict) and _tuned(one) for one in (shared, *given.values())):
            # A value with which a worker diverges is then simply one that validates badly.
            shared = {"on_nan": "continue"} | shared
        with _prefixed(f"{self._where}, [settings]"):
            _require_known(shared, _SETTINGS)
        rows, choices = list[Row](), 0
        for label, own in given.items():
            with _prefixed(f"{self._where}, row {label}"):
                place: dict[str, Any] = {"task_dir": self.directory}
                if (
                    import_tasks
                    and self._is_copy
                    and isinstance(own, dict)
                    and _has_objects(shared | own)
                ):
                    raise ValueError("it has objects from Python, so only that program can run it")
                if label in self._tasks:
                    place["task_info"] = typed("task_info", self._tasks[label])
                elif not import_tasks and isinstance(own, dict) and "task" in shared | own:
                    raise ValueError("this copy lacks the metrics of its task: run the table again")
                if label in self._protocols:
                    place["protocol_info"] = typed("protocol_info", self._protocols[label])
                elif (
                    not import_tasks
                    and isinstance(own, dict)
                    and is_own((shared | own).get("protocol"))
                ):
                    raise ValueError("this copy does not describe its protocol: run the table again")
                row = _row(label, shared, own, place)
                rows.append(dataclasses.replace(row, version=str(self.versions.get(label, ""))))
                choices += math.prod(len(values) for _, values in rows[-1].grid)
                if choices > MAX_CHOICES:
                    raise ValueError(
                        f"the grids up to this row have {choices:,} combinations of values; the limit "
                        f"is {MAX_CHOICES:,}"
                    )
        for row in rows:
            with _prefixed(f"{self._where}, row {row.label}"):
                for choice in row.choices[1:]:
                    resolve(row.at(choice).config)
        return row_settings.with_warnings(rows, shared, given) if import_tasks else rows

    def _copy(self, rows: list[Row]) -> str:
        tasks = {row.label: info.to_json() for row in rows if (info := row.config.data.task_info)}
        for task in tasks.values():  # TOML has no null
            task["defaults"] = {name: one for name, one in task["defaults"].items() if one is not None}
        resolved = self._implied | ({"tasks": tasks} if tasks else {})
        if protocols := {
            row.label: info.to_json() for row in rows if (info := row.config["protocol_info"])
        }:
            resolved["protocols"] = protocols
        if self._is_copy or not resolved:
            return self._text
        comment = "# Added by gossip-jax table, so that a report needs no other file."
        return f"{self._text.rstrip()}\n\n{comment}\n{tomli_w.dumps({_RESOLVED: resolved})}"


@contextlib.contextmanager
def _prefixed(where: str) -> Iterator[None]:
    """Adds the place to the message of an error."""
    try:
        yield
    except (OverflowError, ValueError) as error:
        raise ValueError(f"{escaping.one_line(where)}: {error}") from error


def _has_objects(settings: dict[str, Any]) -> bool:
    """Returns whether the settings in a copy stand for objects that Python gave."""
    return ":" not in str(settings.get("task", ":")) or any(map(is_from_python, settings.values()))


def _section(value: Any, key: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{key} must be a table; got {value!r}")
    return value


def _implied(name: str, content: dict[str, Any], directory: Path | None) -> dict[str, Any]:
    """Returns the keys whose values come from the file's name, or from another file."""
    defaults = {"title": escaping.one_line(name), "group": slug(name).lower().replace(".", "-")}
    implied: dict[str, Any] = {key: value for key, value in defaults.items() if key not in content}
    if content.get("title") == "":
        implied["title"] = defaults["title"]
    if type(content.get("rows")) is str:
        implied["rows"] = _rows_of(content["rows"], directory or Path())
    return implied


def _rows_of(other: str, directory: Path) -> dict[str, Any]:
    """Returns the rows of another table, without its published scores, which were of other settings."""
    path = directory / (other if other.endswith(".toml") else f"{other}.toml")
    if other.startswith(thesis.PREFIX) and not path.is_file():
        path = thesis.locate(Path(other))
    with _prefixed(f"rows = {other!r} names the table {path}"):
        rows = toml_file.loads(toml_file.read_text(path)).get("rows")
        if not isinstance(rows, dict):
            raise ValueError("it has no rows of its own")
    for row in rows.values():
        if isinstance(row, dict):
            row.pop("published", None)
    return rows


def _check_keys(content: dict[str, Any]) -> None:
    _require_known(content, _KEYS)
    for key, kind in _KEYS.items():
        if type(content.get(key, kind())) is not kind:  # bool is a subclass of int
            raise ValueError(f"{key} must be {KINDS[kind]}; got {content[key]!r}")
    if missing := [key for key in ("title", "group", "rows") if key not in content]:
        raise ValueError(f"{' and '.join(missing)} must be given")
    group, rows = content["group"], content["rows"]
    if not re.fullmatch(r"[a-z0-9_-]{1,255}", group):
        raise ValueError(
            f"group is a directory name, and may contain only a-z, 0-9, - and _; got {group!r}"
        )
    if not rows:
        raise ValueError("it has no rows: add one under [rows]")
    if len(rows) > MAX_ROWS:
        raise ValueError(f"it has {len(rows):,} rows; the limit is {MAX_ROWS:,}")
    if len(longest := max((content["title"], *rows), key=len)) > MAX_LABEL:
        raise ValueError(f"{longest[:20]!r}... is longer than the limit of {MAX_LABEL:,} characters")
    for key, allowed in (("chosen_by", CHOSEN_BY), ("baseline", rows)):
        if key in content and content[key] not in allowed:
            raise ValueError(f"{key} must be {' or '.join(allowed)}; got {content[key]!r}")


def _row(label: str, shared: dict[str, Any], row: Any, place: dict[str, Any]) -> Row:
    """Returns a row at the first choice of its grid. `place` has its `task_dir` and `task_info`."""
    if not isinstance(row, dict):
        raise ValueError(f"a row must be a table of settings; got {row!r}")
    own = {key: value for key, value in row.items() if key != "published"}
    _require_known(own, _SETTINGS)
    if "dataset" in own and "task" not in own:
        shared = {key: value for key, value in shared.items() if key not in ("task", "task_args")}
    merged = shared | own | row_settings.protocol_args(shared, own, place)
    grid = _tuned(merged)
    first = {key: values[0] for key, values in grid.items() if values}
    if isinstance(options := merged.get("protocol_args"), dict):
        first["protocol_args"] = _combinations(options)[0]
    given = {key: typed(key, value) for key, value in (merged | first).items()}
    given |= place
    if isinstance(task := given.get("task"), Given):
        given |= {"task": str(task), "task_object": task.value}
    text_file, directory = given.get("text_file"), place["task_dir"]
    if text_file and directory and text_file.exists() and not (directory / text_file).exists():
        given["task_dir"] = Path.cwd()  # where release 0.2.0 looked for it
    offered = resolve(Config(**given))
    # A protocol with a momentum of its own would otherwise have two.
    spared = offered.unused | ({"momentum"} if offered.spec.defaults.get("momentum") == 0 else set())
    unused = {name: given.pop(name, None) for name in spared - {*own}}
    config = resolve(Config(**given))
    require_effect(config)
    return Row(
        label,
        config,
        _published(row.get("published", {}), config.task.metric),
        tuple(own),
        tuple((key, _grid_values(key, grid[key])) for key in sorted(grid) if key in given),
        given.get("eval_every"),
        unused.get("period"),
    )


def _tuned(settings: dict[str, Any]) -> dict[str, list[Any]]:
    """Returns the settings that have a list of values to choose from."""
    tuned = {key: one for key, one in settings.items() if key in _TUNABLE and isinstance(one, list)}
    options = settings.get("protocol_args")
    if isinstance(options, dict) and any(isinstance(one, list) for one in options.values()):
        tuned["protocol_args"] = _combinations(options)
    return tuned


def _combinations(options: dict[str, Any]) -> list[list[str]]:
    """Returns each choice from `protocol_args = { NAME = VALUE or [VALUES] }`, as NAME=VALUE."""
    each = [
        [f"{name}={one}" for one in (values if isinstance(values, list) else [values])]
        for name, values in sorted(options.items())
    ]
    if not 0 < (count := math.prod(map(len, each))) <= MAX_CHOICES:
        raise ValueError(f"protocol_args must have 1 to {MAX_CHOICES:,} combinations; got {count:,}")
    return [*map(list, itertools.product(*each))]


def _grid_values(key: str, values: list[Any]) -> Choice:
    if len(values) > MAX_CHOICES:
        raise ValueError(f"{key} has {len(values):,} values; the limit is {MAX_CHOICES:,}")
    found = tuple(typed(key, value) for value in values)
    if len({*found}) < len(found):
        raise ValueError(f"{key} must have different values; got {values}")
    return found


def _published(scores: Any, metric: Metric) -> Published:
    if not isinstance(scores, dict):
        raise ValueError(
            f"published must be a table of {', '.join(sorted(_PUBLISHED))}; got {scores!r}"
        )
    with _prefixed("published"):
        _require_known(scores, _PUBLISHED)
    for key, value in scores.items():
        is_number = type(value) in (int, float) and math.isfinite(value)
        if not is_number or (metric.is_share and not 0 <= value <= 1):
            allowed = "a number in [0, 1]" if metric.is_share else "a finite number"
            raise ValueError(f"published {key} must be {allowed}; got {value!r}")
    return Published(**scores)


def _with_distinct_names(rows: list[Row]) -> tuple[Row, ...]:
    """Gives a suffix to rows whose folder is taken, as by en/train.txt and de/train.txt."""
    first: dict[str, Row] = {}
    distinct = []
    for row in rows:
        is_taken = first.setdefault(row.name(row.config), row).config != row.config
        suffix = digest(repr(row.config.select(sorted(row.own_settings)))) if is_taken else ""
        distinct.append(dataclasses.replace(row, suffix=suffix))
    return tuple(distinct)


def _require_known(given: Collection[str], known: Collection[str]) -> None:
    for key in given:
        if key in _ASYNCHRONOUS:
            raise ValueError(f"there is no {key!r}: tables train synchronously; use gossip-jax train")
        if key not in known:
            close = difflib.get_close_matches(key[:100], known, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"there are {', '.join(sorted(known))}"
            raise ValueError(f"there is no {key!r}; {hint}")
