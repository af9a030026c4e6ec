"""Names a setting in a message as its caller spells it: as a flag, or as a Python argument."""

import contextlib
import os
from collections.abc import Iterator

# One entry for each active `in_python`. It is no context variable, since the threads that a call starts
# build messages too.
_python_calls: list[None] = []


def flag(name: str, value: object = ...) -> str:
    """Returns a setting, with its value if one is given.

    Examples:
      >>> flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('--batch-size', '--backend vmap', '--download')
      >>> with in_python():
      ...     flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('`batch_size`', "backend='vmap'", 'download=True')
    """
    if _python_calls:
        if value is ...:
            return f"`{name}`"
        shown = repr(os.fspath(value)) if isinstance(value, str | os.PathLike) else value
        return f"{name}={shown}"
    dashed = name.replace("_", "-")
    if value is ... or value is True:
        return f"--{dashed}"
    if value is False:
        return f"--no-{dashed}"
    return f"--{dashed} {value}"


def either(for_command: str, for_python: str) -> str:
    """Returns the words that suit the caller, such as "the same command" or "the same call"."""
    return for_python if _python_calls else for_command


@contextlib.contextmanager
def in_python() -> Iterator[None]:
    """Within this context, the messages of all threads name Python arguments in place of flags."""
    _python_calls.append(None)
    try:
        yield
    finally:
        _python_calls.pop()
