"""Which workers read the same text, and so how many steps a pass over each text takes."""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

_NAME_LENGTH = 12  # hexadecimal digits
_PASSES, _MOST_PASSES = 3, 10  # by default: over the longest text, and over any


class Text(NamedTuple):
    """A worker's training data."""

    name: str
    sequences: int  # 0 if its process was absent when the run started

    @classmethod
    def of(cls, checksum: str, sequences: int) -> "Text":
        """Names a text by the start of its dataset's checksum, which leaves out held-out files."""
        return cls(checksum[:_NAME_LENGTH], sequences)


def encode(texts: Sequence[Text]) -> str:
    """Returns the text of each worker as a setting, which is empty if all have the same."""
    return ",".join(f"{name}:{size}" for name, size in texts) if len({*texts}) > 1 else ""


def decode(setting: str) -> list[Text]:
    """Inverts `encode`. Raises ValueError if it is no such setting."""
    if not re.fullmatch(r"(\w+:\d+(,\w+:\d+)*)?", setting):
        raise ValueError(f"worker_texts must be NAME:SEQUENCES,...; got {setting}")
    return [Text(name, int(size)) for name, size in re.findall(r"(\w+):(\d+)", setting)]


def start(texts: Sequence[Text], worker: int, size: int) -> int:
    """Returns where a worker starts in the order of its text, which has `size` sequences.

    The readers of a text are evenly spaced. Those of different texts are interleaved, since a process
    that was absent may turn out to have the same text.
    """
    own, distinct = texts[worker], [*dict.fromkeys(texts)]
    place = texts[:worker].count(own) * len(distinct) + distinct.index(own)
    return place * size // (texts.count(own) * len(distinct))


def steps_for(passes: float, texts: Sequence[Text], batch_size: int) -> int:
    """Returns the fewest steps that make these passes over every text. The batch is of all workers."""
    longest = max(text.sequences / texts.count(text) for text in {*texts})
    return math.ceil(round(passes * longest * len(texts) / batch_size, 9)) or 1


def default_steps(texts: Sequence[Text], batch_size: int, most: int) -> int:
    """Returns the steps of about three passes over every text, unless they repeat one too often.

    More than ten are a multiple of ten. The run then ends on an evaluation, and can be extended.
    """
    shortest = min(text.sequences / texts.count(text) for text in {*texts} if text.sequences)
    most = min(most, max(int(_MOST_PASSES * shortest * len(texts) / batch_size), 1))
    steps = min(steps_for(_PASSES, texts, batch_size), most)
    return min(round(steps, -1), most // 10 * 10) if steps > 10 else steps


def passes_over(
    own: Text, texts: Sequence[Text], steps: int, batch_size: int, shares: Sequence[int] = ()
) -> float:
    """Returns the passes that the readers of a text make together, with their --shares of the steps."""
    shares = shares or [1] * len(texts)
    taken = sum(share for text, share in zip(texts, shares, strict=True) if text == own) / max(shares)
    return steps * taken * batch_size / len(texts) / own.sequences
