"""Makes rows from a table's settings: which of them reach a row, which are tuned, which expanded.

A setting with a list of values is *tuned*: those values form the row's *grid*, and a *choice* is one
combination of them. A list under `expand` makes a separate row for each *entry*; a *coupled* entry sets
several settings at once. Entries are either *sizes*, at which methods are compared, or *variants* of a
method. *Shared* settings are those under `[settings]`. A row's *origin* is its label in the table's
file, before expansion. A table's *copy* is the version stored in the results folder.
"""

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
from gossip_jax.runner.config.user_objects import Given, names_user_code
from gossip_jax.runner.config.user_protocol import ANY_ARGUMENT, ProtocolReference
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
"""Settings by name, with their values as a table's file has them."""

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
"""The settings that a table may give."""

_NOT_TUNABLE = {
    *(field.name for section in (DataConfig, FaultConfig) for field in dataclasses.fields(section)),
    *("workers", "epochs", "steps", "total_examples", "eval_every", "context", "protocol"),
    *("balance", "shares", "init_from"),
} - {"augment"}
"""The settings that cannot be tuned: they say what is compared, and under which conditions."""

_COMMAND_OPTIONS = {"seeds", "jobs", "out", "backend", "data_dir", "download", "keep_models", "log"}
_PROTOCOL_SETTINGS = {*names_of("protocol"), "p", "peers", "graph", "routes"}
_PUBLISHED = [field.name for field in dataclasses.fields(Published)]


class _UnparsedText(str):
    """The VALUE in a list of NAME=VALUE: text that is yet to be parsed, and not a string value."""


class Expansion(NamedTuple):
    """A list over which a row is expanded."""

    entries: list[Entry]
    applied: tuple[str, ...]
    """The settings of the entries that the row does not set itself."""
    is_size: bool
    """Whether its entries are sizes at which methods are compared, and not variants of a method."""


def expansions(expand: Settings, row: Settings) -> list[Expansion]:
    """Returns the lists over which a row is expanded.

    These are the lists of the table's `expand`, followed by those of the row's `expand`. A list of the
    row replaces the table's list with the same settings.
    """
    row_lists = _parse_expand(row.get("expand", {}))
    row_arguments = _flatten_arguments({name: _arguments_of(row, name) for name in ARGUMENTS})
    set_by_row = {*row, *row_arguments}
    # All entries of a list have the same settings, so the first one stands for the list.
    for entries in row_lists:
        set_by_row.update(entries[0].settings)

    lists: list[Expansion] = []
    for entries in _parse_expand(expand):
        settings = entries[0].settings
        is_size = "protocol" not in settings  # A list of protocols gives methods.
        replacements = [other for other in row_lists if set(other[0].settings) == set(settings)]
        if replacements:
            replacement = replacements[0]
            row_lists.remove(replacement)
            lists.append(Expansion(replacement, replacement[0].settings, is_size))
        else:
            applied = tuple(name for name in settings if name not in set_by_row)
            lists.append(Expansion(entries, applied, is_size))
    for entries in row_lists:
        lists.append(Expansion(entries, entries[0].settings, is_size=False))

    names = [name for expansion in lists for name in expansion.applied]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"expand has {name} in two lists")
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
    """Returns a row with the variant and the size that one entry of each of its lists gives it.

    The size is added to those that the row has already, since one row serves all sizes that differ
    only in settings which it does not use. A variant's entry counts only if the row uses one of its
    settings.
    """
    size_entries: list[Entry] = []
    variant_entries: list[Entry] = []
    for expansion, entry in zip(lists, entries, strict=True):
        if expansion.is_size:
            size_entries.append(entry)
        elif set(expansion.applied) & dict(row.expanded).keys():
            variant_entries.append(entry)
    sizes = dict.fromkeys([*row.sizes, tuple(size_entries)]) if size_entries else ()
    coupled = tuple(expansion.applied for expansion in lists if len(expansion.applied) > 1)
    return dataclasses.replace(
        row, variant=name_of(variant_entries), sizes=tuple(sizes), coupled=coupled
    )


def _parse_expand(expand: object) -> list[list[Entry]]:
    """Validates an `expand`, and returns the entries of each of its lists.

    A key that is no setting has a list of tables, and the values of each table are used together.
    """
    if not isinstance(expand, dict):
        raise ValueError(f"expand must be a table, such as {{ workers = [4, 8] }}; got {expand!r}")
    lists: list[list[Entry]] = []
    for name, values in _flatten_arguments(expand).items():
        setting = name.partition(".")[0]
        is_setting = setting in SETTINGS
        if not is_setting and isinstance(values, dict) and _are_tables(values.values()):
            raise ValueError(
                f'expand needs a list for {name}; name its entries as in [{{ name = "small", ... }}]'
            )
        if not is_setting and isinstance(values, list) and _are_tables(values):
            lists.append(_coupled_entries(name, values))
            continue
        require_known([setting], SETTINGS)
        if not (isinstance(values, list) and values):
            raise ValueError(f"expand needs a list of values for {name}; got {values!r}")
        entries: list[Entry] = []
        for value in _typed_values(name, values):
            entry_values = ((name, value),)
            entries.append(Entry(_described(entry_values), entry_values))
        lists.append(entries)
    return lists


def _are_tables(values: Collection[object]) -> bool:
    return bool(values) and all(isinstance(value, dict) and value for value in values)


def _coupled_entries(name: str, raw_tables: Sequence[Settings]) -> list[Entry]:
    """Validates a list of tables in `expand`, and returns an entry for each table.

    An entry without a name is named after its first settings, as many as tell the entries apart.
    """
    tables = [_flatten_arguments(table) for table in raw_tables]
    entry_names = [table.pop(ENTRY_NAME, None) for table in tables]
    for entry_name in entry_names:
        if entry_name is not None and not (isinstance(entry_name, str) and entry_name.strip()):
            raise ValueError(f"a name in expand's {name} must be a text; got {entry_name!r}")
    if not tables[0] or any(table.keys() != tables[0].keys() for table in tables):
        raise ValueError(f"each table in expand's {name} must have the same settings, at least one")
    require_known([key.partition(".")[0] for key in tables[0]], SETTINGS)
    items: list[Values] = []
    for table in tables:
        items.append(tuple((key, _typed_values(key, [table[key]])[0]) for key in tables[0]))
    if len(set(items)) < len(items):
        raise ValueError(f"{name} must have different values; got {raw_tables}")
    num_shown = 1
    while len({item[:num_shown] for item in items}) < len(items):
        num_shown += 1
    entries = [
        Entry(entry_name or _described(item[:num_shown]), item)
        for entry_name, item in zip(entry_names, items, strict=True)
    ]
    if len({entry.name for entry in entries}) < len(entries):
        raise ValueError(f"{name} must have different names; got {name_of(entries)}")
    return entries


def label_of(origin: str, expanded: Values) -> str:
    """Returns the label of an expanded row."""
    return f"{origin}, {_described(expanded)}" if expanded else origin


def _described(values: Values) -> str:
    """Returns a text such as "width = 8, steps = 10". It names no folder above the table's."""
    parts: list[str] = []
    for name, value in values:
        text = " ".join(value) if name == "init_from" else str(value)
        text = text.removeprefix("<python>:")  # the mark of an object that was passed from Python
        if os.path.isabs(text):
            text = os.path.basename(text)
        short_name = name.rpartition(".")[2]
        parts.append(f"{short_name} = {text}")
    return ", ".join(parts)


def grid_of(settings: Settings) -> dict[str, Choice]:
    """Returns the tuned values by name, such as "p" or "task_args.width". Raises ValueError."""
    grid: dict[str, Choice] = {}
    for name, values in sorted(_flatten_arguments(settings).items()):
        if not isinstance(values, list) or name.partition(".")[0] not in SETTINGS:
            continue
        if "." not in name:
            if not values:
                continue
            # For a setting that takes a list, only a list of lists gives values to choose from.
            takes_a_list = isinstance(DEFAULTS.get(name), tuple)
            if takes_a_list and not isinstance(values[0], list):
                continue
        if name in ARGUMENTS:
            raise ValueError(f"to tune an entry of {name}, write {name} = {{ NAME = [VALUES] }}")
        if name in _NOT_TUNABLE:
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
      row: the settings of the row itself.
      place: its `task_dir`, and its `task_info` and `protocol_info` if a copy has them.
    """
    row_settings = {
        key: value for key, value in row.items() if key not in ("published", "expand", "baseline")
    }
    require_known(row_settings, SETTINGS)
    if not isinstance(row.get("baseline", ""), str):
        raise ValueError(f"baseline must be the label of a row; got {row['baseline']!r}")
    if "published" in row and expanded:
        raise ValueError("published scores are those of one row, and this one is expanded")

    # Merge the settings, and separate those that are tuned or expanded.
    expanded_values = dict(expanded)
    merged = with_moved_task({**shared, **row_settings})  # upgrades an old name of the fine-tuning task
    protocol = expanded_values.get("protocol", merged.get("protocol"))
    merged |= _protocol_args(protocol, shared, row_settings, place)
    merged = {key: value for key, value in merged.items() if key not in expanded_values}
    grid = {name: values for name, values in grid_of(merged).items() if name not in expanded_values}
    num_choices = math.prod(len(values) for values in grid.values())
    if num_choices > MAX_CHOICES:
        raise ValueError(
            f"its grid has {num_choices:,} combinations of values; the limit is {MAX_CHOICES:,}"
        )

    # Build the arguments of `Config` for the first choice of the grid.
    settings = {key: _typed(key, value) for key, value in merged.items() if key not in grid}
    first_choice = [(name, values[0]) for name, values in grid.items()]
    settings = _with_values(settings, [*first_choice, *expanded])
    settings.update(place)
    task = settings.get("task")
    if isinstance(task, Given):
        settings["task"] = str(task)
        settings["task_object"] = task.value
    # Paths are relative to the table's file, except for a text file in a table of release 0.2.0.
    settings["task_dir"] = table_directory(settings.get("text_file"), place["task_dir"])

    # Drop the shared settings that no choice reads. Those that the row names itself stay, except
    # within a coupled entry of `expand`.
    trial_configs = [_resolve_choice(settings, grid, choice) for choice in _structural_choices(grid)]
    unread = set.intersection(*(config.unused for config in trial_configs))
    if trial_configs[0].spec.defaults.get("momentum") == 0:
        unread.add("momentum")  # The protocol has a momentum already, and would get a second one.
    dropped: dict[str, Any] = {}
    for name in unread - {*row_settings, *row.get("expand", ())}:
        dropped[name] = settings.pop(name, None)
    # Reuse the descriptions of the user's code, so that it is not inspected for every choice.
    for name in ("task_info", "protocol_info"):
        info = trial_configs[0][name]
        if info:
            settings[name] = info
    grid = {name: values for name, values in grid.items() if name.partition(".")[0] in settings}
    expanded = tuple((name, value) for name, value in expanded if name.partition(".")[0] in settings)

    configure = functools.cache(functools.partial(_resolve_choice, settings, grid))
    configs = [configure(choice) for choice in _structural_choices(grid)]
    # A setting need not take effect in every choice, so the one that reads the most is checked.
    require_effect(min(configs, key=lambda config: len(config.unused)))
    expanded_settings = [name.partition(".")[0] for name, _ in expanded]
    return Row(
        label=label_of(origin, expanded),
        config=configs[0],
        published=_published(row.get("published", {}), configs[0].task.metric),
        own_settings=(*row_settings, *expanded_settings),
        grid=tuple(grid.items()),
        configure=configure,
        origin=origin,
        expanded=expanded,
        baseline=row.get("baseline"),
        eval_every=settings.get("eval_every"),
        once_in_names=once_in_names(dropped),  # finds the folders that release 0.1.0 named after them
    )


def check_choices(row: Row, import_tasks: bool) -> None:
    """Raises ValueError if a choice from the grid is not allowed, or makes another kind of task.

    The second check runs the user's code, and so is made only with `import_tasks`.
    """
    configs = [row.at(choice).config for choice in row.choices]
    if not import_tasks:
        return
    config_by_task_args = {config["task_args"]: config for config in configs[1:]}
    for task_args, config in config_by_task_args.items():
        if task_args == row.config["task_args"]:
            continue
        # All choices hold the first one's description of the task, so describe the task again.
        task_info = resolve(config.replace(task_info=None))["task_info"]
        if task_info != config["task_info"]:
            raise ValueError(
                f"with {' '.join(task_args)}, the task has other metrics or defaults, so that cannot "
                "be tuned; expand makes a row for each value"
            )


def with_warnings(rows: Sequence[Row], shared: Settings, given: Mapping[str, Settings]) -> list[Row]:
    """Adds the warnings to each row. `given` has the rows' settings in the file, by origin.

    A shared setting need not suit every built-in protocol. It is named if it suits no row, and for each
    row whose protocol is a user's, since that may call it something else.
    """
    row_settings = {row.label: {**given[row.origin], **dict(row.expanded)} for row in rows}
    ignored = {row.label: _ignored_settings(row, {**shared, **row_settings[row.label]}) for row in rows}
    ignored_by_all = set(shared).intersection(*ignored.values()).difference(*row_settings.values())
    if any(names_user_code(row.config["protocol"]) for row in rows):
        ignored_by_all -= _PROTOCOL_SETTINGS
    common_warnings: list[str] = []
    if ignored_by_all:
        common_warnings.append(f"without an effect in any row: {', '.join(sorted(ignored_by_all))}")
    warned_rows: list[Row] = []
    for row in rows:
        warnings = _warnings(row.config, shared, row_settings[row.label], ignored[row.label])
        labelled = [f"{escaping.one_line(row.short_label)}: {warning}" for warning in warnings]
        warned_rows.append(dataclasses.replace(row, warnings=(*common_warnings, *labelled)))
    return warned_rows


def with_distinct_names(rows: list[Row]) -> tuple[Row, ...]:
    """Adds a suffix to the folder name of a row if a different row already has that name.

    For example, the texts en/train.txt and de/train.txt give the same name.
    """
    first_by_name: dict[str, Row] = {}
    distinct: list[Row] = []
    for row in rows:
        first = first_by_name.setdefault(row.name(row.config), row)
        suffix = ""
        if first.config != row.config:
            suffix = digest(repr(row.config.select(sorted(row.own_settings))))
        distinct.append(dataclasses.replace(row, suffix=suffix))
    return tuple(distinct)


def require_whole_label(label: str, row: Settings) -> None:
    """Raises ValueError if TOML has read a label with a dot as a table within a table."""
    known = (*SETTINGS, *KEYS, "published")
    for key, value in row.items():
        # A key that resembles a known one is more likely misspelt, which `require_known` reports.
        if isinstance(value, dict) and not difflib.get_close_matches(str(key)[:100], known, cutoff=0.8):
            whole = escaping.one_line(f"{label}.{key}")
            raise ValueError(
                f'there is no {key!r}; a label with a point needs quotes, as in "{whole}" = {{ ... }}'
            )


def require_known(given: Collection[str], known: Collection[str]) -> None:
    """Raises ValueError for a key that is not `known`, and says where it may belong."""
    for key in given:
        if key in known:
            continue
        if key in _ASYNCHRONOUS:
            hint = "tables train synchronously"
        elif key in _COMMAND_OPTIONS or key == "seed":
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


def _flatten_arguments(settings: Settings) -> dict[str, Any]:
    """Returns settings in which each argument has its own key, such as "task_args.width"."""
    flat: dict[str, Any] = {}
    for key, value in settings.items():
        if key in ARGUMENTS and isinstance(value, dict):
            for name, argument in value.items():
                flat[f"{key}.{name}"] = argument
        else:
            flat[key] = value
    return flat


def _typed(key: str, value: Any) -> Any:
    """Converts a value from a table's file to its setting's type.

    A table of arguments becomes a tuple of NAME=VALUE. Only the arguments of a protocol are sorted.
    """
    if key in ARGUMENTS and isinstance(value, dict):
        names = sorted(value) if key == "protocol_args" else value
        return tuple(keywords.argument(name, _argument_text(value[name])) for name in names)
    return typed(key, value)


def _argument_text(value: object) -> str:
    """Returns the VALUE of NAME=VALUE for an argument's value in a table's file.

    A string such as "None" or "[1, 2]" stays as it is, and is later parsed: TOML has no None, and a
    list would be tuned. Text that is a VALUE already stays too. Any other value becomes `Written`, a
    text that remembers its value.
    """
    if isinstance(value, keywords.Written | _UnparsedText):
        return value
    if isinstance(value, str) and isinstance(keywords.parse_value(value), tuple | list | dict | None):
        return value
    return keywords.Written.of(value)


def _typed_values(name: str, values: list[Any]) -> Choice:
    """Validates and converts the values over which a setting or an argument is tuned or expanded."""
    if not 0 < len(values) <= MAX_CHOICES:
        raise ValueError(f"{name} must have 1 to {MAX_CHOICES:,} values; got {len(values):,}")
    if "." in name and name.partition(".")[0] not in ARGUMENTS:
        raise ValueError(f"there is no {name!r}: only {', '.join(ARGUMENTS)} have entries")
    if "." in name:
        converted = tuple(_argument_text(value) for value in values)
    else:
        converted = tuple(_typed(name, value) for value in values)
    if len(set(converted)) < len(converted):
        raise ValueError(f"{name} must have different values; got {values}")
    return converted


def _with_values(settings: Settings, values: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Returns typed settings with these values. An argument keeps its place among the others."""
    updated = dict(settings)
    for name, value in values:
        setting, _, argument = name.partition(".")
        if argument:
            texts = keywords.by_name(updated.get(setting, ())) | {argument: value}
            updated[setting] = tuple(keywords.argument(key, text) for key, text in texts.items())
        else:
            updated[setting] = value
    return updated


def _resolve_choice(settings: Settings, grid: Mapping[str, Choice], choice: Choice) -> Resolved:
    chosen = _with_values(settings, zip(grid, choice, strict=True))
    return resolve(Config(**chosen))


def _structural_choices(grid: Mapping[str, Choice]) -> list[Choice]:
    """Returns the choices of a grid that may differ in which settings they read.

    A name or a switch can change that, as SGD and Adam read different settings. A number or an argument
    cannot, so its first value stands for all.
    """
    alternatives: list[Choice] = []
    for name, values in grid.items():
        if "." not in name and any(isinstance(value, str | bool) for value in values):
            alternatives.append(values)
        else:
            alternatives.append(values[:1])
    return list(itertools.product(*alternatives))


def _arguments_of(settings: Settings, key: str) -> dict[str, Any]:
    """Returns arguments by name, from a table or from a list of NAME=VALUE."""
    arguments = settings.get(key, [])
    if isinstance(arguments, list) and all(isinstance(argument, str) for argument in arguments):
        return {name: _UnparsedText(text) for name, text in keywords.by_name(arguments).items()}
    return arguments if isinstance(arguments, dict) else {}


def _protocol_args(
    protocol: Any, shared: Settings, row_settings: Settings, place: Settings
) -> dict[str, Any]:
    """Merges a row's `protocol_args` with those shared ones that the factory of its protocol accepts.

    Returns:
      A dict with the key "protocol_args", or an empty dict if the row's arguments stay as they are.
    """
    if "protocol_args" not in shared or not names_user_code(protocol):
        return {}
    info = place.get("protocol_info")
    names = (
        info.arguments if info else ProtocolReference(protocol, (), place["task_dir"]).argument_names()
    )
    # `info` comes from the table's copy in a results folder, and may not list the arguments. A row's
    # arguments then replace the shared ones.
    if names is None:
        return {}
    for settings in (shared, row_settings):
        _typed("protocol_args", settings.get("protocol_args", []))  # raises if they are invalid
    shared_args = _arguments_of(shared, "protocol_args")
    row_args = _arguments_of(row_settings, "protocol_args")
    accepted = {
        name: value for name, value in shared_args.items() if name in names or ANY_ARGUMENT in names
    }
    if "protocol_args" in row_settings:
        is_unchanged = accepted.keys() <= row_args.keys()
    else:
        is_unchanged = accepted == shared_args
    return {} if is_unchanged else {"protocol_args": accepted | row_args}


def _published(scores: Any, metric: Metric) -> Published:
    """Validates a row's published scores."""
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


def _ignored_settings(row: Row, settings: Settings) -> set[str]:
    """Returns the given settings that change nothing, with any choice from the row's grid."""
    configs = (row.at(choice).config for choice in _structural_choices(dict(row.grid)))
    names = set.intersection(*(config.unused | config.idle for config in configs))
    return {name for name in names & settings.keys() if settings[name] != DEFAULTS[name]}


def _warnings(
    config: Resolved, shared: Settings, row_settings: Settings, ignored: set[str]
) -> Iterator[str]:
    """Yields the warnings about one row, whose `ignored` settings have no effect."""
    names = ignored & row_settings.keys()
    if names_user_code(config["protocol"]):
        names |= ignored & _PROTOCOL_SETTINGS
        shared_args = (f"protocol_args.{name}" for name in _arguments_of(shared, "protocol_args"))
        # A shared argument that the factory does not accept has not reached the row's settings.
        names |= {name for name in shared_args if value_of(config, name) is None}
    if names:
        yield f"without an effect in this row: {', '.join(sorted(names))}"
    yield from config.not_passed(config.named - ignored)
    yield from factory_arguments.warnings(config)
