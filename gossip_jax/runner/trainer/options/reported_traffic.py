"""Takes a run's traffic from its protocol's state, if that counts what it sends."""

import numpy as np

from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.schedules.traffic import Traffic


def counts(setup: RunSpec, progress: Progress) -> np.ndarray | None:
    """Returns [W, 2]: each worker's exchanges and bytes, or None if the protocol does not count them.

    A protocol counts them if a part of its state has a method `sent`. All processes must call it.
    """
    parts = measurements.reporting(progress.state.opt_state, "sent")
    if not parts:
        return None
    local = measurements.sent_by_worker(setup.engine.program.to_local(parts)).astype(str).tolist()
    counts_by_rank = setup.engine.processes.barrier("the protocol's traffic", local)
    all_counts = np.zeros((setup.config.training.workers, 2))
    all_counts[list(setup.engine.workers)] = np.concatenate(counts_by_rank)
    return all_counts


def corrected(
    setup: RunSpec, before: Progress, after: Progress, counts_before: np.ndarray | None
) -> Progress:
    """Returns `after` with the traffic that its protocol reports, given the `counts` of `before`."""
    if counts_before is None:
        return after
    counts_after = counts(setup, after)
    if counts_after is None:
        return after
    exchanges, sent = (counts_after - counts_before).T
    # Each worker that takes part in an exchange counts it: two in gossip, all in a synchronisation.
    parties = 2 if setup.config.spec.needs_schedule else len(setup.engine.workers)
    return after._replace(traffic=before.traffic + Traffic(float(exchanges.sum()) / parties, sent))
