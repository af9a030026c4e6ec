"""Real supervisors and a coordinator, with trainers that count instead of training."""

import ctypes
import itertools
import os
import re
import signal
import time
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.cli import launch
from gossip_jax.cluster.heartbeat import HeartbeatClient
from gossip_jax.cluster.messages import LEFT_BEHIND, PEER_LOST, Failed, Finished, Timeout
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.supervisor import Assignment, Supervisor
from gossip_jax.runner.util.address import free_port
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import BARRIER
from tests.support.commands import PATIENCE, wait_for
from tests.support.forked import Forked

SHORT = 3  # seconds, for the tests in which a heartbeat timeout must expire
EPOCHS = 10


def all_gather(client: HeartbeatClient, name: str, value=None, is_epoch_start: bool = False) -> list:
    never = Timeout(float("inf"), "")
    return client.post(name, value, never, never, is_epoch_start)()


def count(assignment: Assignment, process: int, script: str) -> int:
    """In every epoch, adds the IDs of the processes that are present to a sum in the snapshots.

    Scripts: "fail", "crash" and "stop" act in epoch 6, and "linger" at the end; with "once", only
    in the first generation. "until N" trains until a later generation has N processes. "deaf" only
    reports a SIGUSR1, and "plugin" holds the GIL before the first epoch. With "late", only process 0
    reaches the first snapshot.
    """
    start, client, words = assignment.start, assignment.client, script.split()
    if "once" in words and start.generation > 1:
        words = []
    if "plugin" in words:
        ctypes.PyDLL(None).sleep(2 * SHORT)
    if "deaf" in words:
        signal.signal(signal.SIGUSR1, lambda *_: print(f"generation {start.generation} got SIGUSR1"))
    client.set_interruptible("resume with: this command", lambda: None)
    own = None if process in start.joining else assignment.snapshots.position.epoch
    reached = [epoch for epoch in all_gather(client, "the snapshots", own) if epoch is not None]
    total, first = np.zeros(1), min(reached, default=0)
    if own is None:
        assignment.snapshots.clear()
    else:
        total += assignment.snapshots.arrays()["total"]
    print(f"generation {start.generation}: {start.processes} from {first}, {start.proposal}")
    is_endless = "until" in words and (start.generation == 1 or len(start.processes) != int(words[-1]))
    last = max(first, EPOCHS)
    for epoch in itertools.count(first) if is_endless else range(first, last):
        present = all_gather(client, f"epoch {epoch + 1}", process, is_epoch_start=True)
        if epoch == 5:
            if "fail" in words:
                client.leave(Failed("the disk is full"))
                return 7
            if "crash" in words:
                os.kill(os.getpid(), signal.SIGKILL)
            if "stop" in words:
                os.kill(os.getpid(), signal.SIGSTOP)
        time.sleep(0.05 if is_endless else 0)
        if "late" in words:
            print("before the first snapshot")
            time.sleep(PATIENCE if process else 0)
        all_gather(client, BARRIER)
        total += sum(present)
        assignment.snapshots.write(Position(epoch + 1), {}, [("total", total)])
    print(f"sum {total[0]:g} after {last}")
    all_gather(client, "the end")
    client.leave(Finished(0))
    time.sleep(PATIENCE if "linger" in words else 0)
    return 0


def supervise(options: ProcessOptions, script: str) -> None:
    def train(assignment: Assignment) -> int:
        return count(assignment, options.process_id, script)

    raise SystemExit(Supervisor(train, options, b"secret", {}, f"that of {options.process_id}").run())


class Run(list[Forked]):
    """The processes of a run, each with its script, once they are training."""

    def __init__(self, fork, *scripts: str, port=None, host="localhost", **options):
        self.port, self._fork, self._scripts = port or free_port(), fork, scripts
        self._options = {"coordinator": f"{host}:{self.port}", "peer_timeout": PATIENCE} | options
        super().__init__(map(self.fork, range(len(scripts))))
        for process in self:
            process.expect("generation 1")

    def fork(self, process: int) -> Forked:
        options = ProcessOptions(num_processes=len(self._scripts), process_id=process, **self._options)
        return self._fork(supervise, options, self._scripts[process])

    def codes(self) -> list[int]:
        return [process.wait() for process in self]


def result(process: Forked) -> tuple[int, ...]:
    """Returns the sum and the number of epochs of a process that finishes."""
    assert process.wait() == 0, process.output
    return tuple(map(int, process.expect(r"sum (\d+) after (\d+)").groups()))


def standalone_coordinator(fork, port: int, monkeypatch) -> Forked:
    monkeypatch.setenv("GOSSIP_JAX_SECRET", "secret")
    coordinator = fork(launch.main, ["--coordinator-only", str(port)])
    listening = re.compile(rf":{port:04X} [0:]+ 0A ")
    wait_for(lambda: any(listening.search(file.read_text()) for file in Path("/proc/net").glob("tcp*")))
    return coordinator


@pytest.mark.slow
def test_a_crashed_trainer_is_restarted_and_nothing_is_lost(fork):
    run = Run(fork, "", "crash once", "")
    assert [result(process) for process in run] == [(30, EPOCHS)] * 3
    run[0].expect(rf"PID {run[1].pid}\) was killed by SIGKILL; all 3 processes continue")
    run[0].expect(r"generation 2: .* from 5")


@pytest.mark.slow
@pytest.mark.parametrize("script", ["stop once", "linger"])
def test_a_trainer_without_heartbeats_is_restarted_unless_it_has_finished(script, fork):
    run = Run(fork, "", script, peer_timeout=SHORT)
    assert [result(process) for process in run] == [(10, EPOCHS)] * 2
    assert ("sent no heartbeat" in run[0].output) == (script != "linger")


@pytest.mark.slow
def test_a_plugin_that_holds_the_gil_is_not_a_hang(fork):
    run = Run(fork, "plugin", peer_timeout=SHORT, join_timeout=PATIENCE)
    assert result(run[0]) == (0, EPOCHS)
    assert "sent no heartbeat" not in run[0].output


@pytest.mark.slow_but_one
@pytest.mark.parametrize("victim", [0, 2])
def test_the_others_continue_without_a_killed_process(victim, fork):
    """Process 0 is no exception: the coordinator outlives it."""
    run = Run(fork, *["until 2"] * 3)
    lost = run.pop(victim)
    lost.kill()
    ((total, epochs),) = {result(process) for process in run}
    assert total - epochs * (3 - victim) in {victim * number for number in range(epochs + 1)}
    run[0].expect(rf"process {victim} \(host .*PID {lost.pid}\) is lost: .*2 of 3 processes continue")


@pytest.mark.slow
def test_a_suspended_process_is_lost_and_its_trainer_exits(fork):
    """That trainer may hold the run's lock."""
    run = Run(fork, *["until 1"] * 2, peer_timeout=SHORT, join_timeout=2 * SHORT)
    (trainer,) = run[1].children
    run[1].signal(signal.SIGSTOP)
    assert run[0].wait() == 0
    wait_for(lambda: Path(f"/proc/{trainer}/stat").read_text().split()[2] == "Z")
    assert Path(f"/proc/{trainer}/stat").read_text().split()[2] == "Z"
    run[1].signal(signal.SIGCONT)
    assert run[1].wait() == LEFT_BEHIND
    assert "lost the coordinator at localhost" in run[1].output


@pytest.mark.slow
def test_the_last_process_continues_alone(fork):
    run = Run(fork, *["until 1"] * 4)
    run[1].kill()
    run[3].kill()
    run[2].expect(r"\[0, 2\] from")
    run[0].kill()
    assert run[2].wait() == 0
    run[2].expect(r"\[2\] from \d+, that of 0")


@pytest.mark.slow
def test_a_restarted_process_rejoins(fork):
    run = Run(fork, *["until 3"] * 3)
    run[1].kill()
    run[0].expect("generation 2")
    run[1] = run.fork(1)
    assert run.codes() == [0, 0, 0]
    run[0].expect("process 1 joined; all 3 processes continue from")
    run[1].expect(r"\[0, 1, 2\] from \d+, that of 0")


@pytest.mark.slow
def test_a_process_whose_trainers_keep_crashing_is_evicted(fork):
    assert Run(fork, "", "crash", "").codes() == [0, LEFT_BEHIND, 0]


def test_with_on_lost_stop_the_others_name_the_lost_process_and_how_to_resume(fork):
    run = Run(fork, *["until 2"] * 3, on_lost="stop")
    lost = run.pop(1)
    lost.kill()
    assert run.codes() == [PEER_LOST] * 2
    for process in run:
        process.expect(
            rf"error: process 1 \(.*PID {lost.pid}\) is lost: .*; resume with: this command\n"
        )


def test_a_failure_ends_all_processes_with_its_reason(fork):
    run = Run(fork, "", "fail", "")
    assert run.codes() == [PEER_LOST, 7, PEER_LOST]
    run[0].expect("failed: the disk is full")


def test_a_standalone_coordinator_outlives_everything_of_process_0(fork, monkeypatch):
    """SLURM and containers kill a process together with its children."""
    port = free_port()
    coordinator = standalone_coordinator(fork, port, monkeypatch)
    run = Run(fork, *["until 1"] * 2, port=port)
    coordinator.signal(signal.SIGUSR2)  # a scheduler's warning to the whole job
    (trainer,) = run[0].children
    run[0].signal(signal.SIGSTOP)
    os.kill(trainer, signal.SIGKILL)
    run[0].kill()
    assert (run[1].wait(), coordinator.wait()) == (0, 0)
    run[1].expect("; process 1 continues from")


@pytest.mark.slow
@pytest.mark.parametrize("is_standalone", [True, False])
def test_after_a_restart_of_the_coordinator_nothing_is_lost(is_standalone, fork, monkeypatch):
    port = free_port()
    coordinator = standalone_coordinator(fork, port, monkeypatch) if is_standalone else None
    run = Run(fork, *["until 2"] * 2, port=port)
    if coordinator:
        coordinator.kill()
        coordinator = standalone_coordinator(fork, port, monkeypatch)
    else:  # process 0 starts another one
        os.kill(run[0].children[0], signal.SIGKILL)
    for process in run:
        total, epochs = result(process)
        assert total == epochs
        process.expect(f"lost the coordinator at localhost:{port}")
    assert not coordinator or coordinator.wait() == 0


@pytest.mark.slow
def test_a_process_that_was_suspended_rejoins_by_itself(fork):
    run = Run(fork, *["until 2"] * 2, peer_timeout=SHORT)
    run[1].signal(signal.SIGSTOP)
    run[0].expect("generation 2")
    run[1].signal(signal.SIGCONT)
    assert run.codes() == [0, 0]
    run[0].expect("process 1 joined; all 2 processes continue from")


@pytest.mark.slow
def test_a_run_that_was_suspended_as_a_whole_loses_nobody(fork):
    """As by `docker pause`, or by a scheduler."""
    run = Run(fork, *["until 2"] * 2, on_lost="stop", peer_timeout=SHORT)
    files = [os.readlink(entry) for entry in Path(f"/proc/{run[0].children[0]}/fd").iterdir()]
    assert not any("memfd:gossip_jax" in name for name in files), "the coordinator holds no snapshots"
    pids = [pid for process in run for pid in (process.pid, *process.children)]
    for number, seconds in ((signal.SIGSTOP, 1.5 * SHORT), (signal.SIGCONT, 1)):
        for pid in pids:
            os.kill(pid, number)
        time.sleep(seconds)
    run[1].signal(signal.SIGTERM)
    assert run.codes() == [PEER_LOST, 128 + signal.SIGTERM]
    assert "heartbeat" not in run[0].output


@pytest.mark.slow
def test_all_reconnect_to_a_coordinator_that_was_suspended(fork, monkeypatch):
    port = free_port()
    coordinator = standalone_coordinator(fork, port, monkeypatch)
    run = Run(fork, *["until 2"] * 2, port=port, peer_timeout=SHORT)
    coordinator.signal(signal.SIGSTOP)
    for process in run:
        process.expect("lost the coordinator")
    coordinator.signal(signal.SIGCONT)
    assert (run.codes(), coordinator.wait()) == ([0, 0], 0)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1])
def test_a_signal_reaches_the_trainer(number, fork):
    run = Run(fork, *["until 1"] * 2, on_lost="stop" if number == signal.SIGTERM else "continue")
    run[1].signal(number)
    assert run.codes() == [PEER_LOST, 128 + number]


def test_a_snapshot_that_has_not_begun_is_not_waited_for(fork):
    run = Run(fork, "late once", "late once", join_timeout=2 * PATIENCE)
    run[0].expect("before the first snapshot")
    run[1].kill()
    assert result(run[0]) == (0, EPOCHS)


@pytest.mark.slow
def test_a_signal_is_repeated_to_the_next_trainer(fork):
    run = Run(fork, *["deaf until 1"] * 3)
    run[0].signal(signal.SIGUSR1)
    run[0].expect("generation 1 got SIGUSR1")
    run[2].kill()
    run[0].expect("generation 2 got SIGUSR1")
    run[1].kill()
    assert run[0].wait() == 0
