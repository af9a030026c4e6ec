"""Compares recipes for the two-machine guide: `python -m experiments.two_hosts.recipes --help`."""

import math
import shlex
from pathlib import Path

import tyro

from experiments.two_hosts.runs import Measured, run, write_page
from experiments.two_hosts.task import documentation
from gossip_jax._base import checks
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.files import make_directory, write_atomically
from gossip_jax.runner.util.grids import Grid

_PROGRAM, _MODEL = "python -m experiments.two_hosts.recipes", "HuggingFaceTB/SmolLM2-135M-Instruct"
_CONTEXT, _BATCH = 64, 4
_GOSSIP = "elastic_gossip --peers pairing --p 1 --wire-bits 4"

# The flags, and the batch size of both hosts together.
_RECIPES = (
    ("local_sgd --period 8 --overlap 4", 2 * _BATCH),
    ("diloco --period 8 --overlap 2", 2 * _BATCH),
    (f"{_GOSSIP} --period 8 --overlap 4", 2 * _BATCH),
    (f"{_GOSSIP} --period 16 --overlap 8", _BATCH),
)

_METHOD = f"""`{_PROGRAM} --steps {{steps}}`

`gossip-jax finetune` trains {_MODEL} with LoRA on Python's help topics.
It has its defaults, but `--context {_CONTEXT}`, and it writes no sample. The default batch size is
{_BATCH} for one host, and {2 * _BATCH} for two. Two hosts train with `--no-collect-models`,
at 10 Mbit/s and a round trip of 100 ms, on the same number of tokens in all rows. One run each."""


def main(steps: int = 40, out: Path = Path("runs/recipes")) -> None:
    """Fine-tune SmolLM2 on one host, and on two behind a slow link.

    It needs root and iproute2. After an interrupt, the same command does the runs that are missing.

    Args:
      steps: Length of the runs on two hosts, at the default batch size.
      out: Folder for the measurements, and for the page recipes.md.
    """
    with reported(ValueError, OSError, kept=out):
        checks.at_least_one("recipes", "--steps", steps)
        make_directory(out, "--out")
        write_atomically(text := out.absolute() / "help.txt", documentation())
        files = shlex.join([str(_local_folder(_MODEL)), "--text-file", str(text)])
        command = f"finetune {files} --context {_CONTEXT} --sample-tokens 0"
        method, table = _METHOD.format(steps=steps), _compare(out, command, steps)
        write_page(out / "recipes.md", "Fine-tuning on two machines", method, [table])


def _local_folder(model: str) -> Path:
    """Downloads a Hub model, because the namespaces have no route to the Hub."""
    extras.require("huggingface_hub", "finetune", _PROGRAM)
    from gossip_jax.finetune import hub  # it needs the extra

    return hub.fetch(model, None, (hub.CONFIG, *hub.TOKENIZER_FILES, *hub.WEIGHT_FILES)).absolute()


def _compare(out: Path, command: str, steps: int) -> Grid:
    def train(protocol: str, steps: int) -> str:
        return f"{command} --steps {steps} --eval-every {steps} --protocol {protocol}"

    def on_one_host(steps: int) -> Measured:
        return run(out, train("no_communication", steps), num_hosts=1)

    def cells(measured: Measured, batch: int) -> tuple[str, ...]:
        return (
            str(batch),
            str(measured.result.updates),
            f"{measured.result.bytes_sent_per_worker / 1e6:.1f}",
            f"{measured.seconds:.0f} ({measured.command_seconds:.0f})",
            f"{batch * _CONTEXT * measured.rate():.0f}",
            f"{measured.loss():.3f}",
        )

    lines, alone = list[tuple[str, ...]](), on_one_host(steps)
    for recipe, batch in _RECIPES:
        flags = f"{recipe} --batch-size {batch} --no-collect-models"
        pair = run(out, train(flags, steps * 2 * _BATCH // batch), 2, "10mbit", 100)
        alone = on_one_host(math.ceil(pair.seconds * alone.rate()))
        lines += [(recipe, *cells(pair, batch)), ("one host", *cells(alone, _BATCH))]
    return Grid(
        "Speed, and held-out loss in equal time",
        ("--protocol", "--batch-size", "steps", "MB", "seconds", "tokens/s", "loss"),
        tuple(lines),
        "Each row of one host is the control for the row above it: a run of as many steps as one host "
        "can take in that row's seconds. If two hosts took 100 s, and the previous run on one host "
        "made 0.5 steps a second, it has 50 steps. MB: what a host sent by the protocol. Seconds: of "
        "the steps and exchanges, and in brackets of the whole command.",
    )


if __name__ == "__main__":
    tyro.cli(main, prog=_PROGRAM)
