"""Matches a table's arguments to those of its stored runs by value, in any order and spelling.

A folder's name and a record hold the text of the arguments. So a row whose arguments have the values of
a stored run takes that run's text, and everything else can compare texts.

The *arguments* are the NAME=VALUE lists in settings such as `task_args`. A *choice* is one combination
of the values that a row tunes.
"""

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.values import ARGUMENTS, stored_spelling
from gossip_jax.runner.sweep.table import LENGTH_IN_NAME, Choice, Row, Table


class _Folder(NamedTuple):
    """The name of a folder with runs, and their arguments by setting."""

    name: str
    arguments: dict[str, tuple[str, ...]]

    def holds(self, row: Row, config: Resolved) -> bool:
        """Returns whether this folder has the row's runs with `config`, at any length or version."""
        if self.arguments != config.select(ARGUMENTS):
            return False
        stem = LENGTH_IN_NAME.sub("", dataclasses.replace(row, version="").name(config))
        return self.name.startswith(f"{stem}-")


def respelled(table: Table, stored: Iterable[tuple[str, Mapping[str, Any]]]) -> Table:
    """Returns a table whose rows spell their arguments as their stored runs do.

    Args:
      table: the table, with the arguments as its file spells them.
      stored: the name of each folder of its stored runs, with the settings of a run in it.
    """
    if not any(row.config[name] for row in table.rows for name in ARGUMENTS):
        return table
    folders: list[_Folder] = []
    for name, settings in stored:
        arguments = {setting: tuple(settings[setting]) for setting in ARGUMENTS}
        folders.append(_Folder(name, arguments))
    if not folders:
        return table
    rows_at_choices = [row.at(choice) for row in table.rows for choice in row.choices]
    unmatched = [
        folder
        for folder in folders
        if not any(folder.holds(row, row.config) for row in rows_at_choices)
    ]
    if not unmatched:
        return table
    rows = tuple(_respelled_row(row, folders, unmatched) for row in table.rows)
    return dataclasses.replace(table, rows=rows)


def _respelled_row(row: Row, folders: Sequence[_Folder], unmatched: Sequence[_Folder]) -> Row:
    """Respells each choice that has no folder, if that makes it match an `unmatched` folder."""

    @functools.cache
    def configure(choice: Choice) -> Resolved:
        chosen = row.at(choice)
        config = chosen.config
        if any(folder.holds(chosen, config) for folder in folders):
            return config
        for folder in unmatched:
            spelled = stored_spelling(config.select(ARGUMENTS), folder.arguments)
            if spelled == folder.arguments:
                respelled_config = Resolved.unchecked(config, **spelled)
                if folder.holds(chosen, respelled_config):
                    return respelled_config
        return config

    return dataclasses.replace(row, config=configure(row.choices[0]), configure=configure)
