"""Starting on ordinary networks: addresses, proxies, blocked ports, NAT, and slow transfers."""

import ctypes
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from jaxlib import _jax

from experiments.links import namespaces
from gossip_jax.cluster import heartbeat, reachability, transport
from gossip_jax.cluster.messages import PEER_LOST
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.reachability import Reachability
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.address import Address, advertised_address, canonical_ip, free_port, listen
from tests.support.commands import PATIENCE


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())


def print_listeners(processes, _):
    own = psutil.Process().net_connections("tcp")
    print("listens at", sorted(tuple(one.laddr) for one in own if one.status == "LISTEN"))
    print("proxy", os.environ.get("https_proxy"))


def run_process(options: ProcessOptions, namespace: str | None = None) -> None:
    if namespace:
        assert ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0) == 0
    os.environ.pop("JAX_NUM_CPU_DEVICES", None)
    supervise(print_listeners, options.checked(), {})


@pytest.mark.slow
def test_jax_uses_the_given_address_and_port_and_no_proxy(fork):
    """This also guards the private function of jaxlib that tells gloo its address."""
    coordinator, port = f"localhost:{free_port()}", free_port()
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        os.environ.update(https_proxy=url, grpc_proxy=url, no_proxy="", no_grpc_proxy="")
        given = {"peer_timeout": PATIENCE, "jax_port": port}
        processes = [
            fork(run_process, ProcessOptions(coordinator, 2, i, advertise_address=host, **given))
            for i, host in enumerate(["127.0.0.2", "127.0.0.3"])
        ]
        assert [process.wait() for process in processes] == [0, 0], processes[0].output
    processes[0].expect(rf"listens at .*, {port}\)")
    for process, host in zip(processes, ["127.0.0.2", "127.0.0.3"], strict=True):
        process.expect(rf"listens at .*'{host}'")
        process.expect(f"proxy {url}")
        assert "warning" not in process.output.lower()


@pytest.fixture
def machines():
    """Two network namespaces, in which this machine's own name resolves to neither."""
    try:
        with namespaces.network(2, namespaces.UNLIMITED) as names:
            yield names
    except OSError as error:
        pytest.skip(str(error))


def start_on(machines, fork, **given):
    coordinator = f"{namespaces.address(0)}:7000"
    return [
        fork(run_process, ProcessOptions(coordinator, 2, i, peer_timeout=PATIENCE, **given), name)
        for i, name in enumerate(machines)
    ]


@pytest.mark.slow
def test_two_machines_use_the_addresses_of_their_route(machines, fork):
    for i, process in enumerate(start_on(machines, fork)):
        assert process.wait() == 0, process.output
        process.expect(rf"listens at .*'{namespaces.address(i)}'")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
@pytest.mark.parametrize(
    ("admitted", "says"),
    [("7000", r":7001 .*--jax-port"), ("7000, 7001", r":\d+ .*admit .* TCP ports \d+ to \d+")],
)
def test_a_firewall_gives_each_machine_one_message(admitted, says, machines, fork):
    rule = f"iif eth0 tcp flags == syn tcp dport != {{ {admitted} }} reject with tcp reset"
    table = f"table inet test {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
    subprocess.run(namespaces.inside(machines[0], ["nft", table]), check=True)
    processes = start_on(machines, fork, jax_port=7001)
    assert [process.wait() for process in processes] == [PEER_LOST, 2]
    for process in processes:
        process.expect(f"error: .*cannot connect to process 0 .* at {namespaces.address(0)}{says}")
        assert process.output.count("error: process") == process.output.count("process 1 (") == 1, (
            process.output
        )


class Waits(Exception):
    """The process leaves the report to another one."""


def checks(process, hosts, joining=(0, 1), reports=(), **options):
    """The checks of one of two processes. The other one contributes the same, or `reports`."""

    def all_gather(value, name):
        return [*reports, value] if name.startswith("the end") else [value, value]

    def barrier(name):
        raise Waits

    start = SimpleNamespace(
        processes=[0, 1],
        names=["process 0", "process 1"],
        hosts=hosts,
        joining=joining,
    )
    processes = SimpleNamespace(all_gather=all_gather, barrier=barrier)
    return Reachability(start, ProcessOptions("localhost:7000", 2, process, **options), processes)


@pytest.fixture
def first_is_blocked(monkeypatch):
    def connect(address, timeout):
        return "no answer" if address.host == "127.0.0.2" else None

    monkeypatch.setattr(reachability, "_try_to_connect", connect)


def test_a_blocked_port_is_named_if_a_connection_needs_it(first_is_blocked):
    behind_nat = "127.0.0.2"
    says = r"process 0 at 127.0.0.2:\d+ \(no answer\): .*NAT.*VPN"
    with pytest.raises(ValueError, match=says):
        checks(1, [behind_nat, "127.0.0.3"]).require_peers(is_gloo=True)
    lower = checks(1, [behind_nat, "127.0.0.1"])
    lower.require_peers(is_gloo=True)  # the process behind NAT is the one that connects
    with pytest.raises(ValueError, match=says):
        lower.require_peers(is_gloo=False)


@pytest.mark.parametrize(
    ("joining", "raised"),
    [([0, 1], ValueError), ([1], ValueError), ([0], Waits), ([], RuntimeError)],
    ids=["at the start", "it joins", "the other joins", "under way"],
)
def test_a_blocked_connection_ends_no_run_that_is_under_way(joining, raised, first_is_blocked):
    with pytest.raises(raised):
        checks(1, ["127.0.0.2", "127.0.0.3"], joining).require_peers(is_gloo=True)


def test_mixed_ipv4_and_ipv6_are_named_by_one_process():
    hosts, service = ["127.0.0.1", "::1"], Address("localhost", free_port())
    with pytest.raises(ValueError, match=r"port 7000 .* IPv6 address ::1, .* IPv4 address 127.0.0.1"):
        checks(1, hosts).require_service(service)
    with pytest.raises(Waits):
        checks(0, hosts).require_service(service)


@pytest.mark.parametrize(("is_given", "raised"), [(True, ValueError), (False, RuntimeError)])
def test_a_port_in_use_is_an_error_only_if_the_user_chose_it(is_given, raised):
    with listen(Address("localhost", 0)) as listener:
        port = listener.getsockname()[1]
        own = checks(0, ["127.0.0.1"] * 2, jax_port=port if is_given else None)
        with pytest.raises(raised, match=f"port {port} cannot be used"):
            own.require_service(Address("localhost", port))


def test_only_the_first_process_starts_jax_before_its_service_listens(monkeypatch):
    """Otherwise gRPC is refused, and waits for a second."""
    answers = ["Connection refused", "Connection refused", None]
    monkeypatch.setattr(reachability, "_GRPC_BACKOFF", PATIENCE)
    monkeypatch.setattr(reachability, "_try_to_connect", lambda *_: answers.pop(0))
    for process, left in enumerate([3, 0]):
        checks(process, ["127.0.0.1"] * 2).await_service(Address("localhost", 7001))
        assert len(answers) == left


def test_an_address_is_given_by_itself_or_by_its_interface():
    assert (
        advertised_address("lo")
        == advertised_address("127.0.0.1")
        == canonical_ip("::ffff:127.0.0.1")
        == "127.0.0.1"
    )


@pytest.mark.parametrize(
    ("given", "says"),
    [
        *(
            ({"advertise_address": text}, r"must be an interface or IP address .* lo \(127.0.0.1")
            for text in ("", "no-such-interface", "0.0.0.0", "224.0.0.1", "127.0.0.1:7000")
        ),
        ({"jax_port": 0}, "--jax-port must be 1 to 65535"),
        ({"jax_port": 7000}, "--jax-port must differ"),
        ({"jax_port": 7001, "coordinator": None}, "--jax-port needs --coordinator"),
    ],
)
def test_a_bad_address_or_port_is_refused(given, says):
    options = {"coordinator": "localhost:7000", "num_processes": 2, "process_id": 0}
    with pytest.raises(ValueError, match=says):
        ProcessOptions(**options | given).checked()


def test_gloo_gets_its_address_and_waits_for_slow_transfers(monkeypatch):
    monkeypatch.setattr(_jax, "make_gloo_tcp_collectives", lambda hostname: hostname)
    transport.configure_gloo("127.0.0.2")
    assert _jax.make_gloo_tcp_collectives(hostname=None) == "127.0.0.2"
    assert "xla_cpu_collective_timeout_seconds" in xla.flags()


def test_nccl_gets_the_interface_of_the_address_unless_the_user_chose_one(monkeypatch):
    interface = [SimpleNamespace(family=socket.AF_INET6, address="fd00::2")]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"eth0": [], "wg0": interface})
    os.environ["NCCL_SOCKET_IFNAME"] = "ib"
    assert not transport.configure_nccl("fd00::2")
    assert os.environ.pop("NCCL_SOCKET_IFNAME") == "ib"
    assert transport.configure_nccl("fd00::2")
    assert (os.environ["NCCL_SOCKET_IFNAME"], os.environ["NCCL_SOCKET_FAMILY"]) == ("=wg0", "AF_INET6")


def test_data_counts_as_a_transfer_and_a_heartbeat_does_not(monkeypatch):
    monkeypatch.setattr(heartbeat, "_SAMPLE_INTERVAL", 0)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        files = [str(one.fileno()) for one in (server, sender, receiver)]  # other tests leave threads
        monkeypatch.setattr(heartbeat, "os", SimpleNamespace(path=os.path, listdir=lambda _: files))
        monitor = heartbeat.TransferMonitor()
        for size in (200, 200, 20_000):
            sender.sendall(bytes(size))
            receiver.recv(size, socket.MSG_WAITALL)
            assert monitor.has_moved() == (size > 200)


def test_only_one_module_uses_private_names_of_jax():
    files = Path(transport.__file__).parents[1].rglob("*.py")
    users = [one for one in files if re.search(rb"jax\._src|jaxlib\._jax", one.read_bytes())]
    assert users == [Path(transport.__file__)]
