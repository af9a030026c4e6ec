"""A small transformer that predicts the next byte, in flax."""

import flax.linen as nn
import jax.numpy as jnp
from jax import Array

NUM_BYTES = 256
_OF_A_HEAD = 32  # features


class Transformer(nn.Module):
    """Blocks of causal attention and a perceptron, each added to its input after a norm of it.

    Attributes:
      layers: blocks.
      features: of a byte within; the perceptrons have four times as many. A head has 32 of them.
      context: the most bytes that it can see; each place has an embedding of its own.
    """

    layers: int
    features: int
    context: int

    @nn.compact
    def __call__(self, text: Array) -> Array:
        """From bytes, uint8 [B, T], to logits of the byte after each, float32 [B, T, 256]."""
        num_places = text.shape[1]
        places = self.param("places", nn.initializers.normal(0.02), (self.context, self.features))
        embed = nn.Embed(NUM_BYTES, self.features, embedding_init=nn.initializers.normal(0.02))
        x = embed(text.astype(jnp.int32)) + places[None, :num_places]
        mask = nn.make_causal_mask(text, dtype=jnp.bool_)
        for _ in range(self.layers):
            x = Block(self.features)(x, mask)
        return nn.Dense(NUM_BYTES, use_bias=False)(nn.LayerNorm()(x))


class Block(nn.Module):
    """Attention over what came before, and a perceptron."""

    features: int

    @nn.compact
    def __call__(self, x: Array, mask: Array) -> Array:
        """From [B, T, features] to the same shape, where a place sees those that the mask shows it."""
        attention = nn.MultiHeadDotProductAttention(
            num_heads=self.features // _OF_A_HEAD, use_bias=False
        )
        x = x + attention(nn.LayerNorm()(x), mask=mask)
        hidden = nn.gelu(nn.Dense(4 * self.features)(nn.LayerNorm()(x)))
        return x + nn.Dense(self.features)(hidden)
