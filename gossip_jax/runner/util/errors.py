"""Context managers that say in an error's message where it has happened."""

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def prefixed(where: object, *kinds: type[Exception]) -> Iterator[None]:
    """Turns errors of these kinds into `ValueError("where: message")`. Default: ValueError."""
    kinds = kinds or (ValueError,)
    try:
        yield
    except kinds as error:
        raise ValueError(f"{where}: {error}") from error


@contextlib.contextmanager
def os_errors_prefixed(where: str) -> Iterator[None]:
    """Turns an OSError into `OSError("where: the system's message")`."""
    try:
        yield
    except OSError as error:
        raise OSError(f"{where}: {error.strerror}") from error
