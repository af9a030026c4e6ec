"""Tells a diverged state from one with infinities that belong there, such as an attention mask's."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._base._mesh import on_own_mesh
from gossip_jax._base._typing import jitted
from gossip_jax._training.training import WorkerState


@jax.tree_util.register_static
class Infinite(frozenset[str]):
    """The paths of the arrays in a `WorkerState` that may hold infinities. NaN is a fault anywhere."""

    @classmethod
    def of(cls, has_infinity: WorkerState) -> "Infinite":
        """Takes the result of `infinities` for the initial state."""
        names = {name for name, found in _leaves(has_infinity) if np.any(found)}
        if any(name.startswith(".params") for name in names):  # protocols keep copies of them
            names |= {name for name, _ in _leaves(has_infinity) if name.startswith(".opt_state")}
        return cls(names)


def infinities(state: WorkerState) -> WorkerState:
    """Returns whether each array holds an infinity."""
    return jax.tree.map(lambda leaf: jnp.isinf(leaf).any() if _is_float(leaf) else None, state)


def is_healthy(state: WorkerState, infinite: Infinite) -> Array:
    """Returns whether a worker's state has no NaN, and infinities only where they belong."""
    found = [
        ~jnp.isnan(leaf).any() if name in infinite else jnp.isfinite(leaf).all()
        for name, leaf in _leaves(state)
        if _is_float(leaf)
    ]
    return jnp.stack(found).all()


def healthy_workers(local: gj.Placement, stacked: WorkerState, infinite: Infinite) -> np.ndarray:
    """Returns `is_healthy` for each of this process's workers."""
    if not axis.is_on_cpu():
        return np.asarray(_are_healthy(stacked, infinite))
    found = np.ones(local.num_workers, bool)  # NumPy reads the same memory, and compiles nothing
    for name, leaf in _leaves(stacked):
        if _is_float(leaf):
            rows = local.gather(leaf)
            found &= [
                not np.isnan(row).any() if name in infinite else np.isfinite(row).all() for row in rows
            ]
    return found


@on_own_mesh
@jitted()
def _are_healthy(stacked: WorkerState, infinite: Infinite) -> Array:
    return jax.vmap(is_healthy, (0, None))(stacked, infinite)


def _is_float(leaf: Array) -> bool:
    return jnp.issubdtype(leaf.dtype, jnp.inexact)


def _leaves(tree: PyTree) -> list[tuple[str, Array]]:
    return [(jax.tree_util.keystr(path), leaf) for path, leaf in jax.tree.leaves_with_path(tree)]
