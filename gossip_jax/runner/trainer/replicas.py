"""Workers that begin again from another one's replica, after they fell sick or were lost."""

from collections.abc import Collection, Sequence
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.run import Setup


def donor_of(worker: int, well: Sequence[int]) -> int:
    """The next worker that is well, counted in a circle."""
    return next((other for other in well if other > worker), well[0])


def copied(state: Any, donor: int, row: int, kept: tuple[type, ...], own: Any = None) -> Any:
    """The state, a row replaced by another, but for the types of which each worker keeps its own.

    Args:
      state: stacked.
      donor: the row that replaces the other.
      row: the other.
      kept: those types.
      own: the state that the row of these is taken from; by default, this one.
    """

    def is_kept(node: Any) -> bool:
        return isinstance(node, kept)

    def of(node: Any, own: Any) -> Any:
        if is_kept(node):
            return jax.tree.map(lambda leaf, mine: leaf.at[row].set(mine[row]), node, own)
        return node.at[row].set(node[donor])

    return jax.tree.map(of, state, state if own is None else own, is_leaf=is_kept)


def of_all_workers(setup: Setup, state: Any, well: Collection[int]) -> Any:
    """The state of all W workers, of NumPy arrays, from that of those that there are.

    One that was lost has what it would begin again with: the replica of another, and what each worker
    keeps for itself as at the start of a run.
    """
    if setup.are_all_there:
        return state
    there, kept = sorted(well), setup.config.spec.kept_at_restart
    of_all = range(setup.config.training.workers)
    rows = setup.rows([w if w in setup.workers else donor_of(w, there) for w in of_all])
    is_lost = np.array([worker not in setup.workers for worker in of_all])
    start = setup.program.placement.gather(run.start(setup).state)

    def is_kept(node: Any) -> bool:
        return isinstance(node, kept)

    def first(leaf: np.ndarray, began: np.ndarray) -> np.ndarray:
        return np.where(is_lost.reshape(-1, *[1] * (leaf.ndim - 1)), began[:1], leaf[rows])

    def of(node: Any, began: Any) -> Any:
        return jax.tree.map(first, node, began) if is_kept(node) else node[rows]

    return jax.tree.map(of, state, start, is_leaf=is_kept)
