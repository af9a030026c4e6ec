"""Reads the state of a stored run."""

from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.util.position import Position


def state_at(setup, checkpoints, epoch):
    """Returns the run's progress in the checkpoint of an epoch."""
    progress = restore.before(Journal(setup, checkpoints), Position(epoch, 1))
    assert progress.epoch == epoch
    return progress
