"""Converts notebooks to pages, with their output, by running them when the site is built."""

import functools
import tempfile
from pathlib import Path
from typing import Any

import jupytext
import nbclient
from traitlets.config import Config

FOLDER = Path(__file__).parents[1] / "notebooks"
ROOT = FOLDER.parents[1]


def _title(path: Path) -> str:
    cells = jupytext.read(path).cells
    return cells[0].source.splitlines()[0].removeprefix("# ")


TITLES = {name: _title(FOLDER / f"{name}.py") for name in ("comparison", "ten_lines", "consensus")}
_NOT_RUN = ("comparison",)  # it downloads MNIST, and trains for minutes


@functools.cache
def executed(name: str) -> Any:
    """Runs a notebook from top to bottom, unless it is too long for that, and returns it.

    Raises:
      nbclient.exceptions.CellExecutionError: a cell raised an error.
    """
    notebook = jupytext.read(FOLDER / f"{name}.py")
    if name in _NOT_RUN:
        return notebook
    with tempfile.TemporaryDirectory() as private:
        # Unix sockets, which nobody else can connect to. By default they would appear in the checkout.
        kernel = {"transport": "ipc", "ip": f"{private}/kernel"}
        client = nbclient.NotebookClient(
            notebook,
            timeout=300,
            resources={"metadata": {"path": str(ROOT)}},
            config=Config({"KernelManager": kernel}),
        )
        return client.execute()


def as_ipynb(name: str) -> str:
    """Returns a notebook without output, in the format that Jupyter opens."""
    return jupytext.writes(jupytext.read(FOLDER / f"{name}.py"), "ipynb")


def page(name: str) -> str:
    """Returns the notebook's cells and their output as Markdown."""
    parts = []
    for cell in executed(name).cells:
        if cell.cell_type == "markdown":
            parts.append(cell.source)
            continue
        parts.append(f"```python\n{cell.source}\n```")
        parts += [_shown(output) for output in cell.outputs]
    parts.insert(1, f"To run it yourself: [{name}.ipynb]({name}.ipynb), or [{name}.py]({name}.py).")
    return "\n\n".join(part for part in parts if part)


def _shown(output: Any) -> str:
    if output.output_type == "stream":
        return f"```text\n{output.text.rstrip()}\n```" if output.name == "stdout" else ""
    if "image/png" in output.data:
        image = output.data["image/png"].replace("\n", "")
        return f"![What the cell draws](data:image/png;base64,{image})"
    return f"```text\n{output.data['text/plain']}\n```"
