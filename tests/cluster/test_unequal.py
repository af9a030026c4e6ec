"""Processes with different numbers or kinds of devices, and with settings that suit their memory."""

import os
from types import SimpleNamespace

import jax
import pytest

from gossip_jax import runner
from gossip_jax.cluster import division, hardware
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.address import free_port
from tests.cluster.test_distributed_runs import Run, results, script
from tests.cluster.test_separate_machines import RUN, assert_same, machines
from tests.support.commands import PATIENCE


@pytest.mark.parametrize(
    ("counts", "pools", "devices_per_worker", "expected"),
    [
        ([4] * 8, "aaaabbbb", 1, (1,) * 8),  # as in docs/slurm.sh
        ([4, 1], "ab", 1, (4, 1)),
        ([4, 4], [None, None], 1, (4, 4)),
        ([8, 8, 2], "aab", 2, (2, 2, 1)),
        ([4, 2], "ab", 1, (4, 2, 2)),  # the third joins later
    ],
)
def test_each_device_gets_one_worker(counts, pools, devices_per_worker, expected):
    known = {i: division.Devices(*pair) for i, pair in enumerate(zip(counts, pools, strict=True))}
    assert division.fill(known, len(expected), devices_per_worker) == expected


def test_a_number_of_workers_is_divided_equally_if_it_can_be(monkeypatch):
    monkeypatch.setattr(division, "by_devices", lambda *_: (4, 1))
    options = ProcessOptions("localhost:1", 2, 0)
    assert [division.of_workers(options, one, 1) for one in (5, 10, 15)] == [(4, 1), (5, 5), (12, 3)]
    with pytest.raises(
        ValueError, match="multiple of --num-processes, or of 5 to use all devices; got 3"
    ):
        division.of_workers(options, 3, 1)


def test_the_most_devices_are_chosen_that_hold_equally_many_workers():
    for counts, expected in {(4, 1): "abcde", (8, 2): "abcde", (4, 4): "ae", (4, 2): "abe"}.items():
        assert layout.choose_devices(["abcd", "e"], counts) == [*expected]
    with pytest.raises(ValueError, match="3, 2 workers on 4, 1 devices"):
        layout.choose_devices(["abcd", "e"], (3, 2))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("counts", ["4", "4 0", "5 -1", "2 1"])
def test_wrong_workers_per_process_are_refused(counts, train_cli):
    flags = f"--coordinator localhost:1 --num-processes 2 --process-id 0 --workers-per-process {counts}"
    code, _, message = train_cli(*flags.split())
    assert (code, f"add up to --workers 4; got {counts}" in message) == (2, True)


def count_devices(port, quorum):
    hardware.probe = lambda: hardware.Hardware("cpu", 2)
    timeouts = {"peer_timeout": 2, "join_timeout": 3}
    print(division.by_devices(ProcessOptions(f"localhost:{port}", 2, 0, quorum, **timeouts), 1))


@pytest.mark.slow
def test_the_wait_for_the_devices_of_a_missing_process_ends(fork):
    enough, too_few = (fork(count_devices, free_port(), quorum) for quorum in (1, 2))
    enough.expect(r"\(2, 2\)")
    too_few.expect("--process-id 1 .* did not connect within --join-timeout")


def with_cpu_devices(process, port, count):
    os.environ["PJRT_NPROC"] = "2"
    jax.config.update("jax_num_cpu_devices", count)
    options = ProcessOptions(f"localhost:{port}", 2, process, peer_timeout=PATIENCE)
    supervise(lambda *_: print(os.environ["PJRT_NPROC"], "threads"), options, {})


@pytest.mark.slow
def test_all_processes_have_as_many_threads_as_the_largest_needs(fork):
    port = free_port()
    for process in [fork(with_cpu_devices, 0, port, 3), fork(with_cpu_devices, 1, port, 1)]:
        process.expect("3 threads")


def with_own_cache(process, port, cache):
    jax.config.update("jax_num_cpu_devices", 1)
    jax.config.update("jax_enable_compilation_cache", True)
    jax.config.update("jax_compilation_cache_dir", str(cache))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
    options = ProcessOptions(f"localhost:{port}", 2, process, peer_timeout=PATIENCE)
    supervise(lambda *_: None, options, {})


@pytest.mark.slow
def test_every_process_caches_its_programs(fork, tmp_path):
    port, caches = free_port(), [tmp_path / "first", tmp_path / "second"]
    for process in [fork(with_own_cache, number, port, one) for number, one in enumerate(caches)]:
        assert process.wait() == 0, process.output
    assert all(any(one.glob("*communicate*")) for one in caches)


def with_gpu(process, port, kind):
    """Pretends that its one CPU device is a GPU of this kind."""
    local = jax.local_devices
    hardware.uses_gpu = lambda: kind is not None
    jax.local_devices = lambda: [SimpleNamespace(id=one.id, device_kind=kind) for one in local()]
    jax.config.update("jax_num_cpu_devices", 1)
    options = ProcessOptions(f"localhost:{port}", 2, process, peer_timeout=PATIENCE)
    supervise(
        lambda processes, _: print(layout.name_devices(jax.devices(), processes), xla.flags()),
        options,
        {},
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "code", "says"),
    [
        ("T4", 0, "1 x H100 and 1 x T4 in 2 processes .*shard_autotuning=false"),
        (None, 2, "uses a GPU .* False there, True in process 0"),
    ],
)
def test_gpus_may_differ_but_not_platforms(other, code, says, fork):
    port = free_port()
    for process in [fork(with_gpu, i, port, kind) for i, kind in enumerate(["H100", other])]:
        assert process.wait() == code, process.output
        process.expect(says)


def with_devices(faults, arguments):
    hardware.probe = lambda: hardware.Hardware("cpu", faults["devices"])
    script(faults, arguments)


@pytest.fixture
def start(fork, shallow_mlp):
    """Like `Run`, for processes that each count their own "devices"."""
    return lambda *given: Run(lambda _, *arguments: fork(with_devices, *arguments), *given)


def assert_close(out, expected):
    for found, line in zip(results(out), results(expected), strict=True):
        for name, value in line.items():
            assert found[name] == pytest.approx(value, rel=1e-4), name


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["--p 0.2", "--protocol local_sgd --period 4 --overlap 2"])
def test_four_devices_and_one_train_and_resume_like_one_process(protocol, start, train_cli, tmp_path):
    flags = f"--width 8 --evaluate-mean always {protocol}"
    hosts = machines(tmp_path, {"devices": 4}, {"devices": 1})
    first = start(f"{flags} --workers auto --epochs 1", RUN, *hosts)
    first.finish(0, 0)
    first[0].expect(r"5 x cpu in 2 processes; 5 workers, 1 on each device \(4 \+ 1")
    start(f"--resume {RUN} --epochs 2", RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    flags += " --workers 5 --batch-size 130 --backend vmap --epochs 1 --out one"
    assert train_cli(*flags.split())[0] == train_cli("--resume", "one", "--epochs", 2)[0] == 0
    assert_close(tmp_path / "1" / RUN, tmp_path / "one")
    assert_same(*(runner.load_model(tmp_path / host / RUN, worker=4) for host in "01"))


@pytest.mark.slow
def test_a_lost_process_rejoins_with_its_own_workers(start, train_cli, tmp_path):
    connected, flags = tmp_path / "connected", "--workers auto --width 8 --epochs 4 --p 0.2"
    faults = {"devices": 2, "kill": 2}, {"devices": 1, "pause": (3, connected)}
    processes = start(flags, tmp_path / "run", *faults)
    processes[1].expect("(?s)process 1 continues.*paused")
    processes[0] = processes.fork(0, {"devices": 8, "connected": connected})
    processes.finish(0, 0)
    assert [[*one.get("lost", ())] for one in processes.record["provenance"]] == [[], ["0", "1"], []]
    assert None not in processes.record["result"]["worker_accuracy"]
    code, _, message = train_cli("--resume", processes.out, "--epochs", 5, "--backend", "vmap")
    assert code == 0, message


@pytest.mark.slow
def test_accumulate_may_differ_and_models_may_stay_where_they_are(start, train_cli, tmp_path):
    flags = "--dataset quadratic --workers 2 --p 0.2 --evaluate-mean always --no-collect-models"
    hosts = [*machines(tmp_path, {}, {})]
    hosts[1]["flags"] += ["--accumulate", "2"]
    start(f"{flags} --epochs 1", RUN, *hosts).finish(0, 0)
    start(f"--resume {RUN} --epochs 2", RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    assert train_cli(*flags.split(), "--epochs", 2, "--out", "one")[0] == 0
    first, second = (tmp_path / host / RUN for host in "01")
    assert_close(first, tmp_path / "one")
    result, *_, last = results(first)
    assert result["other_bytes_sent_per_worker"] == last["other_bytes_sent_per_worker"]
    assert_same(runner.load_model(first), runner.load_model(second))
    with pytest.raises(ValueError, match="lacks worker 1"):
        runner.load_model(first, worker=1)
