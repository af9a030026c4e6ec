"""A Ray cluster whose hosts are network namespaces of this machine, for tests and measurements.

A Ray head node asks cloud metadata addresses who hosts it, unless `~/ray_bootstrap_config.yaml` exists.
Here every Ray process has that file in a temporary home, and a namespace without a default route.
"""

import contextlib
import dataclasses
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from experiments.links import namespaces

ADDRESS = f"{namespaces.address(0)}:6379"
"""The address of the head node, which is host 0."""
# With 0, Ray does not look for a route to a public address to learn its own. Only `ray start` on the
# other hosts needs 1; its two lookups fail at once, since there is no such route.
_MULTI_NODE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
# A node that has to learn these from its agents aborts after 15 s, which a busy machine exceeds.
_AGENT_PORTS = (
    "--dashboard-agent-grpc-port=6380",
    "--metrics-export-port=6381",
    "--runtime-env-agent-port=6382",
)


@dataclasses.dataclass(frozen=True)
class Cluster:
    """Running hosts. Host i has the Ray resource "host<i>", by which actors are placed on it."""

    hosts: Sequence[str]
    environment: dict[str, str]
    home: Path

    def start(self, *arguments: str | Path, host: int = 0, **options: Any) -> subprocess.Popen[str]:
        """Starts Python with these arguments on a host; `options` are those of `subprocess.Popen`."""
        command = namespaces.inside(self.hosts[host], [sys.executable, *map(str, arguments)])
        return subprocess.Popen(command, env=self.environment, text=True, **options)

    def run(self, *arguments: str | Path, host: int = 0, timeout: float = 600) -> str:
        """Runs Python on a host and returns its output; raises OSError with its errors if it fails."""
        # Files, not pipes: the daemons that `ray start` leaves behind would keep a pipe open.
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
            code = self.start(*arguments, host=host, stdout=output, stderr=errors).wait(timeout)
            output.seek(0)
            errors.seek(0)
            if code:
                raise OSError(f"{arguments} ended with {code}:\n{output.read()}{errors.read()}")
            return output.read()

    def start_ray(self, host: int, cpus: int) -> None:
        """Starts the Ray node of a host."""
        head = ["--head", "--port=6379", "--include-dashboard=false", f"--temp-dir={self.home}/ray"]
        environment = self.environment | {_MULTI_NODE: str(int(host > 0))}
        dataclasses.replace(self, environment=environment).run(
            *("-m", "ray.scripts.scripts", "start", "--disable-usage-stats"),
            *([f"--address={ADDRESS}"] if host else head),
            f"--node-ip-address={namespaces.address(host)}",
            *_AGENT_PORTS,
            f"--num-cpus={cpus}",
            f'--resources={{"host{host}": 100}}',
            f"--object-store-memory={2**29}",
            host=host,
        )

    def pids(self, title: str, host: int = 0) -> list[int]:
        """Returns the processes of a host whose command line contains `title`."""
        found = []
        for pid in subprocess.check_output(
            ["ip", "netns", "pids", self.hosts[host]], text=True
        ).split():
            with contextlib.suppress(OSError):  # it has ended
                if title.encode() in Path("/proc", pid, "cmdline").read_bytes():
                    found.append(int(pid))
        return found

    def kill_ray(self, but: int) -> None:
        """Kills all processes on the head node's host, except one."""
        for pid in {*self.pids("")} - {but}:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def unroutable_packets(self) -> int:
        """Counts the attempts of all hosts to reach an address outside the cluster."""
        total = 0
        for host in self.hosts:
            table = subprocess.check_output(
                namespaces.inside(host, ["cat", "/proc/net/snmp"]), text=True
            )
            names, values = (line.split() for line in table.splitlines()[:2])
            total += int(values[names.index("OutNoRoutes")])
        return total


@contextlib.contextmanager
def ray_cluster(num_hosts: int = 1, cpus: int = 4) -> Iterator[Cluster]:
    """Starts a cluster with `cpus` logical CPUs on each host, and ends all its processes on exit.

    Raises:
      OSError: namespaces cannot be made here, or Ray does not start.
    """
    # In /tmp, because the paths of Ray's sockets must be short.
    with (
        tempfile.TemporaryDirectory(prefix="ray", dir="/tmp", ignore_cleanup_errors=True) as home,
        namespaces.network(num_hosts, namespaces.UNLIMITED) as hosts,
    ):
        for host in hosts:  # Ray's dashboard looks up a name; this keeps the query on its host
            Path("/etc/netns", host, "resolv.conf").write_text("nameserver 127.0.0.1\n")
        Path(home, "ray_bootstrap_config.yaml").write_text("cluster_name: local\n")
        environment = os.environ | {
            "HOME": home,
            "PYTHONPATH": str(namespaces.ROOT),
            _MULTI_NODE: "0",
            "RAY_ADDRESS": ADDRESS,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_agent_register_timeout_ms": "300000",  # two limits that a busy machine exceeds
            "RAY_worker_register_timeout_seconds": "300",
            "RAY_enable_worker_prestart": "0",
            "RAY_prestart_worker_first_driver": "0",
        }
        cluster = Cluster(hosts, environment, Path(home))
        for host in range(num_hosts):
            cluster.start_ray(host, cpus)
        yield cluster
