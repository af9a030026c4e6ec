"""Where a run listens, and which addresses it refuses.

Public addresses appear only in pure functions, and in network namespaces without a route outside.
"""

import ctypes
import os
import socket
import subprocess
from contextlib import nullcontext
from ipaddress import ip_address
from types import SimpleNamespace

import psutil
import pytest

from experiments.links import namespaces
from gossip_jax.cli import doctor, launch, train
from gossip_jax.cluster import transport
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.asynchronous import pool
from gossip_jax.runner.config import Config
from gossip_jax.runner.util import address, cli
from gossip_jax.runner.util.address import Address, UntrustedNetworkError, canonical_ip, free_port
from tests.support.commands import PATIENCE
from tests.support.skips import import_if_built

PUBLIC = "203.0.113.1"


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.1.1", "::1", "169.254.0.1", "fe80::1%eth0", "10.255.255.255", "172.16.0.0"),
        *("172.31.255.255", "192.168.0.1", "100.64.0.0", "100.127.255.255", "fc00::", "fdff::1"),
        "::ffff:10.0.0.1",
    ],
)
def test_private_addresses_are_known(host):
    assert address.first_public([host]) is None


@pytest.mark.parametrize(
    "host",
    [
        *(PUBLIC, f"::ffff:{PUBLIC}", "2001:db8::1", "172.15.255.255", "172.32.0.0", "198.18.0.1"),
        *("100.63.255.255", "100.128.0.0", "fe00::1", "0.0.0.0", "::"),
    ],
)
def test_every_other_address_is_public(host):
    assert address.first_public(["10.0.0.1", host]) == canonical_ip(host)


@pytest.fixture
def resolves_to(monkeypatch):
    """Makes every name resolve to some addresses, on the machine `node`, which has all but 10.9.9.9."""

    def set_addresses(*hosts):
        found = [(0, 0, 0, "", (host, 0)) for host in hosts]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    monkeypatch.setattr(socket, "gethostname", lambda: "node")
    monkeypatch.setattr(address, "is_local", lambda host: host != "10.9.9.9")
    return set_addresses


def test_only_the_private_addresses_of_a_name_are_used(resolves_to):
    resolves_to("2001:db8::1", "10.0.0.1")
    assert address.resolve("head", trust_network=False) == ["10.0.0.1"]
    resolves_to(f"::ffff:{PUBLIC}")
    assert address.resolve("head", trust_network=True) == [PUBLIC]
    with pytest.raises(
        UntrustedNetworkError, match=rf"\(head\) has the address {PUBLIC}.*--trust-network"
    ):
        address.resolve("head", trust_network=False)


@pytest.mark.parametrize(
    ("name", "hosts", "expected"),
    [
        ("localhost", ["::1", "127.0.0.1"], ["127.0.0.1", "::1"]),
        ("node", [PUBLIC, "10.0.0.1"], ["10.0.0.1"]),
        ("head", ["10.0.0.1", "10.9.9.9", "127.0.0.1", "10.0.0.1"], ["10.0.0.1", "127.0.0.1"]),
        ("node.example", ["127.0.1.1"], [address.ALL_INTERFACES]),  # as on Debian
        ("service", ["10.9.9.9"], [address.ALL_INTERFACES]),
    ],
)
def test_the_coordinator_binds_all_its_addresses_on_this_machine(name, hosts, expected, resolves_to):
    resolves_to(*hosts)
    found = address.listening_addresses(Address(name, 7000), False)
    assert found == [Address(host, 7000) for host in expected]


def test_nccl_stays_on_loopback_for_the_processes_of_one_host(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    assert transport.configure_nccl("127.0.0.2")
    assert os.environ["NCCL_SOCKET_IFNAME"] == f"={address.interface_of('127.0.0.1')}"


def test_the_gpus_of_one_process_stay_on_loopback_and_wait_for_each_other(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(cli.plugins, "installed", lambda: ["xla_cuda13"])
    monkeypatch.setattr(cli, "_fallback_warnings", lambda: iter(()))
    monkeypatch.setattr("jax.devices", lambda: [SimpleNamespace(platform="gpu")])
    cli.require_devices()
    assert os.environ["NCCL_SOCKET_IFNAME"] == "=lo"
    assert "first_collective_call_terminate_timeout" in os.environ["XLA_FLAGS"]


@pytest.mark.parametrize("trusts", [False, True])
def test_a_ray_cluster_with_a_public_node_must_be_trusted(trusts, monkeypatch):
    nodes = [
        {"Alive": is_alive, "NodeManagerHostname": name, "NodeManagerAddress": host}
        for is_alive, name, host in [(True, "a", "10.0.0.1"), (False, "b", PUBLIC), (True, "c", PUBLIC)]
    ]
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(pool, "_trust_network", False)
    monkeypatch.setattr(pool.extras, "require", lambda *_: None)
    monkeypatch.setattr(pool, "connect_to_ray", lambda *_, **__: None)
    monkeypatch.setattr(pool, "import_ray", lambda: SimpleNamespace(nodes=lambda: nodes))
    with nullcontext() if trusts else pytest.raises(UntrustedNetworkError, match="Ray node c has"):
        pool.connect(Config(ray="auto"), trusts)


def print_listeners(*_):
    """Those of this trainer, and of the coordinator, which is another child of its supervisor."""
    family = psutil.Process(os.getppid()).children()
    sockets = [one for child in family for one in child.net_connections("tcp")]
    print(
        "listens at",
        *sorted(canonical_ip(one.laddr.ip) for one in sockets if one.status == "LISTEN"),
        ".",
    )


def list_listeners(options):
    os.environ.pop("JAX_NUM_CPU_DEVICES", None)
    supervise(print_listeners, options.checked(), {})


@pytest.mark.slow
def test_a_run_on_one_host_listens_on_loopback_only(fork):
    coordinator = f"localhost:{free_port()}"
    options = [ProcessOptions(coordinator, 2, i, peer_timeout=PATIENCE) for i in range(2)]
    processes = [fork(list_listeners, one) for one in options]
    assert [process.wait() for process in processes] == [0, 0], processes[0].output
    hosts = processes[0].expect(r"listens at (.*) \.")[1].split()
    assert len(hosts) >= 3  # the coordinator, JAX's service and gloo
    assert all(ip_address(host).is_loopback for host in hosts), hosts


@pytest.fixture
def machines():
    """Two network namespaces, each with a private address, and with 203.0.113.1 or .2."""
    try:
        with namespaces.network(2, namespaces.UNLIMITED) as names:
            for number, name in enumerate(names, start=1):
                add = ["ip", "address", "add", f"203.0.113.{number}/24", "dev", "eth0"]
                subprocess.run(namespaces.inside(name, add), check=True)
            yield names
    except OSError as error:
        pytest.skip(str(error))


def inside(namespace, function, argument, environment=()):
    assert ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0) == 0
    os.environ.update(environment)
    function(argument)


@pytest.mark.slow
@pytest.mark.parametrize(("host", "trusts"), [(namespaces.address(0), False), (PUBLIC, True)])
def test_several_hosts_listen_only_on_the_coordinators_network(host, trusts, machines, fork):
    given = {"peer_timeout": PATIENCE, "trust_network": trusts}
    processes = [
        fork(inside, name, list_listeners, ProcessOptions(f"{host}:7000", 2, i, **given))
        for i, name in enumerate(machines)
    ]
    assert [process.wait() for process in processes] == [0, 0], processes[0].output
    assert {*processes[0].expect(r"listens at (.*) \.")[1].split()} == {host}


PLACE = "--num-processes 2 --process-id 1"
SLURM = {"JOB_ID": "1", "STEP_NODELIST": PUBLIC, "NTASKS": "2", "PROCID": "1", "LOCALID": "0"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "flags"),
    [
        (train, f"--coordinator {PUBLIC}:7000 {PLACE}"),
        (train, f"--coordinator [::ffff:{PUBLIC}]:7000 {PLACE} --workers auto"),
        (train, f"--coordinator {namespaces.address(0)}:7000 {PLACE} --advertise-address 203.0.113.2"),
        (train, "--coordinator auto"),
        (train, f"--ray {PUBLIC}:6379"),
        (doctor, f"--coordinator {PUBLIC}:7000 {PLACE}"),
        (launch, f"--coordinator-only {PUBLIC}:7000"),
    ],
)
def test_a_public_address_is_refused_before_anything_is_sent(command, flags, machines, fork, tmp_path):
    if "--ray" in flags:
        import_if_built("ray")
    environment = {f"SLURM_{name}": value for name, value in SLURM.items()}
    out = ["--out", str(tmp_path / "run")] if command is train else []
    process = fork(inside, machines[1], command.main, [*flags.split(), *out], environment)
    assert process.wait() == 2, process.output
    process.expect(r"error: .* has the address 203.0.113.\d, .*--trust-network")
    assert not (tmp_path / "run").exists()
    counters = subprocess.check_output(
        namespaces.inside(machines[1], ["cat", "/proc/net/snmp"]), text=True
    )
    names, values = (line.split() for line in counters.splitlines() if line.startswith("Tcp:"))
    assert values[names.index("OutSegs")] == "0"
