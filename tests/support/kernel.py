"""Runs a notebook cell by cell in a real kernel, as a user who presses the stop button."""

import contextlib
import json
import os
import signal
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.support.commands import PATIENCE, wait_for

# The end of the next epoch waits for each interrupt, and creates a file when it is ready for that one.
# Otherwise an interrupt could come after the call has ended, and reach IPython's own code.
_AWAITS_CLICKS = """
import pathlib, time
from gossip_jax.runner.storage.saver import Saver

def save_after_clicks(saver, runs, save=Saver.__call__):
    Saver.__call__ = save
    for is_second, sign in enumerate({signs!r}):
        pathlib.Path(sign).touch()
        while is_second or not saver.should_stop():
            time.sleep(0.01)
    save(saver, runs)

Saver.__call__ = save_after_clicks
"""


class Kernel:
    def __init__(self, client):
        self._client, self.notebook = client, client.nb

    def index(self, text: str) -> int:
        """Returns that of the only code cell with this text."""
        cells = enumerate(self.notebook.cells)
        (index,) = (i for i, cell in cells if cell.cell_type == "code" and text in cell.source)
        return index

    def run(self, index: int) -> list:
        """Runs a cell, and returns its outputs, among which may be an error."""
        return self._client.execute_cell(self.notebook.cells[index], index).get("outputs", [])

    def stop(self, index: int, clicks: int) -> list:
        """Like `run` for a cell that trains a table, with one or two interrupts after an epoch."""
        cell = self.notebook.cells[index]
        source = cell.source

        def press(signs: list[Path]) -> None:
            for sign in signs:
                wait_for(sign.exists)
                os.kill(self._client.km.provisioner.pid, signal.SIGINT)

        with tempfile.TemporaryDirectory() as folder:
            signs = [Path(folder, str(click)) for click in range(clicks)]
            cell.source = _AWAITS_CLICKS.format(signs=[*map(str, signs)]) + source
            (user := threading.Thread(target=press, args=[signs], daemon=True)).start()
            outputs = self.run(index)
            user.join()
        cell.source = source
        return outputs


@contextlib.contextmanager
def started(notebook, python: Path, folder: Path, environment: dict[str, str]) -> Iterator[Kernel]:
    from jupyter_client import AsyncKernelManager
    from jupyter_client.kernelspec import KernelSpecManager
    from nbclient import NotebookClient

    with tempfile.TemporaryDirectory() as private:
        (spec := Path(private, "own")).mkdir()
        command = [str(python), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
        described = {"argv": command, "display_name": "own", "language": "python"}
        (spec / "kernel.json").write_text(json.dumps(described))
        manager = AsyncKernelManager(
            kernel_name="own",
            kernel_spec_manager=KernelSpecManager(kernel_dirs=[private]),
            transport="ipc",  # Unix sockets, which nobody else can connect to
            ip=f"{private}/kernel",
        )
        client = NotebookClient(notebook, km=manager, timeout=PATIENCE, allow_errors=True)
        environment = environment | {"IPYTHONDIR": f"{private}/ipython"}
        with client.setup_kernel(cwd=str(folder), env=environment, cleanup_kc=True):
            yield Kernel(client)
