"""The process group: agreement on schedules, broadcasts, and the setup of devices."""

import os
from types import SimpleNamespace
from typing import Any

import jax
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._training import training
from gossip_jax.cluster import hardware, runtime
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.process_group import DistributedGroup
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.trainer.devices.process_group import DisagreementError, ProcessGroup
from gossip_jax.runner.util.address import free_port
from tests.support.commands import PATIENCE

NAMES = ["process 0 (host a)", "process 1 (host b)"]
DRAW = gj.uniform_peers(4, p=0.5)
NOBODY = np.zeros((8, 4), bool)


def rounds(seed: int = 0, first: int = 1, draw: gj.CommunicationSchedule = DRAW) -> gj.Round:
    return training.draw_rounds(draw, gj.keys.run_key(seed), first, 8)


def enter_epoch(schedule: Any, theirs: Any = None) -> Any:
    """Returns what this process contributes to an epoch's barrier; the other one gives `theirs`."""
    contributed = []

    def post(name: str, value: Any, *_: Any, **__: Any) -> Any:
        contributed.append(value)
        return lambda: [value, theirs or value]

    start = SimpleNamespace(processes=[0, 1], names=NAMES, joining=[], generation=1, has_trained=False)
    start.hosts, start.is_branch = ["127.0.0.1"] * 2, False
    processes = DistributedGroup(start, ProcessOptions("a:1", 2, 0), SimpleNamespace(post=post), None)
    with processes.synchronised_epoch("program", schedule, "epoch 3"):
        return contributed[0]


@pytest.mark.slow
def test_processes_with_equal_schedules_train():
    theirs = enter_epoch((rounds(), NOBODY))
    assert enter_epoch((rounds(), NOBODY), theirs) == theirs


OTHER_SCHEDULES = {
    "seed": lambda: (rounds(seed=1), NOBODY),
    "epoch": lambda: (rounds(first=9), NOBODY),
    "p": lambda: (rounds(draw=gj.uniform_peers(4, p=0.25)), NOBODY),
    "period": lambda: (rounds(draw=gj.uniform_peers(4, p=0.5, period=2)), NOBODY),
    "pairing": lambda: (rounds(draw=gj.pairing(4, p=0.5)), NOBODY),
    "graph": lambda: (rounds(draw=gj.schedules.static(gj.graphs.ring(4))), NOBODY),
    "absence": lambda: (rounds(), NOBODY | (np.arange(4) == 2)[None]),
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("other", OTHER_SCHEDULES.values(), ids=OTHER_SCHEDULES.keys())
def test_processes_with_different_schedules_do_not_train(other):
    with pytest.raises(
        DisagreementError, match=r"process 1 \(host b\) drew different rounds .* epoch 3"
    ):
        enter_epoch((rounds(), NOBODY), enter_epoch(other()))


def test_without_a_coordinator_supervise_is_a_plain_call():
    def train(processes: ProcessGroup, proposal: str) -> Any:
        return (
            os.getpid(),
            processes.is_first,
            processes.workers(2),
            processes.all_gather(7, "it"),
            proposal,
        )

    assert supervise(train, ProcessOptions(), {}, "out") == (os.getpid(), True, [0, 1], [7], "out")


def in_group(process: int, port: int, train: Any, devices: tuple[int, int]) -> None:
    jax.config.update("jax_num_cpu_devices", devices[process])
    supervise(train, ProcessOptions(f"localhost:{port}", 2, process, peer_timeout=PATIENCE), {})


def run_pair(fork, train: Any, devices: tuple[int, int] = (1, 1)) -> list[Any]:
    port = free_port()
    return [fork(in_group, process, port, train, devices) for process in range(2)]


def broadcast(processes: ProcessGroup, _: str) -> None:
    text = np.random.default_rng(0).bytes(100_000).decode(errors="surrogateescape")
    assert processes.broadcast(text if processes.is_first else "", "a long text") == text
    arrays = {
        "mask": np.array([[True, False]]),
        "ids": np.array([2**40, -1]),
        "x": np.array(-0.5, "f2"),
    }
    arrays["large"] = np.arange(2**22 + 3, dtype=np.int32)  # three messages
    received, size = processes.send(arrays if processes.rank == 1 else None, source=1, target=0)
    assert size == sum(array.nbytes for array in arrays.values())
    expected = arrays if processes.is_first else None
    jax.tree.map(lambda *pair: np.testing.assert_array_equal(*pair, strict=True), received, expected)


@pytest.mark.slow
def test_broadcasts_work_if_hosts_have_different_numbers_of_devices(fork):
    for process in run_pair(fork, broadcast, devices=(1, 2)):
        assert process.wait() == 0, process.output


def print_gpus(processes: ProcessGroup, _: str) -> None:
    print(f"GPUs {jax.config.read('jax_cuda_visible_devices')}.")


@pytest.mark.slow
def test_processes_on_one_host_divide_its_gpus(fork, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    processes = run_pair(fork, print_gpus)
    assert [process.expect(r"GPUs (.*)\.")[1] for process in processes] == ["0,1", "2,3"]
    assert [process.wait() for process in processes] == [0, 0]


def test_tasks_that_call_different_gpus_0_do_not_divide_them(tmp_path, monkeypatch):
    """As under SLURM with --gpus-per-task, and in containers."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    driver, pools = tmp_path / "nvidia-smi", []
    for uuid in (1, 1, 2):
        driver.write_text(
            f"#!/bin/sh\necho 'GPU 0: H200 (UUID: {uuid})'\necho '  MIG 1g.18gb (UUID: 9)'\n"
        )
        driver.chmod(0o755)
        pools.append(hardware.visible_pool())
    assert pools[0] == pools[1] != pools[2]
    assert pools[0].size == 1
    monkeypatch.setenv("JAX_LOCAL_DEVICE_IDS", "0")
    assert hardware.pool_to_divide() is None, "the user has chosen"


NCCL = (
    "INTERNAL: NCCL operation ncclGroupEnd() failed: remote process exited or there was a network error"
)


def raise_once(processes: ProcessGroup, _: str) -> None:
    with runtime.reported(ValueError):  # as in the command
        if not processes.has_restarted and not processes.is_first:
            raise ValueError(os.environ["ERROR"])


@pytest.mark.parametrize(
    ("error", "codes", "says"),
    [
        (NCCL, [0, 0], "failed: INTERNAL: NCCL .*; all 2 processes continue from the start"),
        ("RESOURCE_EXHAUSTED: Out of memory", [3, 2], "error: process 1 .* failed: RESOURCE_EXHAUSTED"),
        ("there is no data in /data/Gloo", [3, 2], "error: process 1 .* failed: there is no data"),
    ],
    ids=["NCCL", "out of memory", "bad input"],
)
@pytest.mark.slow
def test_only_a_failure_of_the_runtime_restarts_the_trainers(error, codes, says, fork, monkeypatch):
    monkeypatch.setenv("ERROR", error)
    processes = run_pair(fork, raise_once)
    assert [process.wait() for process in processes] == codes
    processes[0].expect(says)
    assert "Traceback" not in processes[1].output
