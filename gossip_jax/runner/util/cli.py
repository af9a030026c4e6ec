"""What every command of the experiments does alike: errors without a traceback, and plain text."""

import contextlib
import io
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import jax
from rich.console import Console

from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.interrupts import Stopped


def make_console(quiet: bool = False) -> Console:
    """A console that prints text as it is, whatever brackets and bytes are in a path, or nothing.

    Where nobody reads any more, as after a logout, what is printed is lost and the program goes on.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # as the package has it while it is imported
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # it was closed, as by >&-
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w"))
        if isinstance(stream := getattr(sys, name), io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    return Console(file=Outlived(sys.stdout), markup=False, emoji=False, highlight=False, quiet=quiet)  # type: ignore[arg-type]


class Outlived:
    """A stream that a long run may outlive."""

    def __init__(self, stream: Any):
        self._stream = stream

    def write(self, text: str) -> int:
        """Writes it, if anybody reads."""
        with self._until_it_is_gone():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        """As that of the stream."""
        with self._until_it_is_gone():
            self._stream.flush()

    @contextlib.contextmanager
    def _until_it_is_gone(self) -> Iterator[None]:
        try:
            yield
        except OSError:  # Python, too, writes at the end what is left in its buffer
            os.dup2(os.open(os.devnull, os.O_WRONLY), self._stream.fileno())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def flag(name: str) -> str:
    """A setting as the command line has it."""
    return "--" + name.replace("_", "-")


def new_path(name: str) -> Path:
    """Where results go that the user gave no place."""
    return Path("runs", f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")


def make_cpu_devices(number: int) -> None:
    """Has JAX make so many CPU devices. To be called before the first use of JAX's devices.

    It changes nothing where the environment says how many to make, nor on a GPU or TPU.
    """
    if "JAX_NUM_CPU_DEVICES" not in os.environ and "device_count" not in os.environ.get(
        "XLA_FLAGS", ""
    ):
        jax.config.update("jax_num_cpu_devices", number)


def require_devices() -> None:
    """Raises ValueError where JAX finds none of the kind that the environment asks for."""
    try:
        jax.devices()
    except (RuntimeError, AssertionError) as error:  # it asserts that there are GPUs
        named = os.environ.get("JAX_PLATFORMS", "")
        raise ValueError(f"JAX finds no device of JAX_PLATFORMS={named}: {brief(error)}") from error


@contextlib.contextmanager
def reported(*mistakes: type[Exception], kept: Path | None = None) -> Iterator[None]:
    """Ends the program with a message on an interrupt, where memory is short, and on `mistakes`.

    Args:
      mistakes: the exceptions that bad input raises here: the program exits with 2.
      kept: where what was done so far is to be found, after an interrupt: it exits with 130, or with
        the code of a `Stopped`.
    """
    try:
        yield
    except Stopped as stopped:
        _fail(str(stopped), stopped.exit_code)
    except KeyboardInterrupt:
        _fail("interrupted" + (f"; what was measured so far is in {kept}" if kept else ""), code=130)
    except (jax.errors.JaxRuntimeError, MemoryError) as error:
        # XLA says so with this code; an "illegal memory access" is no such thing.
        if not isinstance(error, MemoryError) and "RESOURCE_EXHAUSTED" not in str(error):
            raise
        first, *_ = str(error).splitlines() or ["in Python"]
        _fail(f"out of memory: use a smaller model, a smaller batch or fewer workers ({first})")
    except mistakes as error:
        if "Gloo" in str(error):  # no mistake: another process is lost
            raise
        _fail(str(error))


def _fail(message: str, code: int = 2) -> NoReturn:
    with contextlib.suppress(OSError):  # nobody may read it
        print(f"error: {message}", file=sys.stderr)
    raise SystemExit(code)
