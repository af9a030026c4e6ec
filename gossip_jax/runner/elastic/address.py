"""Network addresses, interfaces and listening sockets."""

import contextlib
import socket
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

import psutil


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Parses HOST:PORT. Raises ValueError for anything else."""
        host, _, port = text.rpartition(":")
        if not (host and port.isascii() and port.isdecimal() and 0 < int(port) < 2**16):
            raise ValueError(f"--coordinator must be HOST:PORT, with a port below 65536; got {text!r}")
        return cls(host.strip("[]"), int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def listen(address: Address) -> socket.socket:
    """Listens at the address's port, on all interfaces. Raises OSError if the port is in use."""
    try:
        family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
        return socket.create_server(
            ("", address.port), family=family, dualstack_ipv6=family == socket.AF_INET6
        )
    except OSError as error:
        raise OSError(
            f"port {address.port} cannot be used on this machine: {error.strerror}; choose another one"
        ) from error


def is_local(host: str) -> bool:
    """Returns whether a host name or IP address belongs to this machine."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True


def plain(host: str) -> str:
    """Returns an IP address in its usual form. A dual-stack socket shows IPv4 as ::ffff:a.b.c.d."""
    address = ip_address(host)
    return str((isinstance(address, IPv6Address) and address.ipv4_mapped) or address)


def own_address(given: str) -> str:
    """Returns the IP address that --advertise-address names, by itself or by its interface.

    Raises:
      ValueError: this machine has no such address or interface.
    """
    interfaces = _interfaces()
    if interfaces.get(given):
        return interfaces[given][0]
    with contextlib.suppress(ValueError):
        host = plain(given.strip("[]"))
        if interface_of(host) or ip_address(host).is_loopback:
            return host
    listed = ", ".join(f"{name} ({', '.join(hosts)})" for name, hosts in interfaces.items() if hosts)
    raise ValueError(
        f"--advertise-address must be an interface or IP address of this machine, which has {listed}; "
        f"got {given!r}. Behind NAT, use a VPN"
    )


def interface_of(host: str) -> str | None:
    """Returns the name of the interface that has an IP address; None if there is none."""
    return next((name for name, hosts in _interfaces().items() if host in hosts), None)


def _interfaces() -> dict[str, list[str]]:
    """Returns each interface's IP addresses, IPv4 first, without IPv6's link-local ones."""
    return {
        name: [
            one.address
            for family in (socket.AF_INET, socket.AF_INET6)
            for one in addresses
            if one.family == family and "%" not in one.address
        ]
        for name, addresses in psutil.net_if_addrs().items()
    }


def free_port() -> int:
    """Returns a port of this machine that is not in use."""
    with socket.create_server(("", 0)) as listener:
        return listener.getsockname()[1]
