"""Tries the connections that JAX is about to make, to name the host and port that cannot be reached.

JAX, gloo and NCCL wait for minutes on a blocked port, and then abort without naming it. A process's
*rank* is its position among the processes that are about to train together.
"""

import contextlib
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path
from typing import NoReturn

from gossip_jax.cluster.messages import Start
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util.address import Address, listen

_CONNECT_TIMEOUT = 10.0  # seconds, in which TCP tries four times
_GRPC_BACKOFF = 1.0  # seconds after which gRPC tries again if its connection is refused
_POLL_INTERVAL = 0.01  # seconds
_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


class Reachability:
    """The network checks of one trainer. Each is a barrier, and only one process reports a failure."""

    def __init__(self, start: Start, options: ProcessOptions, processes: ProcessGroup):
        self._start = start
        self._options = options
        self._processes = processes
        self._rank = start.processes.index(options.process_id or 0)
        self._is_joining = [process in start.joining for process in start.processes]
        self._hosts = [ip_address(host) for host in start.hosts]

    def require_service(self, address: Address) -> None:
        """Checks that all processes will reach JAX's coordination service, which the first one runs.

        Raises:
          ValueError: a process cannot reach the service, and this process should exit.
          RuntimeError: a process cannot reach the service, and the trainers should restart.
        """
        self._require_one_family()
        with contextlib.ExitStack() as stack:
            listen_error = None
            if self._rank == 0:
                try:
                    stack.enter_context(listen(address))
                except OSError as error:
                    listen_error = f"--jax-port: {error}"
            reports = self._processes.all_gather([listen_error, _port_range()], "the network check")
            problem, port_range = reports[0]
            if problem:  # without --jax-port, a restart chooses another free port
                self._fail(0, problem, is_transient=self._options.jax_port is None)
            remedy = (
                f"open that port in its firewall, or choose an open one with --jax-port. Gloo and NCCL "
                f"also need {port_range} on every machine"
            )
            self._require_connections({0: (address, remedy)})

    def await_service(self, address: Address) -> None:
        """Makes the other processes wait until the first one runs JAX's coordination service.

        If a process connected too early, gRPC would pause before its next attempt. The wait is no
        longer than about that pause, after which the process continues anyway.
        """
        self._processes.all_gather(None, "the start of JAX")  # the check's listener is closed by then
        deadline = time.monotonic() + _GRPC_BACKOFF
        if self._rank == 0:
            return
        while _try_to_connect(address, _GRPC_BACKOFF) is not None and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)

    def require_peers(self, is_gloo: bool) -> None:
        """Checks that the processes reach each other's free ports. Raises as `require_service` does.

        Args:
          is_gloo: whether to try only gloo's connections. In gloo, the process with the higher address
            connects to the other process of each pair.
        """
        local_host = self._hosts[self._rank]
        family = socket.AF_INET if local_host.version == 4 else socket.AF_INET6
        with socket.create_server(
            (str(local_host), 0), family=family, backlog=socket.SOMAXCONN
        ) as listener:
            offers = self._processes.all_gather(
                [listener.getsockname()[1], _port_range()], "the network check of the devices"
            )
            targets = {}
            for rank, (host, (port, port_range)) in enumerate(zip(self._hosts, offers, strict=True)):
                if not is_gloo or host.packed <= local_host.packed:
                    remedy = (
                        f"let its firewall admit the run's machines at {port_range}, of which gloo and "
                        f"NCCL take any. If {host} is on the wrong network, give it --advertise-address"
                    )
                    targets[rank] = Address(str(host), port), remedy
            self._require_connections(targets)

    def _require_one_family(self) -> None:
        """Fails if some processes have IPv4 addresses and others IPv6 addresses."""
        names = self._start.names
        first = self._hosts[0]
        mismatched_ranks = [
            rank for rank, host in enumerate(self._hosts) if host.version != first.version
        ]
        if mismatched_ranks:
            rank = mismatched_ranks[0]
            other = self._hosts[rank]
            port = Address.parse(self._options.coordinator or "").port
            self._fail(
                self._culprit(rank, 0),
                f"{names[rank]} reaches port {port} of "
                f"the coordinator from the IPv{other.version} address {other}, but {names[0]} has the "
                f"IPv{first.version} address {first}, and the two kinds cannot be mixed: give "
                f"--coordinator, and any --advertise-address, the same kind of address everywhere",
            )

    def _require_connections(self, targets: dict[int, tuple[Address, str]]) -> None:
        """Tries to connect to each target, and fails if any process cannot reach one of its targets.

        Args:
          targets: by rank, an address and the remedy to suggest if it cannot be reached.
        """
        timeout = min(_CONNECT_TIMEOUT, self._options.join_timeout / 2)  # the others wait meanwhile
        addresses = [address for address, _ in targets.values()]
        with ThreadPoolExecutor(len(targets)) as pool:
            errors = pool.map(lambda address: _try_to_connect(address, timeout), addresses)
            failed = [(rank, error) for rank, error in zip(targets, errors, strict=True) if error]
        report = None
        if failed:
            rank, error = failed[0]
            address, remedy = targets[rank]
            report = (
                self._culprit(self._rank, rank),
                f"{self._start.names[self._rank]} cannot connect to {self._start.names[rank]} at "
                f"{address} ({error}): {remedy}. Across NAT, use a VPN",
            )
        for failure in self._processes.all_gather(report, "the end of the network check"):
            if failure:
                culprit, problem = failure
                self._fail(culprit, problem)

    def _culprit(self, source: int, target: int) -> int:
        """Returns which end of a failed connection should leave: a newcomer, if there is one."""
        return target if self._is_joining[target] and not self._is_joining[source] else source

    def _fail(self, culprit: int, problem: str, is_transient: bool = False) -> NoReturn:
        """Raises in the process of rank `culprit`. The others wait until their trainers are killed.

        A culprit that is only joining gets a ValueError, and exits. A member of a run under way gets a
        RuntimeError, as does any culprit if the problem `is_transient`.
        """
        while self._rank != culprit:  # the culprit never reaches this barrier
            self._processes.barrier("the report of a network fault")
        if is_transient or not self._is_joining[culprit]:
            # An exit would end a run that is under way. So the problem is raised like a failure of
            # JAX's runtime: the trainers restart, and a lasting problem removes only this process.
            raise RuntimeError(f"UNAVAILABLE: {problem}")
        raise ValueError(problem)


def _try_to_connect(address: Address, timeout: float) -> str | None:
    """Returns why a TCP connection cannot be made; None if it can."""
    try:
        socket.create_connection(address, timeout).close()
    except OSError as error:
        return error.strerror or f"no answer for {timeout:g} s"
    return None


def _port_range() -> str:
    """Names the ports that this machine gives to a listener that asks for any."""
    try:
        low, high = _PORT_RANGE.read_text(encoding="ascii").split()
    except OSError:
        return "all ephemeral TCP ports"
    return f"the TCP ports {low} to {high} (sysctl net.ipv4.ip_local_port_range)"
