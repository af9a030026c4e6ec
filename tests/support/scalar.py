"""A task with one weight, for tables that train in a moment."""

from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np

from gossip_jax import runner

SETTINGS = {"workers": 2, "batch_size": 8, "protocol": "all_reduce", "steps": 20, "eval_every": 5}


def scalar_task(**parts: Any) -> runner.Task:
    """Returns a task that moves a weight from 0 to 1, with some of its parts replaced."""
    ones = np.ones(64, np.float32)
    usual = {
        "data": runner.Dataset(train=ones, validation=ones, test=ones),
        "init": lambda key: jnp.zeros(()),
        "loss": lambda weight, batch: jnp.mean((weight - batch) ** 2),
    }
    return runner.Task(**usual | parts)


def run_table(
    out: Path, rows: dict[str, Any], task: runner.Task | None = None, **options: Any
) -> runner.TableResults:
    """Trains rows with `SETTINGS`."""
    table = {"settings": SETTINGS, "rows": rows}
    return runner.table(table, task or scalar_task(), out=out, backend="vmap", quiet=True, **options)
