"""The context and the passes of `gossip-jax finetune`, where each machine may have its own data."""

import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from gossip_jax.cluster import survey
from gossip_jax.cluster.messages import Data
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.finetune import readers, settings
from gossip_jax.finetune.readers import Text
from gossip_jax.runner.config import Config
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.cli import announce

_MANY_PASSES = 10
_RETRY_INTERVAL = 0.5  # seconds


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


def agree(own: Reading, processes: ProcessOptions, counts: Sequence[int]) -> Agreement:
    """Waits for the other processes, which have `counts` workers, to read their texts in one context.

    Raises like `survey.take`.
    """
    text, sender = own.text, secrets.token_hex(8)
    report = Data(processes.process_id or 0, *text, sender, own.context, own.context_is)
    while True:
        reports, begun = survey.take(processes, report)
        if begun is not None:  # if it is another run, the coordinator will name the difference
            texts = readers.decode(settings.by_name(begun.get("task_args", ())).get("worker_texts", ""))
            return Agreement(
                own.context, texts if len(texts) == sum(counts) else [text] * sum(counts), begun
            )
        context = _common_context(reports.values())
        if own.context_is != "fixed" and own.context != context:
            return Agreement(context, [])
        if all(one.context == context or one.context_is == "fixed" for one in reports.values()):
            break
        time.sleep(_RETRY_INTERVAL)
    known = {process: Text(one.name, one.size) for process, one in reports.items()}
    texts = [
        known.get(process, Text(f"process{process}", 0))
        for process, count in enumerate(counts)
        for _ in range(count)
    ]
    return Agreement(own.context, texts)


def _common_context(reports: Iterable[Data]) -> int:
    """The context that a user gave; or else that of the longest record, or of the shortest text."""
    contexts = {"fixed": list[int](), "least": list[int](), "most": list[int]()}
    for one in reports:
        contexts[one.context_is].append(one.context)
    return max(contexts["fixed"] or contexts["least"] or [min(contexts["most"])])


def recorded_texts(own: Text, run: Path, num_workers: int) -> list[Text]:
    """Returns the texts of a run without `worker_texts`. 0.5.0 recorded only their checksums."""
    match strict_json.read(run / "config.json"):
        case {"data": {"by_worker": dict(checksums)}}:
            names = (checksums.get(str(worker), own.name) for worker in range(num_workers))
            return [Text.of(str(name), own.sequences) for name in names]
        case _:
            return [own] * num_workers


def show(config: Config, own: Text, texts: Sequence[Text], epochs: float | None) -> None:
    """Prints the steps of a run, and the passes that they make over this machine's text."""
    steps, batch_size, shares = config["steps"], config["batch_size"], config["shares"]
    if own not in texts:  # its process was absent at the start
        absent = min(texts, key=lambda text: text.sequences)
        texts = [own if text == absent else text for text in texts]
    passes = readers.passes_over(own, texts, steps, batch_size, shares)
    bound = "at most " * (config["balance"] and not shares)
    part = f", which is that of {texts.count(own)} of {len(texts)} workers" * (len({*texts}) > 1)
    announce(
        f"steps: {steps:,} of {batch_size} sequences, {bound}{passes:,.2f} passes over this data{part}"
    )
    warning = "warning: in so many passes, the model may learn the data by heart"
    if round(passes) > _MANY_PASSES and steps > 1 and epochs is None:
        announce(f"{warning}; leave out --steps, or give --epochs")
    elif part and epochs and passes > max(_MANY_PASSES, 2 * epochs):
        announce(f"{warning}; --epochs counts the passes over another machine's longer text")
