"""Names a setting in a message as its caller spells it: as a flag, or as a Python argument."""

import contextlib
import contextvars
from collections.abc import Iterator

_IS_PYTHON = contextvars.ContextVar("is_python", default=False)


def flag(name: str, value: object = ...) -> str:
    """Returns a setting, with its value if one is given.

    Examples:
      >>> flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('--batch-size', '--backend vmap', '--download')
      >>> with in_python():
      ...     flag("batch_size"), flag("backend", "vmap"), flag("download", True)
      ('`batch_size`', "backend='vmap'", 'download=True')
    """
    if _IS_PYTHON.get():
        shown = repr(value) if isinstance(value, str) else value
        return f"`{name}`" if value is ... else f"{name}={shown}"
    words = f"--{'no-' * (value is False)}{name.replace('_', '-')}"
    return words if value is ... or isinstance(value, bool) else f"{words} {value}"


@contextlib.contextmanager
def in_python() -> Iterator[None]:
    """Lets the messages that are built within this block name arguments in place of flags."""
    token = _IS_PYTHON.set(True)
    try:
        yield
    finally:
        _IS_PYTHON.reset(token)
