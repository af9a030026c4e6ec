"""Generates text, and finds the tokens that end an answer and whether the model can learn them."""

import contextlib
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.models import llama, weights
from gossip_jax.runner.tasks.records.formats import Chat
from gossip_jax.runner.tasks.records.turns import Message

_CALL = {"id": "call00001", "type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
_ASKED: Message = {"role": "user", "content": "a"}
_ANSWERED: Message = {"role": "assistant", "content": "b"}
_TRIALS = [_ASKED, _ANSWERED] * 2, [_ASKED, _ANSWERED | {"content": "", "tool_calls": [_CALL]}]
_ALIKE = 0.02  # the distance of two rows that cannot be told apart, relative to a typical row's norm
_TEMPERATURE = 0.7
_ROWS = 4096  # converted to float32 at once


def end_tokens(encoder: Encoder) -> list[int]:
    """Returns the tokens with which the template ends answers and tool calls; none without one."""
    found = []
    for messages in _TRIALS:
        with contextlib.suppress(ValueError):  # not every template takes these
            for answer in encoder.answers(Chat("", messages, {})):
                found += encoder.tokenizer.encode(answer.rstrip())[-1:]
    return [token for token in dict.fromkeys(found) if token in encoder.tokenizer.markers]


def indistinct(checkpoint: weights.Checkpoint, candidates: list[int]) -> list[int]:
    """Returns the tokens whose row of the output layer is nearly that of another, as if untrained."""
    head = checkpoint.read(weights.HEAD if weights.HEAD in checkpoint.tensors else weights.EMBEDDING)
    own = head[candidates].astype(np.float32)
    twins = np.zeros(len(candidates), int)
    limit = _ALIKE**2 * np.median(np.square(head[:_ROWS].astype(np.float32)).sum(axis=1))
    for start in range(0, len(head), _ROWS):
        rows = head[start : start + _ROWS].astype(np.float32)
        twins += np.array([(np.square(rows - row).sum(axis=1) <= limit).sum() for row in own], int)
    return [token for token, count in zip(candidates, twins, strict=True) if count > 1]


@functools.partial(jax.jit, static_argnames=("model", "length", "top_k"))
def generate(
    model: llama.Llama, variables: Any, prompt: Array, key: Array, length: int, top_k: int = 40
) -> Array:
    """Continues a prompt by top-k sampling, with a key-value cache.

    Args:
      model: the model.
      variables: its collections "params" and, optionally, "lora".
      prompt: int32 [P], with P ≥ 1.
      key: a random key.
      length: the number of tokens to generate.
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
        drawn = jax.random.categorical(jax.random.fold_in(key, position), best / _TEMPERATURE)
        token = candidates[drawn]
        return (token, cache), token

    return lax.scan(step, (prompt[last], cache), last + jnp.arange(length))[1]
