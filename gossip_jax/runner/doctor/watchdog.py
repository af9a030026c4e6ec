"""Runs checks in a child process, so that a hang or a crash in native code ends with a message."""

import contextlib
import os
import select
import signal
import traceback
from collections.abc import Callable

from gossip_jax.runner.util.streams import flush_output

OnStage = Callable[[str], object]
"""Called with the name of each stage as it begins, such as "the check of diloco"."""


def watch(run: Callable[[OnStage], object], timeout: float) -> int:
    """Calls `run` in a child, and returns its exit code. This process must not have JAX's devices.

    Raises:
      ChildProcessError: a stage took more than `timeout` seconds, or a signal ended the child.
    """
    reader, writer = os.pipe()
    flush_output()
    if not (child := os.fork()):
        code = 1
        try:
            run(lambda stage: os.write(writer, f"{stage}\n".encode()))
            code = 0
        except SystemExit as exit:
            code = exit.code if isinstance(exit.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            flush_output()
            os._exit(code)
    os.close(writer)
    stage = "the start"
    with contextlib.ExitStack() as on_error, open(reader, "rb", buffering=0) as stages:
        on_error.callback(
            os.kill, child, signal.SIGKILL
        )  # without waiting: it may be stuck in a driver
        while True:
            if not select.select([stages], [], [], timeout)[0]:
                raise ChildProcessError(
                    f"{stage} did not end within {timeout:g} s: it hangs, or needs a longer "
                    f"--progress-timeout"
                )
            if not (line := stages.readline()):
                break
            stage = line.decode().strip()
        on_error.pop_all()
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code < 0:
        raise ChildProcessError(f"{signal.Signals(-code).name} ended the process during {stage}")
    return code
