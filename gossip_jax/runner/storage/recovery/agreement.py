"""How processes compare what they hold before training, and which of them exit if it does not fit."""

import base64
import itertools
import json
import zlib
from collections.abc import Collection
from typing import NoReturn, TypeVar

import msgspec

from gossip_jax.runner.trainer.group import ProcessGroup
from gossip_jax.runner.util.interrupts import Stopped

_CHARACTERS = 1 << 17  # of all processes in one message

Value = TypeVar("Value")


class RefusedError(Stopped, ValueError):
    """All processes have found that they cannot train together."""

    exit_code = 2


def gather(group: ProcessGroup, value: Value, kind: type[Value], name: str) -> list[Value]:
    """Like `group.barrier`, for typed values of any size."""
    if group.size == 1:
        return [value]
    packed = base64.b64encode(zlib.compress(json.dumps(value).encode())).decode()
    size, texts = _CHARACTERS // group.size, [""] * group.size
    for start in itertools.count(0, size):
        chunks = group.barrier(name, packed[start : start + size])
        texts = [text + chunk for text, chunk in zip(texts, chunks, strict=True)]
        if max(map(len, chunks)) < size:
            break
    return [msgspec.convert(json.loads(zlib.decompress(base64.b64decode(one))), kind) for one in texts]


def refuse(group: ProcessGroup, message: str, culprits: Collection[int]) -> NoReturn:
    """Raises ValueError in all processes, or only in the `culprits` that are joining a live run.

    In that case the others wait, until the coordinator restarts them without those.
    """
    if not (leaving := {*culprits} & {*group.newcomers}):
        raise RefusedError(message)
    while group.processes[group.rank] not in leaving:
        group.barrier("the refusal of a process")
    raise ValueError(message)
