"""Completes the settings that depend on the length of a run, once its data tells that length."""

from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.trainer.group import ProcessGroup


def with_derived(config: Resolved, num_steps: int, group: ProcessGroup) -> Resolved:
    """Returns the settings with the outer optimizer's defaults. All processes must call it."""
    if not (names := [*outer.open_defaults(config)]):
        return config
    return Resolved.unchecked(config, **outer.derive(config, num_steps), derived_defaults=names)
