"""The coordinator, in a thread, against scripted supervisors. Its clock moves only when told to."""

import contextlib
import math
import re
import select
import signal
import socket
import threading
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gossip_jax.cluster import authentication, coordinator, messages
from gossip_jax.cluster.authentication import Authenticator, authenticate
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import (
    Abort,
    AtBarrier,
    Cause,
    Crashed,
    Failed,
    Finished,
    Halt,
    Heartbeat,
    Hello,
    Leaving,
    Notice,
    ProtocolError,
    Ready,
    Refused,
    Released,
    Report,
    Response,
    Route,
    Start,
    Stop,
    Timeout,
    Transferring,
)
from gossip_jax.runner.util.address import Address, listen
from gossip_jax.runner.util.interrupts import STOP_BARRIER
from gossip_jax.runner.util.position import Position
from tests.support.commands import PATIENCE, wait_for
from tests.support.mutations import TIMES, mutated

SECRET = b"a secret"
CRASH = Crashed(Cause.ERROR, "failed: no route to host")


def hello(process: int, of: int = 2, snapshots: Any = (), **changes: Any) -> Hello:
    fields = {
        "process": process,
        "num_processes": of,
        "min_processes": of,
        "expected": list(range(of)),
        "generation": 0,
        "name": f"process {process} (host a)",
        "settings": {"p": 0.5},
        "proposal": f"that of {process}",
        "on_lost": "continue",
        "peer_timeout": 20,
        "join_timeout": 10,
        "host": None,
        "route": None,
        "trusts_network": False,
        "gpu_pool": None,
        "ready": Ready(max(map(Position, snapshots), default=None), 1),
    }
    return Hello(**fields | changes)


class Peer:
    """A scripted supervisor."""

    def __init__(self, address: Address):
        self.connection = Connection(socket.create_connection(address), PATIENCE)
        authenticate(self.connection, SECRET)
        self.send, self.close = self.connection.send, self.connection.close
        self.inbox: list[Any] = []

    def expect(self, kind: type) -> Any:
        """Returns the next message, which must be of this kind. Skips heartbeats and notices."""
        while True:
            while not self.inbox:
                self.inbox += self.connection.receive()
            message = self.inbox.pop(0)
            if isinstance(message, kind):
                return message
            assert isinstance(message, Heartbeat | Notice), message

    def has_news(self) -> bool:
        """Returns whether anything but heartbeats has arrived."""
        while select.select([self.connection], [], [], 0)[0]:
            self.inbox += self.connection.receive()
        return not all(isinstance(message, Heartbeat) for message in self.inbox)

    def reach(self, number: int, value=None, timeout: float = 99, is_epoch_start=True, name="") -> None:
        arrival = AtBarrier(
            number=number,
            name=name or f"epoch {number}",
            value=value,
            timeout=Timeout(timeout, "--for-the-late"),
            next_timeout=Timeout(timeout, "--for-all"),
            is_epoch_start=is_epoch_start,
        )
        self.send(arrival)


class Server:
    """A coordinator in a thread, and the clock that it reads."""

    resumed_at = -math.inf

    def __init__(self, timeout: float, trust_network: bool = False):
        self.now, self.polls, self.peers = 0.0, 0, list[Peer]()
        listener = listen(Address("localhost", 0))
        self.address = Address("localhost", listener.getsockname()[1])
        arguments = [listener], SECRET, timeout, trust_network, 0
        self.thread = threading.Thread(target=coordinator.serve, args=arguments, daemon=True)

    def new_clock(self) -> Server:
        self.now = 0.0
        return self

    def update(self, timeout: float) -> float:
        self.polls += 1
        return self.now

    def settle(self) -> None:
        """Waits until the coordinator has handled what was sent."""
        polls = self.polls + 3
        wait_for(lambda: self.polls >= polls or not self.thread.is_alive())

    def advance(self, seconds: float) -> None:
        self.settle()
        self.now += seconds
        self.settle()

    def connect(self, *arguments: Any, **changes: Any) -> Peer:
        self.peers.append(peer := Peer(self.address))
        peer.send(hello(*arguments, **changes))
        self.settle()
        return peer

    def start(self, count: int = 2, **changes: Any) -> list[Peer]:
        """Returns processes that are training."""
        peers = [self.connect(process, count, **changes) for process in range(count)]
        expect_all(peers, Start)
        return peers


@pytest.fixture
def trusting():
    """Gives --trust-network to the coordinator of `server`."""


@pytest.fixture
def server(request, monkeypatch):
    server = Server(getattr(request, "param", 30), "trusting" in request.fixturenames)
    monkeypatch.setattr(coordinator, "Clock", server.new_clock)
    monkeypatch.setattr(coordinator, "HEARTBEAT_INTERVAL", 0.01)
    monkeypatch.setattr(authentication, "_HANDSHAKE_TIMEOUT", PATIENCE)
    server.thread.start()
    yield server
    for peer in server.peers:
        peer.close()
    for _ in range(2):  # it may wait once more for processes that were cut off
        server.advance(100)
    server.thread.join(PATIENCE)
    assert not server.thread.is_alive(), "it ends with its last process"


def expect_all(peers: list[Peer], kind: type) -> Any:
    """Returns the next message of the first peer; all get one of this kind."""
    first, *_ = [peer.expect(kind) for peer in peers]
    return first


def halt(*peers: Peer, snapshots: Any = ()) -> None:
    for peer in peers:
        peer.expect(Halt)
        peer.send(Ready(max(map(Position, snapshots), default=None), 1))


def test_all_learn_that_a_process_which_has_left_gave_a_source(server):
    first = server.connect(0, 2, min_processes=1)
    second = server.connect(1, 2, min_processes=1, is_branch=True)
    expect_all([first, second], Start)
    second.close()
    halt(first)
    start = first.expect(Start)
    assert (start.processes, start.is_branch) == ([0], True)


def test_all_learn_the_members_and_the_first_proposal(server):
    for peer in [server.connect(process) for process in (1, 0)]:
        start = peer.expect(Start)
        assert start.names == ["process 0 (host a)", "process 1 (host a)"]
        assert (start.proposal, start.joining) == ("that of 0", [0, 1])


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"settings": {"p": 0.25}}, "has different settings: p 0.25 there, 0.5 in process 0"),
        ({"settings": {"p": 0.5, "seed": 1}}, "has different settings: seed 1 there"),
        ({"of": 3}, "was started with --num-processes 3, and process 0 with 2"),
    ],
)
def test_a_process_of_another_run_is_named_to_all(changes, reason, server):
    for peer in [server.connect(1, **changes), server.connect(0)]:
        assert peer.expect(Refused).reason.startswith(f"process 1 (host a) {reason}")


def test_missing_processes_are_announced_once_and_then_named(server):
    first, second = [server.connect(process, of=4) for process in (0, 1)]
    server.advance(5)
    server.advance(6)
    assert first.expect(Notice).text == "waiting for 2 of 4 processes"
    assert second.expect(Refused).reason.startswith(
        "--process-id 2, 3 (of 4 processes) did not connect"
    )
    assert isinstance(first.expect(Notice | Refused), Refused)


def test_no_wait_is_announced_at_a_barrier_that_all_have_reached(server):
    """After a SIGTERM, the first barrier is held for a while, although nobody is late."""
    first, second, third = server.start(3, min_processes=2)
    third.send(Leaving())
    halt(first, second)
    expect_all([first, second], Start)
    first.reach(0)
    server.advance(2)
    assert first.expect(Notice).text == "waiting for 1 of 3 processes"
    second.reach(0)
    server.advance(3)
    assert isinstance(first.expect(Notice | Released), Released)


def test_a_quorum_starts_once_no_other_process_connects(server):
    peers = [server.connect(process, 3, min_processes=2, peer_timeout=2) for process in (2, 0)]
    for _ in range(2):
        for peer in peers:
            peer.send(Heartbeat())
        server.advance(1.5)
    assert expect_all(peers, Start).processes == [0, 2]


def test_a_restarted_coordinator_lets_a_process_of_an_earlier_generation_join(server):
    stale = server.connect(0, 3, [3], generation=2)
    last = {"expected": [1, 2], "min_processes": 2, "generation": 4, "proposal": "the old one"}
    start = expect_all([stale, *(server.connect(i, 3, [i, 2, 7], **last) for i in (1, 2))], Start)
    assert (start.generation, start.joining) == (5, [0])
    assert (start.proposal, start.processes) == ("the old one", [0, 1, 2])


def test_a_restarted_coordinator_continues_with_a_majority(server):
    peers = [server.connect(process, 3, [7], generation=4) for process in (0, 1)]
    server.advance(11)
    start = expect_all(peers, Start)
    assert start.processes == [0, 1]
    assert start.reason.startswith("--process-id 2 (of 3 processes) did not connect")


@pytest.mark.parametrize("min_processes", [1, 2])
def test_a_run_that_cannot_begin_is_aborted_unless_fewer_processes_suffice(min_processes, server):
    peers = [server.connect(process, min_processes=min_processes) for process in (0, 1)]
    for process in (0, 1, 0):
        expect_all(peers, Start)
        peers[process].send(CRASH)
        halt(*peers)
    reason = "process 0 (host a) failed: no route to host; 3 failures in a row"
    if min_processes == 2:
        assert expect_all(peers, Abort).reason == reason
    else:
        assert peers[0].expect(Refused).reason == reason
        assert peers[1].expect(Start).processes == [1]


@pytest.mark.parametrize("server", [math.inf], indirect=True)
def test_a_standalone_coordinator_outlasts_a_refused_start(server):
    peers = [server.connect(0), server.connect(1, settings={"p": 0.25})]
    expect_all(peers, Refused)
    for peer in peers:
        peer.close()
    server.settle()
    server.start()


def test_a_coordinator_ends_if_nobody_connects(server):
    server.advance(31)
    server.thread.join(PATIENCE)
    assert not server.thread.is_alive()


def test_a_duplicate_process_id_is_refused_and_disturbs_nobody(server):
    first, second = server.connect(0), server.connect(0, name="process 0 (host b)")
    assert second.expect(Refused).reason.startswith(
        "two processes have --process-id 0: process 0 (host b)"
    )
    server.connect(1)
    first.expect(Start)


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (Finished(0), "the run finished before this process could join"),
        (Failed("no disk"), "process 0 (host a) failed: no disk"),
    ],
)
def test_a_process_that_connects_at_the_end_is_told_why_it_cannot_join(outcome, reason, server):
    first, second = server.start()
    first.send(outcome)
    second.send(Finished(0))
    second.close()
    server.settle()
    late = server.connect(1, name="process 1 (host b)")
    first.close()
    assert late.expect(Refused).reason == reason


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("epochs", "is_evicted"),
    [([5, 5, 5], True), ([5, 6, 7, 8], False), ([5, 5, 6, 6], False), ([5, 6, 6, 6], True)],
)
def test_only_failures_without_an_epoch_between_them_count_as_in_a_row(epochs, is_evicted, server):
    """Both ends of a broken connection may report it."""
    peers = [server.connect(process, min_processes=1) for process in (0, 1)]
    for epoch in epochs:
        expect_all(peers, Start)
        for peer in peers:
            peer.send(CRASH)
            server.settle()
        halt(*peers, snapshots=[epoch])
    assert isinstance(peers[0].expect(Refused | Start), Refused) == is_evicted


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("arriving", "reason"),
    [
        ([0], r"process 1 \(host a\) did not reach epoch 1 within 5 s.* --for-the-late"),
        ([0, 1], "no process has made progress for 5 s after epoch 1.* --for-all"),
    ],
)
@pytest.mark.parametrize("transfers", [0, 3])
def test_hung_trainers_are_restarted_once_no_data_moves(arriving, reason, transfers, server):
    peers = server.start()
    for process in arriving:
        peers[process].reach(1, timeout=5)
    if len(arriving) == 2:
        expect_all(peers, Released)
    for _ in range(transfers):
        server.advance(4)
        peers[1].send(Transferring())
    server.settle()
    for peer in peers:
        peer.send(Heartbeat())
        assert not any(isinstance(one, Halt) for one in [*peer.inbox, *peer.connection.receive()])
    server.advance(6)
    halt(*peers)
    assert re.fullmatch(reason, expect_all(peers, Start).reason)


LOCAL = None, None, None
DIRECT = None, Route("10.0.0.2", "10.0.0.1"), Route("10.0.0.1", "10.0.0.2")


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([LOCAL, LOCAL], ["127.0.0.1"] * 2),
        ([LOCAL, DIRECT], ["10.0.0.1", "10.0.0.2"]),
        ([DIRECT, LOCAL], ["10.0.0.2", "10.0.0.1"]),
        ([LOCAL, ("10.9.0.2", *DIRECT[1:])], ["10.0.0.1", "10.9.0.2"]),
        ([("10.9.0.1", None, None), LOCAL], ["10.9.0.1"] * 2),
        (
            [LOCAL, (None, Route("10.1.0.2", "10.5.0.1"), Route("10.0.0.1", "10.5.0.2"))],
            ["10.0.0.1", "10.1.0.2"],
        ),
    ],
    ids=["one machine", "two", "standalone", "advertised", "advertised on one machine", "NAT"],
)
def test_a_process_gets_the_address_of_its_route_to_the_coordinator(
    members, expected, server, monkeypatch
):
    """A member is its --advertise-address, its view of its route, and the coordinator's view."""
    peers = []
    for process, (host, route, seen) in enumerate(members):
        monkeypatch.setattr(Connection, "route", seen)
        peers.append(server.connect(process, host=host, route=route))
    assert expect_all(peers, Start).hosts == expected


PUBLIC = "203.0.113.2"  # only named in messages


@pytest.mark.parametrize("where", ["advertised", "its own view", "behind NAT"])
def test_a_public_process_is_refused_unless_the_coordinator_trusts_it(where, server, monkeypatch):
    first = server.connect(0, trusts_network=True)
    monkeypatch.setattr(
        Connection, "route", Route("10.0.0.1", PUBLIC) if where == "behind NAT" else None
    )
    given = {"advertised": {"host": PUBLIC}, "its own view": {"route": Route(PUBLIC, "10.0.0.1")}}
    second = server.connect(1, trusts_network=True, **given.get(where, {}))
    assert re.search(
        f"process 1 .*{PUBLIC}.*--trust-network", expect_all([first, second], Refused).reason
    )


@pytest.mark.parametrize("trusts", [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("public", [0, 1])
def test_every_process_must_trust_a_public_address(public, trusts, trusting, server):
    hosts = {public: PUBLIC}
    peers = [server.connect(0, trusts_network=trusts[0], host=hosts.get(0))]
    peers.append(server.connect(1, trusts_network=trusts[1], host=hosts.get(1, "10.0.0.2")))
    if all(trusts):
        expect_all(peers, Start)
    else:
        assert PUBLIC in peers[0].expect(Refused).reason


def test_a_public_newcomer_learns_no_settings_and_ends_no_run(server, monkeypatch):
    first = survivor(server)
    monkeypatch.setattr(Connection, "route", Route("10.0.0.1", PUBLIC))
    server.connect(1, trusts_network=True).expect(Refused)
    server.peers.append(asking := Peer(server.address))
    asking.send(Report(1, "devices", [1, None], "it"))
    asking.expect(Refused)
    first.reach(2)
    first.expect(Released)


def test_a_process_without_heartbeats_is_lost(server):
    first, _ = server.start()
    server.advance(15)
    first.send(Heartbeat())
    server.advance(15)
    halt(first)
    start = first.expect(Start)
    assert (start.processes, start.reason) == ([0], "process 1 (host a) is lost: no heartbeat for 20 s")


def survivor(server: Server) -> Peer:
    """Returns the first of two processes, which continues alone from epoch 1."""
    first, second = peers = server.start()
    for peer in peers:
        peer.reach(1)
    expect_all(peers, Released)
    second.close()
    halt(first, snapshots=[1])
    assert first.expect(Start).processes == [0]
    return first


def test_a_waiting_process_continues_alone_if_the_last_trainer_is_lost(server):
    first, waiting = survivor(server), server.connect(1, name="process 1 (host b)")
    first.close()
    halt(waiting)
    start = waiting.expect(Start)
    assert (start.processes, start.has_trained) == ([1], True)


def test_a_process_with_another_coordinators_generation_is_the_one_that_joins(server):
    first, late = survivor(server), server.connect(1, 2, [7], generation=9)
    first.reach(2)
    halt(first, late, snapshots=[7])
    assert expect_all([first, late], Start).joining == [1]


def test_a_finishing_run_is_not_restarted(server):
    first, second = server.start()
    first.send(Finished(0))
    first.close()
    server.settle()
    second.send(Crashed(Cause.KILLED, "was killed by SIGKILL"))
    assert second.expect(Abort).reason.endswith("was killed by SIGKILL")


@pytest.mark.parametrize("failure", ["it lacks the data", "it is killed"])
def test_a_process_that_fails_whenever_it_joins_does_not_stop_the_training(failure, server):
    first, late = survivor(server), server.connect(1, name="process 1 (host b)")
    first.reach(2)
    halt(first, snapshots=[1])
    halt(late)
    assert expect_all([first, late], Start).joining == [1]
    late.send(Failed("no data")) if failure == "it lacks the data" else late.close()
    halt(first, snapshots=[1])
    assert first.expect(Start).reason.startswith("process 1 (host b) is lost: ")
    # Restarted at once, it must wait for one epoch of the others.
    server.connect(1, name="process 1 (host b)")
    for epoch, answer in ((2, Released), (3, Halt)):
        first.reach(epoch)
        first.expect(answer)


def test_a_newcomer_at_another_barrier_does_not_end_the_run(server):
    first, late = survivor(server), server.connect(1, name="process 1 (host b)")
    first.reach(2)
    halt(first, snapshots=[1])
    halt(late)
    expect_all([first, late], Start)
    late.reach(1, name="its data")
    first.reach(1)
    assert late.expect(Refused).reason.startswith("process 1 (host b) cannot join: ")
    halt(first, snapshots=[1])
    assert first.expect(Start).processes == [0]


def training(server: Server, count: int = 3, **changes: Any) -> list[Peer]:
    """Returns processes in their first epoch. Process 0 has started the coordinator."""
    peers = server.start(count, **changes)
    for peer in peers:
        peer.reach(1)
    expect_all(peers, Released)
    return peers


def stop(peers: list[Peer], *signals: int) -> None:
    """Reports that the trainers have saved the run, and the signal of each."""
    for peer, number in zip(peers, signals, strict=True):
        peer.reach(2, number, is_epoch_start=False, name=STOP_BARRIER)


TERM = signal.SIGTERM


@pytest.mark.parametrize("process", [0, 1])
def test_a_process_leaves_once_no_further_signal_has_come(process, server):
    peers = training(server)
    peers[process].send(Leaving())
    server.advance(3)
    assert not peers[process].has_news()
    server.advance(2)
    peers[process].expect(Stop)
    stop(peers, *(TERM * (one == process) for one in range(3)))
    reason = peers.pop(process).expect(Refused).reason
    assert reason == f"process {process} (host a) has left after SIGTERM"
    halt(*peers, snapshots=[1])
    start = expect_all(peers, Start)
    assert (start.processes, start.joining, start.reason) == ([1 - process, 2], [], reason)


def test_signals_that_arrive_seconds_apart_stop_all_at_one_step(server):
    peers = training(server)
    for peer in peers:
        server.advance(3)
        assert not any(one.has_news() for one in peers)
        peer.send(Leaving())
    expect_all(peers, Stop)
    stop(peers, TERM, TERM, TERM)
    expect_all(peers, Released)


def test_a_series_of_signals_does_not_hold_the_first_process_for_long(server):
    peers = training(server, 5)
    for peer in peers[:4]:
        peer.send(Leaving())
        server.advance(3)
    expect_all(peers[:4], Stop)


def test_after_a_signal_to_a_trainer_the_others_take_no_step_while_theirs_may_come(server):
    first, second, third = peers = training(server)
    stop(peers, 0, 0, TERM)
    third.expect(Refused)
    halt(first, second, snapshots=[1])
    expect_all([first, second], Start)
    for peer in (first, second):
        peer.reach(1)
    server.advance(3)
    second.send(Leaving())
    second.expect(Refused)
    halt(first, snapshots=[1])
    first.expect(Start)
    first.reach(1)
    server.advance(5)
    first.expect(Released)


@pytest.mark.parametrize(
    ("signals", "changes"),
    [
        ((0, signal.SIGINT), {}),
        ((signal.SIGINT, TERM), {}),
        ((0, TERM), {"on_lost": "stop"}),
        ((TERM, 0), {"route": Route("10.0.0.2", "10.0.0.1")}),
    ],
    ids=["Ctrl-C", "Ctrl-C beside SIGTERM", "--on-lost stop", "the coordinator's machine"],
)
def test_the_whole_run_stops(signals, changes, server):
    peers = training(server, 2, **changes)
    stop(peers, *signals)
    expect_all(peers, Released)


def test_a_newcomer_does_not_continue_alone_after_the_last_holder_has_left(server):
    first, waiting = survivor(server), server.connect(1, name="process 1 (host b)")
    first.send(Leaving())
    first.expect(Refused)
    waiting.expect(Halt)
    assert waiting.expect(Abort).reason.endswith("no other process holds the run's state")


def test_after_a_network_outage_all_resume_together(server):
    server.start()
    server.advance(21)
    peers = [server.connect(process, 2, [3], generation=1) for process in (0, 1)]
    start = expect_all(peers, Start)
    assert (start.processes, start.generation) == ([0, 1], 2)


def test_processes_that_see_the_same_gpus_keep_their_rank_among_them_after_a_loss(server):
    peers = [server.connect(process, 4, gpu_pool=pool) for process, pool in enumerate("abaa")]
    starts = [peer.expect(Start) for peer in peers]
    assert [(start.pool_rank, start.pool_size) for start in starts] == [(0, 3), (0, 1), (1, 3), (2, 3)]
    peers.pop(2).close()
    halt(*peers)
    assert [peer.expect(Start).pool_rank for peer in peers] == [0, 0, 2]


@pytest.mark.parametrize(
    "line",
    [
        b'{"type": "Ready", "snapshot": ["1"], "port": 1}',
        b'{"type": "Ready", "snapshot": null, "port": 0}',
        b'{"type": "AtBarrier", "number": 1}',
        b'{"type": "Crashed", "cause": 9, "reason": ""}',
        b'{"type": "Heartbeat", "alive": true}',
        b'{"type": "Halt"}',
    ],
)
def test_a_member_that_sends_an_invalid_message_is_lost(line, server):
    first, second = server.start()
    second.connection._socket.sendall(line + b"\n")
    halt(first)
    assert first.expect(Start).reason.startswith("process 1 (host a) is lost: it sent an ")


def test_messages_keep_infinity_and_paths_that_are_not_utf8():
    message = hello(0, proposal="runs/\udcff", join_timeout=math.inf)
    assert messages.decode(messages.encode(message)) == message
    with pytest.raises(ProtocolError):
        messages.decode(messages.encode(message).replace(b'"process": 0', b'"process": 2'))


def test_a_process_of_another_version_is_told_so(server):
    server.peers.append(peer := Peer(server.address))
    peer.connection._socket.sendall(b'{"process": 0, "of": 2}\n')
    assert "different version" in peer.expect(Refused).reason


def test_a_wrong_secret_is_named(server):
    with (
        socket.create_connection(server.address) as stream,
        pytest.raises(ValueError, match="the coordinator has a different secret: GOSSIP_JAX_SECRET"),
    ):
        authenticate(Connection(stream, PATIENCE), b"another one")


UNAUTHENTICATED = {
    "nothing": b"",
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "no object": b"[]\n",
    "deep JSON": b"[" * 60_000 + b"\n",
    "no end of line": b"x" * 300_000,
    "a hello": messages.encode(hello(1)) + b"\n",
    "a wrong type": b'{"type": "Response", "nonce": [], "proof": {"a": 1}}\n',
    "an old proof": messages.encode(Response("0", "8a" * 32)) + b"\n",
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("sent", UNAUTHENTICATED.values(), ids=UNAUTHENTICATED.keys())
def test_an_unauthenticated_connection_neither_joins_nor_stops_a_run(sent, server):
    with contextlib.ExitStack() as strangers:

        def intrude() -> None:
            stream = strangers.enter_context(socket.create_connection(server.address))
            with contextlib.suppress(OSError):  # it may be dropped before it has finished
                stream.sendall(sent)

        first = server.connect(0)
        intrude()
        peers = [first, server.connect(1)]
        expect_all(peers, Start)
        intrude()
        for number, peer in enumerate(peers):
            peer.reach(1, number)
        assert first.expect(Released) == Released(1, [0, 1])


def test_mutated_handshakes_neither_stop_a_run_nor_its_coordinator(server):
    *peers, third = server.start(3)
    third.close()
    halt(*peers)
    expect_all(peers, Start)
    lines = messages.encode(Response("8a" * 16, "8a" * 32)), messages.encode(hello(2, 3))
    for seed in range(200 * TIMES):
        with socket.create_connection(server.address) as stream:
            if seed % 2:
                authenticate(Connection(stream, PATIENCE), SECRET)
            stream.sendall(mutated(np.random.default_rng(seed), lines[seed % 2]) + b"\n")
    for peer in peers:
        peer.reach(1, is_epoch_start=False)
    expect_all(peers, Released)


def test_the_coordinator_accepts_connections_at_each_of_its_sockets():
    listeners = [listen(Address("localhost", 0)) for _ in range(2)]
    authenticator = Authenticator(listeners, SECRET)
    for listener in listeners:
        client = Connection(socket.create_connection(listener.getsockname()), PATIENCE)
        authenticator.poll(select.select([listener], [], [], PATIENCE)[0])
        assert isinstance(client.receive_one(), messages.Challenge)
        client.close()
    authenticator.close()


def test_a_hello_that_has_arrived_counts_even_after_the_deadline(monkeypatch):
    with listen(Address("localhost", 0)) as listener:
        authenticator = Authenticator([listener], SECRET)
        monkeypatch.setattr(authentication, "_HANDSHAKE_TIMEOUT", PATIENCE)
        client = Connection(
            socket.create_connection(("localhost", listener.getsockname()[1])), PATIENCE
        )
        handshake = threading.Thread(target=authenticate, args=(client, SECRET))
        handshake.start()
        while handshake.is_alive():
            assert not authenticator.poll(select.select(authenticator.sockets, [], [], 0.01)[0])
        client.send(hello(0))
        readable = select.select(authenticator.sockets, [], [], PATIENCE)[0]
        monkeypatch.setattr(authentication, "time", SimpleNamespace(monotonic=lambda: math.inf))
        ((connection, received),) = authenticator.poll(readable)
        assert received == hello(0)
        assert connection.fileno() >= 0
        client.close()
        connection.close()
