"""Next-token cross-entropy that never holds the logits of a whole batch."""

from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from gossip_jax.runner.tasks.pretrained import llama
from gossip_jax.runner.tasks.pretrained.packing import Packed

CHUNK = 256
"""Positions whose logits exist at one time: 50 MB for a vocabulary of 49,152."""


def mean_loss(model: llama.Llama, variables: Any, batch: Array | Packed) -> Array:
    """The mean loss of the tokens that count, in nats; 0 if none does. In plain text all do."""
    if not isinstance(batch, Packed):
        return sequence_losses(model, variables, batch).mean()
    losses = token_losses(model, variables, batch.tokens, batch.segments)
    return jnp.where(batch.counts[:, 1:], losses, 0.0).sum() / jnp.maximum(num_counted(batch), 1.0)


def num_counted(batch: Array | Packed) -> Array:
    """The number of tokens that `mean_loss` averages over, as float32."""
    if isinstance(batch, Packed):
        return jnp.sum(batch.counts[:, 1:], dtype=jnp.float32)
    return jnp.float32(batch[:, 1:].size)


def sequence_losses(model: llama.Llama, variables: Any, tokens: Array, chunk: int = CHUNK) -> Array:
    """The mean of `token_losses` over each sequence, float32 [B]."""
    return token_losses(model, variables, tokens, chunk=chunk).mean(axis=1)


def token_losses(
    model: llama.Llama, variables: Any, tokens: Array, segments: Array | None = None, chunk: int = CHUNK
) -> Array:
    """The loss of each predicted token, in nats.

    The logits are computed chunk by chunk, and again in the backward pass.

    Args:
      model: the model.
      variables: its collections "params" and, optionally, "lora".
      tokens: int [B, T + 1]; each of the last T is predicted from those before it.
      segments: int [B, T + 1], equal within an example, beyond which no token attends.
      chunk: the largest number of positions whose logits are computed at once.

    Returns:
      float32 [B, T].
    """
    segments = None if segments is None else segments[:, :-1]
    hidden, _ = model.apply(variables, tokens[:, :-1], segments=segments)
    embedding = model.output_embedding(variables["params"])
    batch_size, length = tokens.shape[0], tokens.shape[1] - 1
    # Chunks run along the sequence, so a batch that is sharded over devices stays so.
    count = -(-length // max(chunk // batch_size, 1))
    width = -(-length // count)

    def chunked(x: Any) -> Array:
        padded = jnp.pad(x, [(0, 0), (0, count * width - length)] + [(0, 0)] * (x.ndim - 2))
        return padded.reshape(batch_size, count, width, *x.shape[2:]).swapaxes(0, 1)

    def of_chunk(part: tuple[Array, Array]) -> Array:
        states, targets = part
        return optax.softmax_cross_entropy_with_integer_labels(llama.logits(states, embedding), targets)

    body = jax.checkpoint(of_chunk, prevent_cse=False) if count > 1 else of_chunk
    losses = lax.map(body, (chunked(hidden), chunked(tokens[:, 1:])))
    return losses.swapaxes(0, 1).reshape(batch_size, -1)[:, :length]
