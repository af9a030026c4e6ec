"""The rules of `--resume`: which settings may change, and the command that resumes a run."""

import shlex
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import (
    Config,
    moved_task_args,
    names_of,
    names_that_may_change,
    own,
    portable,
)
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.cli import flag


def stored_config(path: Path) -> Config:
    """Returns the settings of the run in a directory, for resuming it."""
    return RunDirectory(path).read_config().replace(resume=path)


def checked(stored: Config, config: Config) -> Config:
    """Returns the settings with which a run resumes.

    Args:
      stored: the result of `stored_config`.
      config: those settings, with the user's changes.

    Raises:
      ValueError: a setting was changed that must not be, or the run has finished.
    """
    path = stored.output.resume
    assert path is not None
    if (task := stored.data.task) and ":" not in task and config.data.task_object is None:
        raise ValueError(
            f"the task of the run in {path} was passed from Python, so resume it there: "
            f"train(task, Config(resume={str(path)!r}))"
        )
    intervals = {"checkpoint_every", "checkpoint_seconds"}
    changed = {name for name in intervals if config[name] != stored[name]}
    if len(changed) == 1:  # it replaces the other
        config = config.replace(**dict.fromkeys(intervals - changed))
    may_change = names_that_may_change()
    moved = moved_task_args(task, config.data.task_args, stored.data.task_dir, config.data.task_dir)
    config = config.replace(task_args=moved)
    before, now = (portable(one.select([*names_of("result"), "out"])) for one in (stored, config))
    for name in sorted(before.keys() - {*may_change, "protocol_info"}):
        if now[name] != before[name]:
            raise ValueError(
                f"{flag(name)} is {config[name]}, but {stored[name]} in the run in {path}, and "
                f"--resume cannot change it: leave it out. It can change "
                f"{', '.join(map(flag, sorted(may_change)))}"
            )
    _check_length(stored, config, path)
    return config


def _check_length(stored: Config, config: Config, path: Path) -> None:
    unit, other = ("epochs", "steps") if stored.training.steps is None else ("steps", "epochs")
    if config[other] != stored[other]:
        raise ValueError(f"the run in {path} is counted in {flag(unit)}: leave out {flag(other)}")
    before, now = stored[unit], config[unit] or 0
    why_fixed = ""
    if config.optimization.schedule == "cosine":  # the learning rate decays over the whole length
        why_fixed = "with --schedule cosine"
    elif unit == "steps" and before % stored["eval_every"]:  # its last interval is shorter
        why_fixed = f"since it is no multiple of --eval-every {stored['eval_every']},"
    differs = f"{flag(unit)} is {now}, but {before} in the run in {path}"
    if why_fixed and now != before:
        raise ValueError(f"{differs}: {why_fixed} it cannot be changed; leave it out")
    if now < before:
        raise ValueError(f"{differs}: it can only be made longer")
    directory, epochs = RunDirectory(path), stored.training.epochs
    if now == before and directory.has_result and (directory.ended_after() or epochs) >= epochs:
        extend = f"give it more {flag(unit)} than {before} to continue it"
        remedy = f"{why_fixed.rstrip(',')}, it cannot be made longer" if why_fixed else extend
        raise ValueError(f"the run in {path} has finished; {remedy}")


def hint(out: Path, config: Config, flags: str = "", **changed: Any) -> str:
    """Returns the command that resumes a run, with `flags`, `changed` and any unstored settings."""
    objects = "".join(f", {name}=..." for name in own.SETTINGS if isinstance(config[name], own.Given))
    if objects or config.data.task_object is not None:
        settings = "".join(f", {name}={value!r}" for name, value in changed.items())
        return f"resume with: train(task, Config(resume={str(out)!r}{settings}){objects})"
    directory, command = RunDirectory(out), ["gossip-jax train --resume", shlex.quote(str(out))]
    stored = directory.read_config() if directory.has_config else config
    shown = {*names_of("result"), "data_dir", "task_dir", "ray", "export"}
    if config.training.steps is not None:
        shown.remove("epochs")  # derived
    for name in names_that_may_change():
        now = changed.get(name, config[name])
        if name in shown and now != stored[name]:
            command += [flag(name), shlex.quote(str(now))]
    if "abandon" in changed:
        command += ["--abandon", *changed["abandon"]]
    return f"resume with: {' '.join(filter(None, [*command, flags]))}"
