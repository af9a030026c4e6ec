"""Completes the settings that depend on the length of a run, once its data tells that length."""

from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.trainer.group import ProcessGroup


def with_derived(config: Resolved, num_steps: int, group: ProcessGroup) -> Resolved:
    """Returns the settings with the outer optimizer's defaults. All processes must call it."""
    if not (names := (*outer.open_defaults(config),) or config["derived_defaults"]):
        return config
    # A process that joins a run takes the run's values, since the run may have been extended.
    every = group.barrier("the outer optimizer's defaults", config.select(names))
    stored = next((values for values in every if None not in values.values()), None)
    values = stored or outer.derive(config, num_steps)
    return Resolved.unchecked(config, **values, derived_defaults=names)
