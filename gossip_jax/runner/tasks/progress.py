"""Reports the progress of reading data, if that takes long."""

import logging
import time
from collections.abc import Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")

_INTERVAL = 5.0  # seconds

_log = logging.getLogger(__name__)


def examples(items: Iterable[T], total: int) -> Iterator[T]:
    """Yields the items, and reports their count every few seconds."""
    report = Reporter()
    for count, item in enumerate(items, 1):
        report("decoded %d of %d examples", count, total)
        yield item


class Reporter:
    """Logs a message, unless the last one, or the start, was only a few seconds ago."""

    def __init__(self) -> None:
        self._last = time.monotonic()

    def __call__(self, message: str, *arguments: object) -> None:
        """Takes the arguments of a logging call."""
        if time.monotonic() - self._last >= _INTERVAL:
            self._last = time.monotonic()
            _log.warning(message, *arguments)  # the lowest level that is shown by default
