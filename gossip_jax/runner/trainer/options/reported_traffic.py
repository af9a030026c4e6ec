"""Takes a run's traffic from its protocol's state, if that counts what it sends."""

import numpy as np

from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.schedules.traffic import Traffic


def counts(setup: Setup, progress: Progress) -> np.ndarray | None:
    """Returns [W, 2]: each worker's exchanges and bytes, or None if the protocol does not count them.

    All processes must call it.
    """
    parts = measurements.reporting(progress.state.opt_state, "sent")
    if not parts:
        return None
    local = measurements.sent_by_worker(setup.program.to_local(parts)).astype(str).tolist()
    found = np.zeros((setup.config.training.workers, 2))
    found[list(setup.workers)] = np.concatenate(setup.group.barrier("the protocol's traffic", local))
    return found


def corrected(setup: Setup, before: Progress, after: Progress, earlier: np.ndarray | None) -> Progress:
    """Returns `after` with the traffic that its protocol reports. `earlier` are `before`'s `counts`."""
    if earlier is None or (now := counts(setup, after)) is None:
        return after
    count, sent = (now - earlier).T
    parties = 2 if setup.config.spec.needs_schedule else len(setup.workers)
    return after._replace(traffic=before.traffic + Traffic(float(count.sum()) / parties, sent))
