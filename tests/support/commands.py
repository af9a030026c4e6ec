"""Runs commands in subprocesses, and interrupts them."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]
ENVIRONMENT = os.environ | {"JAX_PLATFORMS": "cpu"}
PATIENCE = 400  # seconds, for processes that may share one core with much else


def stop_train(*flags: str, signal: int, when: Callable[[], bool]) -> tuple[int, str, str]:
    """Starts a run and sends it a signal when it is ready; returns its exit code and output."""
    started = subprocess.Popen(
        [sys.executable, "-m", "gossip_jax", "train", *flags],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        wait_for(lambda: when() or started.poll() is not None)
        started.send_signal(signal)
        shown, message = started.communicate(timeout=PATIENCE)
    finally:
        started.kill()
        started.wait()
    return started.returncode, shown, message


def wait_for(is_so: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{is_so} was still false after {PATIENCE} s")
        time.sleep(0.01)
