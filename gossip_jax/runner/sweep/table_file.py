"""The file format of tables: validation, limits, and the copy that a results folder keeps.

A table's `expand` makes several rows from one row of the file, whose label is their *origin*. A row's
*version* tells the runs of its present code and data from others. A *copy* is the file's text, followed
by all that a report would otherwise need from other files.
"""

import dataclasses
import itertools
import json
import math
import os
import re
import tomllib
from pathlib import Path
from typing import Any

import tomli_w

from gossip_jax.runner.config import DEFAULTS, KINDS, typed
from gossip_jax.runner.config.user_objects import is_from_python, names_user_code
from gossip_jax.runner.config.validation import LIMITS
from gossip_jax.runner.config.values import ARGUMENTS
from gossip_jax.runner.sweep import rows
from gossip_jax.runner.sweep.rows import KEYS, MAX_CHOICES, prefixed
from gossip_jax.runner.sweep.table import CHOSEN_BY, Entry, Row, Table, slug
from gossip_jax.runner.util import escaping, ownership

MAX_BYTES = 2**20
"""The largest size of a table's file."""
MAX_ROWS = 1_000
MAX_LABEL = 1_000
"""Characters in the title or in a row's label."""

_THESIS = "thesis:"
_INSTALLED = Path(__file__).parent / "thesis"
_RESOLVED = "resolved"
"""The section of a copy with what came from outside the file: its name, other tables and tasks."""
_VERSIONS_HEADER = f"[{_RESOLVED}.versions]"
"""The header of a copy's last part, which each command rewrites."""
_MAX_COPY_BYTES = 8 * MAX_BYTES

# tomllib needs memory quadratic in the length of a dotted key, so a limit on size cannot catch these.
_QUOTED = r""""(?:[^"\\\n]|\\.)*+"|'[^'\n]*+'"""
_LONG_DOTTED_KEY = re.compile(rf"(?:\.[ \t]*+(?:[A-Za-z0-9_-]++|{_QUOTED})[ \t]*+){{32}}")
_SYNTAX_HINTS = {
    "[\u201c\u201d\u201e\u2018\u2019]": "typographic quotes; use \" or '",
    "[\u00a0\u202f\u200b]": "a non-breaking or invisible space; use a plain one",
    r'"\\"': "a backslash in double quotes; write paths with / or in 'single quotes'",
    "^```": "a Markdown code fence; remove it",
    r"=\s*[1-9]\d{0,2}(,\d{3})+\b": "a comma between thousands; write 10_000 or 10000",
    r"=\s*\d+,\d": "a decimal comma; use a point",
    r"\d\s*(/|\*\*?|\^)\s*-?\d|\d\s*%": "a fraction or a formula; write its value, as 0.03125 for 1/32",
    r"[=\[,]\s*-?\.\d": "a number that begins with a point; write 0.5 for .5",
    r"\b(True|False|None|null)\b": "a value that TOML lacks; write true or false, or leave it out",
    r"=\s*\(": "parentheses; a list has [brackets]",
    r"=\s*\[?\s*(?!(true|false|inf|nan)\b)[A-Za-z]": 'a word without "quotes"',
    r"{[^}]*$": "a { without its }; a row must be on one line",
}
"""The likely causes of a syntax error, by a pattern in its line. See `_syntax_hint`."""


def read(path: Path) -> Table:
    """Reads a table and imports its tasks. Raises ValueError, naming the file and the place in it."""
    return TableFile.read(path).table()


def installed() -> list[str]:
    """Returns the names of the thesis's tables, which are installed with the package."""
    return sorted(_THESIS + path.stem for path in _INSTALLED.glob("[!.]*.toml"))


def locate(table: Path) -> Path:
    """Returns the file that a name or a path stands for. Raises ValueError for an unknown name."""
    name = str(table)
    names = installed()
    if name in names:
        return _INSTALLED / f"{name.removeprefix(_THESIS)}.toml"
    is_meant_as_name = name.startswith(_THESIS) or name == "thesis" or _THESIS + name in names
    if is_meant_as_name and not os.path.isfile(table):
        raise ValueError(f"there is no table {name!r}; the installed ones are {', '.join(names)}")
    return table


def dumps(content: dict[str, Any]) -> str:
    """Returns a table as TOML. Its `expand` keeps its order, on which the names of its rows depend."""
    others = {key: value for key, value in content.items() if key != "expand"}
    expand_line = f"expand = {_inline(content['expand'])}\n" if "expand" in content else ""
    return expand_line + tomli_w.dumps(others)


def _inline(value: object) -> str:
    """Returns a value on one line. tomli_w would move the tables within it behind its other values."""
    if isinstance(value, dict):
        pairs = (f"{_inline(key)} = {_inline(item)}" for key, item in value.items())
        return f"{{ {', '.join(pairs)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(_inline(item) for item in value)}]"
    return tomli_w.dumps({"value": value}).removeprefix("value = ").rstrip()


def copy_path(table: Table, results: Path) -> Path:
    """Returns the place of a table's copy in a results folder."""
    return results / "runs" / table.group / f"{table.name}.toml"


def save_copy(table: Table, results: Path) -> None:
    """Keeps a table beside its records, so that it moves with them and a report needs no other file."""
    seeds = set(table.seeds)
    stored = _stored_copy(table, results)
    if stored is not None:
        seeds.update(stored.seeds)
    last_part = {
        "versions": {row.label: row.version for row in table.rows if row.version or row.expanded},
        "command": {"file": os.fsencode(table.file).decode(errors="replace"), "seeds": sorted(seeds)},
    }
    # The table may have been read from a copy, whose last part is then replaced.
    first_part = table.copy.partition(f"\n{_VERSIONS_HEADER}\n")[0].rstrip()
    text = f"{first_part}\n\n{tomli_w.dumps({_RESOLVED: last_part})}"
    ownership.write(copy_path(table, results), text.encode())


def _stored_copy(table: Table, results: Path) -> TableFile | None:
    try:
        return TableFile.read(copy_path(table, results), _MAX_COPY_BYTES)
    except ValueError:  # there is no readable copy
        return None


def stored_versions(table: Table, results: Path) -> dict[str, str]:
    """Returns the version with which each row was last run, as far as the table's copy tells."""
    copy = _stored_copy(table, results)
    if copy is None:
        return {}
    # `save_copy` does not list a row that is not expanded and has the empty version.
    return dict.fromkeys(copy.given["rows"], "") | copy.versions


def with_stored_versions(table: Table, results: Path) -> Table:
    """Returns the table with the rows' versions and the seeds that its copy in `results` records."""
    versions = stored_versions(table, results)
    copy = _stored_copy(table, results)
    versioned_rows = (
        dataclasses.replace(row, version=versions.get(row.label, row.version)) for row in table.rows
    )
    return dataclasses.replace(table, rows=tuple(versioned_rows), seeds=copy.seeds if copy else ())


def copies(results: Path) -> list[Path]:
    """Returns the paths of the tables that a results folder keeps."""
    return sorted(results.glob("runs/*/[!.]*.toml"))


def read_copy(path: Path) -> Table:
    """Reads what `save_copy` wrote. This executes no code of a task."""
    return TableFile.read(path, _MAX_COPY_BYTES).table(import_tasks=False)


class TableFile:
    """A parsed file whose rows are not yet validated, so that no task has been imported."""

    def __init__(
        self,
        name: str,
        text: str,
        directory: Path | None,
        where: str | None = None,
        content: dict[str, Any] | None = None,
    ):
        """Parses a table and checks its top-level keys, or raises ValueError.

        Args:
          name: the table's name, which is that of its file without the suffix.
          text: the table as TOML.
          directory: where the table's relative paths start.
          where: the file's path as the user gave it. Default: messages use `name`.
          content: the parsed table, if it comes from Python. `text` is then not parsed.
        """
        self.name = name
        self._text = text
        self.directory = directory
        self._where = f"table {where or name}"  # the prefix of error messages
        self._file = where or ""
        with prefixed(self._where):
            content = _loads(text) if content is None else dict(content)
            self._is_copy = _RESOLVED in content
            resolved = _section(content.pop(_RESOLVED, {}), _RESOLVED)
            # A copy describes the user's tasks and protocols, by the full labels of `_rows`.
            self._infos = {key: _section(resolved.pop(key, {}), key) for key in ("tasks", "protocols")}
            versions = _section(resolved.pop("versions", {}), "versions")
            self.versions = {label: str(version) for label, version in versions.items()}
            self._command = _section(resolved.pop("command", {}), "command")
            seeds = self._command.get("seeds", [])
            if not (isinstance(seeds, list) and all(type(seed) is int for seed in seeds)):
                raise ValueError(f"seeds must be a list of whole numbers; got {seeds!r}")
            self.seeds: tuple[int, ...] = tuple(seeds)
            # In a copy, what is left of `resolved` is the result of `_implied` for the original file.
            self._implied = {} if self._is_copy else _implied(name, content, directory)
            self._content = content | resolved | self._implied
            _check_keys(self._content)
        self._lists: dict[str, list[rows.Expansion]] = {}  # by a row's label in the file
        self._expanded = self._expand()

    @classmethod
    def read(cls, path: Path, max_bytes: int = MAX_BYTES) -> TableFile:
        """Reads a file or an installed table, or raises ValueError."""
        file = locate(path)
        with prefixed(f"table {path}"):
            text = _read_text(file, max_bytes)
        return cls(file.name.removesuffix(".toml"), text, file.absolute().parent, str(path))

    @property
    def given(self) -> dict[str, Any]:
        """The table's content, with any borrowed rows, but without a default title or group."""
        implied = self._implied.keys() - {"rows"}
        return {key: value for key, value in self._content.items() if key not in implied}

    @property
    def max_workers(self) -> int:
        """The most workers of any row.

        This reads the rows without validating them. Validation imports their tasks, and the CPU devices
        must be made before a task's code uses JAX.
        """
        shared_workers = self._content.get("settings", {}).get("workers", DEFAULTS["workers"])
        most_workers = 1
        for origin, entries in self._expanded:
            expanded = rows.values_of(self._lists[origin], entries)
            settings = self._content["rows"][origin] | dict(expanded)
            workers = settings.get("workers", shared_workers)
            if type(workers) is int and workers <= LIMITS["workers"]:  # `table` refuses other values
                most_workers = max(most_workers, workers)
        return most_workers

    def table(self, import_tasks: bool = True) -> Table:
        """Returns the validated table, or raises ValueError."""
        content = self._content
        rows_by_full_label = self._rows(import_tasks)
        # Several full labels may lead to the same row, which the table holds once.
        table_rows = list({row.label: row for row in rows_by_full_label.values()}.values())
        shared = self._shared()
        for row in table_rows:
            with prefixed(f"{self._where}, row {row.label}"):
                rows.check_choices(row, import_tasks)
        if import_tasks:
            settings = shared | self._expanded_settings()
            table_rows = rows.with_warnings(table_rows, settings, content["rows"])
        metrics = {row.config.task.metric for row in table_rows}
        if len(metrics) > 1:
            labels = " and ".join(sorted(metric.label for metric in metrics))
            raise ValueError(f"{self._where}: all rows must be scored by one metric; got {labels}")
        allowed_baselines = dict.fromkeys([*content["rows"], *(row.label for row in table_rows)])
        for name in (content.get("baseline"), *(row.baseline for row in table_rows)):
            if name is not None and not any(name in row.aliases for row in table_rows):
                raise ValueError(
                    f"{self._where}: baseline must be {' or '.join(allowed_baselines)}; got {name!r}"
                )
        table = Table(
            name=slug(self.name),
            title=content["title"],
            group=content["group"],
            order=content.get("order", 1_000),
            rows=rows.with_distinct_names(table_rows),
            is_from_thesis=content.get("thesis", False),
            baseline=content.get("baseline"),
            chosen_by=content.get("chosen_by", "mean"),
            directory=self.directory,
            copy=self._copy(rows_by_full_label),
            file=self._file_argument(import_tasks),
            seeds=self.seeds,
        )
        with prefixed(self._where):
            table.with_parents(table.rows)  # refuses a parent row that does not precede its branch
        for row in table_rows:
            baseline = row.baseline or table.baseline
            if baseline not in (None, row.origin) and table.baseline_of(row) is None:
                labels = " or ".join(candidate.label for candidate in table.select([str(baseline)]))
                raise ValueError(
                    f"{self._where}: {row.label} is not expanded as the baseline is; name one of its "
                    f"rows: {labels}"
                )
        return table

    def _expanded_settings(self) -> dict[str, Any]:
        """Returns the settings that the table's `expand` varies, each with the list that varies it.

        A key of `expand` is a setting, or names a list of tables whose keys are the settings. Settings
        that hold arguments, such as `task_args`, are left out.
        """
        settings: dict[str, Any] = {}
        for key, items in self._content.get("expand", {}).items():
            is_setting = key.partition(".")[0] in DEFAULTS
            names = [key] if is_setting else items[0]  # The tables of a list all have the same keys.
            for name in names:
                if name not in ARGUMENTS:
                    settings[name] = items
        return settings

    def _file_argument(self, is_being_run: bool) -> str:
        """Returns `Table.file`, the argument with which `gossip-jax table` runs this table.

        A table that is being run has the name or path that the user gave, relative to the working
        directory if it lies below that. A copy that is only read has the argument that it records, or
        else a guess from its name.
        """
        if not is_being_run:
            name = _THESIS + self.name
            is_installed = self._content.get("thesis") and name in installed()
            return str(self._command.get("file", name if is_installed else f"{self.name}.toml"))
        path = Path(self._file)
        return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else self._file

    def _expand(self) -> list[tuple[str, tuple[Entry, ...]]]:
        """Returns each expanded row as its origin, and one entry from each list of its `expand`."""
        expanded_rows: list[tuple[str, tuple[Entry, ...]]] = []
        for origin, row in self._content["rows"].items():
            with prefixed(f"{self._where}, row {origin}"):
                if not isinstance(row, dict):
                    raise ValueError(f"a row must be a table of settings; got {row!r}")
                rows.require_whole_label(origin, row)
                self._lists[origin] = rows.expansions(self._content.get("expand", {}), row)
                lists = [expansion.entries for expansion in self._lists[origin]]
                num_rows = len(expanded_rows) + math.prod(len(entries) for entries in lists)
                if num_rows > MAX_ROWS:
                    raise ValueError(
                        f"expand makes {num_rows:,} rows up to here; the limit is {MAX_ROWS:,}"
                    )
            expanded_rows += [(origin, entries) for entries in itertools.product(*lists)]
        return expanded_rows

    def _shared(self) -> dict[str, Any]:
        """Validates and returns the table's [settings].

        In a table that tunes, `on_nan` defaults to "continue", since a value with which a worker
        diverges is only one that validates badly.
        """
        shared = self._content.get("settings", {})
        with prefixed(f"{self._where}, [settings]"):
            rows.require_known(shared, rows.SETTINGS)
            is_tuned = bool(rows.grid_of(shared))
        for origin, row in self._content["rows"].items():
            with prefixed(f"{self._where}, row {origin}"):
                if rows.grid_of(row):
                    is_tuned = True
        if is_tuned:
            return {"on_nan": "continue"} | shared
        return shared

    def _rows(self, import_tasks: bool) -> dict[str, Row]:
        """Returns the rows by their full labels.

        A full label has all expanded values, also those that the row does not use. So several full
        labels may lead to one row, which then stands for several sizes.
        """
        shared = self._shared()
        label_by_full_label: dict[str, str] = {}
        rows_by_label: dict[str, Row] = {}
        num_choices = 0
        for origin, entries in self._expanded:
            expanded = rows.values_of(self._lists[origin], entries)
            row_in_file = self._content["rows"][origin]
            full_label = rows.label_of(origin, expanded)
            with prefixed(f"{self._where}, row {full_label}"):
                row_settings = row_in_file | dict(expanded)
                inherited = dict(shared)
                if "dataset" in row_settings and "task" not in row_settings:
                    # The row's dataset replaces the table's task.
                    inherited.pop("task", None)
                    inherited.pop("task_args", None)
                place = self._place(full_label, inherited | row_settings, import_tasks)
                row = rows.make(origin, expanded, inherited, row_in_file, place)
                row = dataclasses.replace(row, version=self.versions.get(row.label, ""))

                first_row = rows_by_label.setdefault(row.label, row)
                if (first_row.origin, first_row.expanded) != (origin, row.expanded):
                    raise ValueError("another row has this label too")
                rows_by_label[row.label] = rows.placed(first_row, self._lists[origin], entries)
                label_by_full_label[full_label] = row.label

                if first_row is row:
                    num_choices += math.prod(len(values) for _, values in row.grid)
                if num_choices > MAX_CHOICES:
                    raise ValueError(
                        f"the grids up to this row have {num_choices:,} combinations of values; the "
                        f"limit is {MAX_CHOICES:,}"
                    )
        return {full_label: rows_by_label[label] for full_label, label in label_by_full_label.items()}

    def _place(self, label: str, settings: dict[str, Any], import_tasks: bool) -> dict[str, Any]:
        """Returns a row's `task_dir`, and its `task_info` and `protocol_info` if a copy has them.

        Those two describe the user's code, so that a report need not import it. `label` is the row's
        full label.

        Raises:
          ValueError: the row needs code that can neither be imported nor be replaced by a description.
        """
        if import_tasks and self._is_copy and _has_objects(settings):
            raise ValueError("it has objects from Python, so only that program can run it")
        place: dict[str, Any] = {"task_dir": self.directory}
        is_user_code = {
            "task": "task" in settings,
            "protocol": names_user_code(settings.get("protocol")),
        }
        for name, needs_info in is_user_code.items():
            infos = self._infos[f"{name}s"]
            if label in infos:
                place[f"{name}_info"] = typed(f"{name}_info", infos[label])
            elif needs_info and not import_tasks:
                raise ValueError(f"this copy does not describe its {name}: run the table again")
        return place

    def _copy(self, rows_by_full_label: dict[str, Row]) -> str:
        """Returns `Table.copy`: the file's text, followed by all that came from outside the file."""
        tasks: dict[str, Any] = {}
        protocols: dict[str, Any] = {}
        for label, row in rows_by_full_label.items():
            if row.config["task_info"]:
                tasks[label] = row.config["task_info"].to_json()
            if row.config["protocol_info"]:
                protocols[label] = row.config["protocol_info"].to_json()
        for task in tasks.values():  # TOML has no null.
            task["defaults"] = {
                name: value for name, value in task["defaults"].items() if value is not None
            }
        resolved = dict(self._implied)
        if tasks:
            resolved["tasks"] = tasks
        if protocols:
            resolved["protocols"] = protocols
        if self._is_copy or not resolved:
            return self._text
        comment = "# Added by gossip-jax table, so that a report needs no other file."
        return f"{self._text.rstrip()}\n\n{comment}\n{tomli_w.dumps({_RESOLVED: resolved})}"


def _read_text(path: Path, max_bytes: int = MAX_BYTES) -> str:
    """Returns the text of a file in UTF-8, UTF-16 or UTF-32, without a byte order mark, with LF."""
    try:
        with path.open("rb") as file:
            content = file.read(max_bytes + 1)
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from error
    if len(content) > max_bytes:
        raise ValueError(f"the file is larger than the limit of {max_bytes // 2**20} MiB")
    encoding = json.detect_encoding(content)  # by the byte order mark, or the pattern of zero bytes
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from error
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def _loads(text: str) -> dict[str, Any]:
    """Parses TOML. A syntax error names a likely cause, if its line has one."""
    if _LONG_DOTTED_KEY.search(text):
        raise ValueError("values are nested too deeply")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("values are nested too deeply") from None
    except ValueError as error:
        line_match = re.search(r"at line (\d+)", str(error))
        # An error without a line number is at the end of the document, so the last line is taken.
        line_index = int(line_match[1]) - 1 if line_match else -1
        line = text.split("\n")[line_index][:1000]
        raise ValueError(f"not TOML: {error}{_syntax_hint(line)}") from error


def _syntax_hint(line: str) -> str:
    """Returns a clause with the likely cause of a syntax error in a line, or "" if none is known."""

    def emptied(string: re.Match[str]) -> str:
        # The text of a string must match no pattern. Only a backslash in double quotes stays.
        return '"\\"' if re.match(r'".*\\', string[0]) else '""'

    code = re.sub(_QUOTED, emptied, line).partition("#")[0]
    for pattern, cause in _SYNTAX_HINTS.items():
        if re.search(pattern, code):
            return f"; the line has {cause}"
    return ""


def _has_objects(settings: dict[str, Any]) -> bool:
    """Returns whether the settings in a copy stand for objects that Python gave."""
    # A task that does not have the form FILE:NAME is the name of a `Task` object.
    if "task" in settings and ":" not in str(settings["task"]):
        return True
    return any(is_from_python(value) for value in settings.values())


def _section(value: Any, key: str) -> dict[str, Any]:
    """Returns the value of `key`, or raises ValueError if it is not a TOML table."""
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
        implied["rows"] = _borrowed_rows(content["rows"], directory or Path())
    return implied


def _borrowed_rows(other: str, directory: Path) -> dict[str, Any]:
    """Returns the rows of another table, without its published scores, which were of other settings."""
    path = directory / (other if other.endswith(".toml") else f"{other}.toml")
    if other.startswith(_THESIS) and not path.is_file():
        path = locate(Path(other))
    with prefixed(f"rows = {other!r} names the table {path}"):
        borrowed = _loads(_read_text(path)).get("rows")
        if not isinstance(borrowed, dict):
            raise ValueError("it has no rows of its own")
    for row in borrowed.values():
        if isinstance(row, dict):
            row.pop("published", None)
    return borrowed


def _check_keys(content: dict[str, Any]) -> None:
    """Raises ValueError if a key of the table itself is unknown, missing or has an invalid value."""
    rows.require_known(content, KEYS)
    for key, expected_type in KEYS.items():
        # The type must match exactly, since bool is a subclass of int.
        if key in content and type(content[key]) is not expected_type:
            raise ValueError(f"{key} must be {KINDS[expected_type]}; got {content[key]!r}")
    missing = [key for key in ("title", "group", "rows") if key not in content]
    if missing:
        raise ValueError(f"{' and '.join(missing)} must be given")
    group = content["group"]
    labels = content["rows"]
    if not re.fullmatch(r"[a-z0-9_-]{1,255}", group):
        raise ValueError(
            f"group is a directory name, and may contain only a-z, 0-9, - and _; got {group!r}"
        )
    if not labels:
        raise ValueError("it has no rows: add one under [rows]")
    if len(labels) > MAX_ROWS:
        raise ValueError(f"it has {len(labels):,} rows; the limit is {MAX_ROWS:,}")
    longest = max((content["title"], *labels), key=len)
    if len(longest) > MAX_LABEL:
        raise ValueError(f"{longest[:20]!r}... is longer than the limit of {MAX_LABEL:,} characters")
    if content.get("chosen_by", "mean") not in CHOSEN_BY:
        raise ValueError(f"chosen_by must be {' or '.join(CHOSEN_BY)}; got {content['chosen_by']!r}")
