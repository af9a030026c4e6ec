"""Who may take part in a run, and who is told why not: the coordinator, and processes in threads."""

import dataclasses
import json
import select
import socket
import stat
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gossip_jax.runner.elastic import authentication as door
from gossip_jax.runner.elastic import clock, coordinator, secret
from gossip_jax.runner.elastic import snapshots as memory
from gossip_jax.runner.elastic import supervisor as keeper_module
from gossip_jax.runner.elastic.authentication import Door, introduce
from gossip_jax.runner.elastic.connection import Connection
from gossip_jax.runner.elastic.coordinator import serve
from gossip_jax.runner.elastic.processes import Processes
from gossip_jax.runner.elastic.snapshots import Memory
from gossip_jax.runner.elastic.supervisor import Address, Keeper, free_port, listen
from tests.support.mutations import TIMES, mutated

SECRET = b"a secret"
READY = {"kept": [], "port": 1}
Come = Callable[..., Connection]


def hello_of(process: int, of: int) -> dict[str, Any]:
    """What a process says when it comes for the first time."""
    return {
        "process": process,
        "of": of,
        "least": of,
        "expects": list(range(of)),
        "generation": 0,
        "name": f"process {process} (host a)",
        "on_lost": "continue",
        "settings": {"p": 0.5},
        "proposes": f"that of {process}",
        "host": None,
        "ready": READY,
        "peer_timeout": 30,
        "join_timeout": 30,
    }


@pytest.fixture
def address() -> Iterator[Address]:
    """Of a coordinator in a thread, which ends with its last process."""
    own = Address("localhost", free_port())
    thread = threading.Thread(target=serve, args=(listen(own), SECRET, 30), daemon=True)
    thread.start()
    yield own
    thread.join(30)
    assert not thread.is_alive()


@pytest.fixture
def come(address) -> Iterator[Come]:
    """Has a process come, of two unless it says otherwise."""
    connections: list[Connection] = []

    def one(process: int, of: int = 2, **differs: Any) -> Connection:
        connection = Connection(socket.create_connection(address), 30)
        introduce(connection, SECRET)
        connection.send(**hello_of(process, of) | differs)
        connections.append(connection)
        return connection

    yield one
    for connection in connections:
        connection.close()


def answer(connection: Connection) -> dict[str, Any]:
    """What it is told, but for signs of life and what is said."""
    while True:
        for message in connection.receive():
            if not {"alive", "say"} & message.keys():
                return message


def test_all_learn_who_is_there_and_what_the_first_proposed(come):
    both = [come(process) for process in (1, 0)]
    found = [answer(one)["begin"] for one in both]
    assert found[0] == found[1]
    assert found[0]["names"] == ["process 0 (host a)", "process 1 (host a)"]
    assert (found[0]["agreed"], found[0]["epoch"], found[0]["new"]) == ("that of 0", None, [0, 1])


@pytest.mark.parametrize("settings", [{"p": 0.25}, {"p": 0.5, "seed": 1}])
def test_other_settings_are_named_everywhere(settings, come):
    both = [come(1, settings=settings), come(0)]
    for connection in both:
        said = answer(connection)["refused"]
        name = [*settings][-1]
        here = {"p": 0.5}.get(name, "not set")
        assert said == (
            f"process 1 (host a) has other settings: {name} {settings[name]!r} there, {here!r} in "
            f"process 0"
        )


def test_another_number_of_processes_is_named(come):
    for connection in [come(0), come(1, of=3)]:
        said = answer(connection)["refused"]
        assert said == "process 1 (host a) was started with --num-processes 3, and process 0 with 2"


def test_who_does_not_come_is_named_everywhere(come):
    for connection in [come(process, of=4, join_timeout=1) for process in (0, 1)]:
        assert (
            answer(connection)["refused"]
            == "--process-id 2, 3 (of 4 processes) did not come within --join-timeout 1 s"
        )


def test_fewer_begin_where_these_are_enough_and_no_other_has_come(come):
    two = [come(i, of=3, least=2, peer_timeout=2) for i in (2, 0)]
    time.sleep(1)
    for connection in two:
        connection.send(alive=True)
    for connection in two:
        assert answer(connection)["begin"]["processes"] == [0, 2]


def test_a_coordinator_that_takes_the_place_of_another_waits_for_all_that_trained(come):
    """Its first generation is the next one, from what they have in memory; who was lost is new."""
    terms = {"of": 3, "expects": [1, 2], "least": 2, "generation": 4, "proposes": "that of before"}
    stale = come(0, of=3, ready={"kept": [3], "port": 1}, generation=2)
    others = [come(i, **terms, ready={"kept": [i, 2, 7], "port": 1}) for i in (1, 2)]
    for connection in [stale, *others]:
        begin = answer(connection)["begin"]
        assert (begin["generation"], begin["epoch"], begin["new"]) == (5, 7, [0])
        assert (begin["agreed"], begin["processes"]) == ("that of before", [0, 1, 2])


def test_a_coordinator_that_takes_the_place_of_another_goes_on_without_who_does_not_come_back(come):
    """As where it was lost together with a process."""
    terms = {"of": 3, "expects": [0, 1, 2], "least": 3, "generation": 4, "join_timeout": 1}
    both = [come(i, **terms, ready={"kept": [7], "port": 1}) for i in (0, 1)]
    for connection in both:
        message = answer(connection)
        assert (message["begin"]["epoch"], message["begin"]["processes"]) == (7, [0, 1])
        assert (
            message["why"] == "--process-id 2 (of 3 processes) did not come within --join-timeout 1 s"
        )


@pytest.mark.parametrize("least", [1, 2])
def test_a_run_that_cannot_begin_ends_and_says_why_unless_fewer_are_enough(least, come):
    """As where the processes cannot talk: one after the other would be left behind."""
    both = [come(process, least=least) for process in (0, 1)]
    for process in (0, 1, 0):
        for connection in both:
            assert "begin" in answer(connection)
        both[process].send(broke="failed: no route to host", kind=coordinator.BROKEN)
        halt(*both)
    why = "process 0 (host a) failed: no route to host; these are 3 failures in a row"
    if least == 2:
        assert [answer(connection) for connection in both] == [{"end": why}] * 2
    else:
        assert answer(both[0]) == {"leave": why}
        assert answer(both[1])["begin"]["processes"] == [1]


def test_a_coordinator_by_itself_is_still_there_after_a_start_that_was_refused():
    """The next one may have the same settings in all."""
    own = Address("localhost", free_port())
    threading.Thread(target=serve, args=(listen(own), SECRET), daemon=True).start()
    for settings, says in (({"p": 0.25}, "refused"), ({"p": 0.5}, "begin")):
        both = [Connection(socket.create_connection(own), 30) for _ in range(2)]
        for process, connection in enumerate(both):
            introduce(connection, SECRET)
            connection.send(**hello_of(process, 2) | {"settings": settings if process else {"p": 0.5}})
        for connection in both:
            assert says in answer(connection)
            connection.close()


def test_a_coordinator_to_which_nobody_comes_ends():
    with listen(Address("localhost", free_port())) as listener:
        serve(listener, SECRET, patience=1)


def test_a_second_process_of_one_number_is_told_so_and_the_others_go_on(come):
    first, second = come(0), come(0, name="process 0 (host b)")
    assert (
        answer(second)["refused"] == "two processes have --process-id 0: process 0 (host b) came second"
    )
    come(1)
    assert "begin" in answer(first)


@pytest.mark.parametrize(
    ("ending", "why"),
    [
        ({"left": 0}, "the run was done before this process could take part"),
        ({"failed": "no disk"}, "process 0 (host a) failed: no disk"),
    ],
)
def test_who_comes_while_the_others_leave_is_told_why(ending, why, come):
    both = [come(process) for process in (0, 1)]
    for connection in both:
        assert "begin" in answer(connection)
    both[0].send(**ending)
    both[1].send(left=0)
    both[1].close()
    late = come(1, name="process 1 (host b)")
    late.send(alive=True)
    both[0].close()
    assert answer(late)["refused"] == why


def come_to(epoch: int, connection: Connection) -> None:
    """Has its program come to where an epoch begins."""
    connection.send(
        meeting=epoch, what=f"epoch {epoch}", brings=0, patience=99, limit=99, is_boundary=True
    )


def halt(*connections: Connection, **ready: Any) -> None:
    """These are told to end their programs, and do."""
    for connection in connections:
        assert "halt" in answer(connection)
        connection.send(ready=READY | ready)


@pytest.mark.parametrize(
    ("epochs", "leaves"),
    [([5, 5, 5], True), ([5, 6, 7, 8], False), ([5, 5, 6, 6], False), ([5, 6, 6, 6], True)],
)
def test_only_failures_without_an_epoch_between_them_are_in_a_row(epochs, leaves, come):
    """Of a connection that breaks, both ends may tell."""
    both = [come(process, least=1) for process in (0, 1)]
    for epoch in epochs:
        for connection in both:
            assert "begin" in answer(connection)
        for connection in both:
            connection.send(broke="failed: no route to host", kind=coordinator.BROKEN)
        halt(*both, kept=[epoch])
    last = answer(both[0])
    if leaves:
        assert last["leave"].endswith("these are 3 failures in a row")
    else:
        assert "begin" in last


def left_alone(come: Come) -> Connection:
    """The first of two processes, which goes on from epoch 1 without the second."""
    first, second = [come(process) for process in (0, 1)]
    for connection in (first, second):
        assert "begin" in answer(connection)
    for connection in (first, second):
        come_to(1, connection)
    for connection in (first, second):
        assert "met" in answer(connection)
    second.close()
    halt(first, kept=[1])
    assert answer(first)["begin"]["processes"] == [0]
    return first


def test_who_waits_to_take_part_goes_on_alone_where_the_last_that_trained_is_lost(come):
    first = left_alone(come)
    waiting = come(1, name="process 1 (host b)")
    assert waiting.receive()  # a sign of life: it has come in
    first.close()
    halt(waiting)
    begin = answer(waiting)["begin"]
    assert (begin["processes"], begin["epoch"], begin["has_begun"]) == ([1], None, True)


def test_a_run_that_is_done_is_not_begun_anew(come):
    both = [come(process) for process in (0, 1)]
    for connection in both:
        assert "begin" in answer(connection)
    both[0].send(left=0)
    both[0].close()
    both[1].send(broke="was ended by SIGKILL", kind=coordinator.KILLED)
    assert answer(both[1])["end"].endswith("was ended by SIGKILL")


def test_who_comes_later_and_fails_before_it_has_trained_is_lost_and_ends_nobody(come):
    """It may lack the data; at the start of a run all would be told so."""
    first = left_alone(come)
    late = come(1, name="process 1 (host b)")
    assert late.receive()  # a sign of life: it has come in
    come_to(2, first)
    halt(first, kept=[1])
    halt(late)
    for connection in (first, late):
        assert answer(connection)["begin"]["processes"] == [0, 1]
    late.send(failed="--data-dir /data does not exist")
    halt(first, kept=[1])
    said = answer(first)
    assert said["begin"]["processes"] == [0]
    assert said["why"] == "process 1 (host b) is lost: it failed: --data-dir /data does not exist"
    # Started again at once, it waits for an epoch of the others: else these would never train.
    again = come(1, name="process 1 (host b)")
    assert again.receive()
    for epoch in (1, 2):
        come_to(epoch, first)
        assert ("met" if epoch == 1 else "halt") in answer(first)


def test_who_dies_again_and_again_does_not_keep_the_others_from_training(come):
    """As in a container that has too little memory, and is started again each time."""
    first = left_alone(come)
    for epoch, is_halted in ((2, True), (2, False), (3, True)):
        late = come(1, name="process 1 (host b)")
        assert late.receive()  # a sign of life: it has come in
        come_to(epoch, first)
        assert ("halt" if is_halted else "met") in answer(first)
        if is_halted:
            first.send(ready=READY | {"kept": [epoch - 1]})
            halt(late)
            for connection in (first, late):
                assert "begin" in answer(connection)
        late.close()  # killed, with its keeper
        if is_halted:
            halt(first, kept=[epoch - 1])
            assert "begin" in answer(first)


def test_where_all_fall_silent_they_are_waited_for(come):
    """The network may have been down: they go on from what they have in memory, and not one by one."""
    for connection in [come(process, peer_timeout=1) for process in (0, 1)]:
        assert "begin" in answer(connection)
    time.sleep(2.5)
    back = {"peer_timeout": 30, "generation": 1, "ready": {"kept": [3], "port": 1}}
    first = come(0, **back)
    time.sleep(0.5)
    for connection in (first, come(1, **back)):
        begin = answer(connection)["begin"]
        assert (begin["processes"], begin["generation"], begin["epoch"]) == ([0, 1], 2, 3)


def test_who_says_at_the_last_moment_who_it_is_comes_in(monkeypatch):
    monkeypatch.setattr(door, "_PATIENCE", 1.0)
    with listen(Address("localhost", free_port())) as listener:
        here = Door(listener, SECRET)
        guest = Connection(socket.create_connection(("localhost", listener.getsockname()[1])), 30)
        knocks = threading.Thread(target=introduce, args=(guest, SECRET))
        knocks.start()
        while knocks.is_alive():
            assert not here.arrived(select.select(here.watched, [], [], 0.01)[0])
        guest.send(process=0)
        time.sleep(1.1)
        ((connection, said),) = here.arrived(select.select(here.watched, [], [], 0)[0])
        assert said == {"process": 0}
        assert connection.fileno() >= 0, "it is still open"
        guest.close()
        connection.close()


def test_a_machine_that_goes_by_two_addresses_is_one():
    """As Debian has it: 127.0.1.1 is the machine's own name, which nobody else can reach."""
    with socket.create_server(("", 0)) as server:
        for host in ("127.0.0.1", "127.0.1.1"):
            connection = Connection(socket.create_connection((host, server.getsockname()[1])), 30)
            assert connection.own_host is None
            connection.close()


def test_the_first_says_once_for_how_many_it_waits(come, monkeypatch):
    monkeypatch.setattr(coordinator, "_SILENCE", 0.05)
    first = come(0)
    time.sleep(1)
    come(1)
    heard = list[dict[str, Any]]()
    while not any("begin" in message for message in heard):
        heard += first.receive()
    said = [message["say"] for message in heard if "say" in message]
    assert said == ["waiting for 1 of 2 processes"]


def strange(sent: bytes) -> Callable[[Address], socket.socket]:
    def connect(address: Address) -> socket.socket:
        stranger = socket.create_connection(address)
        stranger.sendall(sent)
        return stranger

    return connect


def with_another_secret(address: Address) -> socket.socket:
    stranger = socket.create_connection(address)
    with pytest.raises(ValueError, match="the coordinator has another secret: GOSSIP_JAX_SECRET"):
        introduce(Connection(stranger, 30), b"guessed")
    return stranger


def that_repeats_a_proof(address: Address) -> socket.socket:
    """One that has read what another process sent."""
    stranger = socket.create_connection(address)
    stranger.recv(1000)
    proof = "8a" * 32
    stranger.sendall(json.dumps({"nonce": "0", "proof": proof}).encode() + b"\n")
    return stranger


HELLO = b'{"process": 1, "of": 2, "left": true, "failed": "", "broke": "", "kind": 0}\n'
STRANGERS: dict[str, Callable[[Address], socket.socket]] = {
    "that says nothing": strange(b""),
    "that speaks HTTP": strange(b"GET / HTTP/1.1\r\n\r\n"),
    "that sends no object": strange(b"[]\n"),
    "that sends deep JSON": strange(b"[" * 60_000 + b"\n"),
    "that never ends": strange(b"x" * 200_000),
    "that only says hello": strange(HELLO * 3),
    "with a wrong type": strange(b'{"nonce": [], "proof": {"a": 1}}\n'),
    "with another secret": with_another_secret,
    "that repeats a proof": that_repeats_a_proof,
}


@pytest.mark.parametrize("stranger", STRANGERS.values(), ids=STRANGERS.keys())
def test_a_stranger_neither_stops_a_run_nor_takes_part(stranger, come, address):
    first = come(0)
    with stranger(address), stranger(address):
        second = come(1)
        assert "begin" in answer(first)
        with stranger(address):
            for number, connection in enumerate((first, second)):
                connection.send(
                    meeting=1, what="epoch 1", brings=number, patience=9, limit=9, is_boundary=True
                )
            assert answer(first) == {"met": 1, "brought": [0, 1]}


def test_200_odd_processes_neither_stop_a_run_nor_its_coordinator(come, address):
    """Half of them do not know the secret, and the others say odd things of themselves."""
    *two, third = [come(process, of=3, peer_timeout=1e5) for process in range(3)]
    for connection in (third, *two):
        assert "begin" in answer(connection)
    third.close()
    for connection in two:
        assert "halt" in answer(connection)
        connection.send(ready=READY)
    for connection in two:
        assert "begin" in answer(connection)
    hello = json.dumps(hello_of(2, of=3)).encode()
    proof = json.dumps({"nonce": "8a" * 16, "proof": "8a" * 32}).encode()
    for seed in range(200 * TIMES):
        with socket.create_connection(address) as odd:
            if seed % 2:
                introduce(Connection(odd, 30), SECRET)
            odd.sendall(mutated(np.random.default_rng(seed), hello if seed % 2 else proof) + b"\n")
    for connection in two:
        connection.send(
            meeting=1, what="epoch 1", brings=None, patience=99, limit=99, is_boundary=False
        )
    for connection in two:
        assert "met" in answer(connection)


def keeper(address: Address, process: int, patience: float = 1, word: bytes = SECRET) -> Keeper:
    hello = {"process": process, "of": 2, "peer_timeout": 1, "join_timeout": patience}
    return Keeper(address, word, hello, lambda text: None)


def test_a_coordinator_that_is_not_there_is_named():
    address = Address("localhost", free_port())
    with pytest.raises(
        ValueError, match=f"nothing has answered at --coordinator {address} for 1 s: Conn"
    ):
        keeper(address, 1).keep()


def test_what_is_no_coordinator_is_not_told_anything():
    with socket.create_server(("localhost", 0)) as other:
        address = Address("localhost", other.getsockname()[1])
        with pytest.raises(ValueError, match=r"nothing has answered at .*: timed out"):
            keeper(address, 0).keep()


def test_process_0_gives_a_coordinator_of_another_machine_time_to_come(monkeypatch):
    """It would else wait at one of its own, and the others at that one."""
    monkeypatch.setattr(keeper_module, "_is_here", lambda host: False)
    monkeypatch.setattr(
        keeper_module, "start_coordinator", lambda *_: pytest.fail("it started its own")
    )
    address, served = Address("localhost", free_port()), []
    begin = threading.Timer(0.3, lambda: served.append(listen(address)))
    begin.start()
    with pytest.raises(ValueError, match="timed out"):  # who listens there says nothing
        keeper(address, 0).keep()
    begin.join()
    served[0].close()


def test_a_host_is_this_machine_or_another():
    assert keeper_module._is_here("localhost")
    assert not keeper_module._is_here("192.0.2.1")  # an address that no machine has


def test_the_secret_is_made_once_and_is_the_users_own(monkeypatch, tmp_path):
    monkeypatch.delenv(secret.VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    found = secret.shared_secret()
    assert len(found) == 64
    assert secret.shared_secret() == found
    (path,) = (tmp_path / "gossip_jax").iterdir()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    monkeypatch.setenv(secret.VARIABLE, "given\udcff")
    assert secret.shared_secret() == b"given\xff"
    monkeypatch.delenv(secret.VARIABLE)
    path.write_text("")  # as a full disk leaves it
    with pytest.raises(OSError, match="cannot be used: it is empty; set GOSSIP_JAX_SECRET"):
        secret.shared_secret()


def test_a_secret_that_cannot_be_kept_is_explained(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("")
    monkeypatch.delenv(secret.VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    with pytest.raises(OSError, match="set GOSSIP_JAX_SECRET in the environment of all"):
        secret.shared_secret()


def test_memory_holds_the_last_two_states_and_one_is_whole_while_the_other_is_written(monkeypatch):
    held = Memory()
    assert held.epochs() == []
    for epoch in range(4):
        arrays = [np.full((2, 3), epoch, np.float32), np.array([True, False]), np.zeros((2, 0))]
        held.write(epoch, {"epoch": epoch}, arrays)
    assert sorted(held.epochs()) == [2, 3]
    into = [np.empty((2, 3), np.float32), np.empty(2, bool), np.empty((2, 0))]
    assert held.read(2, into) == {"epoch": 2}
    assert into[0].tolist() == [[2.0] * 3] * 2
    assert into[1].tolist() == [True, False]
    held.write(3, {"goes on from": 3}, into)
    assert held.epochs() == [3]
    assert held.read(3, into) == {"goes on from": 3}
    held.write(4, {}, into)
    held.forget_after(3)  # as where others go on from there
    assert held.epochs() == [3]

    def killed(array: np.ndarray) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(memory, "_bytes", killed)
    for epoch in (3, 4):  # also while it is noted once more
        with pytest.raises(KeyboardInterrupt):
            held.write(epoch, {}, [np.zeros(3)])
        assert held.epochs() == [3]


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"num_processes": 2}, "--num-processes needs --coordinator HOST:PORT"),
        ({"process_id": 0}, "--process-id needs --coordinator HOST:PORT"),
        (
            {"coordinator": "auto", "process_id": 0},
            "--process-id must be left out with --coordinator auto",
        ),
        ({"coordinator": "a:1"}, "--coordinator a:1 needs --num-processes and --process-id"),
        ({"coordinator": "a:1", "num_processes": 2}, "--coordinator a:1 needs --process-id"),
        (
            {"coordinator": "a:1", "num_processes": 0, "process_id": 0},
            "--num-processes must be .*got 0",
        ),
        (
            {"coordinator": "a:1", "num_processes": 2, "process_id": 2},
            "--process-id must be 0 to 1.*got 2",
        ),
        ({"coordinator": "a:1", "num_processes": 2, "process_id": -1}, "--process-id must be 0 to 1"),
        *(
            ({"coordinator": text, "num_processes": 2, "process_id": 0}, "must be HOST:PORT.*got")
            for text in ("a", "a:", ":1", "a:b", "a:0", "a:65536", "")
        ),
        (
            {"coordinator": "a:1", "num_processes": 2, "process_id": 0, "min_processes": 3},
            "--min-processes must be 1 to 2.*got 3",
        ),
        ({"min_processes": 1}, "--min-processes needs --coordinator HOST:PORT"),
        ({"peer_timeout": 0.0}, "--peer-timeout must be 1 to 1e6 seconds; got 0.0"),
        ({"join_timeout": float("nan")}, "--join-timeout must be 1 to 1e6 seconds; got nan"),
    ],
)
def test_flags_that_are_missing_or_contradict_each_other_are_named(given, says):
    with pytest.raises(ValueError, match=says):
        Processes(**given).checked()


@pytest.mark.parametrize(
    ("on_lost", "may_miss_workers", "says"),
    [("stop", True, "not for --on-lost stop"), ("continue", False, "not for diloco, where none")],
)
def test_where_none_may_be_missing_none_may_come_later(on_lost, may_miss_workers, says):
    processes = Processes("localhost:1", 2, 0, min_processes=1, on_lost=on_lost)
    with pytest.raises(ValueError, match=f"--min-processes is {says}"):
        processes.for_protocol("diloco", may_miss_workers)
    all_of_them = dataclasses.replace(processes, min_processes=2)
    assert all_of_them.for_protocol("diloco", may_miss_workers).on_lost == "stop"


def test_workers_are_shared_equally():
    processes = Processes("localhost:1", num_processes=2, process_id=0)
    assert processes.share_of(4) == 2
    assert Processes().share_of(4) == 4
    with pytest.raises(ValueError, match="multiple of --num-processes; got 3 for 2 processes"):
        processes.share_of(3)


@pytest.mark.parametrize(("timeout", "passes"), [(1, 2.04), (20, 6.04)])
def test_only_time_in_which_a_process_was_frozen_does_not_count(timeout, passes, monkeypatch):
    """Also with the shortest time-out: one that waits for a sign of life is not frozen."""
    at = [100.0]
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: at[0]))
    own = clock.Clock()
    for seconds in (0.51, 0.51, 4.0, 300.0, 0.51, 0.51, 0.0):
        at[0] += seconds
        own.look(timeout)
    assert own.now == pytest.approx(passes)
    assert own.woke == pytest.approx(passes - 1.02)


def test_one_that_is_slow_or_was_frozen_still_gives_signs_of_life(come, monkeypatch):
    monkeypatch.setattr(clock.Clock, "look", lambda self, timeout: self.now)  # as if always frozen
    one = come(0)
    for _ in range(2):
        assert {"alive": True} in one.receive()
