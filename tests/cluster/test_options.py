"""The flags of several processes, and what is taken from a cluster's environment."""

import dataclasses
import importlib.util
import os

import jax
import pytest

from gossip_jax.cli import train
from gossip_jax.cluster import discovery
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.util.address import free_port

CLUSTERS = ("SLURM", "OMPI", "KUBERNETES", "TPU", "MEGASCALE", "CLOUD_TPU")


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch):
    for name in [name for name in os.environ if name.startswith(CLUSTERS)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("TPU_SKIP_MDS_QUERY", "1")  # JAX must not ask a metadata server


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
        ({"coordinator": "a:1", "num_processes": 10**9, "process_id": 0}, "must be 1 to 1000"),
        ({"min_processes": 1}, "--min-processes needs --coordinator HOST:PORT"),
        ({"peer_timeout": 0.0}, "--peer-timeout must be 1 to 1e6 seconds; got 0.0"),
        ({"join_timeout": float("nan")}, "--join-timeout must be 1 to 1e6 seconds; got nan"),
    ],
)
def test_flags_that_are_missing_or_contradict_each_other_are_named(given, says):
    with pytest.raises(ValueError, match=says):
        ProcessOptions(**given).checked()


@pytest.mark.parametrize(
    ("on_lost", "survives", "says"), [("stop", True, "--on-lost stop"), ("continue", False, "choco")]
)
def test_if_no_process_may_be_missing_none_may_join_later(on_lost, survives, says):
    options = ProcessOptions("localhost:1", 2, 0, min_processes=1, on_lost=on_lost)
    with pytest.raises(ValueError, match=f"--min-processes cannot be used with {says}"):
        options.for_protocol("choco", survives)
    assert (
        dataclasses.replace(options, min_processes=2).for_protocol("choco", survives).on_lost == "stop"
    )


def test_srun_and_mpirun_supply_the_process_id_unless_it_is_given(monkeypatch):
    monkeypatch.setenv("SLURM_PROCID", "3")
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "8")
    assert ProcessOptions("a:1").checked() == ProcessOptions("a:1", 8, 3)
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "1")
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "4")
    assert ProcessOptions("a:1").checked() == ProcessOptions("a:1", 4, 1)
    assert ProcessOptions("a:1", 2, 0).checked() == ProcessOptions("a:1", 2, 0)
    assert ProcessOptions().checked() == ProcessOptions()


@pytest.mark.parametrize(
    ("variable", "says"),
    [
        ("KUBERNETES_SERVICE_HOST", r"under Kubernetes needs kubernetes.*\[k8s\]"),
        ("OMPI_COMM_WORLD_SIZE", r"under Open MPI 5 needs mpi4py.*\[mpi\]"),
    ],
)
def test_auto_names_the_package_that_a_cluster_needs(variable, says, monkeypatch):
    monkeypatch.setenv(variable, "2")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("it tried to detect the cluster"))
    with pytest.raises(ValueError, match=says):
        discovery.resolve(ProcessOptions("auto"))


@pytest.mark.slow
def test_auto_outside_a_cluster_says_what_to_give_instead(fork, tmp_path):
    process = fork(train.main, ["--coordinator", "auto", "--out", str(tmp_path / "out")])
    assert process.wait() == 2
    (line,) = process.output.splitlines()
    assert line.startswith("error: --coordinator auto found no cluster here")
    assert line.endswith(
        "give --coordinator HOST:PORT of process 0, with --num-processes and --process-id"
    )
    assert not (tmp_path / "out").exists()


def resolve_as_slurm_task(task: int, port: int) -> None:
    os.environ.update(SLURM_JOB_ID="1", SLURM_STEP_NODELIST="localhost", SLURM_NTASKS="2")
    os.environ.update(SLURM_PROCID=str(task), SLURM_LOCALID="0", JAX_COORDINATOR_PORT=str(port))
    jax.config.update("jax_platforms", "none")
    discovery.plugins.installed = list
    options = discovery.resolve(ProcessOptions("auto"))
    print(f"resolved {options.process_id} of {options.num_processes} at {options.coordinator}.")


@pytest.mark.slow
def test_auto_agrees_on_a_coordinator_without_any_device(fork):
    port = free_port()
    tasks = [fork(resolve_as_slurm_task, task, port) for task in range(2)]
    addresses = {task.expect(rf"resolved {i} of 2 at (\S+:\d+)\.")[1] for i, task in enumerate(tasks)}
    (address,) = addresses
    assert address.startswith("127.0.0.1:")  # all tasks are on one host


def test_the_survivors_command_names_the_lost_and_a_coordinator_that_is_left():
    options = ProcessOptions("head:7000", 3, 2, min_processes=2, peer_timeout=90.0)
    hosts = {1: "10.0.0.2", 2: "10.0.0.3"}
    rest = "--num-processes 3 --process-id 2 --without {} --peer-timeout 90"
    assert options.continuation(hosts) == f"--coordinator 10.0.0.2:7000 {rest.format(0)}"
    hosts = {0: "fd00::1", 2: "fd00::3"}
    assert options.continuation(hosts) == f"--coordinator head:7000 {rest.format(1)}"
    assert "'[fd00::1]:7000'" in options.continuation(hosts, has_coordinator=False)


def test_the_survivors_command_still_trusts_the_network():
    flags = ProcessOptions("head:7000", 1, 0, trust_network=True).continuation({0: "10.0.0.1"})
    assert flags.endswith("--process-id 0 --trust-network")


@pytest.mark.parametrize("without", [(1,), (2,), (-1,)])
def test_without_takes_only_the_ids_of_other_processes(without):
    with pytest.raises(ValueError, match="--without takes the IDs of other processes"):
        ProcessOptions("a:1", 2, 1, without=without).checked()
