"""`gossip-jax doctor`: checks this machine's devices, or the link between several machines.

The checks run in named stages: a function calls `begin(name)` at the start of each, so that a hang can
be reported with its stage. A *launch* is one call of a compiled program, which takes one step or many.
"""

import dataclasses
import functools
import os
import platform
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

import jax
import numpy as np
import tyro
from rich.filesize import decimal

from gossip_jax._base import limits
from gossip_jax.cluster import discovery
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.doctor import advice, agreement, timing
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.util import children, memory, numerics, plugins
from gossip_jax.runner.util.cli import make_console, make_cpu_devices, reported, require_devices
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.xla import is_runtime_failure

_CPU_DEVICES = 4  # on a single machine, unless the environment gives a number
# The environment variables that are shown, by the beginnings of their names.
_VARIABLES = ("JAX_", "XLA_", "NCCL_", "CUDA_VISIBLE_DEVICES", "LIBTPU_INIT_ARGS")
# The lowest and the highest value that each numeric flag accepts.
_RANGES = {
    "parameters": (1, 1e15),
    "step_seconds": (1e-6, 1e6),
    "link_mbit": (1e-3, 1e9),
    "latency_ms": (0, 1e6),
    "workers": (2, limits.MAX_WORKERS),
}


@dataclasses.dataclass(frozen=True)
class Options(ProcessOptions):
    """Check the trainer on this machine's devices against NumPy, and time a step and an exchange.

    With --coordinator, run it on every machine, as you would a training run: it then checks and times
    the machines and their link, and prints the flags to use. It exits with 0 only if all checks pass.
    Put its output into a bug report. With --link-mbit, it only prints the flags for such a link.
    """

    parameters: int = 10_000_000
    """The number of trained parameters for which to suggest flags."""

    step_seconds: float = 1.0
    """The computing time of your step on the fastest machine."""

    iid: bool = False
    """Whether all workers draw from the same data, so that they may exchange more rarely."""

    link_mbit: float | None = None
    """Mbit/s of each machine's link, in each direction. Default: measured, with --coordinator."""

    latency_ms: float = 0.0
    """With --link-mbit: the time of a round trip."""

    workers: int = 2
    """With --link-mbit: the number of machines, each with one worker."""

    progress_timeout: float = 180.0
    """Seconds that one check may take before it counts as hung."""

    join_timeout: float = ProcessOptions.join_timeout
    """Seconds to wait for the other processes."""

    peer_timeout: float = ProcessOptions.peer_timeout
    """Seconds without a heartbeat after which a process counts as lost."""

    min_processes: tyro.conf.Suppress[int | None] = None
    without: tyro.conf.Suppress[tuple[int, ...]] = ()
    on_lost: tyro.conf.Suppress[Any] = "stop"

    @property
    def workload(self) -> advice.Workload:
        """What the suggested flags are for."""
        return advice.Workload(self.parameters, self.step_seconds, self.iid)


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. It exits with 1 if a check fails, 2 on bad input, and 3 if a peer failed."""
    make_console()
    options = tyro.cli(Options, prog="gossip-jax doctor", args=arguments)
    with reported(ValueError, OSError):
        _check(options)
        if options.link_mbit is not None:
            link = timing.Timing.of_link(options.link_mbit, options.latency_ms / 1000)
            print(advice.flags(options.workload, link, [1] * options.workers))  # one device a machine
            return
        processes = options.checked()
        _show_software()
        processes = discovery.resolve(processes)
    if processes.is_distributed:
        make_cpu_devices(1, exactly=True)
        settings = {"command": "doctor", "versions": provenance.versions(), **numerics.here()}

        def examine_together(process_group: ProcessGroup, proposal: str) -> None:
            """Runs all checks. Each stage begins with a barrier, so the coordinator notices a hang."""
            _examine(
                options, process_group, lambda stage: process_group.barrier(f"the start of {stage}")
            )

        supervise(examine_together, processes, settings, exchanges_on_cpu=True)
        return
    with reported(ValueError):
        try:
            examine = functools.partial(_examine_alone, options)
            children.ask_in_stages(examine, "the search for devices", options.progress_timeout)
        except TimeoutError as error:
            _fail(f"{error}: it hangs, or needs a longer --progress-timeout")
        except children.ChildEndedError as error:
            if error.code <= 0:  # a signal ended the child, or it exited with 0 but gave no answer
                _fail(str(error))
            raise SystemExit(error.code) from None  # the reason has been printed


def _check(options: Options) -> None:
    """Raises ValueError if a flag is out of range, or does not fit the other flags."""
    for name, (least, most) in _RANGES.items():
        value = getattr(options, name)
        if value is not None and not least <= value <= most:
            raise ValueError(f"{flag(name)} must be {least:g} to {most:g}; got {value}")
    if options.link_mbit is None:
        for name in ("latency_ms", "workers"):
            if getattr(options, name) != getattr(Options, name):
                raise ValueError(f"{flag(name)} needs --link-mbit")
    else:
        for name in ("coordinator", "num_processes", "process_id"):
            if getattr(options, name) is not None:
                raise ValueError(
                    f"--link-mbit describes a link between --workers machines, and {flag(name)} is for "
                    f"measuring one: give only one of them"
                )


def _examine_alone(options: Options, begin: children.OnStage) -> None:
    """Runs all checks on this machine.

    It is called in a child process, so that a hang or a crash in native code ends with a message.
    """
    try:
        with reported(ValueError):
            make_cpu_devices(_CPU_DEVICES)
            require_devices()
            _examine(options, SINGLE_PROCESS, begin)
    except Exception as error:
        if not is_runtime_failure(error):
            raise
        _fail(f"JAX's runtime failed: {brief(error)}")


def _examine(options: Options, processes: ProcessGroup, begin: children.OnStage) -> None:
    """Runs all checks. Every process prints the results; the first one reports a failure."""
    devices = processes.sort_devices(jax.devices())
    _show_devices(devices, processes)
    faults: list[str] = []
    if any(processes.all_gather(plugins.fallback() is not None, "the check of the plugins")):
        faults.append("an accelerator plugin is installed, but JAX runs on the CPU")
    if processes.size > 1:  # each process gets one worker for each of its devices
        processes.division = [
            len(process_devices) for process_devices in layout.devices_by_rank(processes)
        ]
    num_workers = max(len(devices), 2)
    faults += _check_protocols(num_workers, processes, begin)
    faults += _check_kernels(processes, begin)
    begin("the timing")
    if processes.size == 1:
        _show_launches(num_workers)
    _show_timing(options, processes, devices)
    begin("the summary")
    if not faults:
        announce("all checks passed")
    elif processes.is_first:
        _fail("; ".join(faults))


def _check_protocols(num_workers: int, processes: ProcessGroup, begin: children.OnStage) -> list[str]:
    """Compares each protocol with NumPy, prints the differences, and returns the faults."""
    faults: list[str] = []
    for protocol in agreement.PROTOCOLS:
        errors = {}
        for steps in agreement.Steps:
            begin(f"the check of {protocol} with {steps.value}")
            local_error = agreement.difference(protocol, num_workers, steps, processes)
            errors[steps] = np.max(processes.all_gather(local_error, f"the result of {protocol}"))
        # The test uses `not`, so that NaN counts as a mismatch.
        mismatches = [steps for steps, error in errors.items() if not error <= agreement.TOLERANCE]
        details = ", ".join(f"by {error:.1e} with {steps.value}" for steps, error in errors.items())
        announce(f"{protocol}: {'MISMATCH' if mismatches else 'ok'}; differs from NumPy {details}")
        if mismatches:
            fault = f"{protocol} gives wrong results"
            if mismatches == [agreement.Steps.MANY]:
                fault += " with many steps a launch, so train with --steps-per-launch 1"
            faults.append(fault)
    return faults


def _check_kernels(processes: ProcessGroup, begin: children.OnStage) -> list[str]:
    """Compares each kernel with NumPy, prints the differences, and returns the faults."""
    faults: list[str] = []
    for kernel in agreement.KERNELS:
        begin(f"the check of a {kernel}")
        local_error = agreement.kernel_error(kernel)
        error = np.max(processes.all_gather(local_error, f"the result of a {kernel}"))
        is_right = error <= agreement.KERNEL_TOLERANCE
        announce(
            f"{kernel} in float32 and bfloat16: {'ok' if is_right else 'MISMATCH'}; differs from "
            f"NumPy by {error:.1e}"
        )
        if not is_right:
            faults.append(f"a {kernel} gives wrong results")
    return faults


def _show_software() -> None:
    versions = ", ".join(f"{name} {version}" for name, version in provenance.versions().items())
    announce(f"versions: {versions}")
    announce(f"commit: {provenance.commit() or 'unknown'}")
    announce(f"plugins: {', '.join(plugins.installed()) or 'none'}")
    announce(
        f"machine: {platform.platform()}; {provenance.processor() or platform.machine()}, "
        f"{os.cpu_count()} cores, {decimal(memory.host_limit())}"
    )
    variables = [
        f"{name}={os.environ[name]}" for name in sorted(os.environ) if name.startswith(_VARIABLES)
    ]
    announce(f"environment: {'; '.join(variables) or 'nothing for JAX'}")


def _show_devices(devices: Sequence[Any], processes: ProcessGroup) -> None:
    announce(f"devices: {layout.name_devices(devices, processes)}")
    if jax.default_backend() == "cpu":
        return
    local_devices = jax.local_devices()
    announce(f"runtime: {' '.join(local_devices[0].client.platform_version.split())}")
    for device in local_devices:
        facts = [device.device_kind]
        memory_limit = (device.memory_stats() or {}).get("bytes_limit")
        if memory_limit:
            facts.append(f"{decimal(memory_limit)} usable")
        capability = getattr(device, "compute_capability", None)
        if capability:
            facts.append(f"compute capability {capability}")
        announce(f"  {device}: {', '.join(facts)}")


def _show_launches(num_workers: int) -> None:
    """Times a step of the trainer, with one step in a launch and with many."""
    times = []
    for steps in (agreement.Steps.SINGLE, agreement.Steps.MANY):
        seconds = agreement.seconds_per_step(num_workers, steps)
        times.append(f"{_duration(seconds)} with {steps.value}")
    announce(f"a step of the trainer: {', '.join(times)}")


def _show_timing(options: Options, processes: ProcessGroup, devices: Sequence[Any]) -> None:
    """Times each machine and an exchange. With several processes, it also prints suggested flags.

    A single process times the exchange between its devices. Several time it between one device of each.
    """
    speeds = timing.speeds(processes)
    devices_by_rank = layout.devices_by_rank(processes)
    for rank, (process_devices, speed) in enumerate(zip(devices_by_rank, speeds, strict=True)):
        announce(
            f"process {rank}: {layout.name_devices(process_devices, processes)}, "
            f"{speed / 1e9:,.1f} GFLOP/s a device in matrix products"
        )
    num_processes = jax.process_count()
    if num_processes > 1:
        devices = [process_devices[0] for process_devices in devices_by_rank]
    device_link = timing.measure(devices, processes)
    announce(
        f"a step with a replica of {decimal(device_link.num_bytes)}: {_duration(device_link.silent)} "
        f"if it is silent, {_duration(device_link.exchange)} with an exchange"
    )
    if num_processes == 1:
        return
    _show_link("link", device_link, options.parameters)

    # With accelerators, --overlap sends through the hosts' CPUs, which is another link.
    cpus = [process_devices[0] for process_devices in layout.devices_by_rank(processes, "cpu")]
    if cpus == devices:
        host_link = device_link
        direct_link = None
    else:
        host_link = timing.measure_beside(cpus, processes)
        direct_link = device_link
        _show_link("link of --overlap, through the hosts", host_link, options.parameters)
    device_counts = [len(process_devices) for process_devices in devices_by_rank]
    flags = advice.flags(options.workload, host_link, device_counts, speeds, direct_link)
    data = "IID" if options.iid else "non-IID"
    announce(
        f"with --step-seconds {options.step_seconds:g} and {data} data, give every machine:\n  {flags}"
    )


def _show_link(name: str, link: timing.Timing, parameters: int) -> None:
    """Prints a link's bandwidth and latency, and the time to exchange `parameters` float32 values."""
    announce(
        f"{name}: {link.bytes_per_second * 8e-6:,.2f} Mbit/s each way, and {_duration(link.latency)} "
        f"of latency in an exchange\n  with --parameters {parameters} in float32, an exchange takes "
        f"{_duration(link.seconds(1, 4 * parameters))}"
    )


def _duration(seconds: float) -> str:
    return f"{seconds:,.1f} s" if seconds >= 1 else f"{seconds * 1e3:.2f} ms"


def _fail(message: str) -> NoReturn:
    print(f"error: {message}", file=sys.stderr, flush=True)
    failure = SystemExit(1)
    failure.__context__ = RuntimeError(message)  # what the supervisor tells the other processes
    raise failure
