"""Names a setting in a message as its caller spells it: as a flag, or as a Python argument."""

import contextlib
import os
from collections.abc import Iterator

_calls: list[None] = []  # no context variable: the threads that a call starts build messages too


def flag(name: str, value: object = ...) -> str:
    """Returns a setting, with its value if one is given.

    Examples:
      >>> flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('--batch-size', '--backend vmap', '--download')
      >>> with in_python():
      ...     flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('`batch_size`', "backend='vmap'", 'download=True')
    """
    if _calls:
        shown = repr(os.fspath(value)) if isinstance(value, str | os.PathLike) else value
        return f"`{name}`" if value is ... else f"{name}={shown}"
    words = f"--{'no-' * (value is False)}{name.replace('_', '-')}"
    return words if value is ... or isinstance(value, bool) else f"{words} {value}"


def either(for_command: str, for_python: str) -> str:
    """Returns the words that suit the caller, such as "the same command" or "the same call"."""
    return for_python if _calls else for_command


@contextlib.contextmanager
def in_python() -> Iterator[None]:
    """Lets the messages that any thread builds during this block name arguments in place of flags."""
    _calls.append(None)
    try:
        yield
    finally:
        _calls.pop()
