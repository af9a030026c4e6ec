"""Keeps a training loop from running far ahead of its devices.

JAX queues steps without waiting for them, and a snapshot is ready only after all that were queued.
"""

import functools

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree


class DispatchLimit:
    """Lets a loop prepare its next step while the latest one runs, but no more."""

    def __init__(self) -> None:
        self._previous: Array | None = None

    def wait(self, params: PyTree, may_run_ahead: bool) -> None:
        """Waits for the step that returned `params`, or if `may_run_ahead` for the one before it."""
        arrays = (leaf for leaf in jax.tree.leaves(params) if hasattr(leaf, "is_ready"))
        pending = next((leaf for leaf in arrays if not leaf.is_ready()), None)
        if pending is not None and may_run_ahead:
            pending, self._previous = self._previous, _marker(pending)
        if pending is not None:
            pending.block_until_ready()


@functools.partial(jax.jit, keep_unused=True)
def _marker(_: Array) -> Array:
    """Returns a scalar that is ready after its argument, which the next step may donate."""
    return jnp.zeros((), bool)
