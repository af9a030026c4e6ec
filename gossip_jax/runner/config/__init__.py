"""The settings of a run: their sections, defaults, validation and stored form."""

from gossip_jax.runner.config.config import DEFAULTS as DEFAULTS
from gossip_jax.runner.config.config import Config as Config
from gossip_jax.runner.config.config import names_of as names_of
from gossip_jax.runner.config.config import names_that_may_change as names_that_may_change
from gossip_jax.runner.config.resolution import resolve as resolve
from gossip_jax.runner.config.resolved import Resolved as Resolved
from gossip_jax.runner.config.sections import CommunicationConfig as CommunicationConfig
from gossip_jax.runner.config.sections import DataConfig as DataConfig
from gossip_jax.runner.config.sections import DatasetName as DatasetName
from gossip_jax.runner.config.sections import FaultConfig as FaultConfig
from gossip_jax.runner.config.sections import LogName as LogName
from gossip_jax.runner.config.sections import OnNan as OnNan
from gossip_jax.runner.config.sections import OptimizerConfig as OptimizerConfig
from gossip_jax.runner.config.sections import OutputConfig as OutputConfig
from gossip_jax.runner.config.sections import ProtocolName as ProtocolName
from gossip_jax.runner.config.sections import ProtocolOptions as ProtocolOptions
from gossip_jax.runner.config.sections import TrainingConfig as TrainingConfig
from gossip_jax.runner.config.stored import KINDS as KINDS
from gossip_jax.runner.config.stored import moved_task_args as moved_task_args
from gossip_jax.runner.config.stored import portable as portable
from gossip_jax.runner.config.stored import public as public
from gossip_jax.runner.config.stored import to_stored as to_stored
from gossip_jax.runner.config.stored import typed as typed
