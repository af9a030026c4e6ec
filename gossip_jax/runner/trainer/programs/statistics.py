"""`--share-statistics`: averages the workers' model states, in a program of its own.

A protocol sees only the parameters. This mean follows each of its synchronisations at once, also with
`--overlap`, since a correction that is added later could make a variance negative.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import Float32, PyTree

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._base import axis
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.tracing.traces import compiled_once
from gossip_jax.runner.trainer.update import shared_state
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules import traffic
from gossip_jax.spec._protocol import Turns

# This replaces a weight of 0. Otherwise a device whose workers are all inactive would divide by 0.
_NO_WEIGHT = 1e-20


def check(config: Resolved, turns: Turns | None) -> None:
    """Raises ValueError unless all workers of a run synchronise periodically.

    `turns` says at which steps the protocol synchronises, and is None if it is not periodic.
    """
    if turns is None or config.spec.needs_schedule:
        raise ValueError(
            f"train: {flag('share_statistics', True)} needs a protocol that synchronises all workers "
            f"periodically, such as local_sgd or diloco; got {config.spec.name}"
        )
    if config.skips_steps or config.faults.on_nan in ("isolate", "restart"):
        raise ValueError(
            f"train: {flag('share_statistics', True)} needs all workers: leave out "
            f"{flag('drop_rate')}, {flag('pace')} and {flag('on_nan')}"
        )


def count_traffic(turns: Turns, rounds: gj.Round, model_state: PyTree) -> traffic.Traffic:
    """Counts the bytes that one worker's model state adds, in the rounds at which `turns` is due."""
    return shared_state.count_traffic(rounds, np.asarray(turns.is_due(rounds)), _shared(model_state))


class Averager:
    """Gives all workers the weighted mean of the floating-point arrays of their model states.

    Counters and flags get their maximum over the workers. Random keys stay as they are.
    """

    def __init__(self, program: Program, stacked: PyTree):
        """Compiles the mean for the shapes of these stacked model states, unless it is cached."""
        placement = program.placement
        self._placement = placement
        leaves = placement.scatter(_shared(stacked))
        weights = placement.share(np.ones(placement.num_workers, np.float32))
        mapped = placement.map(_mean, (0, None))
        self._mean = compiled_once(program.cache, "statistics", mapped, leaves, weights)

    def __call__(self, stacked: PyTree, weights: Float32[np.ndarray, " W"]) -> PyTree:
        """Returns the new model states. Workers with a weight of 0 only receive."""
        leaves = self._placement.scatter(_shared(stacked))
        means = self._mean(leaves, self._placement.share(weights))
        means = jax.block_until_ready(self._placement.scatter(means))
        return shared_state.replaced(stacked, means)


def has_shared_arrays(model_state: PyTree) -> bool:
    """Returns whether a model state holds anything that would be shared."""
    return bool(_shared(model_state))


def _shared(model_state: PyTree) -> dict[int, Array]:
    """Returns the arrays that are sent, by their index among the leaves."""
    return {
        index: leaf
        for index, leaf in enumerate(jax.tree.leaves(model_state))
        if leaf.size and not jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    }


def _mean(leaves: dict[int, Array], weights: Array) -> dict[int, Array]:
    """Combines one worker's leaves with the others', under the worker axis. `weights` is [W]."""
    positive = jnp.maximum(weights, _NO_WEIGHT)
    mean = functools.partial(exchange.mean, axis_name="workers", weights=positive)
    takes_part = weights[axis.bound("workers").worker()] > 0
    return shared_state.combined(leaves, takes_part, mean)
