"""XLA's runtime: the flags and compiler options that the trainer runs with, its threads and errors.

No option may change a result. That rules out `xla_cpu_copy_insertion_use_region_analysis`. It replaces
copies by an order of operations, which a later pass forgets, so that a small loop reads values that
were overwritten.
"""

import functools
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jaxlib.version

Options = dict[str, Any]  # JAX declares no integer values, but XLA takes them

_OPTIMIZATION_LEVEL = "xla_backend_optimization_level"
_SCHEDULER = "xla_cpu_scheduler_type"
_KNOWS_ALL_FLAGS = (0, 12, 2)  # the latest jaxlib with which the flags that we add were tested

_STATUS = re.compile(
    # JAX wraps the status if a peer is lost while the processes exchange their devices.
    r"(Unable to initialize backend '\w+': (?=UNAVAILABLE|DEADLINE_EXCEEDED))?"
    r"(ABORTED|CANCELLED|DATA_LOSS|DEADLINE_EXCEEDED|FAILED_PRECONDITION|INTERNAL|RESOURCE_EXHAUSTED"
    r"|UNAVAILABLE|UNKNOWN): "
)
# The cause may be nested in another status. An "illegal memory access" is not a lack of memory.
_OUT_OF_MEMORY = re.compile(r"RESOURCE_EXHAUSTED|[Oo]ut of memory")


def cores() -> int | None:
    """Returns the number of cores that this process may use, if it is known."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def cpu_threads(spare: int) -> int:
    """Returns the number of CPU threads that XLA needs in this process, without creating devices.

    Args:
      spare: threads for collectives that wait for the network while steps run. They are left out if
        the user has set `PJRT_NPROC`.
    """
    forced_counts = re.findall(r"--xla_force_host_platform_device_count=(\d+)", flags())
    num_devices = max([jax.config.values["jax_num_cpu_devices"], *map(int, forced_counts)])
    pjrt_nproc = os.environ.get("PJRT_NPROC", "")
    if pjrt_nproc.isdecimal():
        return max(int(pjrt_nproc), num_devices)
    nproc = os.environ.get("NPROC", "")  # XLA reads this variable if PJRT_NPROC is not set.
    num_cores = int(nproc) if nproc.isdecimal() else (cores() or 1)
    return max(num_cores, num_devices) + spare


def set_cpu_threads(count: int) -> None:
    """Sets the number of XLA's CPU threads. Call it before JAX creates devices."""
    os.environ["PJRT_NPROC"] = str(count)


def add_flag(name: str, value: str | int) -> None:
    """Adds a flag to `XLA_FLAGS`, unless the user has set it or XLA does not know it.

    Call it before JAX creates devices.
    """
    flag = f"--{name}={value}"
    if name not in flags() and _is_known_flag(flag):
        os.environ["XLA_FLAGS"] = f"{flag} {flags()}".strip()


def flags() -> str:
    """Returns the flags that `XLA_FLAGS` holds, or that are in the file that it names."""
    value = os.environ.get("XLA_FLAGS", "").strip()
    if not value.startswith("-") and os.path.isfile(value):
        return Path(value).read_text(encoding="utf-8").strip()
    return value


def compiler_options(platform: str) -> Options:
    """Returns the options for a training program. They were measured on CPU and apply only there."""
    if platform != "cpu" or _OPTIMIZATION_LEVEL in flags():
        return {}
    return _option(_OPTIMIZATION_LEVEL, 2)  # compiles faster than level 3, into bit-identical results


def least_memory(platform: str) -> Options:
    """Returns the options by which a CPU finishes one array before it begins the next."""
    return _option(_SCHEDULER, "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED") if platform == "cpu" else {}


def quick_to_compile(level: int = 0) -> Options:
    """Returns the options for a program that takes far longer to compile than all its calls take."""
    return _option(_OPTIMIZATION_LEVEL, level)


def for_small_program() -> Options:
    """Returns the options that compile a tiny program fastest: unoptimised, and in one thread."""
    return quick_to_compile() | _option("xla_cpu_parallel_codegen_split_count", 1)


class Jits:
    """Jitted functions whose programs are freed with this object.

    The programs of a module-level `jax.jit` stay, one for each shape, as long as the process lives.
    """

    def __init__(self) -> None:
        self._jitted: dict[object, Any] = {}

    def __call__(self, function: Callable[..., Any], *first: object, **options: Any) -> Any:
        """Returns `jax.jit(function, **options)`, with its leading arguments bound to `first`.

        Later calls for the same function return the same result, and ignore `first` and `options`.
        """
        if function not in self._jitted:
            # JAX keeps programs for as long as the jitted function lives. That is a new `partial`, even
            # without `first`, so that it ends with this object.
            self._jitted[function] = jax.jit(functools.partial(function, *first), **options)
        return self._jitted[function]


def _option(name: str, value: str | int) -> Options:
    """Returns one compiler option, or none if XLA does not know it."""
    return {name: value} if _is_known_option(name, value) else {}


@functools.cache
def _is_known_option(name: str, value: str | int) -> bool:
    options: Options = {name: value}
    try:
        jax.jit(lambda: None).lower().compile(options)
    except jax.errors.JaxRuntimeError:
        return False
    return True


def _is_known_flag(flag: str) -> bool:
    """Returns whether XLA knows a flag.

    XLA aborts the process at an unknown flag, so an untested version is asked in another process.
    """
    if jaxlib.version.__version_info__ <= _KNOWS_ALL_FLAGS:
        return True
    command = [sys.executable, "-c", "from jaxlib import xla_client; xla_client.CompileOptions()"]
    probe = subprocess.run(command, env=os.environ | {"XLA_FLAGS": flag}, capture_output=True)
    return flag.encode() not in probe.stderr


def is_runtime_failure(error: BaseException) -> bool:
    """Returns whether an execution failed, as it does in gloo, NCCL or on a TPU when a peer is lost.

    That is raised as a `JaxRuntimeError` at a function's first call, and as a plain `ValueError` on
    jaxlib's fast path afterwards. Only the status code that starts the message tells the latter from
    bad input.
    """
    if isinstance(error, jax.errors.JaxRuntimeError):
        return True
    return isinstance(error, ValueError | RuntimeError) and bool(_STATUS.match(str(error)))


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether the host or a device ran out of memory."""
    if isinstance(error, MemoryError):
        return True
    return is_runtime_failure(error) and bool(_OUT_OF_MEMORY.search(str(error)))


def as_here[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """Wraps a function to run, in any thread, with this thread's values of JAX's run-time settings."""
    for setting in (jax.enable_x64, jax.debug_nans, jax.debug_infs):
        function = setting(setting.value)(function)  # The setting's context is also a decorator.
    return function
