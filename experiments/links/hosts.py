"""Runs one command on each of several hosts behind slow links, and measures them from outside."""

import os
import secrets
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from experiments.links.namespaces import DEVICE, ROOT, address, inside, network
from gossip_jax.cluster import launcher

COORDINATOR = f"{address(0)}:29400"
"""A free port of host 0: no other process is in its namespace."""

BYTES_SENT = Path(f"/sys/class/net/{DEVICE}/statistics/tx_bytes")
"""The kernel's counter, as seen on a host."""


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
    straggler: float = 1.0,
) -> Outcome:
    """Runs the commands on CPUs, and shows their output.

    Args:
      commands: one for each host.
      rate: of each host's link, in each direction.
      round_trip_ms: between any two hosts.
      disks: each host's working folder and home. Default: those of this process.
      longest: the seconds after which the commands are killed; 0 for no limit.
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
        handler, began, is_cut_off = signal.signal(signal.SIGALRM, _cut_off), time.perf_counter(), False
        signal.setitimer(signal.ITIMER_REAL, longest)
        try:
            if code := launcher.run([*map(inside, hosts, commands)], environment, straggler):
                raise SystemExit(code)
        except TimeoutError:
            is_cut_off = True
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, handler)
        seconds = time.perf_counter() - began
        sent = [int(subprocess.check_output(inside(host, ["cat", str(BYTES_SENT)]))) for host in hosts]
        return Outcome(seconds, sent, is_cut_off)


def _on(disk: Path) -> list[str]:
    return ["env", "--chdir", str(disk), "--unset", "XDG_CACHE_HOME", f"HOME={disk.absolute()}"]


def _cut_off(number: int, frame: FrameType | None) -> None:
    raise TimeoutError
