"""The rules of `--resume` and `--if-exists`: which run continues, and which settings may change."""

import filecmp
import os
import shlex
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import (
    Config,
    OutputConfig,
    Resolved,
    moved_task_args,
    names_of,
    names_that_may_change,
    outer,
    portable,
    resolve,
    user_objects,
)
from gossip_jax.runner.storage.migrations.settings import kept_defaults
from gossip_jax.runner.storage.recovery.extension import how_to_branch
from gossip_jax.runner.storage.recovery.parent_run import is_origin_of
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.user.adapter import TaskInfo
from gossip_jax.runner.util.flag_names import either, flag

_KEPT_UNLESS_GIVEN = ("reader", "workers_per_process", "eval_every", "validate_every", "origin")
"""Settings whose defaults depend on the release, length, devices or parent with which a run began."""


def stored_config(path: Path) -> Resolved:
    """Returns the settings of the run in a directory, for resuming it."""
    return resolve(RunDirectory(path).read_config().replace(resume=path))


def stored_run(output: OutputConfig) -> Path | None:
    """Returns the directory of the run that these settings continue, if they do."""
    if output.resume:
        return output.resume
    if output.if_exists == "resume" and output.out and RunDirectory(output.out).has_config:
        return output.out
    return None


def located(config: Resolved, given: Config) -> Resolved:
    """Returns the settings with `resume` at the directory of the run that continues, if one does.

    With both `resume` and `out`, this copies the run to `out`. A run that continues in `out` keeps the
    defaults with which it began, and its settings are `checked`. Without `out`, `config` is returned.

    Args:
      config: the checked settings, which with `resume` are a result of `checked`.
      given: the settings as the user gave them.

    Raises:
      ValueError: `out` holds another run, or `--if-exists resume` has no directory to look in.
      OSError: the run cannot be read or copied.
    """
    out = config.output.out
    original = config.output.resume
    may_exist = config["if_exists"] == "resume"
    if out is None and original is None and may_exist:
        raise ValueError(
            f"{flag('if_exists', 'resume')} needs {flag('out')}, the directory in which to look for "
            "the run"
        )
    if out is None or not stored_run(config.output):
        return config
    if original is not None and not (out.exists() and out.samefile(original)):
        _copy(original, out, may_exist)
    stored = stored_config(out)
    kept_settings = stored.select(name for name in _KEPT_UNLESS_GIVEN if name not in given.given())
    # The run also keeps the defaults of an earlier release, and those that it derived from its length.
    kept_settings |= kept_defaults(config, stored.settings(), given.given())
    kept_settings |= outer.derived_earlier(config, stored.settings())
    if config.training.steps is not None:  # The epochs were derived from the steps.
        kept_settings["epochs"] = stored.training.epochs
    return resolve(checked(stored, config.replace(resume=out, out=None, **kept_settings)))


def _copy(original: Path, out: Path, may_exist: bool) -> None:
    """Copies a run to `out`, unless it is there. Raises ValueError if another run is there.

    An earlier copy whose settings have changed since is accepted only with `may_exist`.
    """
    directory = RunDirectory(original)
    if not RunDirectory(out).has_config:
        directory.copy_to(out)
    if directory.read_name() != RunDirectory(out).read_name():
        raise ValueError(f"{flag('out', out)} holds another run than {original}; name a new directory")
    if not (may_exist or filecmp.cmp(original / "config.json", out / "config.json", shallow=False)):
        raise ValueError(
            f"the run in {original} has already been continued in {out}: give "
            f"{flag('if_exists', 'resume')} to continue it there, or name another {flag('out')}"
        )


def has_finished(config: Config) -> bool:
    """Returns whether `--if-exists resume` has found a finished run of this length."""
    path = config.output.resume
    if config["if_exists"] != "resume" or path is None:
        return False
    length_settings = ("epochs", "steps")
    directory = RunDirectory(path)
    return directory.has_result and directory.read_config().select(length_settings) == config.select(
        length_settings
    )


def require_writable(path: Path) -> None:
    """Raises ValueError if a run cannot continue in its own directory."""
    if not os.access(path, os.W_OK):
        raise ValueError(
            f"the run in {path} cannot be written to: give it to {flag('resume')} together with "
            f"{flag('out')}, a directory to which it is copied and in which it continues"
        )


def checked(stored: Resolved, config: Config) -> Config:
    """Returns the settings with which a run resumes.

    Args:
      stored: the result of `stored_config`.
      config: those settings, with the user's changes.

    Raises:
      ValueError: a setting was changed that must not be, or the run has finished.
    """
    path = stored.output.resume
    assert path is not None
    task = stored.data.task
    # A task that can be imported is named FILE.py:NAME or MODULE:NAME.
    if task and ":" not in task and config.data.task_object is None:
        raise ValueError(
            f"the task of the run in {path} was passed from Python, so resume it there: "
            f"train(task, Config(resume={str(path)!r}))"
        )
    must_check_parent = config["if_exists"] == "resume" or config["init_from"] != stored["init_from"]
    if must_check_parent and not is_origin_of(stored, config["init_from"]):
        raise ValueError(
            f"the run in {path} did not start from what {flag('init_from')} names now: name another "
            f"{flag('out')} for a new run, or continue that one with {flag('resume')} alone"
        )
    config = _without_replaced_settings(stored, config)
    # If the task's directory has moved, the paths among its arguments move with it.
    moved_args = moved_task_args(
        task, config.data.task_args, stored.data.task_dir, config.data.task_dir
    )
    config = config.replace(task_args=moved_args)
    may_change = names_that_may_change()
    not_compared = {*may_change, "protocol_info"}
    averages_all = stored.spec.averages_gradients or stored["protocol"] == "post_local_sgd"
    if averages_all and stored["share_statistics"] is None:  # Release 0.10.0 left this setting open.
        not_compared.add("share_statistics")
    # The settings that affect the result are compared, without paths that differ between machines.
    stored_values = portable(stored.select(names_of("result")))
    new_values = portable(config.select(names_of("result")))
    for name in sorted(stored_values.keys() - not_compared):
        if new_values[name] == stored_values[name]:
            continue
        if name == "task_info" and _ranks_alike(stored_values[name], new_values[name]):
            continue
        value = "left out" if config[name] is None else config[name]
        difference = f"{flag(name)} is {value}, but {stored[name]} in the run in {path}"
        if name == "task_info":
            difference = f"the task has other metrics than that of the run in {path}"
        if config["if_exists"] == "resume":
            raise ValueError(
                f"{difference}: give that run's settings, or name another {flag('out')}, and perhaps "
                f"{how_to_branch(path)}"
            )
        allowed = ", ".join(map(flag, sorted(may_change)))
        raise ValueError(
            f"{difference}, and {flag('resume')} cannot change it: leave it out, or "
            f"{how_to_branch(path)}. {flag('resume')} can change {allowed}"
        )
    _check_length(stored, config, path)
    return config


def _without_replaced_settings(stored: Resolved, config: Config) -> Config:
    """Lets a new checkpoint interval or length replace the stored one that has another unit."""
    intervals = {"checkpoint_every", "checkpoint_seconds"}
    changed = {name for name in intervals if config[name] != stored[name]}
    if len(changed) == 1:
        (replaced,) = intervals - changed
        config = config.replace(**{replaced: None})
    total_examples = config["total_examples"]
    has_same_steps = config["steps"] == stored["steps"]
    if total_examples and total_examples != stored["total_examples"] and has_same_steps:
        return config.replace(steps=total_examples // config["batch_size"])
    if total_examples == stored["total_examples"] and not has_same_steps:
        return config.replace(total_examples=None)
    return config


def _ranks_alike(stored: TaskInfo | None, requested: TaskInfo | None) -> bool:
    """Returns whether two versions of a task have metrics that give the same scores and best epoch."""
    return bool(stored and requested and stored.scored == requested.scored)


def _check_length(stored: Resolved, config: Config, path: Path) -> None:
    """Raises ValueError if the run cannot have the requested length, or has nothing left to train."""
    unit, other_unit = ("epochs", "steps") if stored.training.steps is None else ("steps", "epochs")
    if config[other_unit] != stored[other_unit]:
        if config["total_examples"] and unit == "epochs":
            other_unit = "total_examples"
        raise ValueError(
            f"the run in {path} is counted in {flag(unit)}: leave out {flag(other_unit)}, or "
            f"{how_to_branch(path)}"
        )
    if stored["total_examples"] and config["total_examples"]:
        unit = "total_examples"
    stored_length = stored[unit]
    length = config[unit] or 0
    # The length is fixed if some setting is defined relative to it.
    why_fixed = ""
    scaled_setting = stored.scaled_to_length
    # `RATES` are p and α, whose schedules may count in percent of the run.
    percent_schedules = [name for name in user_objects.RATES if "%" in str(config[name])]
    if scaled_setting:
        why_fixed = f"with {flag(scaled_setting, stored[scaled_setting])}"
    elif percent_schedules:
        why_fixed = (
            f"since {flag(percent_schedules[0], config[percent_schedules[0]])} counts in "
            "shares of the run,"
        )
    elif config["byte_budget"] is not None:
        why_fixed = f"since {flag('byte_budget')} is spread over the whole run,"
    difference = f"{flag(unit)} is {length}, but {stored_length} in the run in {path}"
    if why_fixed and length != stored_length:
        raise ValueError(
            f"{difference}: {why_fixed} it cannot be changed; leave it out, or {how_to_branch(path)}"
        )
    if length < stored_length:
        raise ValueError(f"{difference}: it can only be made longer")
    directory = RunDirectory(path)
    epochs = stored.training.epochs
    # A run that a callback has stopped has a result too, but it may continue to its full length.
    is_over = (
        length == stored_length
        and directory.has_result
        and (directory.ended_after() or epochs) >= epochs
    )
    if is_over and config["if_exists"] == "fail":
        if why_fixed:
            remedy = f"{why_fixed.rstrip(',')}, it cannot be made longer: {how_to_branch(path)}"
        else:
            remedy = f"give it more {flag(unit)} than {stored_length} to continue it"
        raise ValueError(f"the run in {path} has finished; {remedy}")


def hint(out: Path, config: Config, flags: str = "", **changed: Any) -> str:
    """Returns the command or the call that resumes a run.

    It names the settings in `changed`, and those that this start has changed, such as a greater length,
    unless the directory has stored their values. `flags` are appended to the command.
    """
    directory = RunDirectory(out)
    stored = directory.read_config() if directory.has_config else config
    shown = {*names_of("result"), "data_dir", "task_dir", "ray", "export"}
    if config.training.steps is not None:
        shown.remove("epochs")  # The epochs are derived from the steps.
    current = config.select(name for name in names_that_may_change() if name in shown) | changed
    settings: dict[str, Any] = {"resume": out}
    for name, value in current.items():
        if value != stored[name]:
            settings[name] = value

    words = ["gossip-jax", "train"]
    for name, value in settings.items():
        words.append(f"--{name.replace('_', '-')}")
        if isinstance(value, tuple):
            words.extend(str(entry) for entry in value)
        else:
            words.append(str(value))
    command = f"{shlex.join(words)} {flags}".strip()

    arguments = [flag(name, value) for name, value in settings.items()]
    for name in user_objects.SETTINGS:
        if isinstance(config[name], user_objects.Given):  # A Python object must be passed again.
            arguments.append(f"{name}=...")
    prefix = "config=" if config.data.task_object is None else "task, "
    call = f"train({prefix}Config({', '.join(arguments)}))"
    return f"resume with: {either(command, call)}"
