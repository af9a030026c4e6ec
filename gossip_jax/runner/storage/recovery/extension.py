"""Checks that a run can be made longer. `run/resume.py` checks the settings.

With `--steps`, an *interval* is the steps between two validations, and takes the place of an epoch.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.storage.recovery.history import Part, end_of
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.flag_names import flag

_SAMPLED_STEPS = 2**16  # the most added steps at which the learning-rate schedule is evaluated


def cut_short(setup: RunSpec, parts: Mapping[Part, Mapping[str, Any]]) -> list[Part]:
    """Returns the parts that end a shorter run in the middle of one of this run's intervals.

    They are named after the end of that interval, which they have not reached. So the longer run
    continues from the checkpoint before them. `parts` has the notes of each.
    """

    def is_cut_short(part: Part) -> bool:
        position = end_of(part.history)
        if position.offset or setup.config["steps"] is None:
            return False
        steps = parts[part]["settings"].get("steps")
        return steps is not None and steps < setup.engine.steps_after(position.epoch)

    return [part for part in parts if is_cut_short(part)]


def how_to_branch(run: Path) -> str:
    """Returns the end of a refusal: how to start a new run from one that cannot be resumed."""
    return f"start a new run from it with {flag('init_from', str(run))}"


def _stored_num_steps(engine: Engine, stored: Mapping[str, Any]) -> int:
    """Returns the length of the run under its `stored` settings."""
    return stored.get("steps") or stored["epochs"] * engine.updates_per_epoch


def is_extended(setup: RunSpec, stored: Mapping[str, Any]) -> bool:
    """Returns whether the run is now longer than its `stored` settings say."""
    return setup.batches.num_steps > _stored_num_steps(setup.engine, stored)


def refusal(setup: RunSpec, stored: Mapping[str, Any]) -> str | None:
    """Returns why it is useless to extend a run beyond its `stored` settings, or None if it is not."""
    config = setup.config
    old_num_steps = _stored_num_steps(setup.engine, stored)
    new_num_steps = setup.batches.num_steps
    # Only the task's own learning-rate schedule is checked.
    if new_num_steps <= old_num_steps or config["schedule"] != OWN:
        return None
    schedule = config.task.import_task().schedule
    if schedule is None:
        return None
    # The schedule takes int32 step counts, which are below 2**31.
    counts = np.linspace(
        old_num_steps, min(new_num_steps, 2**31) - 1, min(new_num_steps - old_num_steps, _SAMPLED_STEPS)
    )
    with user_code("the task's schedule"), retracing.anew():
        if np.any(jax.vmap(schedule)(counts.round().astype(np.int32))):
            return None
    return (
        f"the task's schedule gives a learning rate of 0 after step {old_num_steps}, so a longer run "
        "would learn nothing more"
    )
