"""Prints a command's `-h` and `--help`.

tyro parses the command line into a dataclass, but its help does not suit: it keeps the line breaks of
docstrings, adds "(default: None)" to a text that states the default, and puts sections side by side on
a wide terminal. tyro also has no public way to list its flags. So this module derives the same flags
from the dataclass, and lets argparse format them.

A field's *markers* are the metadata of its `Annotated` type, such as `tyro.conf.Positional`.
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
from gossip_jax.runner.util import flag_names
from gossip_jax.runner.util.cli import make_console

_MENTION_OF_DEFAULT = re.compile(r"\bDefault\b|\(default: ")

_LONG_DEFAULT = 80  # characters, from which `-h` omits the sentence that states a default
_LONGEST_METAVAR = 40  # characters; `-h` replaces a longer list of choices by NAME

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
_COMMON_TO_BOTH = "workers epochs steps batch_size learning_rate seed out resume export"
_COMMON = {
    "train": f"dataset download data_dir task protocol p period optimizer {_COMMON_TO_BOTH}",
    "finetune": f"model text_file dry_run lora_rank context protocol {_COMMON_TO_BOTH}",
}
"""For commands with too many flags for a screen: the flags that `-h` shows, and `--help` puts first."""


class Flag(NamedTuple):
    """A flag or a positional argument."""

    name: str  # such as "batch_size"
    spelling: str  # such as "--seed" or "--cache, --no-cache"; empty if it is positional
    metavar: str  # such as "INT"; empty for a switch
    text: str  # one paragraph, which states the default once


class Section(NamedTuple):
    """The flags of one dataclass."""

    text: str  # the docstring of the dataclass, whose first sentence becomes the heading
    flags: list[Flag]


def show(command: str, options: type, is_short: bool) -> None:
    """Prints the help of a command whose flags are the fields of the dataclass `options`.

    With `is_short`, as for `-h`, a command that has common flags shows only those.
    """
    program = f"gossip-jax {command}"
    top_level, *nested = sections_of(options)
    flags_by_name = {flag.name: flag for section in (top_level, *nested) for flag in section.flags}
    common = [flags_by_name[name] for name in _COMMON.get(command, "").split()]

    epilog = None
    if is_short and common:
        sections = [Section("Common options", [_shortened(flag) for flag in common])]
        epilog = f"{program} --help lists all flags and explains the protocols."
    else:
        help_flag = Flag("help", "-h, --help", "", "Show this help.")
        sections = [Section("Common options", common)]  # argparse omits a section without flags
        for section in (Section("Options", [*top_level.flags, help_flag]), *nested):
            other_flags = [flag for flag in section.flags if flag not in common]
            sections.append(Section(section.text, other_flags))
        if "protocol" in flags_by_name:
            summaries = [f"  {spec.name:<24}{spec.summary}" for spec in SPECS.values()]
            epilog = "\n".join(["Protocols:", *summaries])

    positionals = [flag.metavar for flag in top_level.flags if not flag.spelling]
    paragraphs = [textwrap.fill(paragraph) for paragraph in top_level.text.split("\n\n")]
    paragraphs.append(_EXAMPLES.get(command, ""))
    parser = argparse.ArgumentParser(
        usage=" ".join([program, *positionals, "[OPTIONS]"]),
        description="\n\n".join(paragraphs),
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    for section in sections:
        _add_section(parser, section)
    make_console()  # called for its effect on stdout, which then escapes α if its encoding lacks it
    print(parser.format_help(), end="", flush=True)


def _add_section(parser: argparse.ArgumentParser, section: Section) -> None:
    heading, _, _ = section.text.partition(".")
    argument_group = parser.add_argument_group(heading)
    for flag in section.flags:
        is_positional = not flag.spelling
        names = [flag.name] if is_positional else flag.spelling.split(", ")
        text = flag.text.replace("%", "%%")  # argparse treats it as a format string
        if flag.metavar:
            argument_group.add_argument(*names, metavar=flag.metavar, help=text)
        else:
            argument_group.add_argument(*names, action="store_true", help=text)


def _shortened(flag: Flag) -> Flag:
    """Returns a flag as `-h` shows it: with its first sentence, and its default if that is short."""
    first_sentence, *later_sentences = re.split(r"(?<=\.) ", flag.text)
    sentences = [first_sentence]
    for sentence in later_sentences:
        if sentence.startswith("Default") and len(sentence) < _LONG_DEFAULT:
            sentences.append(sentence)
    metavar = "NAME" if len(flag.metavar) > _LONGEST_METAVAR else flag.metavar
    return flag._replace(metavar=metavar, text=" ".join(sentences))


def sections_of(options: type) -> Iterator[Section]:
    """Yields the section of a dataclass, and then that of each nested dataclass that has flags."""
    hints = get_type_hints(options, include_extras=True)
    flags: list[Flag] = []
    nested: list[Section] = []
    for field in dataclasses.fields(options):
        hint = hints[field.name]
        markers: list[object] = []
        if get_origin(hint) is Annotated:
            hint, *markers = get_args(hint)
        if tyro.conf.Suppress in markers:
            continue
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            nested.extend(sections_of(hint))
        else:
            text = _from_markers(markers, "help") or _docstrings(options).get(field.name, "")
            flags.append(_describe_field(field, hint, markers, " ".join(text.split())))
    flags.sort(key=lambda flag: bool(flag.spelling))  # positional arguments first
    yield Section(inspect.getdoc(options) or "", flags)
    yield from (section for section in nested if section.flags)


def _describe_field(
    field: dataclasses.Field[object], hint: object, markers: list[object], text: str
) -> Flag:
    """Returns the flag of a field with this type, these markers of tyro, and this help."""
    if tyro.conf.DisallowNone in markers:  # the type is `X | None`, but a user can type only an X
        (hint,) = (alternative for alternative in get_args(hint) if alternative is not NoneType)
    default = _format_default(field.default)
    if default and not _MENTION_OF_DEFAULT.search(text):
        text += f" Default: {default}."
    name = _from_markers(markers, "name") or field.name
    if hint is bool:
        return Flag(name, f"{flag_names.flag(name)}, {flag_names.flag('no_' + name)}", "", text)
    spelling = "" if tyro.conf.Positional in markers else flag_names.flag(name)
    metavar = _from_markers(markers, "metavar") or _metavar_of(hint)
    return Flag(name, spelling, metavar, text)


def _from_markers(markers: list[object], attribute: str) -> str:
    """Returns the "help", "name" or "metavar" that one of a field's markers sets, or else "".

    The markers that can set them are `tyro.conf.arg` and tyro's specifications of constructors.
    """
    for marker in markers:
        value = getattr(marker, attribute, None)
        if value:
            return value
    return ""


def _metavar_of(hint: object) -> str:
    """Returns the placeholder for a value of this type, such as "INT" or "{stop,continue}"."""
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin in (Union, UnionType):
        return "|".join(_metavar_of(part) for part in parts if part is not NoneType)
    if origin is tuple:
        return f"[{_metavar_of(parts[0])} ...]"
    if origin is Literal:
        words = ",".join(map(str, parts))
        return f"{{{words}}}" if len(parts) > 1 else words
    if hint is bool:
        return "{True,False}"
    return getattr(hint, "__name__", "value").upper()


def _format_default(default: object) -> str:
    """Returns a default as it would be typed, or "" if the flag is off or unset by default."""
    if default is None or default is False or default is dataclasses.MISSING:
        return ""
    if isinstance(default, tuple):
        return " ".join(map(str, default))
    return "on" if default is True else str(default).removesuffix(".0")


@functools.cache
def _docstrings(options: type) -> dict[str, str]:
    """Returns the docstring below each field of a class and its bases, by the field's name.

    Python discards these strings, so they are read from the source code.
    """
    docstrings: dict[str, str] = {}
    for base in reversed(options.__mro__[:-1]):  # without object
        (definition,) = ast.parse(inspect.getsource(base)).body
        for pair in itertools.pairwise(ast.iter_child_nodes(definition)):
            match pair:  # `name: type`, followed by a string
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                    docstrings[name] = text
                case _:
                    pass
    return docstrings
