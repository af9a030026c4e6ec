"""Processes that go on, or stop, where one of them dies, hangs or fails: coordinator and keepers.

What they run is no training: `kept_process.py`.
"""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gossip_jax.runner.elastic.supervisor import LEFT_BEHIND, PEER_LOST, free_port
from tests.support.commands import PATIENCE

ROOT = Path(__file__).parents[3]
TIMEOUT = 4  # of a sign of life
ALL, WITHOUT = 30, {0: 3, 1: 2, 2: 1}  # what ten epochs of all add up to, and one epoch without one

Start = Callable[..., list["subprocess.Popen[str]"]]


def begin(process: int, processes: int, port: int, on_lost: str, what: str) -> "subprocess.Popen[str]":
    arguments = map(str, [process, processes, port, TIMEOUT, on_lost, what])
    return subprocess.Popen(
        [sys.executable, "-m", "tests.support.kept_process", *arguments],
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts processes, each told what to do at its fifth epoch, and waits until they have begun."""
    started: list[subprocess.Popen[str]] = []

    def start_all(
        *what: str, on_lost: str = "continue", port: int | None = None
    ) -> list[subprocess.Popen[str]]:
        port = port or free_port()
        started.extend(begin(i, len(what), port, on_lost, then) for i, then in enumerate(what))
        for process in started:
            assert program_of(process)
        return started

    yield start_all
    for process in started:
        process.kill()
        process.communicate()


def program_of(process: "subprocess.Popen[str]") -> int:
    """The PID of its next program, once that has begun."""
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("begins"):
            return int(line.split()[-1])
    return 0


def children_of(process: "subprocess.Popen[str]") -> list[int]:
    """The PIDs of the coordinator, if it has started that, and of its program."""
    return [*map(int, Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split())]


def end(process: "subprocess.Popen[str]") -> tuple[int, str, str]:
    """Its exit code, what it printed since it had begun, and its errors."""
    said, errors = process.communicate(timeout=PATIENCE)
    return process.returncode, said, errors


def total(said: str) -> int:
    """What its epochs have added up to."""
    return int(re.findall(r"ends with (\d+)", said)[0])


def test_a_program_that_breaks_is_begun_anew_and_nothing_is_lost(start):
    """From epoch 4, where another one had not yet noted its state after the fifth."""
    processes = start("", "break once", "")
    outcomes = [end(process) for process in processes]
    for code, said, errors in outcomes:
        assert (code, total(said), errors) == (0, ALL, "")
        assert re.search(r"begins [45] \[0, 1, 2\] that of 0", said)
    name = re.escape(f"process 1 (PID {processes[1].pid})")
    said = f"{name} was ended by SIGABRT; all 3 processes go on from epoch [45]"
    assert re.search(said, outcomes[0][1])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["hang", "late", "linger"])
def test_a_program_that_hangs_is_begun_anew_unless_all_is_done(how, start):
    """Its threads go on to give signs of life, but at its very end."""
    outcomes = [end(process) for process in start("", "", f"{how} once")]
    assert [(code, total(said)) for code, said, _ in outcomes] == [(0, ALL)] * 3


@pytest.mark.parametrize(
    ("victim", "number"),
    [
        (0, signal.SIGKILL),
        pytest.param(2, signal.SIGKILL, marks=pytest.mark.slow),
        pytest.param(0, signal.SIGSTOP, marks=pytest.mark.slow),
        pytest.param(2, signal.SIGSTOP, marks=pytest.mark.slow),
    ],
)
def test_the_others_go_on_without_a_process_that_is_lost(victim, number, start):
    """The first one is no exception: the coordinator outlives it."""
    processes = start(*["until 2"] * 3)
    *_, program = children_of(processes[victim])
    processes[victim].send_signal(number)
    others = [process for i, process in enumerate(processes) if i != victim]
    outcomes = [end(process) for process in others]
    assert [code for code, _, _ in outcomes] == [0, 0]
    ((summed, epochs),) = {
        re.findall(r"ends with (\d+) after (\d+)", said)[0] for _, said, _ in outcomes
    }
    of_victim = int(summed) - int(epochs) * WITHOUT[victim]
    assert of_victim in {victim * number for number in range(int(epochs) + 1)}
    assert f"process {victim} (PID {processes[victim].pid}) is lost: " in outcomes[0][1]
    if number == signal.SIGSTOP:  # the program has ended all the same: it may hold the run's lock
        deadline = time.monotonic() + PATIENCE
        while Path(f"/proc/{program}/stat").read_text().split()[2] != "Z":
            assert time.monotonic() < deadline
            time.sleep(0.1)
    processes[victim].send_signal(signal.SIGCONT)
    code, said, _ = end(processes[victim])
    if number == signal.SIGSTOP:  # the run is over: nobody comes to where they have met
        assert code == LEFT_BEHIND
        assert "this process has lost the coordinator at localhost" in said


@pytest.mark.slow
def test_two_are_lost_at_once_and_then_the_last_but_one(start):
    processes = start(*["until 1"] * 4)
    for victim in (1, 3):
        processes[victim].kill()
    assert program_of(processes[2])
    processes[0].kill()
    code, said, _ = end(processes[2])
    assert code == 0
    assert "[2] that of 0" in said


def test_a_process_that_is_started_again_takes_part_from_the_next_epoch(start):
    processes = start(*["until 3"] * 3)
    arguments = processes[1].args
    processes[1].kill()
    assert program_of(processes[0])
    processes[1].communicate()
    processes[1] = subprocess.Popen(
        arguments,  # pyright: ignore[reportArgumentType]
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    outcomes = [end(process) for process in processes]
    for code, said, errors in outcomes:
        assert (code, errors) == (0, "")
        assert re.search(r"begins \d+ \[0, 1, 2\] that of 0", said)
    assert "process 1 has come; all 3 processes go on from epoch" in outcomes[0][1]


@pytest.mark.slow
def test_a_process_whose_programs_break_again_and_again_is_left_behind(start):
    processes = start("", "break", "")
    assert [end(process)[0] for process in processes] == [0, LEFT_BEHIND, 0]


def test_where_all_are_to_stop_they_name_who_was_lost(start):
    processes = start(*["until 2"] * 3, on_lost="stop")
    processes[1].kill()
    for process in (processes[0], processes[2]):
        code, _, errors = end(process)
        assert code == PEER_LOST
        assert errors.startswith(f"error: process 1 (PID {processes[1].pid}) is lost: ")
        assert errors.endswith("; this process ends too\n")


def test_a_process_that_fails_ends_the_others_with_its_reason(start):
    outcomes = [end(process) for process in start("", "fail", "")]
    assert [code for code, _, _ in outcomes] == [PEER_LOST, 7, PEER_LOST]
    assert "failed: the disk is full" in outcomes[0][2]


def coordinator_at(port: int) -> "subprocess.Popen[bytes]":
    """One by itself, which answers."""
    command = [sys.executable, "-m", "experiments.launch", "--coordinator-only", str(port)]
    environment = os.environ | {"GOSSIP_JAX_SECRET": "secret"}
    coordinator = subprocess.Popen(command, cwd=ROOT, env=environment)
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("localhost", port)):
            return coordinator


@pytest.mark.slow
def test_a_coordinator_by_itself_serves_one_run(start):
    """Process 0 then starts none, whichever machine it is on."""
    port = free_port()
    coordinator = coordinator_at(port)
    processes = start(*["until 1"] * 2, port=port)
    processes[0].kill()
    code, said, _ = end(processes[1])
    assert (code, coordinator.wait(PATIENCE)) == (0, 0)
    assert "; process 1 goes on from" in said


@pytest.mark.slow
@pytest.mark.parametrize("is_by_itself", [True, False])
def test_where_the_coordinator_comes_again_all_go_on_and_nothing_is_lost(is_by_itself, start):
    """Process 0 starts its own once more."""
    port = free_port()
    coordinator = coordinator_at(port) if is_by_itself else None
    processes = start(*["until 2"] * 2, port=port)
    if coordinator:
        coordinator.kill()
        coordinator.wait()
        coordinator = coordinator_at(port)
    else:
        os.kill(children_of(processes[0])[0], signal.SIGKILL)
    for process in processes:
        code, said, errors = end(process)
        assert (code, errors) == (0, "")
        ((summed, epochs),) = re.findall(r"ends with (\d+) after (\d+)", said)
        assert summed == epochs
        assert f"this process has lost the coordinator at localhost:{port}" in said
    if coordinator:
        assert coordinator.wait(PATIENCE) == 0


@pytest.mark.slow
def test_one_that_was_stopped_for_long_takes_part_again(start):
    """What it remembers is of epochs that the others have gone beyond."""
    processes = start(*["until 3"] * 3)
    processes[1].send_signal(signal.SIGSTOP)
    assert program_of(processes[0])  # without it
    processes[1].send_signal(signal.SIGCONT)
    outcomes = [end(process) for process in processes]
    assert [code for code, _, _ in outcomes] == [0, 0, 0]
    assert "process 1 has come; all 3 processes go on from" in outcomes[0][1]


@pytest.mark.slow
def test_a_run_that_was_frozen_as_a_whole_goes_on_and_nobody_is_lost(start):
    """As `docker pause` does it, and a scheduler that suspends jobs."""
    processes = start(*[""] * 2, on_lost="stop")
    coordinator, _ = children_of(processes[0])
    held = [os.readlink(entry) for entry in Path(f"/proc/{coordinator}/fd").iterdir()]
    assert not any("gossip_jax" in name for name in held), "it outlives the memory of process 0"
    every = [pid for process in processes for pid in (process.pid, *children_of(process))]
    for number in (signal.SIGSTOP, signal.SIGCONT):
        for pid in every:
            os.kill(pid, number)
        time.sleep(1.5 * TIMEOUT if number == signal.SIGSTOP else 0)
    assert [(code, total(said)) for code, said, _ in map(end, processes)] == [(0, 10)] * 2


@pytest.mark.slow
def test_where_the_coordinator_alone_was_frozen_all_come_back_to_it(start):
    port = free_port()
    coordinator = coordinator_at(port)
    processes = start(*["until 2"] * 2, port=port)
    coordinator.send_signal(signal.SIGSTOP)
    time.sleep(2.5 * TIMEOUT)
    coordinator.send_signal(signal.SIGCONT)
    assert [end(process)[0] for process in processes] == [0, 0]
    assert coordinator.wait(PATIENCE) == 0


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_an_interrupt_reaches_the_program(number, start):
    """That of a terminal which is closed, too."""
    processes = start(*["until 1"] * 2)
    processes[1].send_signal(number)
    assert [end(process)[0] for process in processes] == [PEER_LOST, 128 + number]


@pytest.mark.slow
def test_a_signal_that_came_before_a_loss_is_not_forgotten(start):
    """The programs that had heard it are gone, and the next ones are to stop."""
    processes = start(*["deaf until 2"] * 3)
    for process in processes[:2]:
        process.terminate()
    processes[2].kill()
    for process in processes[:2]:
        code, said, _ = end(process)
        assert code == 0
        assert "generation 2 is to stop" in said
