"""Helpers of all commands: the console, devices, and errors without a traceback."""

import contextlib
import functools
import io
import itertools
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, NoReturn

import jax
from rich.console import Console
from tyro.constructors import PrimitiveConstructorSpec

from gossip_jax.runner.util import plugins, xla
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.interrupts import Stopped
from gossip_jax.runner.util.messages import ignoring_broken_pipe, log
from gossip_jax.runner.util.xla import is_out_of_memory, is_runtime_failure

IntOrAuto = Annotated[
    int,
    PrimitiveConstructorSpec(
        nargs=1,
        metavar="INT|auto",
        instance_from_str=lambda words: words[0] if words == ["auto"] else int(words[0]),
        is_instance=lambda value: isinstance(value, int),
        str_from_instance=lambda value: [str(value)],
    ),
]
"""A setting whose flag also takes the word auto, which the command replaces by a number at once."""

# Counts how often `new_path` has made each name, since several threads may ask within one second.
_name_counters: dict[str, Iterator[int]] = {}


def make_console(quiet: bool = False) -> Console:
    """Returns a console that prints text literally, and survives a closed stream, as after a logout.

    It also prepares the process for a command: Ctrl-C raises KeyboardInterrupt again, and standard
    output and error are open and escape what they cannot encode.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # `cli.main` set that for the imports
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # The stream was closed, as by >&- in a shell.
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w"))
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    stdout: Any = BrokenPipeSafeStream(sys.stdout)
    return Console(file=stdout, markup=False, emoji=False, highlight=False, quiet=quiet)


class BrokenPipeSafeStream:
    """A stream that discards its output once the reader is gone."""

    def __init__(self, stream: Any):
        self._stream = stream

    def write(self, text: str) -> int:
        """Writes the text."""
        with ignoring_broken_pipe(self._stream):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        """Flushes the stream."""
        with ignoring_broken_pipe(self._stream):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def or_own(names: Iterable[str]) -> str:
    """Returns the placeholder of a flag that takes one of these names, or a user's own code."""
    return "{" + ",".join([*names, "FILE.py:NAME"]) + "}"


def new_path(name: str) -> Path:
    """Returns a new path below `runs/`, the default place for results."""
    stem = f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    # Both `setdefault` and `next` are atomic, so this needs no lock.
    counter = _name_counters.setdefault(stem, itertools.count(1))
    number = next(counter)
    return Path("runs", stem if number == 1 else f"{stem}-{number}")


def make_cpu_devices(number: int, exactly: bool = False) -> None:
    """Asks for `number` CPU devices, unless the environment sets a number or JAX has its devices.

    A caller's earlier request for more stands, unless the number is needed `exactly`.
    """
    if "JAX_NUM_CPU_DEVICES" in os.environ or "device_count" in xla.flags():
        return
    earlier_request = 0 if exactly else jax.config.values["jax_num_cpu_devices"]
    with contextlib.suppress(RuntimeError):  # JAX has created its devices already
        jax.config.update("jax_num_cpu_devices", max(number, earlier_request))


def require_devices() -> None:
    """Creates JAX's devices, and warns if those are CPUs although an accelerator plugin is installed.

    Raises:
      ValueError: JAX finds no device of the platform that the environment asks for.
    """
    if any("cuda" in name for name in plugins.installed()):
        # XLA would abort if a GPU is 40 s late for the first exchange on a route, even in mid-run.
        xla.add_flag("xla_gpu_first_collective_call_terminate_timeout_seconds", 3600)
    try:
        platform = jax.devices()[0].platform
    except (RuntimeError, AssertionError) as error:  # JAX asserts that there are GPUs
        requested = os.environ.get("JAX_PLATFORMS", "")
        raise ValueError(f"JAX finds no device of JAX_PLATFORMS={requested}: {brief(error)}") from error
    if platform == "gpu" and not jax.distributed.is_initialized():
        # NCCL opens a listening socket even for the GPUs of one process, so limit it to loopback.
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "=lo")
    warning = next(_fallback_warnings(), None)
    if warning:
        log.warning(warning)


@functools.cache
def _fallback_warnings() -> Iterator[str | None]:
    """Returns the same iterator at each call, so that a process shows its one warning only once."""
    return iter([plugins.fallback()])


@contextlib.contextmanager
def reported(*mistakes: type[Exception], kept: Path | None = None) -> Iterator[None]:
    """Turns an interrupt, a lack of memory and `mistakes` into an error message and an exit code.

    The exit code is 130 after Ctrl-C, the `exit_code` of a `Stopped`, and otherwise 2.

    Args:
      mistakes: the exceptions that bad input raises in this context.
      kept: where the work so far is stored. The message after Ctrl-C names it.
    """
    try:
        yield
    except Stopped as stopped:
        _fail("\nerror: ".join(stopped.messages), stopped.exit_code)
    except DoesNotFitError as error:
        _fail(str(error))
    except KeyboardInterrupt:
        message = "interrupted"
        if kept:
            message += f"; what was measured so far is in {kept}"
        _fail(message, code=130)
    except Exception as error:
        if is_out_of_memory(error):
            _fail(explain_out_of_memory(error))
        # A runtime failure, such as a lost peer, may be a ValueError, but is no mistake of the user.
        if is_runtime_failure(error) or not isinstance(error, mistakes):
            raise
        _fail(str(error))


def explain_out_of_memory(error: BaseException) -> str:
    """Returns a one-line message for a lack of memory, with the remedies."""
    lines = str(error).splitlines()
    detail = lines[0] if lines else "in Python"
    return f"out of memory: use a smaller model, a smaller batch or fewer workers ({detail})"


def _fail(message: str, code: int = 2) -> NoReturn:
    with contextlib.suppress(OSError):  # the reader may be gone
        print(f"error: {message}", file=sys.stderr)
    raise SystemExit(code)
