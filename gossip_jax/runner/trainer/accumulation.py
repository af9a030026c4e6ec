"""Gradient accumulation within one step."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from gossip_jax.training import Loss


def accumulated(loss: Loss, micro_batches: int, count: Callable[[Any], Array] | None = None) -> Loss:
    """Returns the same loss, whose gradient is summed over equal parts of the batch, one at a time.

    The gradient is computed in the forward pass, so only one micro-batch's activations exist at once
    and nothing is recomputed. With `count`, each part is weighted by its share of the batch's count.
    """
    if micro_batches == 1:
        return loss

    def forward(params: Any, state: Any, batch: Any, key: Array) -> tuple[tuple[Array, Any], Any]:
        units = 0 if count is None else count(batch)

        def weighted(params: Any, state: Any, part: Any, key: Array) -> tuple[Array, Any]:
            value, state = loss(params, state, part, key)
            if count is not None:
                weight = count(part) * micro_batches / jnp.where(units > 0, units, 1)
                value *= weight.astype(value.dtype)
            return value, state

        def add(carry: tuple[Any, Any], part: tuple[Any, Array]) -> tuple[tuple[Any, Any], Array]:
            total, state = carry
            (value, state), grads = jax.value_and_grad(weighted, has_aux=True)(params, state, *part)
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
