"""Child processes: calling a function in one, and the output and signals of long-running ones.

Children are forked, which saves them the imports. So the parent must have no JAX backend.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import NoReturn

import jax

from gossip_jax.runner.util.interrupts import handling, stop_signals

OnStage = Callable[[str], object]
"""Called with the name of each stage as it begins, such as "the check of diloco"."""


class ChildEndedError(ChildProcessError):
    """A child ended without an answer. `code` is its exit code, or -n if signal n ended it."""

    def __init__(self, stage: str, code: int):
        super().__init__(f"the process for {stage} {how_it_ended(code)}")
        self.code = code


def flush_output() -> None:
    """Flushes standard output and error, as is needed before `os.fork` and `os._exit`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # the reader may be gone
            stream.flush()


def how_it_ended(code: int) -> str:
    """Describes an exit code, which is -n for signal n."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:  # most real-time signals have no name
        name = f"signal {-code}"
    return f"was killed by {name}"


def ask[T](function: Callable[[], T], what: str, on_cpu: bool = False) -> T:
    """Returns a function's result from a forked process, so that this one gets no JAX backend.

    Args:
      function: its result must be picklable.
      what: names the work in messages, such as "the import of task.py".
      on_cpu: keeps the child off the accelerators, which other processes may hold.

    Raises:
      ValueError: the function raised a ValueError or an OSError, with the same message.
      ChildEndedError: the child exited or was killed, or has printed another exception.
    """

    def call(_: OnStage) -> T:
        if on_cpu:
            jax.config.update("jax_platforms", "cpu")
        return function()

    return ask_in_stages(call, what, timeout=None)


def ask_in_stages[T](function: Callable[[OnStage], T], stage: str, timeout: float | None) -> T:
    """Returns a function's result from a forked process, and limits the time of each of its stages.

    The function gets a callback, by which it announces each new stage. `stage` names the first. The
    errors are those of `ask`, and the following.

    Raises:
      TimeoutError: a stage took more than `timeout` seconds, and the child was killed.
    """
    reader, writer = multiprocessing.Pipe(duplex=False)
    flush_output()
    child_pid = os.fork()
    if child_pid == 0:
        reader.close()
        _run_in_child(function, writer)
    writer.close()

    # The result comes in a list, since it may itself be a string or None.
    answer: list[T] | ValueError | None = None
    try:
        with reader, contextlib.suppress(EOFError):
            while answer is None:
                if not reader.poll(timeout):
                    raise TimeoutError(f"{stage} did not end within {timeout:g} s")
                message = reader.recv()
                if isinstance(message, str):
                    stage = message
                else:
                    answer = message
    except BaseException:
        os.kill(child_pid, signal.SIGKILL)
        # A child that is run with a timeout may be stuck in a driver, and never end.
        if timeout is None:
            os.waitpid(child_pid, 0)
        raise
    _, status = os.waitpid(child_pid, 0)
    if answer is None:
        raise ChildEndedError(stage, os.waitstatus_to_exitcode(status))
    if isinstance(answer, ValueError):
        raise answer
    return answer[0]


def _run_in_child(function: Callable[[OnStage], object], parent: Connection) -> NoReturn:
    """Calls the function and exits. It sends each stage's name, and then `[result]` or a ValueError."""
    code = 1
    try:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # The parent reports an interrupt.
        try:
            answer = [function(parent.send)]
        except (ValueError, OSError) as error:
            answer = ValueError(str(error))  # a subclass may not survive pickling
        parent.send(answer)
        code = 0
    except SystemExit as exit:
        code = exit.code if isinstance(exit.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        flush_output()
        os._exit(code)


class Output:
    """A pipe for what a child prints. `multiprocessing.connection.wait` waits for several.

    Attributes:
      writer: the child's end. The parent closes it once the child has started.
    """

    def __init__(self) -> None:
        self._reader, self.writer = multiprocessing.Pipe(duplex=False)
        self._partial_line = b""

    @property
    def closed(self) -> bool:
        """Whether the parent's end is closed, as it is once all output has been read."""
        return self._reader.closed

    def fileno(self) -> int:
        """Returns the file descriptor of the parent's end."""
        return self._reader.fileno()

    def lines(self) -> list[str]:
        """Returns the next lines that are complete, without waiting."""
        chunks = [self._partial_line]
        while not self.closed and self._reader.poll():
            chunk = os.read(self.fileno(), 2**16)
            if chunk:
                chunks.append(chunk)
            else:  # the end of the output
                self.close()
        *lines, self._partial_line = b"".join(chunks).split(b"\n")
        if self.closed and self._partial_line:
            lines.append(self._partial_line)
            self._partial_line = b""
        return [line.decode(errors="backslashreplace") for line in lines]

    def close(self) -> None:
        """Closes the parent's end."""
        self._reader.close()


def noting_signals(received: list[int]) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which stop signals are only appended to a list, for a parent to pass on."""
    return handling(stop_signals(), received.append)
