"""`--help` for a command with many groups of flags."""

import contextlib
import dataclasses
import io
import sys
from collections.abc import Mapping
from typing import Any

import tyro


def in_one_column(prog: str, description: str, groups: Mapping[str, Any]) -> str:
    """Returns the help of dataclasses of flags, one group below the other.

    On a wide terminal tyro puts groups side by side, so that scripts no longer find one flag a line. It
    has no option against that, so each group is rendered by itself.
    """
    parts = []
    for title, group in groups.items():
        alone = dataclasses.make_dataclass("Flags", [(title, tyro.conf.OmitArgPrefixes[group])])
        shown = io.TextIOWrapper(
            io.BytesIO(), sys.stdout.encoding, "backslashreplace"
        )  # which decides the style of boxes
        with contextlib.redirect_stdout(shown), contextlib.suppress(SystemExit):
            tyro.cli(alone, prog=prog, description=description, args=["--help"])
        shown.seek(0)
        lines = shown.read().splitlines()
        box = next(index for index, line in enumerate(lines) if f" {title} options " in line)
        parts += lines[box:] if parts else lines  # the usage and -h only once
    return "\n".join(parts)
