"""The settings that say where a model or a dataset is. Checksums identify those, so they may move."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import own
from gossip_jax.runner.tasks.registry import TASKS, arguments_of


def portable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` without its paths, for comparing it between machines."""
    found = {name: value for name, value in settings.items() if name != "text_file"}
    if found.get("dataset") not in TASKS:
        found["dataset"] = "(your own)"
    if "task_args" in found:
        special = arguments_of(found.get("task"))
        found["task_args"] = [
            f"{name}={'(a path)' if name in special.paths and os.path.isabs(text) else text}"
            for name, _, text in (one.partition("=") for one in found["task_args"])
            if name not in special.local
        ]
    for name in ("task", *own.SETTINGS):
        if isinstance(found.get(name), str):
            found[name] = os.path.basename(found[name])
    return found


def earlier_task_args(task: str | None, arguments: Sequence[str]) -> list[str]:
    """Returns the arguments with which the task of a run from before 0.5.0 reads the same data."""
    return [*arguments, *(one for one in arguments_of(task).earlier if one not in arguments)]


def moved_task_args(
    task: str | None, arguments: Sequence[str], old: Path | None, new: Path | None
) -> tuple[str, ...]:
    """Returns a task's arguments after the run's `task_dir` has moved, with all that it held."""
    if old is None or new is None:
        return tuple(arguments)

    def moved(argument: str) -> str:
        name, _, text = argument.partition("=")
        if name not in arguments_of(task).paths or not Path(text).is_relative_to(old.absolute()):
            return argument
        there = new.absolute() / Path(text).relative_to(old.absolute())
        return f"{name}={there}" if there.exists() else argument

    return tuple(map(moved, arguments))


def public(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` for a file that others may get.

    It names files without their folders, and a task's arguments without their values.
    """
    found = dict(settings)
    for name in ("dataset", "text_file", "task", *own.SETTINGS):
        if isinstance(found[name], str):
            found[name] = Path(found[name]).name
    found["task_args"] = [one.partition("=")[0] for one in found["task_args"]]
    pairs = (one.partition("=") for one in found["protocol_args"])
    found["protocol_args"] = [f"{name}={Path(text).name}" for name, _, text in pairs]
    return found
