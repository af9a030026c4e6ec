"""Generates text, and finds the tokens that end an answer and whether the model can learn them."""

import contextlib
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import PyTree

from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.models import llama, weights
from gossip_jax.runner.tasks.records.formats import Chat
from gossip_jax.runner.tasks.records.turns import Message

_CALL = {"id": "call00001", "type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
_QUESTION: Message = {"role": "user", "content": "a"}
_ANSWER: Message = {"role": "assistant", "content": "b"}
# These chats are rendered to see how a template ends an answer and a tool call.
_TRIAL_CHATS: tuple[list[Message], ...] = (
    [_QUESTION, _ANSWER, _QUESTION, _ANSWER],
    [_QUESTION, {"role": "assistant", "content": "", "tool_calls": [_CALL]}],
)
# Two rows of the output embedding within this distance, relative to a typical norm, count as equal.
_EQUAL_DISTANCE = 0.02
_TEMPERATURE = 0.7
_ROWS = 4096  # rows of the output embedding that are converted to float32 at once


def end_tokens(encoder: Encoder) -> list[int]:
    """Returns the special tokens with which the chat template ends answers and tool calls.

    The list is empty if the model has no template.
    """
    last_tokens: list[int] = []
    for messages in _TRIAL_CHATS:
        with contextlib.suppress(ValueError):  # not every template accepts these chats
            for answer in encoder.answers(Chat("", messages, {})):
                tokens = encoder.tokenizer.encode(answer.rstrip())
                if tokens:
                    last_tokens.append(tokens[-1])
    return [token for token in dict.fromkeys(last_tokens) if token in encoder.tokenizer.markers]


def indistinct(checkpoint: weights.Checkpoint, candidates: list[int]) -> list[int]:
    """Returns those of the candidate tokens on which the model seems not to have been trained.

    The sign of such a token is that its row of the output embedding nearly equals another token's row.
    """
    head = checkpoint.read(weights.HEAD if weights.HEAD in checkpoint.tensors else weights.EMBEDDING)
    candidate_rows = head[candidates].astype(np.float32)
    typical_squared_norm = np.median(np.square(head[:_ROWS].astype(np.float32)).sum(axis=1))
    max_squared_distance = _EQUAL_DISTANCE**2 * typical_squared_norm
    num_equal_rows = np.zeros(len(candidates), int)  # each candidate also counts its own row
    for start in range(0, len(head), _ROWS):
        rows = head[start : start + _ROWS].astype(np.float32)
        for index, candidate_row in enumerate(candidate_rows):
            squared_distances = np.square(rows - candidate_row).sum(axis=1)
            num_equal_rows[index] += (squared_distances <= max_squared_distance).sum()
    return [token for token, count in zip(candidates, num_equal_rows, strict=True) if count > 1]


@functools.partial(jax.jit, static_argnames=("model", "length", "top_k"))
def generate(
    model: llama.Llama, variables: PyTree, prompt: Array, key: Array, length: int, top_k: int = 40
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
    last_position = len(prompt) - 1
    cache: Any = model.empty_cache(1, len(prompt) + length)
    if last_position:  # all tokens but the last fill the cache at once
        _, cache = model.apply(variables, prompt[None, :last_position], cache)

    def step(carry: tuple[Array, Any], position: Array) -> tuple[tuple[Array, Any], Array]:
        token, cache = carry
        output: Any = model.apply(variables, token[None, None], cache, position)
        hidden, cache = output
        logits = llama.logits(hidden[0, 0], embedding)
        top_logits, candidates = lax.top_k(logits, min(top_k, len(logits)))
        drawn = jax.random.categorical(jax.random.fold_in(key, position), top_logits / _TEMPERATURE)
        token = candidates[drawn]
        return (token, cache), token

    _, tokens = lax.scan(step, (prompt[last_position], cache), last_position + jnp.arange(length))
    return tokens
