"""Writes results/studies/finetuning_speed.md: `python -m experiments.bench.finetuning_speed --help`."""

import dataclasses
import importlib.metadata
import inspect
import json
import os
import platform
import random
import shlex
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import tyro

from experiments.bench import commands, finetuning, tables
from experiments.bench.finetune_worker import PEFT, TRL
from gossip_jax._base import checks
from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import write_atomically
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.text_tables import Grid

_PROGRAM = "python -m experiments.bench.finetuning_speed"
_PEERS = ("torch", "transformers", "peft", "trl")
_LIKE_TRL = "--batch-size 4 --warmup 0"
_MODULES = (
    "argparse ast base64 calendar codecs collections contextlib dataclasses difflib email.utils "
    "functools heapq inspect ipaddress json logging os pathlib random re shutil socket statistics "
    "subprocess tempfile textwrap threading traceback typing urllib.parse"
)

_STEPS = """## One step

AdamW on one sequence of random tokens, all of which count. Each setting has its own process. They take
turns, and the speeds are medians of {repeats} steps after one that warms up. The peak is the process's
resident memory, loading and compiling included. PEFT uses PyTorch's fused attention, without
`torch.compile`. As in `gossip-jax finetune`, our steps return freed blocks above 128 MiB to the system.
PEFT is faster if glibc keeps freed blocks of any size, so it is also timed that way."""

_COMMANDS = """## A whole command

One run each, from the start of Python to a saved adapter, with the model downloaded and other caches
empty. The data are {chats} questions about Python's library, with its docstrings as answers: {least} to
{most} tokens each, and {total:,} together. Only answers count.

Ours is `gossip-jax finetune MODEL --text-file CHATS --eval-file HELD_OUT --epochs 1 --export ADAPTER`.
It compiles, packs the chats, trains two workers, evaluates, and writes a checkpoint and a sample.
TRL's `SFTTrainer` has its defaults, but float32 and our adapters and learning rate: it pads batches of
eight chats, recomputes activations, and evaluates nothing. It takes more and smaller steps, without our
ten steps of warm-up, which matters in so short a pass. The last row gives ours similar steps.

transformers scores both adapters on {held_out} other chats. Without one, the loss is {loss:.3f}."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Time LoRA steps beside PEFT, and a whole command beside TRL, on the CPU.

    It needs pip install '.[finetune,oracles]', and about 12 GB of memory.
    """

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """A Hugging Face name or a folder."""

    contexts: tuple[int, ...] = (256, 2048)
    """Tokens in the one sequence of a step."""

    repeats: int = 3
    """Timed steps of each setting."""

    chats: int = 128
    """Chats that the whole commands train on."""

    held_out: int = 12
    """Chats that their adapters are scored on."""

    out: Path = Path("results/studies/finetuning_speed.md")
    """The page, which is replaced at the end. Each part is also printed when it is ready."""


class Chat(NamedTuple):
    """A question and its answer."""

    record: dict[str, list[dict[str, str]]]
    tokens: list[int]
    prompt_length: int


class Outcome(NamedTuple):
    """What a command cost, and the held-out loss of its adapter."""

    name: str
    cost: commands.Finished
    loss: float


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 on an interrupt."""
    make_console()
    arguments = sys.argv[1:] if arguments is None else arguments
    options = tyro.cli(Options, prog=_PROGRAM, args=arguments)
    with reported(ValueError, OSError):
        for name in ("repeats", "chats", "held_out"):
            checks.at_least_one("bench", flag(name), getattr(options, name))
        checks.at_least_one("bench", "--contexts", min(options.contexts, default=1))
        for module in _PEERS:
            extras.require(module, "oracles", _PROGRAM)
        parts = ["# Speed of fine-tuning", f"`{shlex.join([*_PROGRAM.split(), *arguments])}`"]
        for part in _measured(options):
            announce(f"{part}\n")
            parts.append(part)
        write_atomically(options.out, "\n\n".join(parts) + "\n")


def _measured(options: Options) -> Iterator[str]:
    chats = _chats(options.model, options.held_out + options.chats)
    versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in ("jax", *_PEERS))
    yield (
        f"{options.model} in float32, with adapters of rank 8 on all projections, on {os.cpu_count()} "
        f"cores\n({provenance.processor()}; Python {platform.python_version()}, {versions})."
    )

    yield _STEPS.format(repeats=options.repeats)
    for context in options.contexts:
        rows = finetuning.measure(options.model, context, options.repeats)
        best = max((row for row in rows if row.library == PEFT), key=lambda row: row.tokens_per_second)
        speed = rows[0].tokens_per_second / best.tokens_per_second
        yield (
            f"Context {context:,}: our default has {speed:.2f} times the speed of PEFT's fastest "
            f"setting, in {rows[0].peak_bytes / best.peak_bytes:.2f} times its memory."
        )
        yield tables.finetune(rows).markdown()

    held_out, train = chats[: options.held_out], chats[options.held_out :]
    sizes = [len(chat.tokens) for chat in train]
    loss = _held_out_loss(options.model, None, held_out)
    yield _COMMANDS.format(
        **vars(options), least=min(sizes), most=max(sizes), total=sum(sizes), loss=loss
    )
    outcomes = _run_commands(options.model, train, held_out)
    lines = tuple(
        (
            name,
            f"{cost.seconds:.0f}",
            f"{cost.cpu_seconds:.0f}",
            f"{cost.peak_bytes / 1e6:,.0f}",
            f"{loss:.3f}",
        )
        for name, cost, loss in outcomes
    )
    header = ("command", "seconds", "CPU seconds", "peak MB", "held-out loss")
    yield Grid("", header, lines, at_equal_loss(outcomes)).markdown()


def at_equal_loss(outcomes: Sequence[Outcome]) -> str:
    """Compares the speed with TRL's, but only of commands that learn at least as much."""
    (theirs,) = (one for one in outcomes if one.name == TRL)
    return " ".join(
        f"{name} reaches TRL's held-out loss or a lower one, at "
        f"{theirs.cost.seconds / cost.seconds:.1f} times its speed."
        if loss <= theirs.loss
        else f"{name} ends at a higher held-out loss than TRL, so its time is not comparable."
        for name, cost, loss in outcomes
        if name != TRL
    )


def _chats(model: str, count: int) -> list[Chat]:
    """Questions about Python's library, answered by its docstrings. All fit our default context."""
    tokenizer = importlib.import_module("transformers").AutoTokenizer.from_pretrained(model)
    found = []
    for text, name in dict(_docstrings()).items():
        asked = [{"role": "user", "content": f"Describe Python's {name}."}]
        answer = [{"role": "assistant", "content": text}]
        prompt = tokenizer.apply_chat_template(asked, add_generation_prompt=True, return_dict=False)
        tokens = tokenizer.apply_chat_template(asked + answer, return_dict=False)
        if len(tokens) <= int(FinetuneConfig().context):
            found.append(Chat({"prompt": asked, "completion": answer}, tokens, len(prompt)))
    if count > len(found):
        raise ValueError(f"--chats and --held-out may add up to {len(found)}; got {count}")
    return random.Random(0).sample(found, count)


def _run_commands(model: str, train: Sequence[Chat], held_out: Sequence[Chat]) -> list[Outcome]:
    """Runs ours, TRL's, and ours with steps like TRL's, each with empty caches. Raises OSError."""
    hub_cache = importlib.import_module("huggingface_hub.constants").HF_HUB_CACHE
    with tempfile.TemporaryDirectory() as name:
        folder, scratch = Path(name), Path(name, "scratch")
        data, evaluation = folder / "chats.jsonl", folder / "held_out.jsonl"
        for path, part in ((data, train), (evaluation, held_out)):
            path.write_text("".join(json.dumps(one.record) + "\n" for one in part), encoding="utf-8")
        environment = os.environ | finetuning.ON_CPU | {"HF_HUB_DISABLE_TELEMETRY": "1"}
        environment |= {"XDG_CACHE_HOME": str(scratch / "cache"), "HF_HUB_CACHE": hub_cache}
        environment.pop("JAX_COMPILATION_CACHE_DIR", None)
        files = ("--text-file", data, "--eval-file", evaluation)
        ours = ("gossip_jax", "finetune", model, *files, "--epochs", 1)
        run, adapter, outcomes = scratch / "run", scratch / "adapter", []
        for entrant, arguments in (
            ("gossip_jax with its defaults", (*ours, "--out", run, "--export")),
            (TRL, (finetuning.WORKER, TRL, model, data)),
            (f"gossip_jax {_LIKE_TRL}", (*ours, *_LIKE_TRL.split(), "--out", run, "--export")),
        ):
            print(f"fine-tuning: one pass with {entrant}", file=sys.stderr)
            cost = commands.run([sys.executable, "-m", *map(str, (*arguments, adapter))], environment)
            outcomes.append(Outcome(entrant, cost, _held_out_loss(model, adapter, held_out)))
            shutil.rmtree(scratch)
        return outcomes


def _held_out_loss(model: str, adapter: Path | None, held_out: Sequence[Chat]) -> float:
    """The mean loss of the answers' tokens in nats, by transformers and PEFT."""
    peft, torch, transformers = map(importlib.import_module, ("peft", "torch", "transformers"))
    network = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    if adapter is not None:
        network = peft.PeftModel.from_pretrained(network, str(adapter))
    losses = []
    with torch.inference_mode():
        for _, tokens, start in held_out:
            logits = network(torch.tensor([tokens])).logits[0, start - 1 : -1]
            targets = torch.tensor(tokens[start:])
            losses.append(torch.nn.functional.cross_entropy(logits, targets, reduction="none"))
    return float(torch.cat(losses).mean())


def _docstrings() -> Iterator[tuple[str, str]]:
    for module in map(importlib.import_module, _MODULES.split()):
        for name, member in inspect.getmembers(module, callable):
            is_own = getattr(member, "__module__", "") == module.__name__ and not name.startswith("_")
            if is_own and (text := inspect.getdoc(member)):
                yield text.strip(), f"{module.__name__}.{name}"


if __name__ == "__main__":
    main()
