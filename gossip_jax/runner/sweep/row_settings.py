"""Which of a table's settings reach a row, and the warnings about those that do not."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gossip_jax.runner.config import DEFAULTS, Resolved, names_of, typed
from gossip_jax.runner.config.own import is_own
from gossip_jax.runner.config.own_protocol import ANY_ARGUMENT, Source
from gossip_jax.runner.sweep.table import Row
from gossip_jax.runner.trainer import arguments
from gossip_jax.runner.util import escaping

Settings = Mapping[str, Any]
"""As a table's file has them."""

_OF_PROTOCOLS = {*names_of("protocol"), "p", "peers", "graph", "routes"}


def protocol_args(shared: Settings, own: Settings, place: Settings) -> dict[str, Any]:
    """Returns a row's `protocol_args` with the shared ones that its factory names; {} if no change."""
    protocol = {**shared, **own}.get("protocol", "")
    if "protocol_args" not in shared or not is_own(protocol):
        return {}
    info = place.get("protocol_info")
    names = info.arguments if info else Source(protocol, (), place["task_dir"]).argument_names()
    if names is None:  # a copy of release 0.6.0, in which a row's arguments replaced the shared ones
        return {}
    offered, mine = _arguments(shared), _arguments(own)
    taken = {name: one for name, one in offered.items() if name in names or ANY_ARGUMENT in names}
    is_unchanged = taken.keys() <= mine.keys() if "protocol_args" in own else taken == offered
    return {} if is_unchanged else {"protocol_args": taken | mine}


def with_warnings(rows: Sequence[Row], shared: Settings, given: Mapping[str, Settings]) -> list[Row]:
    """Adds the warnings to each row. `given` has their own settings, by label.

    A shared setting need not suit every built-in protocol. It is named if it suits no row, and for each
    row whose protocol is a user's, since that may call it something else.
    """
    ignored = {row.label: _ignored(row.config, {**shared, **given[row.label]}) for row in rows}
    by_all = set(shared).intersection(*ignored.values()).difference(*given.values())
    if any(is_own(row.config["protocol"]) for row in rows):
        by_all -= _OF_PROTOCOLS
    common = [f"without an effect in any row: {', '.join(sorted(by_all))}"] * bool(by_all)
    found = []
    for row in rows:
        own = _warnings(row.config, shared, given[row.label], ignored[row.label])
        labelled = (f"{escaping.one_line(row.label)}: {warning}" for warning in own)
        found.append(dataclasses.replace(row, warnings=(*common, *labelled)))
    return found


def _ignored(config: Resolved, settings: Settings) -> set[str]:
    is_tuned = isinstance(settings.get("compressor"), list)  # `config` has only the first
    names = config.unused if is_tuned else config.unused | config.idle
    return {name for name in names & settings.keys() if settings[name] != DEFAULTS[name]}


def _warnings(config: Resolved, shared: Settings, own: Settings, ignored: set[str]) -> Iterator[str]:
    names = ignored & own.keys()
    if is_own(config["protocol"]):
        names |= ignored & _OF_PROTOCOLS
        passed = {one.partition("=")[0] for one in config["protocol_args"]}
        names |= {f"protocol_args.{name}" for name in _arguments(shared).keys() - passed}
    if names:
        yield f"without an effect in this row: {', '.join(sorted(names))}"
    yield from config.not_passed(config.named - ignored)
    yield from arguments.warnings(config)


def _arguments(settings: Settings) -> dict[str, Any]:
    """Returns `protocol_args` by name, from a table or from a list of NAME=VALUE."""
    if isinstance(found := settings.get("protocol_args", []), dict):
        return found
    return {
        name: text for name, _, text in (one.partition("=") for one in typed("protocol_args", found))
    }
