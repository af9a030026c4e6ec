"""The context and the passes over the data, where each machine may have its own text."""

import math
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, Protocol

from gossip_jax.runner.config import Config
from gossip_jax.runner.util import keywords, strict_json
from gossip_jax.runner.util.messages import announce

_RETRY_INTERVAL = 0.5  # seconds
_NAME_LENGTH = 12  # hexadecimal digits
_PASSES, _MOST_PASSES = 3, 10  # by default: over the longest text, and over any


class Text(NamedTuple):
    """A worker's training data."""

    name: str
    sequences: int  # 0 if its process was absent when the run started

    @classmethod
    def of(cls, checksum: str, sequences: int) -> Text:
        """Names a text by the start of its dataset's checksum, which leaves out held-out files."""
        return cls(checksum[:_NAME_LENGTH], sequences)


def encode(texts: Sequence[Text]) -> str:
    """Returns the text of each worker as a setting, which is empty if all have the same."""
    return ",".join(f"{name}:{size}" for name, size in texts) if len(set(texts)) > 1 else ""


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
    own = texts[worker]
    distinct = list(dict.fromkeys(texts))
    place = texts[:worker].count(own) * len(distinct) + distinct.index(own)
    return place * size // (texts.count(own) * len(distinct))


def steps_for(passes: float, texts: Sequence[Text], batch_size: int) -> int:
    """Returns the fewest steps that make these passes over every text. The batch is of all workers."""
    longest = max(text.sequences / texts.count(text) for text in set(texts))
    return math.ceil(round(passes * longest * len(texts) / batch_size, 9)) or 1


def default_steps(texts: Sequence[Text], batch_size: int, most: int) -> int:
    """Returns the steps of about three passes over every text, unless they repeat one too often.

    More than ten are a multiple of ten. The run then ends on an evaluation, and can be extended.
    """
    shortest = min(text.sequences / texts.count(text) for text in set(texts) if text.sequences)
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


class Reading(NamedTuple):
    """This machine's text, as it is cut into sequences of `context` tokens."""

    text: Text
    context: int
    context_is: Literal["fixed", "least", "most"]  # records need so much; plain text may take less


class Agreement(NamedTuple):
    """What the processes of a run have agreed on."""

    context: int  # if it is not this process's, the process must read its text again, and ask again
    texts: list[Text]  # of each worker
    begun: Mapping[str, Any] | None = None  # the settings of the run, if this process joins one


class Machines(Protocol):
    """The processes of a run on several machines."""

    def workers(self, config: Config) -> Sequence[int]:
        """Returns the number of workers of each process."""
        ...

    def survey(self, own: Reading) -> tuple[Mapping[int, Reading], Mapping[str, Any] | None]:
        """Waits for what the processes have read, or for the settings of a run that they have begun."""
        ...


def agree(own: Reading, machines: Machines, counts: Sequence[int]) -> Agreement:
    """Waits for the processes, which have `counts` workers, to read their texts in one context."""
    text = own.text
    while True:
        reports, begun = machines.survey(own)
        if begun is not None:  # if it is another run, the coordinator will name the difference
            texts = decode(keywords.by_name(begun.get("task_args", ())).get("worker_texts", ""))
            return Agreement(
                own.context, texts if len(texts) == sum(counts) else [text] * sum(counts), begun
            )
        context = _common_context(reports.values())
        if own.context_is != "fixed" and own.context != context:
            return Agreement(context, [])
        if all(one.context == context or one.context_is == "fixed" for one in reports.values()):
            break
        time.sleep(_RETRY_INTERVAL)
    known = {process: one.text for process, one in reports.items()}
    texts = [
        known.get(process, Text(f"process{process}", 0))
        for process, count in enumerate(counts)
        for _ in range(count)
    ]
    return Agreement(own.context, texts)


def _common_context(reports: Iterable[Reading]) -> int:
    """The context that a user gave; or else that of the longest record, or of the shortest text."""
    contexts = {"fixed": list[int](), "least": list[int](), "most": list[int]()}
    for one in reports:
        contexts[one.context_is].append(one.context)
    return max(contexts["fixed"] or contexts["least"] or [min(contexts["most"])])


def recorded_texts(own: Text, run: Path, num_workers: int) -> list[Text]:
    """Returns the texts of a run without `worker_texts`, from the checksums that it recorded."""
    match strict_json.read(run / "config.json"):
        case {"data": {"by_worker": dict(checksums)}}:
            names = (checksums.get(str(worker), own.name) for worker in range(num_workers))
            return [Text.of(str(name), own.sequences) for name in names]
        case _:
            return [own] * num_workers


def show(config: Config, own: Text, texts: Sequence[Text], epochs: float | None) -> None:
    """Prints the steps of a run, and the passes that they make over this machine's text."""
    steps = config["steps"]
    batch_size = config["batch_size"]
    shares = config["shares"]
    if own not in texts:  # its process was absent at the start
        absent = min(texts, key=lambda text: text.sequences)
        texts = [own if text == absent else text for text in texts]
    passes = passes_over(own, texts, steps, batch_size, shares)
    bound = "at most " * (config["balance"] and not shares)
    part = f", which is that of {texts.count(own)} of {len(texts)} workers" * (len(set(texts)) > 1)
    announce(
        f"steps: {steps:,} of {batch_size} sequences, {bound}{passes:,.2f} passes over this data{part}"
    )
    warning = "warning: in so many passes, the model may learn the data by heart"
    if round(passes) > _MOST_PASSES and steps > 1 and epochs is None:
        announce(f"{warning}; leave out --steps, or give --epochs")
    elif part and epochs and passes > max(_MOST_PASSES, 2 * epochs):
        announce(f"{warning}; --epochs counts the passes over another machine's longer text")
