"""The update rule of asynchronous Elastic Gossip, as pure functions."""

from typing import Any

import jax
import numpy as np


def correction(own: Any, other: Any, alpha: float, dtype: np.dtype) -> Any:
    """Returns `α (other − own)` in `dtype`, for two NumPy or JAX arrays.

    The difference is taken in at least float32. Swapping the arrays negates the result exactly, so the
    corrections of two peers cancel.
    """
    wide = np.dtype(np.float64 if dtype.itemsize > 4 else np.float32)
    difference = other.astype(wide)  # a copy, which NumPy then updates in place
    difference -= own.astype(wide, copy=False)
    difference *= wide.type(alpha)
    return difference.astype(dtype, copy=False)


def elastic_update(params: Any, own: Any, other: Any, alpha: float) -> Any:
    """Applies one side of an exchange: `θ + α (other − own)`.

    The correction depends on the two snapshots only. It therefore keeps the steps that the worker made
    since its snapshot, and it is the negative of the peer's correction.

    Args:
      params: the worker's current parameters θ, a pytree of floating-point arrays.
      own: the snapshot of its parameters that it sent, as rounded for the wire.
      other: the snapshot that it received.
      alpha: the moving rate α.

    Returns:
      The new parameters, with the dtypes of `params`.

    Examples:
      >>> import jax.numpy as jnp
      >>> own, other = jnp.array([0.0, 4.0]), jnp.array([2.0, 0.0])
      >>> print(elastic_update(own + 10, own, other, alpha=0.5))
      [11. 12.]
    """
    return jax.tree.map(
        lambda leaf, own, other: leaf + correction(own, other, alpha, leaf.dtype), params, own, other
    )
