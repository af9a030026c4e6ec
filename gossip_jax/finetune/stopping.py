"""The tokens that end an answer, and whether the model can learn to write them."""

import contextlib

import numpy as np

from gossip_jax.finetune import weights
from gossip_jax.finetune.examples import Encoder
from gossip_jax.runner.tasks.records.formats import Chat
from gossip_jax.runner.tasks.records.turns import Message

_CALL = {"id": "call00001", "type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
_ASKED: Message = {"role": "user", "content": "a"}
_ANSWERED: Message = {"role": "assistant", "content": "b"}
_TRIALS = [_ASKED, _ANSWERED] * 2, [_ASKED, _ANSWERED | {"content": "", "tool_calls": [_CALL]}]
_ALIKE = 0.02  # the distance of two rows that cannot be told apart, relative to a typical row's norm
_ROWS = 4096  # converted to float32 at once


def tokens(encoder: Encoder) -> list[int]:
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
    own, twins = head[candidates].astype(np.float32), np.zeros(len(candidates), int)
    limit = _ALIKE**2 * np.median(np.square(head[:_ROWS].astype(np.float32)).sum(axis=1))
    for start in range(0, len(head), _ROWS):
        rows = head[start : start + _ROWS].astype(np.float32)
        twins += np.array([(np.square(rows - row).sum(axis=1) <= limit).sum() for row in own], int)
    return [token for token, count in zip(candidates, twins, strict=True) if count > 1]
