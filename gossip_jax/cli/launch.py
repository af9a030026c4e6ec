"""Starts several processes of a training run on this machine: `gossip-jax launch --help`."""

import dataclasses
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import tyro

from gossip_jax import checks
from gossip_jax.runner.elastic.coordinator import serve
from gossip_jax.runner.elastic.processes import OWN_GPUS
from gossip_jax.runner.elastic.secret import shared_secret
from gossip_jax.runner.elastic.straggler import slowed
from gossip_jax.runner.elastic.supervisor import LEFT_BEHIND, PEER_LOST, Address, free_port, listen
from gossip_jax.runner.util.cli import Outlived, make_console, reported
from gossip_jax.runner.util.interrupts import exit_code, signals_heard

_GRACE = 10.0  # seconds that the others have to end by themselves, once one has failed


@dataclasses.dataclass(frozen=True)
class Options:
    """Start a training run as several processes of this machine, which train as one.

    Arguments after -- are those of gossip-jax train. Interrupts are passed on. Where one process
    fails, all end, with its exit code; where one is killed, the others go on, if --on-lost lets them.
    """

    processes: int | None = None
    """How many."""

    straggler: float = 1.0
    """How many times as long as the others the last process takes, also to send and receive: to see
    what a slow worker costs. On Linux."""

    coordinator_only: int | None = None
    """Start only the coordinator, on this port, and no training process. Give its address as
    --coordinator to the processes on other machines: any one of these may then be lost."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line: exits as the first process that failed, with 2 on bad input."""
    make_console()  # messages may hold any path
    own, arguments = _divide(sys.argv[1:] if arguments is None else list(arguments))
    options = tyro.cli(Options, prog="gossip-jax launch", args=own)
    with reported(ValueError, OSError):
        if (port := options.coordinator_only) is not None:
            if options.processes is not None or arguments:
                raise ValueError(
                    "launch: --coordinator-only starts no training process; leave out all else"
                )
            serve(listen(Address.parse(f"localhost:{port}")), shared_secret())
            return
        number = checks.at_least_one("launch", "--processes", options.processes)
        check_straggler("launch", options.straggler)
        for name in ("--coordinator", "--num-processes", "--process-id"):
            if any(argument.split("=")[0] == name for argument in arguments):
                raise ValueError(f"launch: {name} is set for each process; leave it out after --")
    train = [sys.executable, "-m", "gossip_jax", "train"]
    place = ["--coordinator", f"localhost:{free_port()}", "--num-processes", str(number)]
    commands = [
        [*own, *train, *arguments, *place, "--process-id", str(process)]
        for process, own in enumerate(_with_gpus(number))
    ]
    raise SystemExit(run(commands, straggler=options.straggler))


def _with_gpus(processes: int) -> list[list[str]]:
    """What has each command use its share of this machine's GPUs; the CPU, where there are too few."""
    there = _num_gpus()
    if share := there // processes:
        own = (range(first, first + share) for first in range(0, processes * share, share))
        return [["env", f"{OWN_GPUS}={','.join(map(str, numbers))}"] for numbers in own]
    if not there or "JAX_PLATFORMS" in os.environ:
        return [[]] * processes
    # NCCL lets no two processes use the same one.
    print(f"warning: {processes} processes, but GPUs for {there} only: all use the CPU", flush=True)
    return [["env", "JAX_PLATFORMS=cpu"]] * processes


def _num_gpus() -> int:
    """Of this machine, or those of them that may be used."""
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        # CUDA sees those before the first that does not exist, such as -1.
        return len([*itertools.takewhile(lambda one: one not in ("", "-1"), visible.split(","))])
    if files := [*Path("/dev").glob("nvidia[0-9]*")]:
        return len(files)
    try:  # under WSL, only the driver knows
        listed = subprocess.run(
            ["nvidia-smi", "--list-gpus"], capture_output=True, text=True, timeout=60
        )
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return sum(line.startswith("GPU ") for line in listed.stdout.splitlines())


def check_straggler(command: str, times: float) -> None:
    """Raises ValueError where no process can be so many times slower, or is to be faster."""
    if not 1 <= times <= 100:
        raise ValueError(f"{command}: --straggler must be 1 to 100; got {times}")


def run(
    commands: Sequence[Sequence[str]],
    environment: Mapping[str, str] = os.environ,
    straggler: float = 1.0,
) -> int:
    """Runs commands side by side, to their end, and passes on their output and its own signals.

    Args:
      commands: one for each process.
      environment: of all of them.
      straggler: how many times as long as the others the last one takes.

    Returns:
      0 where all end with 0, or those do that went on without others; else the exit code of the first
      one to fail, 128 + n for signal n.
    """
    children = list[_Child]()

    def pass_on(number: int, frame: FrameType | None) -> None:
        for child in children:  # which save their run, also where the terminal has gone
            child.signal(signal.SIGTERM if number == signal.SIGHUP else number)

    before = {number: signal.getsignal(number) for number in signals_heard()}
    try:
        for number, command in enumerate(commands):
            children.append(_Child(command, environment, str(number)))
        for number in before:
            signal.signal(number, pass_on)
        with slowed(children[-1].pid, straggler):
            first = _first_failure(children)
        if first is None:
            for child in children:
                if child.code > 0:
                    text = f"process {child.name} {child.described()}; the others went on without it"
                    print(f"warning: {text}", file=Outlived(sys.stderr), flush=True)
            return 0
        _end(children)
        print(f"error: process {first.name} {first.described()}", file=Outlived(sys.stderr), flush=True)
        return first.code
    finally:
        for child in children:
            child.kill()
        for number, handler in before.items():
            signal.signal(number, handler)


class _Child:
    """A process whose output is passed on line by line."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], name: str):
        self.name, self._has_said_why = name, False
        self._process = subprocess.Popen(
            command,
            env={**environment, "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="backslashreplace",
            start_new_session=True,  # a terminal's interrupt would reach it twice
        )
        # Ctrl-C ends who reads a pipe, too.
        shown = (
            (self._process.stdout, Outlived(sys.stdout)),
            (self._process.stderr, Outlived(sys.stderr)),
        )
        self._threads = [threading.Thread(target=self._pass_on, args=pair) for pair in shown]
        for thread in self._threads:
            thread.start()

    def _pass_on(self, source: Any, target: Any) -> None:
        with source:
            for line in source:
                if line.startswith("[Gloo]"):  # a line for each pair that is connected
                    continue
                if line.startswith("error: "):
                    self._has_said_why = True
                target.write(f"[{self.name}] {line}")
                target.flush()

    @property
    def pid(self) -> int:
        """Its PID."""
        return self._process.pid

    @property
    def code(self) -> int:
        """As a shell has it; -1 while it runs."""
        code = self._process.poll()
        return -1 if code is None else exit_code(code)

    def described(self) -> str:
        """How it ended, in words."""
        for thread in self._threads:
            thread.join()
        code = self._process.returncode
        if code < 0:
            return f"was ended by {signal.Signals(-code).name}"
        return "failed, as it says above" if self._has_said_why else f"failed with exit code {code}"

    def signal(self, number: int) -> None:
        """Sends it a signal, if it still runs."""
        if self._process.poll() is None:
            self._process.send_signal(number)

    def kill(self) -> None:
        """Ends it by force: JAX's runtime catches SIGTERM."""
        self.signal(signal.SIGKILL)
        self._process.wait()
        for thread in self._threads:
            thread.join()


def _first_failure(children: Sequence[_Child]) -> _Child | None:
    """Waits until one has failed, or the run is over; None where some came to its end.

    Those that were killed do not end the others, which know by themselves whether they go on. Where
    several have failed, the one that did not end because of another was the first. One that hangs is
    not waited for.
    """
    deadline = float("inf")
    while True:
        codes = [child.code for child in children]
        for child, code in zip(children, codes, strict=True):
            if 0 < code < 128 and code not in (PEER_LOST, LEFT_BEHIND):
                return child
        if {0, PEER_LOST} & {*codes}:
            deadline = min(deadline, time.monotonic() + _GRACE)
        if -1 not in codes or time.monotonic() >= deadline:
            break
        time.sleep(0.1)
    if 0 in codes:
        return None
    killed = [child for child in children if child.code >= 128]
    return next(iter(killed), next(child for child in children if child.code > 0))


def _end(children: Sequence[_Child]) -> None:
    """Waits until all have ended by themselves, for a while."""
    deadline = time.monotonic() + _GRACE
    while any(child.code == -1 for child in children) and time.monotonic() < deadline:
        time.sleep(0.1)


def _divide(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """What stands before -- and what after."""
    at = arguments.index("--") if "--" in arguments else len(arguments)
    return list(arguments[:at]), list(arguments[at + 1 :])
