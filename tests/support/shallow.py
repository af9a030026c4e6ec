"""A model that compiles quickly, for tests of the trainer in which the model does not matter."""

import flax.linen as nn

from gossip_jax import cli
from gossip_jax.runner.tasks.images import models


class ShallowMLP(models.MLP):
    """One hidden layer. It keeps dropout, so that a wrong random key changes the result."""

    @nn.compact
    def __call__(self, images, train):
        x = nn.Dense(self.width, kernel_init=models._he_normal)(images.reshape(len(images), -1))
        x = nn.Dropout(0.5, deterministic=not train)(nn.relu(x))
        return nn.Dense(self.num_classes, kernel_init=models._he_normal)(x)


def main(arguments):
    """Runs `gossip-jax` with this model as its MLP. Call it in a forked process."""
    models.MLP = ShallowMLP
    cli.main(arguments)
