"""Sets up a run from settings that need not be resolved."""

from gossip_jax.runner.config import resolve
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import setup


def set_up(config, dataset=None, *arguments, **options):
    config = resolve(config)
    return setup.set_up(config, config.load() if dataset is None else dataset, *arguments, **options)


def shards_of(setup):
    """The workers' examples, stacked. Their shards must be equally long."""
    return data.take(setup.batches.train, setup.batches.shards)
