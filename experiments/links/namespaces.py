"""A slow network on this machine: network namespaces on a bridge, each link limited by `tc`.

    worker 0: eth0 --- link0 \
    worker 1: eth0 --- link1 -- bridge
    worker 2: eth0 --- link2 /

A namespace's name holds the PID of its owner. A janitor process, `python -m
experiments.links.namespaces PID`, removes the namespaces when the owner closes its standard input, even
if the owner was killed.
"""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

UNLIMITED = "unlimited"
DEVICE = "eth0"
"""The network device of a worker, as seen in its namespace."""
ROOT = Path(__file__).parents[2]
"""The checkout, which other processes need on their path."""

_PREFIX = "gossip"
_HOSTS = Path("/etc/netns")  # `ip netns exec` mounts the files in NAMESPACE/ there over those in /etc/
_QUEUE = "50ms"  # a packet that would wait longer is dropped
_UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}


def bits_per_second(rate: str) -> float:
    """Parses a rate such as 100mbit, or "unlimited". Raises ValueError for anything else."""
    if rate == UNLIMITED:
        return float("inf")
    found = re.fullmatch(r"(\d+(?:\.\d+)?)(kbit|mbit|gbit)", rate)
    if not found or not 1e5 <= float(found[1]) * _UNITS[found[2]] <= 1e11:
        raise ValueError(
            f"--rate must be {UNLIMITED} or a number with kbit, mbit or gbit, from 100kbit to 100gbit; "
            f"got {rate!r}"
        )
    return float(found[1]) * _UNITS[found[2]]


def require_tools() -> None:
    """Raises OSError, with the remedy, if namespaces cannot be created here."""
    missing = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    if missing:
        raise OSError(
            f"simulating a slow network needs {' and '.join(missing)}, which this machine lacks: "
            f"install iproute2 (Debian: apt-get install iproute2)"
        )
    if os.geteuid() != 0:
        raise OSError("simulating a slow network needs root, to create network namespaces")


@contextlib.contextmanager
def network(num_workers: int, rate: str, round_trip_ms: float = 0) -> Iterator[list[str]]:
    """Creates a namespace for each worker, all on one bridge, with each link limited in both
    directions. A round trip between two workers takes `round_trip_ms` more than it would.

    Yields:
      The names of the namespaces, for `inside`. Worker i has the address `address(i)`, and the host's
      name resolves to it there.

    Raises:
      OSError: the network cannot be created. Its finished parts are removed.
    """
    require_tools()
    bits_per_second(rate)
    remove_stale()
    owner = os.getpid()
    janitor = subprocess.Popen(
        [sys.executable, "-m", "experiments.links.namespaces", str(owner)],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        start_new_session=True,  # not reached by a terminal's interrupt
    )
    with contextlib.ExitStack() as cables:
        try:
            _create(owner, num_workers, rate, round_trip_ms, cables)
            yield [_name(owner, worker) for worker in range(num_workers)]
        finally:
            janitor.communicate()  # closes its standard input


def inside(namespace: str, command: Sequence[str]) -> list[str]:
    """Returns a command that runs `command` in a namespace."""
    return ["ip", "netns", "exec", namespace, *command]


def address(worker: int) -> str:
    """Returns the address of a worker's device."""
    return f"10.77.{(worker + 1) // 250}.{(worker + 1) % 250 + 1}"


def limit_link(namespace: str, rate: str) -> None:
    """Limits both directions of one worker's link."""
    _limit(namespace, DEVICE, rate)
    _limit(*_bridge_port(namespace), rate)


def set_link(namespace: str, is_up: bool) -> None:
    """Connects or cuts one worker's link at the bridge, like a cable."""
    hub, link = _bridge_port(namespace)
    _run("ip", "-n", hub, "link", "set", link, "up" if is_up else "down")


def _bridge_port(namespace: str) -> tuple[str, str]:
    """Returns the namespace of the bridge, and the device there that leads to a worker."""
    network, _, worker = namespace.rpartition("-")
    return f"{network}-hub", f"link{worker}"


def remove_stale() -> None:
    """Removes the namespaces of owners that have ended, including one that had this process's PID."""
    for owner in {int(found[1]) for found in map(_match_owner, _existing()) if found}:
        if owner == os.getpid() or not Path("/proc", str(owner)).exists():
            remove(owner)


def remove(owner: int) -> None:
    """Kills the processes in an owner's namespaces, and removes the namespaces with their links."""
    for name in _existing():
        found = _match_owner(name)
        if found and int(found[1]) == owner:
            try:
                for process in _run("ip", "netns", "pids", name).split():
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(process), signal.SIGKILL)
                _run("ip", "netns", "delete", name)
            except OSError:
                if name in _existing():  # else another process has removed it meanwhile
                    raise
            shutil.rmtree(_HOSTS / name, ignore_errors=True)


def _create(
    owner: int, num_workers: int, rate: str, round_trip_ms: float, cables: contextlib.ExitStack
) -> None:
    hub = _name(owner, "hub")
    _run("ip", "netns", "add", hub)
    _run("ip", "-n", hub, "link", "add", "bridge", "type", "bridge")
    _run("ip", "-n", hub, "link", "set", "bridge", "up")
    if round_trip_ms:  # it crosses two cables twice
        ends = [f"{end}{worker}" for worker in range(num_workers) for end in ("host", "link")]
        relay = [sys.executable, "-m", "experiments.links.delay", str(round_trip_ms / 4_000), *ends]
        process = subprocess.Popen(
            inside(hub, relay), cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True
        )
        output = cables.enter_context(process).stdout  # the janitor ends it
        if not (output and output.readline()):
            raise OSError("a link with a delay needs tap devices (/dev/net/tun)")
    for worker in range(num_workers):
        name, link = _name(owner, worker), f"link{worker}"
        _run("ip", "netns", "add", name)
        hosts = _HOSTS / name / "hosts"
        hosts.parent.mkdir(parents=True, exist_ok=True)  # a restart of the host leaves it behind
        hosts.write_text(f"127.0.0.1 localhost\n{address(worker)} {socket.gethostname()}\n")
        # No name server is asked.
        hosts.with_name("nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        if not round_trip_ms:
            _run("ip", "-n", hub, "link", "add", link, "type", "veth", "peer", "name", f"host{worker}")
        _run("ip", "-n", hub, "link", "set", f"host{worker}", "netns", name, "name", DEVICE)
        _run("ip", "-n", name, "address", "add", f"{address(worker)}/16", "dev", DEVICE)
        _run("ip", "-n", hub, "link", "set", link, "master", "bridge")
        for namespace, device in ((name, "lo"), (name, DEVICE), (hub, link)):
            _run("ip", "-n", namespace, "link", "set", device, "up")
        if rate != UNLIMITED:
            limit_link(name, rate)


def _limit(namespace: str, device: str, rate: str) -> None:
    # The bucket holds 10 ms of traffic, one tick of a slow kernel timer, and at least 64 KiB.
    bucket = max(bits_per_second(rate) / 8 / 100, 1 << 16)
    limit = ("rate", rate, "burst", str(round(bucket)), "latency", _QUEUE)
    _run("tc", "-n", namespace, "qdisc", "add", "dev", device, "root", "tbf", *limit)


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
    return done.stdout


def _existing() -> list[str]:
    return [line.split()[0] for line in _run("ip", "netns", "list").splitlines() if line]


def _name(owner: int, part: int | str) -> str:
    return f"{_PREFIX}-{owner}-{part}"


def _match_owner(name: str) -> re.Match[str] | None:
    return re.fullmatch(rf"{_PREFIX}-(\d+)-\w+", name)


if __name__ == "__main__":
    sys.stdin.buffer.read()
    remove(int(sys.argv[1]))
