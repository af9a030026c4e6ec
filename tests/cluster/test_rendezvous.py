"""Finding the coordinator."""

import socket
from types import SimpleNamespace

import pytest

from gossip_jax.cluster import rendezvous
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.rendezvous import Rendezvous
from gossip_jax.runner.util.address import free_port, is_local
from gossip_jax.runner.util.snapshots import SnapshotStore


def connect(port: int, process: int, host: str = "localhost", **changes) -> None:
    options = ProcessOptions(f"{host}:{port}", 2, process, peer_timeout=1, join_timeout=1, **changes)
    Rendezvous(options, b"secret", SnapshotStore()).connect()


@pytest.fixture
def instant(monkeypatch) -> SimpleNamespace:
    """The time of `rendezvous`, which passes only while it sleeps."""
    time = SimpleNamespace(now=0.0, monotonic=lambda: time.now)
    time.sleep = lambda seconds: setattr(time, "now", time.now + seconds)
    monkeypatch.setattr(rendezvous, "time", time)
    return time


def test_a_missing_coordinator_is_named(instant):
    port = free_port()
    with pytest.raises(
        ValueError, match=f"no answer from --coordinator localhost:{port} for 1 s: Conn"
    ):
        connect(port, 1)


@pytest.mark.slow
def test_a_server_that_is_no_coordinator_is_sent_nothing():
    with socket.create_server(("localhost", 0)) as server:
        with pytest.raises(ValueError, match=r"no answer from .*: timed out.* firewall admit port"):
            connect(server.getsockname()[1], 0)
        with server.accept()[0] as stream:
            assert stream.recv(1) == b""


class Forked(Exception):
    pass


@pytest.mark.parametrize(("is_here", "waits"), [(True, False), (False, True)])
def test_process_0_waits_for_a_remote_coordinator_before_it_starts_its_own(
    is_here, waits, instant, monkeypatch
):
    def listen(address):
        raise Forked

    monkeypatch.setattr(rendezvous, "is_local", lambda host: is_here)
    monkeypatch.setattr(rendezvous, "listen", listen)
    with pytest.raises(Forked):
        connect(free_port(), 0)
    assert (instant.now >= 1) == waits


def test_localhost_is_local():
    assert is_local("localhost")


def test_a_machine_with_two_loopback_addresses_is_one_host():
    """Debian resolves the machine's own name to 127.0.1.1, which no other machine can reach."""
    with socket.create_server(("", 0)) as server:
        for host in ("127.0.0.1", "127.0.1.1"):
            connection = Connection(socket.create_connection((host, server.getsockname()[1])), 30)
            assert connection.route is None
            connection.close()
