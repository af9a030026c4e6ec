"""The settings of a run: their groups, defaults, validation and stored form."""

from gossip_jax.runner.config.config import DEFAULTS, Config, names_of, names_that_may_change
from gossip_jax.runner.config.groups import (
    CommunicationConfig,
    DataConfig,
    DatasetName,
    FaultConfig,
    LogName,
    OnNan,
    OptimizerConfig,
    OutputConfig,
    ProtocolName,
    ProtocolOptions,
    TrainingConfig,
)
from gossip_jax.runner.config.resolution import resolve
from gossip_jax.runner.config.resolved import Resolved
from gossip_jax.runner.config.stored import KINDS, moved_task_args, portable, public, to_stored, typed

__all__ = [
    "DEFAULTS",
    "KINDS",
    "CommunicationConfig",
    "Config",
    "DataConfig",
    "DatasetName",
    "FaultConfig",
    "LogName",
    "OnNan",
    "OptimizerConfig",
    "OutputConfig",
    "ProtocolName",
    "ProtocolOptions",
    "Resolved",
    "TrainingConfig",
    "moved_task_args",
    "names_of",
    "names_that_may_change",
    "portable",
    "public",
    "resolve",
    "to_stored",
    "typed",
]
