"""The small transformer of the text tasks."""

import flax.linen as nn
import jax.numpy as jnp
from jax import Array
from jax.typing import DTypeLike

NUM_BYTES = 256
_HEAD_SIZE = 32


class Transformer(nn.Module):
    """A pre-norm transformer with causal attention and learned position embeddings.

    Attributes:
      layers: the number of blocks.
      features: the embedding size. Each attention head has 32 features, each MLP four times as many
        as the embedding.
      context: the longest input, in bytes.
      dtype: the dtype of the matrix products. The residual stream and the norms are float32.
    """

    layers: int
    features: int
    context: int
    dtype: DTypeLike = jnp.float32

    @nn.compact
    def __call__(self, text: Array) -> Array:
        """Maps bytes, uint8 [B, T], to logits of the next byte, float32 [B, T, 256]."""
        length = text.shape[1]
        # Checkpoints store this parameter under the name "places".
        positions = self.param("places", nn.initializers.normal(0.02), (self.context, self.features))
        embed = nn.Embed(NUM_BYTES, self.features, embedding_init=nn.initializers.normal(0.02))
        x = embed(text.astype(jnp.int32)) + positions[None, :length]
        mask = nn.make_causal_mask(text, dtype=jnp.bool_)
        for _ in range(self.layers):
            x = Block(self.features, self.dtype)(x, mask)
        return nn.Dense(NUM_BYTES, use_bias=False, dtype=self.dtype)(nn.LayerNorm()(x)).astype(x.dtype)


class Block(nn.Module):
    """Self-attention and an MLP, each with a layer norm before it and a residual connection."""

    features: int
    dtype: DTypeLike = jnp.float32

    @nn.compact
    def __call__(self, x: Array, mask: Array) -> Array:
        """Maps [B, T, features] to the same shape; `mask` says which positions attend to which."""
        attention = nn.MultiHeadDotProductAttention(
            num_heads=self.features // _HEAD_SIZE, use_bias=False, dtype=self.dtype
        )
        x = x + attention(nn.LayerNorm()(x), mask=mask).astype(x.dtype)
        hidden = nn.gelu(nn.Dense(4 * self.features, dtype=self.dtype)(nn.LayerNorm()(x)))
        return x + nn.Dense(self.features, dtype=self.dtype)(hidden).astype(x.dtype)
