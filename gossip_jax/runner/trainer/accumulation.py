"""Gradient accumulation within one step."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from gossip_jax.training import Loss


def accumulated(loss: Loss, micro_batches: int) -> Loss:
    """Returns the same loss, whose gradient is summed over equal parts of the batch, one at a time.

    The gradient is computed in the forward pass, so only one micro-batch's activations exist at once
    and nothing is recomputed.
    """
    if micro_batches == 1:
        return loss

    def forward(params: Any, state: Any, batch: Any, key: Array) -> tuple[tuple[Array, Any], Any]:
        def add(carry: tuple[Any, Any], part: tuple[Any, Array]) -> tuple[tuple[Any, Any], Array]:
            total, state = carry
            (value, state), grads = jax.value_and_grad(loss, has_aux=True)(params, state, *part)
            return (jax.tree.map(jnp.add, total, grads), state), value

        parts = jax.tree.map(lambda leaf: leaf.reshape(micro_batches, -1, *leaf.shape[1:]), batch)
        start = jax.tree.map(jnp.zeros_like, params), state
        (total, state), values = jax.lax.scan(add, start, (parts, jax.random.split(key, micro_batches)))
        return (values.mean(), state), total

    def backward(total: Any, cotangents: tuple[Array, Any]) -> tuple[Any, None, None, None]:
        scale = cotangents[0] / micro_batches
        return jax.tree.map(lambda leaf: leaf * scale.astype(leaf.dtype), total), None, None, None

    @jax.custom_vjp
    def mean_loss(params: Any, state: Any, batch: Any, key: Array) -> tuple[Array, Any]:
        return forward(params, state, batch, key)[0]

    mean_loss.defvjp(forward, backward)
    return mean_loss
