"""Makes rows from a table's settings: which of them reach a row, which are tuned, which expanded."""

import contextlib
import dataclasses
import difflib
import functools
import itertools
import math
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_jax.runner.config import (
    DEFAULTS,
    Config,
    DataConfig,
    FaultConfig,
    Resolved,
    names_of,
    resolve,
    typed,
)
from gossip_jax.runner.config.user_objects import Given, is_own
from gossip_jax.runner.config.user_protocol import ANY_ARGUMENT, Source
from gossip_jax.runner.config.validation import require_effect
from gossip_jax.runner.config.values import ARGUMENTS
from gossip_jax.runner.storage.migrations.settings import (
    once_in_names,
    table_directory,
    with_moved_task,
)
from gossip_jax.runner.sweep.table import (
    Choice,
    Entry,
    Published,
    Row,
    Values,
    digest,
    name_of,
    value_of,
)
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.util import errors, escaping, keywords
from gossip_jax.runner.util.flag_names import flag

Settings = Mapping[str, Any]
"""As a table's file has them."""

MAX_CHOICES = 10_000
"""Combinations of tuned values, summed over all rows."""

KEYS = {
    "title": str,
    "group": str,
    "order": int,
    "thesis": bool,
    "baseline": str,
    "chosen_by": str,
    "expand": dict,
    "settings": dict,
    "rows": dict,
}
"""The keys of a table, with their types."""

ENTRY_NAME = "name"
"""The key that names a coupled entry of `expand`."""

_ASYNCHRONOUS = {"asynchronous", "ray", "straggler", "exchange_timeout"}
_DERIVED = {"validate_every", "task_info", "protocol_info", "origin"}
SETTINGS = set(names_of("result")) - {"seed"} - _DERIVED - _ASYNCHRONOUS
"""Those that a table may give."""

_OF_THE_PROBLEM = {
    *(one.name for group in (DataConfig, FaultConfig) for one in dataclasses.fields(group)),
    *("workers", "epochs", "steps", "total_examples", "eval_every", "context", "protocol"),
    *("balance", "shares", "init_from"),
} - {"augment"}
"""The settings that cannot be tuned: they say what is compared, and under which conditions."""

_OF_THE_COMMAND = {"seeds", "jobs", "out", "backend", "data_dir", "download", "keep_models", "log"}
_OF_PROTOCOLS = {*names_of("protocol"), "p", "peers", "graph", "routes"}
_PUBLISHED = [one.name for one in dataclasses.fields(Published)]


class _Listed(str):
    """The VALUE in a list of NAME=VALUE: text that is yet to be parsed, and not a string value."""


class Expansion(NamedTuple):
    """A list over which a row is expanded."""

    entries: list[Entry]
    applied: tuple[str, ...]
    """The settings of the entries that the row does not set itself."""
    is_size: bool
    """Whether its entries are sizes at which methods are compared, and not variants of a method."""


def expansions(expand: Settings, row: Settings) -> list[Expansion]:
    """Returns the lists of the table's `expand` and of a row's own, which may replace the table's."""
    own = _lists(row.get("expand", {}))
    taken = {*row, *_flat({name: _entries(row, name) for name in ARGUMENTS})}
    taken.update(name for entries in own for name in entries[0].settings)
    lists = list[Expansion]()
    for entries in _lists(expand):
        settings = entries[0].settings
        is_size = "protocol" not in settings
        replacing = next((other for other in own if set(other[0].settings) == set(settings)), None)
        if replacing is None:
            applied = tuple(name for name in settings if name not in taken)
            lists.append(Expansion(entries, applied, is_size))
        else:
            own.remove(replacing)
            lists.append(Expansion(replacing, replacing[0].settings, is_size))
    lists += [Expansion(entries, entries[0].settings, is_size=False) for entries in own]
    names = [name for expansion in lists for name in expansion.applied]
    twice = [name for name in names if names.count(name) > 1]
    if twice:
        raise ValueError(f"expand has {twice[0]} in two lists")
    return lists


def values_of(lists: Sequence[Expansion], entries: Sequence[Entry]) -> Values:
    """Returns the values that a row gets from one entry of each of its lists."""
    return tuple(
        (name, value)
        for expansion, entry in zip(lists, entries, strict=True)
        for name, value in entry.values
        if name in expansion.applied
    )


def placed(row: Row, lists: Sequence[Expansion], entries: Sequence[Entry]) -> Row:
    """Returns a row with the variant and the size that one entry of each of its lists gives it."""
    size = list[Entry]()
    variant = list[Entry]()
    for expansion, entry in zip(lists, entries, strict=True):
        if expansion.is_size:
            size.append(entry)
        elif set(expansion.applied) & dict(row.expanded).keys():
            variant.append(entry)
    sizes = dict.fromkeys([*row.sizes, tuple(size)]) if size else ()
    coupled = tuple(expansion.applied for expansion in lists if len(expansion.applied) > 1)
    return dataclasses.replace(row, variant=name_of(variant), sizes=tuple(sizes), coupled=coupled)


def _lists(expand: object) -> list[list[Entry]]:
    """Checks an `expand`. A name that is no setting has a list of tables, whose values go together."""
    if not isinstance(expand, dict):
        raise ValueError(f"expand must be a table, such as {{ workers = [4, 8] }}; got {expand!r}")
    lists = list[list[Entry]]()
    for name, values in _flat(expand).items():
        is_setting = name.partition(".")[0] in SETTINGS
        if not is_setting and isinstance(values, dict) and _are_tables(values.values()):
            raise ValueError(
                f'expand needs a list for {name}; name its entries as in [{{ name = "small", ... }}]'
            )
        if not is_setting and isinstance(values, list) and _are_tables(values):
            lists.append(_coupled(name, values))
            continue
        require_known([name.partition(".")[0]], SETTINGS)
        if not (isinstance(values, list) and values):
            raise ValueError(f"expand needs a list of values for {name}; got {values!r}")
        items = [((name, value),) for value in _typed_values(name, values)]
        lists.append([Entry(_described(item), item) for item in items])
    return lists


def _are_tables(values: Collection[object]) -> bool:
    return bool(values) and all(isinstance(value, dict) and value for value in values)


def _coupled(name: str, given: Sequence[Settings]) -> list[Entry]:
    """Checks a list of tables. One without a name is called by the first settings that identify it."""
    tables = [_flat(table) for table in given]
    own_names = [table.pop(ENTRY_NAME, None) for table in tables]
    for own_name in own_names:
        if own_name is not None and not (isinstance(own_name, str) and own_name.strip()):
            raise ValueError(f"a name in expand's {name} must be a text; got {own_name!r}")
    if not tables[0] or any(table.keys() != tables[0].keys() for table in tables):
        raise ValueError(f"each table in expand's {name} must have the same settings, at least one")
    require_known([key.partition(".")[0] for key in tables[0]], SETTINGS)
    items = [tuple((key, _typed_values(key, [table[key]])[0]) for key in tables[0]) for table in tables]
    if len(set(items)) < len(items):
        raise ValueError(f"{name} must have different values; got {given}")
    shown = 1
    while len({item[:shown] for item in items}) < len(items):
        shown += 1
    entries = [
        Entry(own_name or _described(item[:shown]), item)
        for own_name, item in zip(own_names, items, strict=True)
    ]
    if len({entry.name for entry in entries}) < len(entries):
        raise ValueError(f"{name} must have different names; got {name_of(entries)}")
    return entries


def label_of(origin: str, expanded: Values) -> str:
    """Returns the label of an expanded row."""
    return f"{origin}, {_described(expanded)}" if expanded else origin


def _described(values: Values) -> str:
    """Returns a text such as "width = 8, steps = 10". It names no folder above the table's."""
    texts = ((name, " ".join(one) if name == "init_from" else str(one)) for name, one in values)
    shown = [(name.rpartition(".")[2], text.removeprefix("<python>:")) for name, text in texts]
    parts = [f"{name} = {os.path.basename(one) if os.path.isabs(one) else one}" for name, one in shown]
    return ", ".join(parts)


def grid_of(settings: Settings) -> dict[str, Choice]:
    """Returns the values to choose from, by names as in `Values`, or raises ValueError."""
    grid = dict[str, Choice]()
    for name, values in sorted(_flat(settings).items()):
        if not isinstance(values, list) or name.partition(".")[0] not in SETTINGS:
            continue
        takes_a_list = isinstance(DEFAULTS.get(name), tuple)
        if "." not in name and not (values and (isinstance(values[0], list) or not takes_a_list)):
            continue
        if name in ARGUMENTS:
            raise ValueError(f"to tune an entry of {name}, write {name} = {{ NAME = [VALUES] }}")
        if name in _OF_THE_PROBLEM:
            raise ValueError(
                f"{name} cannot be tuned, since its runs would not be comparable; for a row with each "
                f"value, write expand = {{ {name} = {values!r:.80} }}"
            )
        grid[name] = _typed_values(name, values)
    return grid


def make(origin: str, expanded: Values, shared: Settings, row: Settings, place: Settings) -> Row:
    """Returns a row at the first choice of its grid, or raises ValueError.

    Args:
      origin: its label in the table's file.
      expanded: one value from each of its `expansions`. Those of the table that it does not use are
        left out of its label.
      shared: the table's settings that reach it.
      row: its own.
      place: its `task_dir`, and its `task_info` and `protocol_info` if a copy has them.
    """
    own = {key: value for key, value in row.items() if key not in ("published", "expand", "baseline")}
    require_known(own, SETTINGS)
    if not isinstance(row.get("baseline", ""), str):
        raise ValueError(f"baseline must be the label of a row; got {row['baseline']!r}")
    if "published" in row and expanded:
        raise ValueError("published scores are those of one row, and this one is expanded")
    merged = with_moved_task({**shared, **own})
    merged |= _protocol_args((merged | dict(expanded)).get("protocol"), shared, own, place)
    merged = {key: value for key, value in merged.items() if key not in dict(expanded)}
    grid = {name: values for name, values in grid_of(merged).items() if name not in dict(expanded)}
    count = math.prod(map(len, grid.values()))
    if count > MAX_CHOICES:
        raise ValueError(f"its grid has {count:,} combinations of values; the limit is {MAX_CHOICES:,}")
    given = {key: _typed(key, value) for key, value in merged.items() if key not in grid}
    given = _with(given, (*((name, values[0]) for name, values in grid.items()), *expanded)) | {**place}
    task = given.get("task")
    if isinstance(task, Given):
        given |= {"task": str(task), "task_object": task.value}
    given["task_dir"] = table_directory(given.get("text_file"), place["task_dir"])

    offered = [_resolved(given, grid, choice) for choice in _kinds(grid)]
    spared = set.intersection(*(one.unused for one in offered))
    if offered[0].spec.defaults.get("momentum") == 0:  # it has one of its own, and would have two
        spared.add("momentum")
    unused = {name: given.pop(name, None) for name in spared - {*own, *row.get("expand", ())}}
    given |= {name: one for name in ("task_info", "protocol_info") if (one := offered[0][name])}
    grid = {name: values for name, values in grid.items() if name.partition(".")[0] in given}
    expanded = tuple((name, one) for name, one in expanded if name.partition(".")[0] in given)
    configure = functools.cache(functools.partial(_resolved, given, grid))
    kinds = list(map(configure, _kinds(grid)))
    require_effect(min(kinds, key=lambda one: len(one.unused)))
    return Row(
        label_of(origin, expanded),
        kinds[0],
        _published(row.get("published", {}), kinds[0].task.metric),
        (*own, *(name.partition(".")[0] for name, _ in expanded)),
        tuple(grid.items()),
        configure,
        origin,
        expanded,
        baseline=row.get("baseline"),
        eval_every=given.get("eval_every"),
        once_in_names=once_in_names(unused),
    )


def check_choices(row: Row, import_tasks: bool) -> None:
    """Raises ValueError if a choice from the grid is not allowed, or makes another kind of task."""
    configs = [row.at(choice).config for choice in row.choices]
    for given, config in {one["task_args"]: one for one in configs[1:] if import_tasks}.items():
        if given != row.config["task_args"] and (
            resolve(config.replace(task_info=None))["task_info"] != config["task_info"]
        ):
            raise ValueError(
                f"with {' '.join(given)}, the task has other metrics or defaults, so that cannot be "
                "tuned; expand makes a row for each value"
            )


def with_warnings(rows: Sequence[Row], shared: Settings, given: Mapping[str, Settings]) -> list[Row]:
    """Adds the warnings to each row. `given` has their own settings, by origin.

    A shared setting need not suit every built-in protocol. It is named if it suits no row, and for each
    row whose protocol is a user's, since that may call it something else.
    """
    own = {row.label: {**given[row.origin], **dict(row.expanded)} for row in rows}
    ignored = {row.label: _ignored(row, {**shared, **own[row.label]}) for row in rows}
    by_all = set(shared).intersection(*ignored.values()).difference(*own.values())
    if any(is_own(row.config["protocol"]) for row in rows):
        by_all -= _OF_PROTOCOLS
    common = [f"without an effect in any row: {', '.join(sorted(by_all))}"] * bool(by_all)
    found = []
    for row in rows:
        warnings = _warnings(row.config, shared, own[row.label], ignored[row.label])
        labelled = (f"{escaping.one_line(row.label)}: {warning}" for warning in warnings)
        found.append(dataclasses.replace(row, warnings=(*common, *labelled)))
    return found


def with_distinct_names(rows: list[Row]) -> tuple[Row, ...]:
    """Gives a suffix to rows whose folder is taken, as by en/train.txt and de/train.txt."""
    first: dict[str, Row] = {}
    distinct = []
    for row in rows:
        is_taken = first.setdefault(row.name(row.config), row).config != row.config
        suffix = digest(repr(row.config.select(sorted(row.own_settings)))) if is_taken else ""
        distinct.append(dataclasses.replace(row, suffix=suffix))
    return tuple(distinct)


def require_whole_label(label: str, row: Settings) -> None:
    """Raises ValueError if TOML has read a label with a point as a table within a table."""
    for key, value in row.items():
        known = (*SETTINGS, *KEYS, "published")
        if isinstance(value, dict) and not difflib.get_close_matches(str(key)[:100], known, cutoff=0.8):
            whole = escaping.one_line(f"{label}.{key}")
            raise ValueError(
                f'there is no {key!r}; a label with a point needs quotes, as in "{whole}" = {{ ... }}'
            )


def require_known(given: Collection[str], known: Collection[str]) -> None:
    """Raises ValueError for a key that does not belong here, and says where it may."""
    for key in (key for key in given if key not in known):
        if key in _ASYNCHRONOUS:
            hint = "tables train synchronously"
        elif key in _OF_THE_COMMAND or key == "seed":
            hint = f"give {flag('seeds' if key == 'seed' else key)} when you run the table"
        elif key in KEYS and known is SETTINGS:
            hint = "it is a key of the table itself, and stands above [settings]"
        elif key in SETTINGS and known is KEYS:
            hint = "it belongs under [settings], or in a row"
        elif key in ("weight_decay", "b1", "b2", "eps"):
            hint = f"write optimizer_args = {{ {key} = ... }}"
        elif close := difflib.get_close_matches(str(key)[:100], known, n=1):
            hint = f"did you mean {close[0]!r}?"
        else:
            hint = f"there are {', '.join(sorted(known))}"
        raise ValueError(f"there is no {key!r}; {hint}")


def prefixed(where: str) -> contextlib.AbstractContextManager[None]:
    """Adds the place to the message of an error."""
    return errors.prefixed(escaping.one_line(where), OverflowError, ValueError)


def _flat(settings: Settings) -> dict[str, Any]:
    """Returns settings with each entry of a table of arguments by itself, named as in `Values`."""
    found = dict[str, Any]()
    for key, value in settings.items():
        if key in ARGUMENTS and isinstance(value, dict):
            found |= {f"{key}.{name}": one for name, one in value.items()}
        else:
            found[key] = value
    return found


def _typed(key: str, value: Any) -> Any:
    """Like `typed`, also for a table of arguments. Only those of a protocol are sorted."""
    if key in ARGUMENTS and isinstance(value, dict):
        names = sorted(value) if key == "protocol_args" else value
        return tuple(keywords.argument(name, _text(value[name])) for name in names)
    return typed(key, value)


def _text(value: object) -> str:
    """Returns an argument's text. A string may stand for None or a list, which TOML cannot pass."""
    if isinstance(value, keywords.Written | _Listed):
        return value
    if isinstance(value, str) and isinstance(keywords.parse_value(value), tuple | list | dict | None):
        return value
    return keywords.Written.of(value)


def _typed_values(name: str, values: list[Any]) -> Choice:
    if not 0 < len(values) <= MAX_CHOICES:
        raise ValueError(f"{name} must have 1 to {MAX_CHOICES:,} values; got {len(values):,}")
    if "." in name and name.partition(".")[0] not in ARGUMENTS:
        raise ValueError(f"there is no {name!r}: only {', '.join(ARGUMENTS)} have entries")
    found = tuple(_text(one) if "." in name else _typed(name, one) for one in values)
    if len(set(found)) < len(found):
        raise ValueError(f"{name} must have different values; got {values}")
    return found


def _with(given: Settings, values: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Returns typed settings with these values. An entry keeps its place among the others."""
    found = dict(given)
    for name, value in values:
        setting, _, entry = name.partition(".")
        if entry:
            entries = keywords.by_name(found.get(setting, ())) | {entry: value}
            value = tuple(itertools.starmap(keywords.argument, entries.items()))
        found[setting] = value
    return found


def _resolved(given: Settings, grid: Mapping[str, Choice], choice: Choice) -> Resolved:
    return resolve(Config(**_with(given, zip(grid, choice, strict=True))))


def _kinds(grid: Mapping[str, Choice]) -> list[Choice]:
    """Returns the choices that may read different settings, as SGD and Adam do: numbers never do."""
    lists = (
        values if "." not in name and any(isinstance(one, str | bool) for one in values) else values[:1]
        for name, values in grid.items()
    )
    return list(itertools.product(*lists))


def _entries(settings: Settings, key: str) -> dict[str, Any]:
    """Returns arguments by name, from a table or from a list of NAME=VALUE."""
    found = settings.get(key, [])
    if isinstance(found, list) and all(isinstance(one, str) for one in found):
        return {name: _Listed(text) for name, text in keywords.by_name(found).items()}
    return found if isinstance(found, dict) else {}


def _protocol_args(protocol: Any, shared: Settings, own: Settings, place: Settings) -> dict[str, Any]:
    """Returns a row's `protocol_args` with the shared ones that its factory names; {} if no change."""
    if "protocol_args" not in shared or not is_own(protocol):
        return {}
    info = place.get("protocol_info")
    names = info.arguments if info else Source(protocol, (), place["task_dir"]).argument_names()
    if names is None:  # the copy does not name them, so a row's arguments replace the shared ones
        return {}
    for settings in (shared, own):
        _typed("protocol_args", settings.get("protocol_args", []))
    offered = _entries(shared, "protocol_args")
    mine = _entries(own, "protocol_args")
    taken = {name: one for name, one in offered.items() if name in names or ANY_ARGUMENT in names}
    is_unchanged = taken.keys() <= mine.keys() if "protocol_args" in own else taken == offered
    return {} if is_unchanged else {"protocol_args": taken | mine}


def _published(scores: Any, metric: Metric) -> Published:
    if not isinstance(scores, dict):
        raise ValueError(
            f"published must be a table of {', '.join(sorted(_PUBLISHED))}; got {scores!r}"
        )
    with prefixed("published"):
        require_known(scores, _PUBLISHED)
    for key, value in scores.items():
        is_number = type(value) in (int, float) and math.isfinite(value)
        if not is_number or (metric.is_share and not 0 <= value <= 1):
            allowed = "a number in [0, 1]" if metric.is_share else "a finite number"
            raise ValueError(f"published {key} must be {allowed}; got {value!r}")
    return Published(**scores)


def _ignored(row: Row, settings: Settings) -> set[str]:
    """Returns the given settings that change nothing, with any choice from the row's grid."""
    configs = (row.at(choice).config for choice in _kinds(dict(row.grid)))
    names = set.intersection(*(config.unused | config.idle for config in configs))
    return {name for name in names & settings.keys() if settings[name] != DEFAULTS[name]}


def _warnings(config: Resolved, shared: Settings, own: Settings, ignored: set[str]) -> Iterator[str]:
    names = ignored & own.keys()
    if is_own(config["protocol"]):
        names |= ignored & _OF_PROTOCOLS
        offered = (f"protocol_args.{name}" for name in _entries(shared, "protocol_args"))
        names |= {name for name in offered if value_of(config, name) is None}
    if names:
        yield f"without an effect in this row: {', '.join(sorted(names))}"
    yield from config.not_passed(config.named - ignored)
    yield from factory_arguments.warnings(config)
