"""Real training with several processes: it gives the result of one process, even if one is lost."""

import contextlib
import json
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest
import safetensors.numpy

from gossip_jax.cli import export
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import PEER_LOST, Route
from gossip_jax.cluster.process_group import DistributedGroup
from gossip_jax.cluster.supervisor import Supervisor
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.images import models
from gossip_jax.runner.tasks.images.models import MLP
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.util.address import free_port
from gossip_jax.runner.util.snapshots import SnapshotStore
from tests.support import shallow
from tests.support.commands import PATIENCE, ROOT, wait_for
from tests.support.forked import Forked
from tests.support.stored import state_at
from tests.support.timings import untimed
from tests.support.trainer import set_up
from tools.repeat_faults import distance_from_isolated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]


def sockets() -> int:
    return sum(file.is_socket() for file in Path("/proc/self/fd").iterdir())


def script(faults: dict[str, Any], arguments: list[str]) -> None:
    """Runs `gossip-jax train` with faults.

    Faults:
      "kill", "crash": an epoch in which the process, or only its first trainer, is killed.
      "kill_at_save": an epoch whose snapshot the process takes before it is killed.
      "in_snapshot": an epoch, a file, and "kill" or "crash": that happens in the middle of the epoch's
        snapshot, once the file exists. With None in their place, the trainer only waits there.
      "connections": the trainer prints its number of sockets before and after each epoch.
      "signal": an epoch, and a signal that the process gets in it.
      "pause": an epoch, and a file that the trainer waits for before it.
      "connected": a file that is created once the coordinator has admitted the process.
      "reversed": JAX numbers the processes in reverse, as a TPU pod may.
      "route": the addresses of this process and of the coordinator, as if on two machines.
      "cwd", "jax": the working directory, and JAX's configuration.
      "flags": further flags of this process.
    """
    epoch, handle, initialize = (
        DistributedGroup.synchronised_epoch,
        Supervisor._handle,
        jax.distributed.initialize,
    )

    @contextlib.contextmanager
    def faulty_epoch(processes: DistributedGroup, program: Any, schedule: Any, name: str) -> Any:
        number = int(name.split()[-1])
        if number == faults.get("pause", [0])[0]:
            print("paused")
            wait_for(faults["pause"][1].exists)
        with epoch(processes, program, schedule, name):
            if number == faults.get("signal", [0])[0]:
                os.kill(os.getppid(), faults["signal"][1])
            if number == faults.get("kill"):
                os.kill(os.getppid(), signal.SIGKILL)
            if number == faults.get("kill") or (
                number == faults.get("crash") and not processes.has_restarted
            ):
                os.kill(os.getpid(), signal.SIGKILL)
            before = sockets()
            yield
        if "connections" in faults:
            print(f"sockets: {before} before, {sockets()} after")

    def handle_and_tell(supervisor: Supervisor, message: Any) -> None:
        faults["connected"].touch()
        handle(supervisor, message)

    def initialize_reversed(address: str, count: int, process: int, **keywords: Any) -> None:
        initialize(address, count, count - 1 - process, **keywords)

    DistributedGroup.synchronised_epoch = faulty_epoch
    if "connected" in faults:
        Supervisor._handle = handle_and_tell
    if "reversed" in faults:
        jax.distributed.initialize = initialize_reversed
    if "kill_at_save" in faults:
        start_save = Journal.start_save

        def die_or_save(journal: Journal, progress: Progress) -> None:
            if progress.epoch == faults["kill_at_save"]:
                os.kill(os.getppid(), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)
            start_save(journal, progress)

        Journal.start_save = die_or_save
    if "in_snapshot" in faults:
        (when, file, fault), write = faults["in_snapshot"], SnapshotStore.write

        def interrupted(arrays):
            yield next(arrays)
            print("within the snapshot")
            wait_for(file.exists)
            for pid in {"kill": [os.getppid(), os.getpid()], "crash": [os.getpid()], None: []}[fault]:
                os.kill(pid, signal.SIGKILL)
            yield from arrays

        def faulty_write(store, position, metadata, arrays):
            is_due = position.epoch == when and not file.exists()
            write(store, position, metadata, interrupted(arrays) if is_due else arrays)

        SnapshotStore.write = faulty_write
    if "route" in faults:
        Connection.route = Route(*faults["route"])
    for name, value in faults.get("jax", {}).items():
        jax.config.update(name, value)
    os.chdir(faults.get("cwd", ROOT))
    os.environ.pop("JAX_NUM_CPU_DEVICES", None)
    shallow.main(["train", *arguments, *faults.get("flags", ())])


class Run(list[Forked]):
    """The processes of a run, one for each dictionary of faults."""

    def __init__(self, fork, flags: str, out: Path, *faults: dict[str, Any]):
        self._fork, self.out = fork, out
        self._arguments = [*flags.split(), *([] if "--resume" in flags else ["--out", str(out)])]
        self._arguments += [
            "--coordinator",
            f"localhost:{free_port()}",
            "--peer-timeout",
            str(PATIENCE),
        ]
        self._arguments += ["--num-processes", str(len(faults))]
        super().__init__(self.fork(process, own) for process, own in enumerate(faults))

    def fork(self, process: int, faults: dict[str, Any]) -> Forked:
        return self._fork(script, faults, [*self._arguments, "--process-id", str(process)])

    def finish(self, *codes: int) -> None:
        assert [process.wait() for process in self] == [*codes], [process.output for process in self]

    @property
    def record(self) -> dict[str, Any]:
        return json.loads((self.out / "result.json").read_text())


KILLED = -signal.SIGKILL
TWO = "--workers 2 --width 8 --epochs 4 --p 0.2"
THREE = "--workers 3 --batch-size 96 --width 8 --epochs 5 --checkpoint-every 1"


def results(out: Path) -> list[dict[str, Any]]:
    """Returns the result and the metrics of each epoch, without durations."""
    found = [json.loads((out / "result.json").read_text())["result"]]
    found += map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return [*map(untimed, found)]


@pytest.fixture
def assert_as_in_one_process(train_cli, tmp_path) -> Callable[[Path, str], None]:
    def compare(out: Path, flags: str) -> None:
        code, _, message = train_cli("--backend", "pmap", *flags.split(), "--out", tmp_path / "one")
        assert code == 0, message
        for ours, expected in zip(results(out), results(tmp_path / "one"), strict=True):
            assert ours.keys() == expected.keys()
            for name, value in expected.items():  # sums are taken in another order
                assert ours[name] == pytest.approx(value, rel=1e-5, abs=1e-8), name
        assert sorted(os.listdir(out)) == sorted(os.listdir(tmp_path / "one"))

    return compare


def test_launch_gives_the_shards_and_result_of_one_process(
    assert_as_in_one_process, monkeypatch, tmp_path
):
    """Each process has two workers, which share its device."""
    monkeypatch.setattr(models, "MLP", MLP)  # as in the launched processes
    flags = "--workers 4 --width 8 --epochs 2 --p 0.5 --shards dirichlet --dirichlet-alpha 0.1"
    out = tmp_path / "two"
    command = [sys.executable, "-m", "gossip_jax", "launch", "--processes", "2", "--", *flags.split()]
    done = subprocess.run(
        [*command, "--no-cache", "--peer-timeout", str(PATIENCE), "--out", out],
        cwd=ROOT,
        env={name: value for name, value in os.environ.items() if name != "JAX_NUM_CPU_DEVICES"},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 0, done.stderr
    assert re.findall(r"\[(\d)\] 18 steps", done.stdout) == ["0"]
    assert_as_in_one_process(out, flags)
    one, two = (json.loads((tmp_path / name / "config.json").read_text()) for name in ("one", "two"))
    assert two["label_counts"] == one["label_counts"]


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("--workers 2 --backend vmap", "vmap runs all workers on one device"),
        ("--workers 4 --backend pmap", "pmap puts one worker on each device"),
    ],
)
def test_an_impossible_placement_is_refused_and_leaves_no_directory(flags, says, fork, tmp_path):
    for process in Run(fork, flags, tmp_path / "out", {}, {}):
        assert process.wait() in (2, PEER_LOST)
        assert says in process.output
        assert "Traceback" not in process.output
    assert not (tmp_path / "out").exists()


def test_different_settings_of_jax_are_named_in_all_processes(fork, tmp_path):
    other = {"jax_default_matmul_precision": "highest", "jax_enable_x64": True}
    other["jax_threefry_partitionable"] = False
    processes = Run(fork, TWO, tmp_path / "out", {}, {"jax": other})
    processes.finish(2, 2)
    for process in processes:
        process.expect(r"process 1 \(host .* has different settings: ")
        assert all(f"{name} " in process.output for name in other)
    assert not processes.out.exists()


def test_the_loss_of_process_0_isolates_its_own_worker_however_jax_numbers_it(fork, tmp_path):
    """Gloo gives a group only 30 s to connect, so no exchange may need a new connection."""
    faults = {"reversed": 1, "kill": 3}, {"reversed": 1, "connections": 1}, {"reversed": 1}
    processes = Run(fork, f"{THREE} --p 0.2", tmp_path / "three", *faults)
    processes.finish(KILLED, 0, 0)
    processes[1].expect(rf"PID {processes[0].pid}\) is lost: .*2 of 3 processes continue")
    processes[1].expect("resumed at epoch 2")
    assert list(processes.record["provenance"][-1]["lost"]) == ["0"]
    assert processes.record["result"]["worker_accuracy"].index(None) == 0
    assert distance_from_isolated(processes.out) < 1e-6
    counts = re.findall(r"sockets: (\d+) before, (\d+) after", processes[1].output)
    assert [int(after) <= int(before) for before, after in counts] == [True] * 5


@pytest.mark.parametrize("fault", ["kill", "crash"])
def test_a_loss_within_a_snapshot_does_not_cost_the_others_theirs(fault, fork, tmp_path):
    """JAX aborts the other trainer in the middle of its copy, and the coordinator halts it."""
    die, go_on = tmp_path / "die", tmp_path / "go on"
    faults = {"in_snapshot": (3, die, fault)}, {"in_snapshot": (3, go_on, None)}
    flags = f"{TWO} --checkpoint-every 4 --validate-every 4"  # a best validation would be saved too
    processes = Run(fork, flags, tmp_path / "two", *faults)
    for process in processes:
        process.expect("within the snapshot")
    die.touch()
    processes[1].expect("Terminating process because the JAX distributed service")
    go_on.touch()
    processes.finish(KILLED if fault == "kill" else 0, 0)
    assert [start["from_epoch"] for start in processes.record["provenance"]] == [0, 3]
    if fault == "crash":
        processes[0].expect("no process holds worker 0 at epoch 3: copying another worker's state")


def test_diloco_continues_without_a_process_and_takes_it_back(fork, tmp_path):
    """Process 1 is killed in epoch 3 and rejoins after epoch 4. Neither is at the end of a period."""
    period, connected = 7, tmp_path / "connected"
    flags = f"{THREE} --protocol diloco --period {period}"
    processes = Run(fork, flags, tmp_path / "three", {"pause": (5, connected)}, {"kill": 3}, {})
    processes[0].expect("(?s)2 of 3 processes continue.*resumed at epoch 2.*paused")
    processes[1] = processes.fork(1, {"connected": connected})
    processes.finish(0, 0, 0)
    processes[0].expect("(?s)process 1 joined; all 3 processes continue.*resumed at epoch 4")
    assert None not in processes.record["result"]["worker_accuracy"]
    for line in processes.record["metrics"]:
        is_absent = [False, line["epoch"] in (3, 4), False]
        assert [one is None for one in line["worker_largest_loss"]] == is_absent
        assert [not one for one in line["process_seconds_waiting_for_peers"]] == is_absent

    directory = RunDirectory(processes.out)
    config = resolve(directory.read_config().replace(backend="vmap"))
    dataset = config.load()
    three, two = (set_up(config, dataset, workers=these) for these in ([0, 1, 2], [0, 2]))
    assert all(three.engine.steps_after(epoch) % period for epoch in (2, 4))
    expected = initial_progress(three)
    # The returning worker is a copy of the next one, outer state included.
    for setup, rows, epochs in ((three, [0, 1, 2], 2), (two, [0, 2], 2), (three, [0, 1, 1], 1)):
        state = jax.tree.map(lambda leaf, rows=rows: np.asarray(leaf)[rows], expected.state)
        isolated = {} if setup is three else {1: setup.engine.steps_after(2) + 1}
        expected = expected._replace(
            state=setup.engine.program.placement.scatter(state), isolated=isolated
        )
        for _ in range(epochs):
            expected, _ = next(loop.epochs_of_one(setup, expected))
    found = state_at(three, directory.checkpoints, 5)
    differences = jax.tree.map(lambda a, b: abs(a - b).max(), found.state.params, expected.state.params)
    assert max(jax.tree.leaves(differences)) < 1e-6


@pytest.mark.parametrize(
    ("flags", "devices"),
    [("--workers 2 --protocol diloco --shares 3 1", 1), ("--workers 4 --peers pairing --p 1", 2)],
)
def test_a_crash_with_a_correction_pending_loses_nothing_however_jax_numbers_the_processes(
    flags, devices, assert_as_in_one_process, fork, tmp_path
):
    """Epoch 2 ends at step 18, between the exchange of step 16 and its arrival."""
    flags += " --width 8 --epochs 3 --period 8 --overlap 4"
    same = {"jax": {"jax_num_cpu_devices": devices}, "reversed": 1}
    processes = Run(fork, flags, tmp_path / "two", same, same | {"crash": 3})
    processes.finish(0, 0)
    processes[0].expect("(?s)was killed by SIGKILL; all 2 processes continue.*resumed at epoch 2")
    assert_as_in_one_process(processes.out, flags)
    workers = [f"worker-{worker}" for worker in range(2 * devices)]
    assert RunDirectory(processes.out).checkpoints.parts(3) == ["mean", *workers]


def test_a_run_can_start_without_a_process_that_joins_later(fork, tmp_path):
    connected, out = tmp_path / "connected", tmp_path / "two"
    arguments = [*TWO.split(), "--out", str(out), "--coordinator", f"localhost:{free_port()}"]
    arguments += ["--num-processes", "2", "--peer-timeout", str(PATIENCE), "--process-id"]
    first = fork(script, {"pause": (3, connected)}, [*arguments, "0", "--without", "1"])
    first.expect("(?s)starting with 1 of 2 processes.*paused")
    second = fork(script, {"connected": connected}, [*arguments, "1"])
    assert (first.wait(), second.wait()) == (0, 0), first.output
    record = json.loads((out / "result.json").read_text())
    assert [len(start.get("lost", {})) for start in record["provenance"]] == [1, 0]
    assert None not in record["result"]["worker_accuracy"]


def test_a_protocol_that_needs_every_worker_stops_and_resumes_from_its_checkpoint(
    assert_as_in_one_process, fork, tmp_path
):
    flags = "--workers 2 --width 8 --epochs 4 --protocol all_reduce"
    processes = Run(fork, flags, tmp_path / "two", {}, {"kill": 3})
    processes.finish(PEER_LOST, KILLED)
    processes[0].expect("all_reduce needs every worker")
    processes[0].expect(rf"error: process 1 \(.*PID {processes[1].pid}\) is lost: .* --resume ")
    assert not (processes.out / "result.json").exists()
    Run(fork, f"--resume {processes.out}", processes.out, {}, {}).finish(0, 0)
    for aside in processes.out.glob("set-aside-*"):  # if the kill came before its save had ended
        shutil.rmtree(aside)
    assert_as_in_one_process(processes.out, flags)


def test_a_schedulers_warning_to_one_process_saves_the_run_and_stops_all(fork, tmp_path):
    flags = "--workers 2 --width 8 --epochs 100000 --checkpoint-every 0"
    processes = Run(fork, flags, tmp_path / "two", {}, {"signal": (2, signal.SIGUSR1)})
    processes.finish(*[128 + signal.SIGUSR1] * 2)
    processes[0].expect("error: interrupted; .* --resume ")
    assert max(RunDirectory(processes.out).checkpoints.epochs()) >= 2


def test_a_diverged_worker_is_found_without_a_shared_file_system(fork, tmp_path):
    """Each process replays from its own part."""
    flags = "--dataset quadratic --workers 2 --batch-size 1024 --learning-rate 8 --momentum 0"
    for name in "ab":
        (tmp_path / name).mkdir()
    faults = [{"cwd": tmp_path / name} for name in "ab"]
    processes = Run(
        fork, f"{flags} --epochs 60 --checkpoint-every 5 --on-lost stop", Path("run"), *faults
    )
    processes.finish(1, 1)
    step = processes[0].expect(r"error: worker \d became NaN or infinite at step (\d+), in epoch \1")[1]
    assert max(RunDirectory(tmp_path / "a" / "run").checkpoints.epochs()) == int(step) - 1


TASK = """
import jax, jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

rng = np.random.default_rng(0)
x, projection = rng.normal(size=(600, 6)).astype("f4"), rng.normal(size=(6, 16)).astype("f4")
y = np.sin(x[:, 0]) + x[:, 1]

def loss(params, batch, frozen):
    head = params["head"]
    return jnp.mean((jnp.tanh(batch[0] @ frozen) @ head["weight"] + head["bias"] - batch[1]) ** 2)

task = Task(
    data=Dataset(train=(x[:500], y[:500]), test=(x[500:], y[500:])),
    init=lambda key: {"head": {"weight": jax.random.normal(key, (16,)), "bias": jnp.zeros(())}},
    frozen=lambda: projection,
    loss=loss,
)
"""


def test_a_users_task_survives_a_lost_process_and_its_export_gives_its_test_score(
    fork, called, tmp_path
):
    """Once the faster process is lost, the slower one takes every step."""
    (source := tmp_path / "mine.py").write_text(TASK)
    flags = f"--task {source}:task --workers 4 --batch-size 32 --epochs 3 --learning-rate 0.01"
    flags += " --protocol local_sgd --period 8 --overlap 4 --shares 3 3 1 1"
    processes = Run(fork, flags, tmp_path / "run", {"kill": 3}, {})
    processes.finish(KILLED, 0)
    assert processes.record["provenance"][-1]["shares"] == [[0, [3, 3, 1, 1]], [28, [1, 1, 1, 1]]]
    code, _, message = called(export.main, processes.out, "--out", tmp_path / "model.safetensors")
    assert code == 0, message
    model, data = (
        safetensors.numpy.load_file(tmp_path / "model.safetensors"),
        runpy.run_path(str(source)),
    )
    weight, bias = (
        next(model[key] for key in model if key.endswith(end)) for end in ("weight", "bias")
    )
    loss = np.mean(
        (np.tanh(data["x"][500:] @ data["projection"]) @ weight + bias - data["y"][500:]) ** 2
    )
    assert processes.record["result"]["worker_loss"][:2] == [None, None]
    assert loss == pytest.approx(processes.record["result"]["aggregate_loss"], rel=1e-5)
