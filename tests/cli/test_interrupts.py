"""Stop signals: the first is only recorded, and a second one ends the process at once."""

import contextlib
import io
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from rich.console import Console

from gossip_jax.runner.util import interrupts
from gossip_jax.runner.util.interrupts import Interrupts
from tests.support.commands import PATIENCE, wait_for

TERM, INT = signal.SIGTERM, signal.SIGINT


ENDLESS = """
import time
from rich.console import Console
from gossip_jax.runner.util.interrupts import Interrupts
with Interrupts(Console(), "resume with: this") as received:
    print("begins", flush=True)
    time.sleep(600)
"""


@pytest.mark.slow
def test_a_second_ctrl_c_ends_at_once_although_the_first_ended_the_reader_of_the_output():
    """As with `| tee log`, which a terminal interrupts as well."""
    process = subprocess.Popen(
        [sys.executable, "-c", ENDLESS], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"begins\n"
    process.stdout.close()
    code = None
    while code is None:
        process.send_signal(INT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = process.wait(1)
    assert code == 128 + INT


@pytest.mark.parametrize(
    ("window", "signals", "code"),
    [
        (0, [TERM, TERM], 128 + TERM),
        (0, [INT, TERM], 128 + TERM),
        # A SIGTERM that is sent several times, as by `timeout`, counts once.
        (1e9, [TERM, TERM, INT], 128 + INT),
        (1e9, [INT, INT], 128 + INT),
        # A scheduler's warning may repeat, and is followed by a SIGTERM.
        (0, [signal.SIGXCPU, signal.SIGXCPU, signal.SIGUSR1, TERM, INT], 128 + INT),
    ],
)
def test_a_second_signal_ends_at_once_unless_it_repeats_the_first(window, signals, code, monkeypatch):
    exit_at_once = mock.Mock()
    monkeypatch.setattr(interrupts, "_REPEAT_WINDOW", window)
    monkeypatch.setattr(interrupts.os, "_exit", exit_at_once)
    console = Console(file=io.StringIO())
    with Interrupts(console, "resume with: this") as received:
        os.kill(os.getpid(), signals[0])
        wait_for(lambda: received.received is not None)
        for number in signals[1:]:
            os.kill(os.getpid(), number)
        wait_for(lambda: exit_at_once.called)
    assert received.received == signals[0]
    exit_at_once.assert_called_once_with(code)


INTERRUPTED_IMPORT = """
import signal, sys
from gossip_jax import cli
signal.signal(signal.SIGINT, signal.default_int_handler)  # tests in the background ignore it
sys.addaudithook(
    lambda event, names: event == "import" and names[0] == "tyro" and signal.raise_signal(signal.SIGINT)
)
cli.main(["train", "--help"])
"""


@pytest.mark.slow
def test_ctrl_c_while_a_command_is_imported_ends_it_without_a_traceback():
    """An import can swallow a KeyboardInterrupt."""
    command = [sys.executable, "-c", INTERRUPTED_IMPORT]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, timeout=PATIENCE)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, b"")


@pytest.mark.parametrize(("before", "is_handled"), [(signal.SIG_DFL, True), (signal.SIG_IGN, False)])
def test_closing_the_terminal_stops_the_run_but_not_under_nohup(before, is_handled):
    was = signal.signal(signal.SIGHUP, before)
    try:
        with Interrupts(Console(quiet=True), "resume with: this") as interrupts:
            os.kill(os.getpid(), signal.SIGHUP)
            os.kill(os.getpid(), signal.SIGTERM)  # which is always handled, but may arrive second
            wait_for(lambda: interrupts.received is not None)
        assert interrupts.received == (signal.SIGHUP if is_handled else signal.SIGTERM)
        assert signal.getsignal(signal.SIGHUP) == before
    finally:
        signal.signal(signal.SIGHUP, was)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["experiments.table", "experiments.report"])
def test_ctrl_c_while_an_experiment_command_is_imported_ends_it_without_a_traceback(module):
    start = f"import runpy; runpy.run_module({module!r}, run_name='__main__')"
    command = [sys.executable, "-c", INTERRUPTED_IMPORT.replace('cli.main(["train", "--help"])', start)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, timeout=PATIENCE)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, b"")
