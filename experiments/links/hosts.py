"""Runs one command on each of several hosts behind slow links, and measures them from outside."""

import json
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from experiments.links.namespaces import DEVICE, ROOT, address, inside, network
from gossip_jax.cluster import launcher

COORDINATOR = f"{address(0)}:29400"
"""A free port of host 0: no other process is in its namespace."""

_POLL_INTERVAL = 0.02  # seconds


class Outcome(NamedTuple):
    """What the commands took."""

    seconds: float  # from their start to the last exit
    bytes_sent: list[int]  # by each host's interface
    is_cut_off: bool


def member(host: int, num_hosts: int) -> list[str]:
    """Returns the flags with which `gossip-jax` on a host joins the others."""
    flags = f"--coordinator {COORDINATOR} --num-processes {num_hosts} --process-id {host}"
    return [*flags.split(), "--on-lost", "stop"]


def run(
    commands: Sequence[Sequence[str]],
    rate: str,
    *,
    round_trip_ms: float = 0,
    disks: Sequence[Path] = (),
    longest: float = 0,
    until: Callable[[Sequence[str]], bool] = lambda hosts: False,
    straggler: float = 1.0,
) -> Outcome:
    """Runs the commands on CPUs, and shows their output.

    Args:
      commands: one for each host.
      rate: of each host's link, in each direction.
      round_trip_ms: between any two hosts.
      disks: each host's working folder and home. Default: those of this process.
      longest: the seconds after which the commands are killed; 0 for no limit.
      until: called often, with the hosts' namespaces. The commands are killed once it returns true.
      straggler: the slowdown factor of the last host.

    Raises:
      OSError: the network cannot be created.
      SystemExit: a command failed or was interrupted, and has said so.
    """
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "GOSSIP_JAX_SECRET": secrets.token_hex(),
        "PYTHONPATH": path,
    }
    if disks:
        commands = [[*_on(disk), *command] for disk, command in zip(disks, commands, strict=True)]
    with network(len(commands), rate, round_trip_ms) as hosts:
        began, is_cut_off = time.perf_counter(), False

        def poll(number: int, frame: FrameType | None) -> None:
            if 0 < longest < time.perf_counter() - began or until(hosts):
                raise _CutOff
            signal.setitimer(signal.ITIMER_REAL, _POLL_INTERVAL)

        handler = signal.signal(signal.SIGALRM, poll)
        signal.setitimer(signal.ITIMER_REAL, _POLL_INTERVAL)
        try:
            if code := launcher.run([*map(inside, hosts, commands)], environment, straggler):
                raise SystemExit(code)
        except _CutOff:
            is_cut_off = True
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, handler)
        return Outcome(time.perf_counter() - began, [counters(one)[0] for one in hosts], is_cut_off)


def counters(host: str) -> tuple[int, int]:
    """Returns the bytes that a host has sent, as the kernel counts them for its device and its queue.

    The kernel hands its devices packets of up to 64 KiB, with one header each; the queue counts them as
    the packets that they become on a cable, with all their headers. An unlimited link has no queue.
    """

    def show(program: str, kind: str) -> Any:
        command = [program, "-n", host, "-s", "-json", kind, "show", "dev", DEVICE]
        return json.loads(subprocess.check_output(command))[0]

    return show("ip", "link")["stats64"]["tx"]["bytes"], show("tc", "qdisc").get("bytes", 0)


class _CutOff(Exception):
    """The commands have run for long enough."""


def _on(disk: Path) -> list[str]:
    return ["env", "--chdir", str(disk), "--unset", "XDG_CACHE_HOME", f"HOME={disk.absolute()}"]
