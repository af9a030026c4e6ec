"""Generates text with a key-value cache."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from gossip_jax.finetune import llama


@functools.partial(jax.jit, static_argnames=("model", "length", "temperature", "top_k"))
def generate(
    model: llama.Llama,
    variables: Any,
    prompt: Array,
    key: Array,
    length: int,
    temperature: float = 0.7,
    top_k: int = 40,
) -> Array:
    """Continues a prompt by top-k sampling.

    Args:
      model: the model.
      variables: its collections "params" and, optionally, "lora".
      prompt: int32 [P], with P ≥ 1.
      key: a random key.
      length: the number of tokens to generate.
      temperature: divides the logits.
      top_k: the number of most likely tokens to choose from; 1 is greedy decoding.

    Returns:
      The new tokens, int32 [length].
    """
    embedding = model.output_embedding(variables["params"])
    last = len(prompt) - 1
    cache: Any = model.empty_cache(1, len(prompt) + length)
    if last:
        _, cache = model.apply(variables, prompt[None, :last], cache)

    def step(carry: tuple[Array, Any], position: Array) -> tuple[tuple[Array, Any], Array]:
        token, cache = carry
        output: Any = model.apply(variables, token[None, None], cache, position)
        hidden, cache = output
        logits = llama.logits(hidden[0, 0], embedding)
        best, candidates = lax.top_k(logits, min(top_k, len(logits)))
        token = candidates[
            jax.random.categorical(jax.random.fold_in(key, position), best / temperature)
        ]
        return (token, cache), token

    return lax.scan(step, (prompt[last], cache), last + jnp.arange(length))[1]
