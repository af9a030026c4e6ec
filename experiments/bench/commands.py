"""Runs a command, and measures its time and memory."""

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from typing import NamedTuple

_WITH_PEAK = """
import pathlib, resource, subprocess, sys
code = subprocess.run(sys.argv[2:]).returncode
peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
pathlib.Path(sys.argv[1]).write_text(str(peak * (1 if sys.platform == "darwin" else 1024)))
sys.exit(code)
"""
"""Runs a command, and writes its peak memory in bytes to a file. On Linux a process inherits its
parent's peak, so the parent has to be small."""


class Finished(NamedTuple):
    """What one run of a command cost and printed."""

    seconds: float
    cpu_seconds: float
    peak_bytes: int
    output: str


def run(command: Sequence[str], environment: Mapping[str, str]) -> Finished:
    """Runs a command. Raises OSError if it fails."""
    with tempfile.NamedTemporaryFile() as peak:
        before = os.times()
        done = subprocess.run(
            [sys.executable, "-c", _WITH_PEAK, peak.name, *command],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        *_, user, system, seconds = (now - then for now, then in zip(os.times(), before, strict=True))
        if done.returncode:
            cause = done.stdout.splitlines()[-1] if done.stdout else done.returncode
            raise OSError(f"{shlex.join(command)}: {cause}")
        return Finished(seconds, user + system, int(peak.read()), done.stdout)
