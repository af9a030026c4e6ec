"""Teaches a chat model an answer format: `python -m experiments.finetune_format --help`."""

import dataclasses
import importlib
import itertools
import json
import random
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro

from gossip_jax.cluster import launcher
from gossip_jax.runner.util.cli import announce, make_console, reported

FORMAT = re.compile(r'\{"answer": -?\d+\}')

_QUESTIONS = {
    "What is {} plus {}?": lambda a, b: a + b,
    "Add {} and {}.": lambda a, b: a + b,
    "How much is {} times {}?": lambda a, b: a * b,
    "Which is larger, {} or {}?": max,
}
_NEW_TOKENS = 12
_TRAINING = (
    "--workers 2 --protocol diloco --period 6 --outer-momentum 0 --learning-rate 0.001 --warmup 2 "
    "--context 128 --batch-size 2 --eval-sequences 2 --sample-tokens 0 --no-remat"
)

Question = tuple[str, str]  # and its answer


@dataclasses.dataclass(frozen=True)
class Options:
    """Fine-tune on generated chats whose answers are JSON, with two workers, and export the model.

    It then counts the held-out questions that transformers' greedy decoding answers in that format,
    before and after. It needs torch and transformers. The same command continues where it stopped.
    """

    model: Annotated[tyro.conf.Positional[str], tyro.conf.arg(metavar="MODEL")]
    """A Hugging Face name, such as HuggingFaceTB/SmolLM2-135M-Instruct, or a local folder."""

    out: Path
    """The directory for the chats, the run and the export."""

    steps: int = 24
    """Training steps, each on two sequences of 128 tokens."""

    held_out: int = 20
    """Questions that are asked, and not trained on."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the experiment."""
    make_console()
    options = tyro.cli(Options, prog="python -m experiments.finetune_format", args=arguments)
    chats, run, merged = (options.out / name for name in ("chats.jsonl", "run", "merged"))
    with reported(ValueError, OSError, ImportError, subprocess.CalledProcessError):
        importlib.import_module("transformers")
        train, held_out = questions(options.held_out)
        options.out.mkdir(parents=True, exist_ok=True)
        chats.write_text("".join(json.dumps({"messages": _turns(*one)}) + "\n" for one in train))
        if not run.exists():
            length = ("--steps", options.steps, "--eval-every", options.steps)
            _command(
                "finetune",
                options.model,
                "--text-file",
                chats,
                "--out",
                run,
                *length,
                *_TRAINING.split(),
            )
        elif not (run / "result.json").exists():
            _command("finetune", "--resume", run)
        if not merged.exists():
            _command("export", run, "--out", merged, "--merge")
        for name, model in (("before", options.model), ("after", str(merged))):
            answers = _answers(model, [question for question, _ in held_out])
            count = sum(bool(FORMAT.fullmatch(answer)) for answer in answers)
            announce(
                f"{name}: {count} of {len(answers)} in the format; {held_out[0][0]} {answers[0]!r}"
            )


def questions(num_held_out: int) -> tuple[list[Question], list[Question]]:
    """Returns the questions to train on, and those that are held out."""
    made = [
        (text.format(a, b), json.dumps({"answer": solve(a, b)}))
        for text, solve in _QUESTIONS.items()
        for a, b in itertools.permutations(range(2, 12), 2)
    ]
    if not 0 < num_held_out <= len(made) // 2:
        raise ValueError(f"--held-out must be 1 to {len(made) // 2}; got {num_held_out}")
    random.Random(0).shuffle(made)
    return made[num_held_out:], made[:num_held_out]


def _turns(*texts: str) -> list[dict[str, str]]:
    return [
        {"role": role, "content": text}
        for role, text in zip(("user", "assistant"), texts, strict=False)
    ]


def _command(*arguments: object) -> None:
    subprocess.run(launcher.module_command("gossip_jax", *map(str, arguments)), check=True)


def _answers(folder: str, asked: list[str]) -> list[str]:
    transformers = importlib.import_module("transformers")  # no dependency of the project
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, padding_side="left")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    prompts = tokenizer.apply_chat_template(
        [_turns(question) for question in asked],
        add_generation_prompt=True,
        padding=True,
        return_dict=True,
        return_tensors="pt",
    )
    tokens = model.generate(**prompts, do_sample=False, max_new_tokens=_NEW_TOKENS)
    return tokenizer.batch_decode(tokens[:, prompts["input_ids"].shape[1] :], skip_special_tokens=True)


if __name__ == "__main__":
    main()
