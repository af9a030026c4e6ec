"""The passes of `gossip-jax finetune` over its data, of which each machine may have its own."""

import secrets
from collections.abc import Sequence
from pathlib import Path

from gossip_jax.runner.config import Config
from gossip_jax.runner.elastic import survey
from gossip_jax.runner.elastic.messages import Data
from gossip_jax.runner.elastic.options import ProcessOptions
from gossip_jax.runner.tasks.pretrained import readers, settings
from gossip_jax.runner.tasks.pretrained.readers import Text
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.cli import announce

_MANY_PASSES = 10


def agreed_texts(own: Text, processes: ProcessOptions, counts: Sequence[int]) -> list[Text]:
    """Waits for the other processes, which have `counts` workers, and returns each worker's text.

    A process that joins a run gets the texts of that run. Raises like `survey.take`.
    """
    report = Data(processes.process_id or 0, own.name, own.sequences, secrets.token_hex(8))
    reports, fixed = survey.take(processes, report)
    if fixed is not None:  # if they are of another run, the coordinator will name the difference
        texts = readers.decode(settings.by_name(fixed.get("task_args", ())).get("worker_texts", ""))
        return texts if len(texts) == sum(counts) else [own] * sum(counts)
    known = {process: Text(one.name, one.size) for process, one in reports.items()}
    return [
        known.get(process, Text(f"process{process}", 0))
        for process, count in enumerate(counts)
        for _ in range(count)
    ]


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
    if passes > _MANY_PASSES and epochs is None:
        announce(f"{warning}; give --epochs 3")
    elif part and epochs and passes > max(_MANY_PASSES, 2 * epochs):
        announce(f"{warning}; --epochs counts the passes over another machine's longer text")
