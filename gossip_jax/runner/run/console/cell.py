"""The output of a Python call in a notebook: one display with its messages and one bar."""

import html
import importlib
import threading
from collections.abc import Callable
from types import TracebackType

_SECONDS_BETWEEN_FRAMES = 0.5

Position = tuple[float, str]
"""The share of some work that is done, and a line about it."""


class Cell:
    """A display that updates in place. It needs no widget, so it also shows in a saved notebook.

    It is a file for a console, and only its own thread draws it while the call runs.

    Attributes:
      most_messages: how many of the latest messages it shows. Warnings always stay.
      run: returns the position of the run that is training.
      table: that of its table, which then has the bar.
    """

    def __init__(self) -> None:
        self.most_messages = 20
        self.run: Callable[[], Position] | None = None
        self.table: Position | None = None
        self._messages: list[str] = []
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._shown = self._content()

    def __enter__(self) -> "Cell":
        display = importlib.import_module("IPython.display").display
        self._handle = display(self._shown, raw=True, display_id=True)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._has_ended.set()
        self._thread.join()
        self._draw()

    def write(self, text: str) -> int:
        """Adds a message."""
        if text.strip():
            self._messages.append(text.rstrip("\n"))
        return len(text)

    def flush(self) -> None:
        """Does nothing: the next frame shows the messages."""

    def _follow(self) -> None:
        while not self._has_ended.wait(_SECONDS_BETWEEN_FRAMES):
            self._draw()

    def _draw(self) -> None:
        if (content := self._content()) != self._shown and self._handle is not None:
            self._shown = content
            self._handle.update(content, raw=True)

    def _content(self) -> dict[str, str]:
        messages = [*self._messages]
        first = len(messages) - self.most_messages
        lines = [text for index, text in enumerate(messages) if index >= first or "warning: " in text]
        run = self.run
        positions = [*filter(None, (self.table, run and run()))]
        status = [text for _, text in positions]
        bar = "".join(
            f'<progress value="{share:.3f}" max="1" style="width: 100%; max-width: 40em"></progress>'
            for share, _ in positions[:1]
        )
        return {
            "text/plain": "\n".join([*lines, *status]),
            "text/html": _preformatted(lines) + bar + _preformatted(status),
        }


def _preformatted(lines: list[str]) -> str:
    text = html.escape("\n".join(lines))
    return f'<pre style="white-space: pre-wrap; margin: 0">{text}</pre>' if lines else ""
