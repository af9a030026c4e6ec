"""Next-token cross-entropy. Logits are computed once, in chunks, and only for tokens that count.

In *packed* sequences, which hold whole chats or completions, only the marked tokens count in the loss,
usually those of the answers. A *chunk* is `width` positions whose logits are computed together. A name
`d_x` is the gradient of the loss with respect to `x`.
"""

import functools
import math

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.custom_derivatives import CustomVJPPrimal
from jaxtyping import PyTree

from gossip_jax.finetune.data.packing import Packed
from gossip_jax.finetune.models import llama, skipping_loop

CHUNK = 256
"""Positions whose logits exist at one time: 50 MB for a vocabulary of 49,152."""

_IGNORED = -1  # the target of a position that does not count

Gradients = tuple[Array | None, Array | None]
"""The gradients of the hidden states and of the output embedding; None for one that is not needed."""


def mean_loss(model: llama.Llama, variables: PyTree, batch: Array | Packed) -> Array:
    """Returns the mean loss of the tokens that count, in nats; 0 if none does. In plain text all do.

    Args:
      model: the model.
      variables: its collections "params" and, optionally, "lora".
      batch: sequences [B, T + 1]; each of the last T tokens is predicted from those before it.
    """
    is_packed = isinstance(batch, Packed)
    if is_packed:
        tokens = batch.tokens
        segments = batch.segments[:, :-1]
    else:
        tokens = batch
        segments = None
    # The model returns the hidden states and a key-value cache.
    hidden = jnp.asarray(model.apply(variables, tokens[:, :-1], segments=segments)[0])
    targets = jnp.where(batch.counts, tokens, _IGNORED)[:, 1:] if is_packed else tokens[:, 1:]
    chunk_size = CHUNK
    # The sequences are joined into one row, unless the batch is sharded over devices by its rows.
    if not skipping_loop.is_partitioned():
        hidden = hidden.reshape(1, targets.size, -1)
        targets = targets.reshape(1, -1)
        if is_packed:  # gather the tokens that count in the first chunks, so that the rest are skipped
            counted_first = jnp.argsort(targets[0] == _IGNORED)
            hidden = hidden[:, counted_first]
            targets = targets[:, counted_first]
            # Only whole chunks are skipped, so a small batch is still cut into four or more.
            chunk_size = min(chunk_size, targets.size // 4)
    rows, length = targets.shape
    num_chunks = math.ceil(length / max(chunk_size // rows, 1))

    def chunked(x: Array, fill: int) -> Array:
        """Pads and reshapes [rows, length, ...] to [num_chunks, width, ...]."""
        padding = [(0, 0), (0, -length % num_chunks)] + [(0, 0)] * (x.ndim - 2)
        x = jnp.pad(x, padding, constant_values=fill).reshape(rows, num_chunks, -1, *x.shape[2:])
        return lax.collapse(x.swapaxes(0, 1), 1, 3)

    hidden = chunked(hidden, 0)
    targets = chunked(targets.astype(jnp.int32), _IGNORED)
    total = _total(hidden, model.output_embedding(variables["params"]), targets, is_packed)
    return jnp.asarray(total) / jnp.maximum(num_counted(batch), 1.0)


def num_counted(batch: Array | Packed) -> Array:
    """The number of tokens that `mean_loss` averages over, as float32."""
    if isinstance(batch, Packed):
        return jnp.sum(batch.counts[:, 1:], dtype=jnp.float32)
    return jnp.float32(batch[:, 1:].size)


def _sum_chunks(
    hidden: Array, embedding: Array, targets: Array, may_skip: bool, zeros: Gradients
) -> tuple[Array, Gradients]:
    """Returns the summed loss, and each gradient for which `zeros` holds an array to accumulate in.

    Args:
      hidden: the final hidden states, [chunks, width, hidden_size].
      embedding: the output embedding, [vocab_size, hidden_size].
      targets: the tokens to predict, int [chunks, width]; `_IGNORED` where a token does not count.
      may_skip: whether to skip the chunks in which no token counts.
      zeros: zeros shaped like `hidden` and like `embedding`, or None for a gradient that is not needed.
    """
    counts = targets != _IGNORED

    def add(index: Array, carry: tuple[Array, Gradients]) -> tuple[Array, Gradients]:
        total, (d_hidden, d_embedding) = carry
        states = hidden[index]
        labels = targets[index, :, None]
        is_counted = counts[index, :, None]
        logits = llama.logits(states, embedding)
        peak = logits.max(axis=1, keepdims=True)
        weights = jnp.exp(logits - peak)
        norm = weights.sum(axis=1, keepdims=True)
        losses = jnp.log(norm) + (peak - jnp.take_along_axis(logits, labels, axis=1))
        is_label = (jnp.arange(len(embedding))[None] == labels).astype(jnp.float32)
        d_logits = jnp.where(is_counted, weights / norm - is_label, 0.0).astype(states.dtype)
        if d_hidden is not None:
            d_states = llama.hidden_gradient(d_logits, embedding)
            d_hidden = lax.dynamic_update_index_in_dim(d_hidden, d_states, index, axis=0)
        if d_embedding is not None:
            d_embedding += d_logits.T @ states
        return total + jnp.where(is_counted, losses, 0.0).sum(), (d_hidden, d_embedding)

    is_needed = counts.any(axis=1) if may_skip else None
    return skipping_loop.sparse_loop(len(hidden), add, (jnp.float32(0), zeros), is_needed)


@functools.partial(jax.custom_vjp, nondiff_argnums=(3,))
def _total(hidden: Array, embedding: Array, targets: Array, may_skip: bool) -> Array:
    """The summed loss of states [chunks, width, hidden_size] and targets [chunks, width].

    The gradient is formed in the forward pass, so the logits are neither stored nor recomputed.
    """
    total, _ = _sum_chunks(hidden, embedding, targets, may_skip, (None, None))
    return total


def _forward(
    hidden: CustomVJPPrimal, embedding: CustomVJPPrimal, targets: CustomVJPPrimal, may_skip: bool
) -> tuple[Array, Gradients]:
    """Returns the summed loss, with its gradients as the residuals. A frozen embedding gets none."""
    d_embedding = jnp.zeros_like(embedding.value) if embedding.perturbed else None
    d_hidden = jnp.zeros_like(hidden.value)
    return _sum_chunks(hidden.value, embedding.value, targets.value, may_skip, (d_hidden, d_embedding))


def _backward(may_skip: bool, gradients: Gradients, d_total: Array) -> tuple[Array | None, ...]:
    """Scales the gradients of `_forward` by the cotangent of the summed loss. The targets get None."""

    def scale(gradient: Array) -> Array:
        return (d_total * gradient.astype(jnp.float32)).astype(gradient.dtype)

    d_hidden, d_embedding = jax.tree.map(scale, gradients)
    return d_hidden, d_embedding, None


_total.defvjp(_forward, _backward, symbolic_zeros=True)
