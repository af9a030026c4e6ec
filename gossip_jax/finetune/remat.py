"""Decides whether the backward pass recomputes each layer, if the user has left that open."""

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import PyTree

from gossip_jax._base import axis
from gossip_jax.finetune.architecture import Architecture
from gossip_jax.runner.util import memory
from gossip_jax.schedules import traffic

_STATE_COPIES = 8  # of the trained parameters: with gradients, moments, and a protocol's buffers
_SHARE = 0.5  # of the remaining memory; the rest is for one layer's temporaries and the logits


def activation_bytes(shape: Architecture, tokens: int, dtype: DTypeLike) -> int:
    """What all layers store without rematerialisation: their inputs and their matrix products."""
    heads = 2 * (shape.num_attention_heads + shape.num_key_value_heads) * shape.head_dim
    features = heads + (3 if shape.is_gemma else 2) * shape.hidden_size + 2 * shape.intermediate_size
    return shape.num_hidden_layers * tokens * features * jnp.dtype(dtype).itemsize


def is_needed(activations: int, params: PyTree, frozen: PyTree) -> bool:
    """Whether storing these bytes for each worker might exhaust the memory. Call it within the step.

    It reads the memory's size and not its present use, so a machine always decides the same.
    """
    try:
        workers = axis.bound("workers")
    except ValueError:  # asynchronous workers are threads, usually one for each device
        workers = axis.Axis(None, None, jax.local_device_count(), 1)
    if jax.default_backend() == "cpu":  # the other processes may be on this host too
        limit, sharing, copies = memory.host_limit(), workers.size, jax.process_count()
    else:
        limit = min((one.memory_stats() or {}).get("bytes_limit", 0) for one in jax.local_devices())
        sharing, copies = workers.num_replicas, 1
    held = copies * traffic.num_bytes(frozen) + sharing * _STATE_COPIES * traffic.num_bytes(params)
    return sharing * activations > _SHARE * (limit - held)
