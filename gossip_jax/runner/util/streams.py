"""The process's standard streams."""

import contextlib
import sys


def flush_output() -> None:
    """Flushes standard output and error, as is needed before `os.fork` and `os._exit`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # the reader may be gone
            stream.flush()
