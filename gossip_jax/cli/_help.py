"""`-h` and `--help`: describes the flags that tyro makes of a dataclass, and has argparse show them.

tyro's own help keeps the line breaks of docstrings, adds "(default: None)" to a text that states the
default, and puts groups side by side on a wide terminal. It has no public way to list its flags.
"""

import argparse
import ast
import dataclasses
import functools
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import tyro

from gossip_jax.protocols import SPECS
from gossip_jax.runner.util.cli import make_console
from gossip_jax.runner.util.flag_names import flag

_STATES_DEFAULT = re.compile(r"\bDefault\b|\(default: ")

_EXAMPLES = {
    "train": """Examples:
  # Elastic Gossip on handwritten digits
  gossip-jax train --workers 4 --p 0.125 --out runs/first
  # DiLoCo on a text
  gossip-jax train --dataset text --protocol diloco --period 20 --steps 400
  # Your own Task, with a worker on each GPU
  gossip-jax train --task examples/own_task.py:regression --workers auto
  # Train a run for longer
  gossip-jax train --resume runs/first --epochs 40""",
    "finetune": """Examples:
  # See how the data is read
  gossip-jax finetune HuggingFaceTB/SmolLM2-135M --text-file book.txt --dry-run
  # Train LoRA adapters on chats, with a worker on each device
  gossip-jax finetune HuggingFaceTB/SmolLM2-135M-Instruct --epochs 3 \\
      --text-file chats.jsonl --workers auto --protocol all_reduce
  # Continue after an interrupt
  gossip-jax finetune --resume runs/chat""",
}
_OF_BOTH = "workers epochs steps batch_size learning_rate seed out resume export"
_COMMON = {
    "train": f"dataset download data_dir task protocol p period optimizer {_OF_BOTH}",
    "finetune": f"model text_file dry_run lora_rank context protocol {_OF_BOTH}",
}
"""Of the commands that have too many flags for one screen: what `-h` shows, and `--help` first."""


class Flag(NamedTuple):
    """A flag or a positional argument."""

    name: str  # such as "batch_size"
    spelling: str  # such as "--seed" or "--cache, --no-cache"; empty if it is positional
    takes: str  # such as "INT"; empty for a switch
    text: str  # one paragraph, which states the default once


class Group(NamedTuple):
    """The flags of one dataclass."""

    text: str  # its docstring
    flags: list[Flag]


def show(command: str, options: type, is_short: bool) -> None:
    """Prints the help of a command whose flags are the fields of the dataclass `options`."""
    own, *groups = groups_of(options)
    program = f"gossip-jax {command}"
    end = None
    flags = {one.name: one for group in (own, *groups) for one in group.flags}
    own.flags.append(Flag("help", "-h, --help", "", "Show this help."))
    common = [flags[name] for name in _COMMON.get(command, "").split()]
    groups = [Group("Common options", common)] + [
        group._replace(flags=[one for one in group.flags if one not in common])
        for group in (own._replace(text="Options"), *groups)
    ]
    if is_short and common:
        groups = [Group("Common options", list(map(_brief, common)))]
        end = f"{program} --help lists all flags and explains the protocols."
    elif "protocol" in flags:
        end = "Protocols:" + "".join(f"\n  {one.name:<24}{one.summary}" for one in SPECS.values())
    paragraphs = [*map(textwrap.fill, own.text.split("\n\n")), _EXAMPLES.get(command, "")]
    parser = argparse.ArgumentParser(
        usage=" ".join([program, *(one.takes for one in own.flags if not one.spelling), "[OPTIONS]"]),
        description="\n\n".join(paragraphs),
        epilog=end,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    for group in groups:
        section = parser.add_argument_group(group.text.partition(".")[0])
        for one in group.flags:
            names = (one.spelling or one.name).split(", ")
            text = one.text.replace("%", "%%")
            if one.takes:
                section.add_argument(*names, metavar=one.takes, help=text)
            else:
                section.add_argument(*names, action="store_true", help=text)
    make_console()  # which escapes α where the encoding lacks it
    print(parser.format_help(), end="", flush=True)


def _brief(flag: Flag) -> Flag:
    """Keeps the first sentence and a short default, and leaves out a long list of choices."""
    first, *rest = re.split(r"(?<=\.) ", flag.text)
    text = " ".join([first, *(one for one in rest if one.startswith("Default") and len(one) < 80)])
    return flag._replace(takes="NAME" if len(flag.takes) > 40 else flag.takes, text=text)


def groups_of(options: type) -> Iterator[Group]:
    """Yields the flags of a dataclass, and then those of each dataclass within it."""
    hints = get_type_hints(options, include_extras=True)
    flags = list[Flag]()
    inner = list[Group]()
    for field in dataclasses.fields(options):
        hint = hints[field.name]
        kind, *marks = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        if tyro.conf.Suppress in marks:
            continue
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            inner += groups_of(kind)
        else:
            text = _marked(marks, "help") or _docstrings(options).get(field.name, "")
            flags.append(_flag(field, kind, marks, " ".join(text.split())))
    flags.sort(key=lambda one: bool(one.spelling))  # positional arguments first
    yield Group(inspect.getdoc(options) or "", flags)
    yield from (group for group in inner if group.flags)


def _flag(field: dataclasses.Field[object], kind: object, marks: list[object], text: str) -> Flag:
    if tyro.conf.DisallowNone in marks:
        (kind,) = (one for one in get_args(kind) if one is not NoneType)
    default = _shown(field.default)
    if default and not _STATES_DEFAULT.search(text):
        text += f" Default: {default}."
    name = _marked(marks, "name") or field.name
    if kind is bool:
        return Flag(name, f"{flag(name)}, {flag('no_' + name)}", "", text)
    spelling = "" if tyro.conf.Positional in marks else flag(name)
    return Flag(name, spelling, _marked(marks, "metavar") or _placeholder(kind), text)


def _marked(marks: list[object], attribute: str) -> str:
    """Returns what a field's `tyro.conf.arg` or constructor says, if it has one."""
    return next(filter(None, (getattr(mark, attribute, None) for mark in marks)), "")


def _placeholder(kind: object) -> str:
    origin = get_origin(kind)
    parts = get_args(kind)
    if origin in (Union, UnionType):
        return "|".join(_placeholder(one) for one in parts if one is not NoneType)
    if origin is tuple:
        return f"[{_placeholder(parts[0])} ...]"
    if origin is Literal:
        words = ",".join(map(str, parts))
        return f"{{{words}}}" if len(parts) > 1 else words
    if kind is bool:
        return "{True,False}"
    return getattr(kind, "__name__", "value").upper()


def _shown(default: object) -> str:
    """Returns a default as it would be typed; nothing if the flag is off or unset by default."""
    if default is None or default is False or default is dataclasses.MISSING:
        return ""
    if isinstance(default, tuple):
        return " ".join(map(str, default))
    return "on" if default is True else str(default).removesuffix(".0")


@functools.cache
def _docstrings(options: type) -> dict[str, str]:
    """Returns the string below each field of a class and its bases."""
    found = dict[str, str]()
    for base in reversed(options.__mro__[:-1]):  # without object
        (definition,) = ast.parse(inspect.getsource(base)).body
        for pair in itertools.pairwise(ast.iter_child_nodes(definition)):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                    found[name] = text
                case _:
                    pass
    return found
