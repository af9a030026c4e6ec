"""Network addresses, interfaces and listening sockets."""

import contextlib
import socket
from collections.abc import Iterable
from ipaddress import IPv6Address, ip_address, ip_network
from typing import NamedTuple

import psutil

from gossip_jax.runner.util.flag_names import flag

ALL_INTERFACES = ""  # the host with which a socket listens on every interface

# The `is_private` of ipaddress does not suit: it includes reserved ranges, and lacks 100.64.0.0/10,
# which the VPN Tailscale uses.
_LOOPBACK = ("127.0.0.0/8", "::1/128")
_LINK_LOCAL = ("169.254.0.0/16", "fe80::/10")
_PRIVATE = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
_PRIVATE_NETWORKS = [ip_network(network) for network in (*_LOOPBACK, *_LINK_LOCAL, *_PRIVATE)]


class UntrustedNetworkError(ValueError):
    """An address is outside the private ranges, and --trust-network is not given.

    Args:
      owner: the words that say whose address it is, such as "the coordinator".
      host: the address.
      command: the words that say where the user must give the flag.
    """

    def __init__(self, owner: str, host: str, command: str = "every process"):
        super().__init__(
            f"{owner} has the address {host}, which is not in a private network, and traffic is not "
            "encrypted: use the addresses of a private network or a VPN such as WireGuard, or give "
            f"{flag('trust_network', True)} to {command} if nobody else can read or reach this one"
        )


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parses HOST:PORT. Raises ValueError for anything else."""
        host, _, port = text.rpartition(":")
        if not (host and port.isascii() and port.isdecimal() and 0 < int(port) < 2**16):
            raise ValueError(f"--coordinator must be HOST:PORT, with a port below 65536; got {text!r}")
        return cls(host.strip("[]"), int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def first_public(hosts: Iterable[str]) -> str | None:
    """Returns the first host that is not a loopback, link-local or private IP address, or else None.

    A peer may send any text as its address. A text that is no IP address counts as public.
    """
    for host in hosts:
        try:
            canonical_host = canonical_ip(host)
        except ValueError:
            return host
        if not any(ip_address(canonical_host) in network for network in _PRIVATE_NETWORKS):
            return canonical_host
    return None


def require_private(owner: str, hosts: Iterable[str]) -> None:
    """Raises UntrustedNetworkError if one of the hosts is public. Its message names their `owner`."""
    public = first_public(hosts)
    if public:
        raise UntrustedNetworkError(owner, public)


def resolve(host: str, trust_network: bool, owner: str = "the coordinator") -> list[str]:
    """Returns a host's private IP addresses, or with `trust_network` all of its addresses.

    Raises:
      UntrustedNetworkError: the host has only public addresses, and the network is not trusted.
      OSError: the name does not resolve.
    """
    addresses: list[str] = []
    for *_, socket_address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
        numeric_host, _ = socket.getnameinfo(socket_address[:4], socket.NI_NUMERICHOST)
        addresses.append(canonical_ip(numeric_host))
    usable = [address for address in addresses if trust_network or not first_public([address])]
    if usable:
        return usable
    if host != addresses[0]:  # the host was given by name, so the message shows that name too
        owner = f"{owner} ({host})"
    raise UntrustedNetworkError(owner, addresses[0])


def listening_addresses(coordinator: Address, trust_network: bool) -> list[Address]:
    """Returns the addresses at which the coordinator must listen, given the one that others connect to.

    They are all addresses of the coordinator's host that belong to this machine, IPv4 first, since
    other machines may resolve the host to any of them. If none belongs to this machine, as with the
    name of a service that forwards connections, the result is `ALL_INTERFACES`.

    Raises:
      UntrustedNetworkError, OSError: see `resolve`.
    """
    local_hosts = [host for host in resolve(coordinator.host, trust_network) if is_local(host)]
    name = _without_domain(coordinator.host)
    if name != "localhost" and name == _without_domain(socket.gethostname()):
        # Debian resolves the machine's own name to 127.0.1.1, but other machines do not.
        local_hosts = [host for host in local_hosts if not ip_address(host).is_loopback]
    if not local_hosts:
        return [Address(ALL_INTERFACES, coordinator.port)]
    distinct_hosts = list(dict.fromkeys(local_hosts))
    distinct_hosts.sort(key=lambda host: ip_address(host).version)
    return [Address(host, coordinator.port) for host in distinct_hosts]


def _without_domain(host: str) -> str:
    """Returns the first label of a host name, in lower case."""
    return host.partition(".")[0].lower()


def listen(address: Address) -> socket.socket:
    """Listens at an address, or at `ALL_INTERFACES`. Raises OSError if the port is in use."""
    try:
        if address.host == ALL_INTERFACES and socket.has_dualstack_ipv6():
            return socket.create_server(address, family=socket.AF_INET6, dualstack_ipv6=True)
        if ":" in address.host:
            # This is IPv6. A link-local address ends in %INTERFACE, which binding to a pair of host
            # and port would ignore. `getaddrinfo` turns it into the scope ID of a socket address.
            *_, socket_address = socket.getaddrinfo(address.host, address.port)[0]
            return socket.create_server(socket_address, family=socket.AF_INET6)
        return socket.create_server(address)
    except OSError as error:
        raise OSError(
            f"port {address.port} cannot be used on this machine: {error.strerror}; choose another one"
        ) from error


def is_local(host: str) -> bool:
    """Returns whether a host name or IP address belongs to this machine."""
    try:
        candidates = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        family, socket_type, protocol, _, address = candidates[0]
        with socket.socket(family, socket_type, protocol) as probe:
            probe.bind(address)  # fails for the address of another machine
    except OSError:
        return False
    return True


def canonical_ip(host: str) -> str:
    """Returns an IP address in its canonical form. Raises ValueError if the text is no IP address.

    The form ::ffff:a.b.c.d, in which a dual-stack socket shows an IPv4 address, becomes a.b.c.d.
    """
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(address)


def advertised_address(advertised: str) -> str:
    """Returns the IP address for --advertise-address, which is an address or the name of an interface.

    Raises:
      ValueError: this machine has no such address or interface.
    """
    interfaces = _interfaces()
    if interfaces.get(advertised):
        return interfaces[advertised][0]
    with contextlib.suppress(ValueError):  # a text that is no IP address gets the error below
        host = canonical_ip(advertised.strip("[]"))
        if interface_of(host) or ip_address(host).is_loopback:
            return host
    listed = ", ".join(f"{name} ({', '.join(hosts)})" for name, hosts in interfaces.items() if hosts)
    raise ValueError(
        f"--advertise-address must be an interface or IP address of this machine, which has {listed}; "
        f"got {advertised!r}. Behind NAT, use a VPN"
    )


def interface_of(host: str) -> str | None:
    """Returns the name of the interface that has an IP address; None if there is none."""
    for name, hosts in _interfaces().items():
        if host in hosts:
            return name
    return None


def _interfaces() -> dict[str, list[str]]:
    """Returns each interface's IP addresses, IPv4 first, without IPv6's link-local ones."""
    interfaces: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        ipv4 = [entry.address for entry in entries if entry.family == socket.AF_INET]
        ipv6 = [entry.address for entry in entries if entry.family == socket.AF_INET6]
        # A link-local address ends in %INTERFACE.
        interfaces[name] = [host for host in ipv4 + ipv6 if "%" not in host]
    return interfaces


def free_port() -> int:
    """Returns a port of this machine that is not in use."""
    with socket.socket() as probe:
        probe.bind((ALL_INTERFACES, 0))
        return probe.getsockname()[1]
