"""The runner's own errors, and context managers that say in a message where an error happened."""

import contextlib
from collections.abc import Iterator


class DoesNotFitError(ValueError):
    """A run needs more memory than there is. The message names the remedy, and is always reported."""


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
