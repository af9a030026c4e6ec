"""Chooses the context and counts the passes over the data, if machines may have different texts.

A *text* is the training data of one machine, and its *readers* are the workers that train on it. A
*pass* takes each of its sequences once. The *context* is the number of tokens that are predicted in a
sequence, on which all machines must agree.
"""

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
_PASSES = 3  # a run of the default length makes this many passes over the longest text
_MOST_PASSES = 10  # a run of the default length makes at most this many passes over any text


class WorkerText(NamedTuple):
    """A worker's training data."""

    name: str
    sequences: int  # 0 if its process was absent when the run started

    @classmethod
    def of(cls, checksum: str, sequences: int) -> WorkerText:
        """Names a text by the start of its dataset's checksum, which leaves out held-out files."""
        return cls(checksum[:_NAME_LENGTH], sequences)


def encode(texts: Sequence[WorkerText]) -> str:
    """Returns the text of each worker as a setting, which is empty if all have the same."""
    if len(set(texts)) <= 1:
        return ""
    return ",".join(f"{name}:{sequences}" for name, sequences in texts)


def decode(setting: str) -> list[WorkerText]:
    """Returns the text of each worker from a result of `encode`. Raises ValueError if it is invalid."""
    if not re.fullmatch(r"(\w+:\d+(,\w+:\d+)*)?", setting):
        raise ValueError(f"worker_texts must be NAME:SEQUENCES,...; got {setting}")
    return [WorkerText(name, int(size)) for name, size in re.findall(r"(\w+):(\d+)", setting)]


def start(texts: Sequence[WorkerText], worker: int, size: int) -> int:
    """Returns where a worker starts in the order of its text, which has `size` sequences.

    The readers of a text are evenly spaced. The readers of different texts are interleaved: a process
    that was absent may turn out to have the same text as another, and they should not start together.
    """
    text = texts[worker]
    distinct = list(dict.fromkeys(texts))
    earlier_readers = texts[:worker].count(text)
    slot = earlier_readers * len(distinct) + distinct.index(text)
    num_slots = texts.count(text) * len(distinct)
    return slot * size // num_slots


def steps_for(passes: float, texts: Sequence[WorkerText], batch_size: int) -> int:
    """Returns the fewest steps that make these passes over every text, given the global batch size."""
    max_sequences_per_worker = max(text.sequences / texts.count(text) for text in set(texts))
    steps = passes * max_sequences_per_worker * len(texts) / batch_size
    return max(math.ceil(round(steps, 9)), 1)  # a floating-point error must not add a step


def default_steps(texts: Sequence[WorkerText], batch_size: int, most: int) -> int:
    """Returns the steps of about three passes over every text, unless they repeat one too often.

    The result is at most `most`. Above ten it is rounded to a multiple of ten. The default interval
    between evaluations then divides it, so the run ends on an evaluation and can be extended.
    """
    min_sequences_per_worker = min(
        text.sequences / texts.count(text) for text in set(texts) if text.sequences
    )
    steps_of_most_passes = int(_MOST_PASSES * min_sequences_per_worker * len(texts) / batch_size)
    limit = min(most, max(steps_of_most_passes, 1))
    steps = min(steps_for(_PASSES, texts, batch_size), limit)
    if steps <= 10:
        return steps
    return min(round(steps, -1), limit // 10 * 10)


def passes_over(
    text: WorkerText,
    texts: Sequence[WorkerText],
    steps: int,
    batch_size: int,
    shares: Sequence[int] = (),
) -> float:
    """Returns the passes that the readers of a text make together, with their --shares of the steps."""
    shares = shares or [1] * len(texts)
    reader_shares = [share for other, share in zip(texts, shares, strict=True) if other == text]
    num_readers = sum(reader_shares) / max(shares)  # a worker with the largest share counts as one
    return steps * num_readers * batch_size / len(texts) / text.sequences


class TextInContext(NamedTuple):
    """This machine's text, as it is cut into sequences of `context` tokens."""

    text: WorkerText
    context: int
    # Whether the context may change. "fixed": the user gave it. "least": the records need at least this
    # context. "most": the data is plain text, which may also take a smaller context.
    context_is: Literal["fixed", "least", "most"]


class Agreement(NamedTuple):
    """What the processes of a run have agreed on."""

    context: int  # if this process has used another context, it must read its text and ask again
    texts: list[WorkerText]  # the text of each worker; empty if this process must ask again
    begun: Mapping[str, Any] | None = None  # the settings of the run, if this process joins one


class Machines(Protocol):
    """The processes of a run on several machines."""

    def workers(self, config: Config) -> Sequence[int]:
        """Returns the number of workers of each process."""
        ...

    def survey(
        self, reading: TextInContext
    ) -> tuple[Mapping[int, TextInContext], Mapping[str, Any] | None]:
        """Sends what this process has read, and returns what the processes have read, by their IDs.

        The second result is None, or the settings of a run that they have begun without this process.
        """
        ...


def agree(reading: TextInContext, machines: Machines, counts: Sequence[int]) -> Agreement:
    """Waits until the processes have read their texts with the same context, or one that a user gave.

    It returns at once if the run has begun without this process, or if this process must read its text
    again with another context.

    Args:
      reading: what this process has read.
      machines: the processes.
      counts: the number of workers of each process.
    """
    while True:
        reports, begun = machines.survey(reading)
        if begun is not None:
            # These settings are not checked here. If they are those of another run, the coordinator
            # will name the difference.
            arguments = keywords.by_name(begun.get("task_args", ()))
            texts = decode(arguments.get("worker_texts", ""))
            if len(texts) != sum(counts):  # the setting is empty if all workers have the same text
                texts = [reading.text] * sum(counts)
            return Agreement(reading.context, texts, begun)
        context = _common_context(reports.values())
        if reading.context_is != "fixed" and reading.context != context:
            return Agreement(context, [])
        if all(
            report.context == context or report.context_is == "fixed" for report in reports.values()
        ):
            break
        time.sleep(_RETRY_INTERVAL)
    texts = []
    for process, count in enumerate(counts):
        text = reports[process].text if process in reports else WorkerText(f"process{process}", 0)
        texts.extend([text] * count)
    return Agreement(reading.context, texts)


def _common_context(reports: Iterable[TextInContext]) -> int:
    """Returns the context that a user gave, or else one for the longest record or the shortest text."""
    contexts: dict[str, list[int]] = {"fixed": [], "least": [], "most": []}
    for report in reports:
        contexts[report.context_is].append(report.context)
    if contexts["fixed"]:
        return max(contexts["fixed"])
    if contexts["least"]:
        return max(contexts["least"])
    return min(contexts["most"])


def recorded_texts(local_text: WorkerText, run: Path, num_workers: int) -> list[WorkerText]:
    """Returns the texts of a run without `worker_texts`, from the checksums that it recorded.

    Each is taken to have as many sequences as `local_text`. Without checksums, all are `local_text`.
    """
    match strict_json.read(run / "config.json"):
        case {"data": {"by_worker": dict(checksums)}}:
            names = (checksums.get(str(worker), local_text.name) for worker in range(num_workers))
            return [WorkerText.of(str(name), local_text.sequences) for name in names]
        case _:
            return [local_text] * num_workers


def show(
    config: Config, local_text: WorkerText, texts: Sequence[WorkerText], epochs: float | None
) -> None:
    """Prints the steps of a run and their passes over this machine's text, and warns of too many.

    `epochs` is the value of `--epochs`, or None if the flag was not given.
    """
    steps = config["steps"]
    batch_size = config["batch_size"]
    shares = config["shares"]
    if local_text not in texts:  # its process was absent at the start
        absent = min(texts, key=lambda text: text.sequences)  # its placeholder has 0 sequences
        texts = [local_text if text == absent else text for text in texts]
    passes = passes_over(local_text, texts, steps, batch_size, shares)
    bound = "at most " if config["balance"] and not shares else ""
    texts_differ = len(set(texts)) > 1
    readers_note = (
        f", which is that of {texts.count(local_text)} of {len(texts)} workers" if texts_differ else ""
    )
    announce(
        f"steps: {steps:,} of {batch_size} sequences, {bound}{passes:,.2f} passes over this data"
        f"{readers_note}"
    )
    warning = "warning: in so many passes, the model may learn the data by heart"
    if round(passes) > _MOST_PASSES and steps > 1 and epochs is None:
        announce(f"{warning}; leave out --steps, or give --epochs")
    elif texts_differ and epochs and passes > max(_MOST_PASSES, 2 * epochs):
        announce(f"{warning}; --epochs counts the passes over another machine's longer text")
