"""Restarts a worker that diverged, or was lost, from the replica of another worker."""

from collections.abc import Collection, Sequence
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.run import Setup


def donor_of(worker: int, healthy: Sequence[int]) -> int:
    """Returns the next healthy worker, in cyclic order."""
    return next((other for other in healthy if other > worker), healthy[0])


def copy_replica(state: Any, donor: int, row: int, kept: tuple[type, ...], own: Any = None) -> Any:
    """Returns a stacked state in which one row is overwritten by another.

    Args:
      state: the stacked state.
      donor: the row to copy.
      row: the row to overwrite.
      kept: types of state that are not copied, because each worker must keep its own.
      own: the state that those parts are taken from. Default: `state`.
    """

    def is_kept(node: Any) -> bool:
        return isinstance(node, kept)

    def copy(node: Any, own_node: Any) -> Any:
        if is_kept(node):
            return jax.tree.map(lambda leaf, mine: leaf.at[row].set(mine[row]), node, own_node)
        return node.at[row].set(node[donor])

    return jax.tree.map(copy, state, state if own is None else own, is_leaf=is_kept)


def with_lost_workers(setup: Setup, state: Any, healthy: Collection[int]) -> Any:
    """Extends the state of the present workers, as NumPy arrays, to all W workers.

    A lost worker gets the state that it would rejoin with: another worker's replica, and the initial
    values of what each worker keeps for itself.
    """
    if setup.are_all_there:
        return state
    donors, kept = sorted(healthy), setup.config.spec.kept_at_restart
    everyone = range(setup.config.training.workers)
    rows = setup.rows([w if w in setup.workers else donor_of(w, donors) for w in everyone])
    is_lost = np.array([worker not in setup.workers for worker in everyone])
    initial = setup.program.placement.gather(run.start(setup).state)

    def is_kept(node: Any) -> bool:
        return isinstance(node, kept)

    def reset_lost(leaf: np.ndarray, initial_leaf: np.ndarray) -> np.ndarray:
        return np.where(is_lost.reshape(-1, *[1] * (leaf.ndim - 1)), initial_leaf[:1], leaf[rows])

    def extend(node: Any, initial_node: Any) -> Any:
        return jax.tree.map(reset_lost, node, initial_node) if is_kept(node) else node[rows]

    return jax.tree.map(extend, state, initial, is_leaf=is_kept)
