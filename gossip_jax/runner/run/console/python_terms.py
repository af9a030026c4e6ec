"""Rewords messages for a Python call, which has arguments where a command has flags.

Each message is written once, for the commands, and is reworded where it leaves a Python call.
"""

import contextlib
import dataclasses
import functools
import re
import shlex
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, get_args, get_origin, get_type_hints

from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.runner.config.config import GROUPS
from gossip_jax.runner.config.validation import BUILT_IN
from gossip_jax.runner.util import keywords, spelling

_PACKAGE = f"{Path(__file__).parents[2]}/"
_OTHER_ARGUMENTS = {"seeds", "seeds_at_once", "jobs", "rows", "html"}  # of `table` and `report`
_PHRASES = {
    "the same command": "the same call",
    "the command with:": "the call with:",
    "Run the command again": "Repeat the call",
    "--no-frozen": "frozen=False",
    "which has flags": "which has settings of its own",
    "Ctrl-C stops": "another interrupt stops",
    "with the flags that": "with the arguments that",
    " and the process flags that trained them": "",
}
_WORD = r"""(?:[A-Za-z0-9_@%+=:./-]|,(?! )|'[^']*'|"'")+"""  # as `shlex.quote` writes one
_TERMS = re.compile(
    rf"`?gossip-jax (?P<command>train(?= --resume )|export|table(?= \S+ --out| '))"
    rf"(?P<words>(?: {_WORD})+)`?"
    r"|`[^`]*`"  # another program's command
    rf"|{'|'.join(_PHRASES)}"
    r"|(?<![^\s(])--(?P<flag>[a-z]+(?:-[a-z]+)*)(?![\w=/-]|\.\w)(?P<value> [\w.+-]*\w(?![\w=/:-]))?"
)


def reworded(text: str) -> str:
    """Replaces this package's flags and commands by Python's arguments and calls.

    Examples:
      >>> reworded("--batch-size must be a multiple of --workers 3; use --backend vmap or --download")
      "`batch_size` must be a multiple of workers=3; use backend='vmap' or download=True"
      >>> reworded("resume with: gossip-jax train --resume 'my run' --on-nan isolate")
      "resume with: train(config=Config(resume='my run', on_nan='isolate'))"
    """
    return _TERMS.sub(_in_python, text)


@contextlib.contextmanager
def in_errors() -> Iterator[None]:
    """Rewords the errors that this package raises, and their causes. A user's own stay as they are."""
    try:
        with spelling.in_python():
            yield
    except BaseException as raised:
        for error in chain(raised):
            files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
            is_ours = not files or files[-1].startswith(_PACKAGE)
            if is_ours and len(error.args) == 1 and isinstance(error.args[0], str):
                error.args = (reworded(error.args[0]),)
        raise


def chain(error: BaseException) -> list[BaseException]:
    """Returns an error with all those during or because of which it was raised."""
    errors = [error]
    for one in errors:
        errors += {one.__cause__, one.__context__} - {None, *errors}  # pyright: ignore
    return errors


def _in_python(found: re.Match[str]) -> str:
    if found["command"]:
        return _call(found["command"], found["words"]) or found[0]
    if not found["flag"]:
        return _PHRASES.get(found[0], found[0])
    name, rest = found["flag"].replace("-", "_"), found["value"] or ""
    if (choices := _choices().get(name)) is None:
        return found[0]
    is_listed = found.string.endswith(", ", 0, found.start()) and found.string.startswith(
        ",", found.end()
    )
    if choices == (True,) and not is_listed:
        return f"{name}=True{rest}"
    value = keywords.parse_value(rest.strip())
    is_value = value in choices or (type(value) in (int, float) and name not in ("pace", "shares"))
    return f"{name}={value!r}" if is_value else f"`{name}`{rest}"


def _call(command: str, line: str) -> str | None:
    """Returns the call that does what a command does; None if the words are only about a command."""
    words, arguments = shlex.split(line), dict[str, list[object]]()
    values = positional = list[object]()
    for word in words:
        if word.startswith("--"):
            values = arguments[word[2:].replace("-", "_")] = []
        else:
            is_number = [*arguments][-1:] in (["epochs"], ["steps"], ["accumulate"])
            values.append(keywords.parse_value(word) if is_number else word)
    if len(positional) != (command != "train"):
        return None
    named = (
        f"{name}={one[0] if len(one) == 1 and name != 'abandon' else one!r}"
        for name, one in arguments.items()
    )
    listed = ", ".join([*map(repr, positional), *named])
    calls = {"train": f"train(config=Config({listed}))", "export": f"load_model({listed})"}
    return calls.get(command, f"table({listed})")


@functools.cache
def _choices() -> dict[str, tuple[object, ...]]:
    """Returns the words that each argument takes, by its name; `(True,)` for a switch."""

    def words(kind: object) -> tuple[object, ...]:
        if get_origin(kind) is Literal:
            return get_args(kind)
        return (True,) if kind is bool else tuple(word for one in get_args(kind) for word in words(one))

    found = dict.fromkeys(_OTHER_ARGUMENTS, tuple[object, ...]())
    for group in (FinetuneConfig, *GROUPS.values()):  # the former are `task_args`
        hints = get_type_hints(group)
        found |= {one.name: words(hints[one.name]) for one in dataclasses.fields(group)}
    found |= {name: tuple(filter(None, values)) for name, values in BUILT_IN.items()}
    return found | {"workers": ("auto",), "jobs": ("auto",), "context": ("auto",)}
