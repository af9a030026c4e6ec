"""`gossip-jax doctor`: checks this machine's devices, or the link between several machines."""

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
_VARIABLES = ("JAX_", "XLA_", "NCCL_", "CUDA_VISIBLE_DEVICES", "LIBTPU_INIT_ARGS")  # that are shown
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
    given = tyro.cli(Options, prog="gossip-jax doctor", args=arguments)
    with reported(ValueError, OSError):
        _check(given)
        if given.link_mbit is not None:
            link = timing.Timing.of_link(given.link_mbit, given.latency_ms / 1000)
            print(advice.flags(given.workload, link, [1] * given.workers))
            return
        processes = given.checked()
        _show_software()
        processes = discovery.resolve(processes)
    if processes.is_distributed:
        make_cpu_devices(1, exactly=True)
        settings = {"command": "doctor", "versions": provenance.versions(), **numerics.here()}
        supervise(
            lambda group, _: _examine(given, group, lambda one: group.barrier(f"the start of {one}")),
            processes,
            settings,
            exchanges_on_cpu=True,
        )
        return
    with reported(ValueError):
        try:
            examine = functools.partial(_examine_alone, given)
            children.ask_in_stages(examine, "the search for devices", given.progress_timeout)
        except TimeoutError as error:
            _fail(f"{error}: it hangs, or needs a longer --progress-timeout")
        except children.ChildEndedError as error:
            if error.code <= 0:
                _fail(str(error))
            raise SystemExit(error.code) from None  # the reason has been printed


def _check(options: Options) -> None:
    for name, (least, most) in _RANGES.items():
        value = getattr(options, name)
        if value is not None and not least <= value <= most:
            raise ValueError(f"{flag(name)} must be {least:g} to {most:g}; got {value}")
    for name in ("coordinator", "num_processes", "process_id") if options.link_mbit else ():
        if getattr(options, name) is not None:
            raise ValueError(
                f"--link-mbit describes a link between --workers machines, and {flag(name)} is for "
                f"measuring one: give only one of them"
            )
    for name in ("latency_ms", "workers") if options.link_mbit is None else ():
        if getattr(options, name) != getattr(Options, name):
            raise ValueError(f"{flag(name)} needs --link-mbit")


def _examine_alone(options: Options, begin: children.OnStage) -> None:
    """Runs in a child, so that a hang or a crash in native code ends with a message."""
    try:
        with reported(ValueError):
            make_cpu_devices(_CPU_DEVICES)
            require_devices()
            _examine(options, SINGLE_PROCESS, begin)
    except Exception as error:
        if not is_runtime_failure(error):
            raise
        _fail(f"JAX's runtime failed: {brief(error)}")


def _examine(options: Options, group: ProcessGroup, begin: children.OnStage) -> None:
    """Runs all checks. Every process prints the results; the first one reports a failure."""
    devices = group.sort_devices(jax.devices())
    _show_devices(devices, group)
    faults = []
    if any(group.all_gather(plugins.fallback() is not None, "the check of the plugins")):
        faults.append("an accelerator plugin is installed, but JAX runs on the CPU")
    if group.size > 1:
        group.division = [len(own) for own in layout.devices_by_rank(group)]
    num_workers = max(len(devices), 2)
    for protocol in agreement.PROTOCOLS:
        errors = {}
        for steps in agreement.Steps:
            begin(f"the check of {protocol} with {steps.value}")
            own = agreement.difference(protocol, num_workers, steps, group)
            errors[steps] = np.max(group.all_gather(own, f"the result of {protocol}"))
        wrong = [steps for steps, error in errors.items() if not error <= agreement.TOLERANCE]
        found = ", ".join(f"by {error:.1e} with {steps.value}" for steps, error in errors.items())
        announce(f"{protocol}: {'MISMATCH' if wrong else 'ok'}; differs from NumPy {found}")
        if wrong:
            remedy = " with many steps a launch, so train with --steps-per-launch 1"
            faults.append(f"{protocol} gives wrong results{remedy * (wrong == [agreement.Steps.MANY])}")
    for kernel in agreement.KERNELS:
        begin(f"the check of a {kernel}")
        error = np.max(group.all_gather(agreement.kernel_error(kernel), f"the result of a {kernel}"))
        is_right = error <= agreement.KERNEL_TOLERANCE
        announce(
            f"{kernel} in float32 and bfloat16: {'ok' if is_right else 'MISMATCH'}; differs from "
            f"NumPy by {error:.1e}"
        )
        if not is_right:
            faults.append(f"a {kernel} gives wrong results")
    begin("the timing")
    if group.size == 1:
        _show_launches(num_workers)
    _show_timing(options, group, devices)
    begin("the summary")
    if not faults:
        announce("all checks passed")
    elif group.is_first:
        _fail("; ".join(faults))


def _show_software() -> None:
    versions = ", ".join(f"{name} {version}" for name, version in provenance.versions().items())
    announce(f"versions: {versions}")
    announce(f"commit: {provenance.commit() or 'unknown'}")
    announce(f"plugins: {', '.join(plugins.installed()) or 'none'}")
    announce(
        f"machine: {platform.platform()}; {provenance.processor() or platform.machine()}, "
        f"{os.cpu_count()} cores, {decimal(memory.host_limit())}"
    )
    shown = [f"{name}={os.environ[name]}" for name in sorted(os.environ) if name.startswith(_VARIABLES)]
    announce(f"environment: {'; '.join(shown) or 'nothing for JAX'}")


def _show_devices(devices: Sequence[Any], group: ProcessGroup) -> None:
    announce(f"devices: {layout.name_devices(devices, group)}")
    if jax.default_backend() == "cpu":
        return
    own = jax.local_devices()
    announce(f"runtime: {' '.join(own[0].client.platform_version.split())}")
    for device in own:
        limit = (device.memory_stats() or {}).get("bytes_limit")
        capability = getattr(device, "compute_capability", None)
        facts = [
            limit and f"{decimal(limit)} usable",
            capability and f"compute capability {capability}",
        ]
        announce(f"  {device}: {', '.join([device.device_kind, *filter(None, facts)])}")


def _show_launches(num_workers: int) -> None:
    kinds = agreement.Steps.SINGLE, agreement.Steps.MANY
    times = (
        f"{_duration(agreement.seconds_per_step(num_workers, one))} with {one.value}" for one in kinds
    )
    announce(f"a step of the trainer: {', '.join(times)}")


def _show_timing(options: Options, group: ProcessGroup, devices: Sequence[Any]) -> None:
    """Times each machine, and an exchange between its devices or between one of each process."""
    speeds = timing.speeds(group)
    by_rank = layout.devices_by_rank(group)
    for process, (own, speed) in enumerate(zip(by_rank, speeds, strict=True)):
        announce(
            f"process {process}: {layout.name_devices(own, group)}, {speed / 1e9:,.1f} GFLOP/s a "
            f"device in matrix products"
        )
    num_processes = jax.process_count()
    if num_processes > 1:
        devices = [own[0] for own in by_rank]
    measured = timing.measure(devices, group)
    announce(
        f"a step with a replica of {decimal(measured.num_bytes)}: {_duration(measured.silent)} if it "
        f"is silent, {_duration(measured.exchange)} with an exchange"
    )
    if num_processes == 1:
        return
    _show_link("link", measured, options.parameters)
    direct = None
    cpus = [own[0] for own in layout.devices_by_rank(group, "cpu")]
    if cpus != devices:
        direct = measured
        measured = timing.measure_beside(cpus, group)
        _show_link("link of --overlap, through the hosts", measured, options.parameters)
    line = advice.flags(options.workload, measured, [len(own) for own in by_rank], speeds, direct)
    data = "IID" if options.iid else "non-IID"
    announce(
        f"with --step-seconds {options.step_seconds:g} and {data} data, give every machine:\n  {line}"
    )


def _show_link(name: str, link: timing.Timing, parameters: int) -> None:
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
