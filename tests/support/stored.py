"""Reads the state of a stored run, and saves any state."""

from gossip_jax.runner.storage import leaves
from gossip_jax.runner.storage.checkpoints import WHOLE
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.util.position import Position


def state_at(setup, checkpoints, epoch):
    """Returns the run's progress in the checkpoint of an epoch."""
    progress = restore.before(Journal(setup, checkpoints), Position(epoch, 1))
    assert progress.epoch == epoch
    return progress


def save(checkpoints, position, state, notes, spared=()):
    """Saves a pytree as a whole checkpoint, prunes the earlier ones, and waits for both."""
    checkpoints.start_save_parts(position, {WHOLE: leaves.views(state)}, notes, spared)
    checkpoints.finish()
