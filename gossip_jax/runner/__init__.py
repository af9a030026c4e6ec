"""The trainer as a Python API. `gossip-jax train`, `table` and `report` are its command line."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gossip_jax.runner.api import FinishedRun, evaluate, load_dataset, load_model, train
    from gossip_jax.runner.config import Config
    from gossip_jax.runner.report.table_results import TableResults
    from gossip_jax.runner.table_api import load_results, table
    from gossip_jax.runner.tasks.data import Dataset
    from gossip_jax.runner.tasks.metric import Metric
    from gossip_jax.runner.tasks.task import Stream, Task
    from gossip_jax.runner.trainer.control import Measurement, consensus_control
    from gossip_jax.runner.trainer.progress.results import EpochMetrics

__all__ = [
    "Config",
    "Dataset",
    "EpochMetrics",
    "FinishedRun",
    "Measurement",
    "Metric",
    "Stream",
    "TableResults",
    "Task",
    "consensus_control",
    "evaluate",
    "load_dataset",
    "load_model",
    "load_results",
    "table",
    "train",
]

# The public names of each module. `__getattr__` imports a module when one of its names is first used,
# so that a command loads only the subpackages that it needs.
_MODULES = {
    "api": ("FinishedRun", "evaluate", "load_dataset", "load_model", "train"),
    "config": ("Config",),
    "report.table_results": ("TableResults",),
    "table_api": ("load_results", "table"),
    "tasks.data": ("Dataset",),
    "tasks.metric": ("Metric",),
    "tasks.task": ("Stream", "Task"),
    "trainer.control": ("Measurement", "consensus_control"),
    "trainer.progress.results": ("EpochMetrics",),
}


def __getattr__(name: str) -> Any:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(importlib.import_module(f"{__name__}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    """Lists the names before their import, for a notebook's completion."""
    return __all__
