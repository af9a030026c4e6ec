"""`gossip-jax finetune`: fine-tunes a pretrained language model on text or chats."""

import dataclasses
import functools
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import tyro

from gossip_jax.cli import train
from gossip_jax.cluster import discovery, rendezvous
from gossip_jax.cluster.options import AUTO, ProcessOptions
from gossip_jax.finetune.data.stream_sizes import TextInContext
from gossip_jax.finetune.settings import Request
from gossip_jax.runner.config import Config
from gossip_jax.runner.run import frontend
from gossip_jax.runner.util import extras, memory
from gossip_jax.runner.util.cli import make_console, reported

# The size in bytes of the largest freed memory block to reuse. For a large model, memory matters more
# than speed.
_LARGEST_KEPT = 2**27
_PROGRAM = "gossip-jax finetune"


@dataclasses.dataclass(frozen=True)
class Options(Request):
    """Fine-tune a language model (Llama, Mistral, Qwen, SmolLM, Gemma 3) on several workers."""

    processes: ProcessOptions = dataclasses.field(default_factory=ProcessOptions)


class _Cluster:
    """Lets the preparation of the data consult the run's other processes (`stream_sizes.Machines`)."""

    def __init__(self, processes: ProcessOptions):
        self.processes = processes

    def workers(self, config: Config) -> Sequence[int]:
        """Discovers the processes, and returns the number of workers of each."""
        self.processes = discovery.resolve(self.processes.checked())
        return train.workers_per_process(config, self.processes)

    def survey(
        self, reading: TextInContext
    ) -> tuple[Mapping[int, TextInContext], Mapping[str, Any] | None]:
        """Sends this process's `reading`, and returns the known readings by process ID.

        A *reading* describes a process's text, and the context length at which it is cut.
        The second result is the run's settings if it has begun without this process, or else None.
        """
        return rendezvous.survey(self.processes, "data", reading)


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Its exit codes are those of `gossip-jax train`."""
    make_console()  # makes the output escape what it cannot encode, since messages may hold any path
    memory.reuse_freed_blocks(_LARGEST_KEPT)  # before the tokenizer starts its threads
    typed_options = _parse(arguments, Options())
    options = _with_workers(typed_options)
    cluster = _Cluster(options.processes)
    with reported(ValueError, OSError):
        for module in ("huggingface_hub", "jinja2", "tokenizers"):
            extras.require(module, "finetune", _PROGRAM)
        from gossip_jax.finetune import prepare  # it imports those packages

        resumed = options.output.resume
        if resumed is None:
            config = prepare.new_run(options, cluster if options.processes.is_distributed else None)
        else:
            # Parse again, with the stored values as the defaults of the flags that were not given.
            stored = prepare.stored_run(resumed)
            resumed_options = _with_workers(_parse(arguments, Options.of_run(stored)))
            config = prepare.resumed_run(resumed, stored, resumed_options)
    if not options.text.dry_run:
        config = config.as_typed(sys.argv[1:] if arguments is None else arguments)
        is_scheduled = typed_options.processes.process_id is None
        train.run(config, cluster.processes, is_scheduled=is_scheduled, largest_kept=_LARGEST_KEPT)


def _parse(arguments: Sequence[str] | None, defaults: Options) -> Options:
    """Returns the options as the user typed them."""
    markers = (tyro.conf.OmitArgPrefixes,)
    return tyro.cli(Options, prog=_PROGRAM, args=arguments, default=defaults, config=markers)


def _with_workers(options: Options) -> Options:
    """Replaces `--workers auto` by a number."""
    if options.training.workers != AUTO:
        return options
    # The workers must be counted this early, since the batch size and the steps depend on them.
    with reported(ValueError, OSError):
        discovered = discovery.resolve(options.processes.checked())
        count_workers = functools.partial(
            train.count_workers, discovered, may_wait=not options.text.dry_run
        )
        config = Config(
            training=options.training, asynchrony=options.asynchronous, output=options.output
        )
        training = dataclasses.replace(options.training, **frontend.auto_workers(config, count_workers))
    # A detected cluster is kept, so that it need not be detected again.
    processes = discovered if options.processes.coordinator == AUTO else options.processes
    return dataclasses.replace(options, training=training, processes=processes)
