"""`gossip-jax doctor`: it passes on sound devices, finds a wrong exchange, and never hangs."""

import ctypes
import os
import signal
from pathlib import Path

import jax
import pytest
import tyro

from experiments.links.namespaces import bits_per_second
from experiments.race import records
from experiments.race.courses import LINKS, LONG, SHORT
from experiments.race.report import time_of
from gossip_jax.cli import doctor, train
from gossip_jax.cluster.messages import PEER_LOST
from gossip_jax.runner.config import resolve
from gossip_jax.runner.doctor import advice, agreement, timing
from gossip_jax.runner.doctor.agreement import Steps
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS
from gossip_jax.runner.trainer.devices.resident import Rows
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.util.address import free_port
from gossip_jax.spec import _optimizer
from tests.support.commands import PATIENCE


def run(devices: int, fault: str, *flags: str) -> None:
    os.environ.update(JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES=str(devices))
    jax.config.update("jax_num_cpu_devices", devices)
    timing._LARGEST, agreement.PROTOCOLS, agreement._TIMED_STEPS = 1 << 10, ["elastic_gossip"], 4
    timing._PRODUCT_SECONDS = 0.0
    if fault:  # one kind of step is enough
        difference, kind = agreement.difference, Steps.LIGHT if fault == "wrong" else Steps.MANY
        agreement.difference = lambda *given: difference(*given) if kind in given else 0.0
        agreement.KERNELS = []
    if fault in ("wrong", "index"):
        doctor._show_timing = doctor._show_launches = lambda *_: None
    if fault == "index":
        take = Rows.take
        Rows.take = lambda rows, indices: take(rows, indices.at[0].set(0))
    if fault == "wrong":
        jax.lax.ppermute = jax.lax.psum = lambda x, *_, **__: x  # over gloo, a pair swaps by a sum
    if fault == "hang":  # in native code, and with the GIL
        doctor.require_devices = lambda: ctypes.PyDLL(None).pause()
    if fault == "crash":
        agreement.difference = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    doctor.main(["--progress-timeout", str(PATIENCE), *flags])


def run_pair(fork, fault: str) -> list:
    flags = f"--coordinator localhost:{free_port()} --num-processes 2 --peer-timeout {PATIENCE}".split()
    return [fork(run, 1, fault, *flags, "--process-id", str(process)) for process in range(2)]


@pytest.mark.slow
def test_it_passes_on_four_devices_and_shows_no_secret(fork, monkeypatch):
    monkeypatch.setenv("GOSSIP_JAX_SECRET", "not for a bug report")
    process = fork(run, 4, "")
    assert process.wait() == 0, process.output
    for text in (f"jax {jax.__version__}", "4 x cpu", "gossip: ok", "is silent", "all checks passed"):
        assert text in process.output
    process.expect("trainer: .* ms with one step a launch, .* ms with many steps a launch")
    assert "not for a bug report" not in process.output


@pytest.mark.slow
def test_a_wrong_index_in_the_resident_data_fails_with_the_way_out(fork):
    process = fork(run, 2, "index")
    assert process.wait() == 1
    process.expect("(?s)elastic_gossip: MISMATCH.*error: .* train with --steps-per-launch 1")


@pytest.mark.slow
def test_two_processes_measure_their_link_and_suggest_the_same(fork):
    processes = run_pair(fork, "none")
    assert [process.wait() for process in processes] == [0, 0], processes[0].output
    pattern = r"(?s)process 0: .*process 1: .* GFLOP/s.*link: .* Mbit/s.*--protocol .*\nall checks"
    assert processes[0].expect(pattern)[0] == processes[1].expect(pattern)[0]


@pytest.mark.slow
def test_a_wrong_exchange_fails_on_every_machine(fork):
    processes = [fork(run, 2, "wrong"), *run_pair(fork, "wrong")]
    assert [process.wait() for process in processes] == [1, 1, PEER_LOST]
    for process in processes:
        process.expect("(?s)elastic_gossip: MISMATCH.*error: .*elastic_gossip gives wrong results")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "flags", "says"),
    [
        ("hang", ["--progress-timeout", "1"], "did not end within 1 s"),
        ("crash", [], "the check of elastic_gossip with .* was killed by SIGKILL"),
    ],
)
def test_a_hang_or_a_crash_ends_in_a_message(fault, flags, says, fork):
    process = fork(run, 2, fault, *flags)
    assert process.wait() == 1
    process.expect(f"error: .*{says}")
    assert "Traceback" not in process.output


@pytest.mark.slow
@pytest.mark.every_platform
@pytest.mark.parametrize(
    ("protocol", "workers", "steps"),
    [("elastic_gossip", 3, Steps.LIGHT), ("diloco", 2, Steps.SINGLE), ("all_reduce", 4, Steps.MANY)],
)
def test_each_kind_of_step_agrees_with_numpy(protocol, workers, steps, monkeypatch):
    kinds, workload_of = [], Program.workload
    monkeypatch.setattr(Program, "workload", lambda *a: kinds.append(workload_of(*a)) or kinds[-1])
    assert agreement.difference(protocol, workers, steps) <= agreement.TOLERANCE
    assert {kind.is_light for kind in kinds} == {steps is Steps.LIGHT}


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["all_reduce", "diloco"])
def test_a_wrong_sum_is_found(protocol, monkeypatch):
    for name in ("psum", "pmean"):
        monkeypatch.setattr(jax.lax, name, lambda x, *_, **__: x)
    assert agreement.difference(protocol, 2, Steps.LIGHT) > 1000 * agreement.TOLERANCE


@pytest.mark.slow
def test_a_fault_in_the_update_of_large_models_is_found(monkeypatch):
    either = _optimizer.either
    monkeypatch.setattr(_optimizer, "either", lambda is_active, *rest: either(~is_active, *rest))
    assert agreement.difference("elastic_gossip", 2, Steps.LIGHT) > 1000 * agreement.TOLERANCE


@pytest.mark.parametrize(("rate", "latency"), [(6e4, 0.0), (1.25e6, 0.2), (1.25e7, 0.6), (1e9, 1e-3)])
def test_the_rate_of_any_link_is_found_in_little_time(rate, latency, monkeypatch):
    exchanges = []

    def time_steps(placement, size, processes):
        exchanges.append(0.01 + latency + 4 * size / rate)
        return 0.01, exchanges[-1]

    monkeypatch.setattr(timing, "_time_steps", time_steps)
    found = timing.measure(jax.devices()[:2], SINGLE_PROCESS)
    assert found.bytes_per_second == pytest.approx(rate, rel=0.05)
    assert sum(exchanges) < 6


@pytest.mark.parametrize("kernel", agreement.KERNELS)
def test_a_kernel_that_is_wrong_only_in_bfloat16_is_found(kernel, monkeypatch):
    monkeypatch.setattr(jax, "local_devices", lambda: jax.devices()[:1])
    assert agreement.kernel_error(kernel) <= agreement.KERNEL_TOLERANCE
    module, name = (jax.lax, "conv") if kernel == "convolution" else (jax.numpy, "matmul")
    right = getattr(module, name)
    monkeypatch.setattr(module, name, lambda x, *rest: right(x, *rest) * int(x.dtype == "float32"))
    assert agreement.kernel_error(kernel) > agreement.KERNEL_TOLERANCE


def parsed(line):
    return resolve(tyro.cli(train.Options, args=line.replace("auto", "2").split()).run)


def suggested(step_seconds, is_iid=True, devices=(1, 1), **machines):
    """Returns the settings for a link on which a replica takes 4.5 s."""
    link = timing.Timing(num_bytes=10**6, silent=0.0, exchange=1.5, latency=0.5)
    return parsed(advice.flags(advice.Workload(10**6, step_seconds, is_iid), link, devices, **machines))


@pytest.mark.slow
def test_a_slower_link_gets_fewer_bytes_and_non_iid_data_no_long_period():
    def chosen(is_iid):
        found = (suggested(seconds, is_iid) for seconds in (20, 0.5, 0.1, 0.02))
        return [(one["protocol"], one["period"], one["overlap"]) for one in found]

    assert chosen(is_iid=True) == [
        ("all_reduce", 1, 0),
        ("diloco", 16, 4),
        ("diloco", 64, 16),
        ("corrected_gossip", 115, 86),
    ]
    assert chosen(is_iid=False)[1:] == [
        ("diloco", 16, 4),
        ("sparse_loco", 8, 2),
        ("sparse_loco", 27, 6),
    ]
    assert suggested(0.1, False, devices=[1] * 32)["protocol"] == "corrected_gossip"
    assert [suggested(seconds)["collect_models"] for seconds in (0.5, 0.1)] == [True, False]


@pytest.mark.slow
def test_only_unequal_machines_with_iid_data_are_balanced():
    assert not suggested(0.5, speeds=[1, 1.1])["balance"]
    assert not suggested(0.5, is_iid=False, speeds=[4, 1])["balance"]
    unequal = suggested(1000, speeds=[20, 1])
    assert (unequal["balance"], unequal["period"]) == (True, 20)


@pytest.mark.slow
def test_overlap_is_not_suggested_if_accelerators_have_a_much_faster_link_than_their_hosts():
    one = suggested(0.05, direct=timing.Timing(num_bytes=10**8, silent=0.0, exchange=1.0, latency=0.0))
    assert (one["period"], one["overlap"], one["collect_models"]) == (16, 0, True)
    similar = timing.Timing(num_bytes=10**6, silent=0.0, exchange=1.0, latency=0.5)
    assert suggested(0.5, direct=similar) == suggested(0.5)


@pytest.mark.parametrize(
    ("rules", "parameters", "rate"),
    [*((SHORT, 2_913_290, rate) for rate in SHORT.links[:3]), (LONG, 466_944, LONG.links[0])],
)
def test_the_suggested_protocol_is_our_fastest_in_the_race(rules, parameters, rate, called):
    race, link = records.read(Path(__file__).parents[2] / "results", rules), LINKS[rate]
    ours = [name for name in race.heats[rate] if name not in ("torchft", "ddp")]
    seconds = {name: time_of(race, name, rate).seconds for name in ours}
    # Seeds differ by more than a twentieth, so the race cannot rank entrants that are closer.
    level = [race.chosen(name, rate) for name in ours if seconds[name] <= 1.05 * min(seconds.values())]
    periods = {one.settings["protocol"]: one.settings["period"] for one in level}
    flags = (
        f"--link-mbit {bits_per_second(link.rate) / 1e6} --latency-ms {link.round_trip_ms} --workers 4 "
        f"--parameters {parameters} --step-seconds {rules.step_seconds}{' --iid' * (rules is LONG)}"
    )
    code, out, _ = called(doctor.main, *flags.split())
    (line,) = out.splitlines()
    assert code == 0
    assert (protocol := parsed(line)["protocol"]) in periods
    assert parsed(line)["period"] == pytest.approx(periods[protocol], rel=0.25)


@pytest.mark.parametrize(
    "flags",
    [
        "--parameters 0",
        "--step-seconds nan",
        "--num-processes 2",
        "--link-mbit 0",
        "--workers 8",
        "--link-mbit 10 --coordinator localhost:1",
        "--link-mbit 10 --num-processes 8",
    ],
)
def test_bad_input_is_named(flags, called):
    code, _, message = called(doctor.main, *flags.split())
    assert code == 2
    assert message.startswith(f"error: {flags.split()[0]} ")
