"""Checks of what a user's functions return, so that a mistake is named before JAX fails on it."""

from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree


def require_arrays(tree: PyTree, what: str) -> None:
    """Raises ValueError if a leaf is neither an array nor a number."""
    for path, leaf in jax.tree.leaves_with_path(tree):
        try:
            jax.typeof(leaf)
        except TypeError, OverflowError:
            raise ValueError(
                f"{what} must return only arrays; got {type(leaf).__name__}{_location(path)}. "
                f"Keep the rest outside, as equinox.partition and nnx.split do"
            ) from None


def require_frozen(frozen: PyTree, what: str) -> None:
    """Raises ValueError unless a task's frozen parameters are arrays.

    Unlike `require_arrays`, it allows other libraries' arrays, which are converted when placed.
    """

    def unless_convertible(leaf: object) -> object:
        return None if hasattr(leaf, "__array__") or hasattr(leaf, "__jax_array__") else leaf

    require_arrays(jax.tree.map(unless_convertible, frozen), what)


def require_parameters(params: PyTree) -> None:
    """Raises ValueError unless there is at least one parameter, and all are floating-point arrays."""
    require_arrays(params, "the task's init function")
    if not jax.tree.leaves(params):
        raise ValueError(f"the task's init function must return parameters; got {params!r}")
    for path, leaf in jax.tree.leaves_with_path(params):
        dtype = jax.typeof(leaf).dtype
        if not jnp.issubdtype(dtype, jnp.inexact):
            raise ValueError(
                f"the task's init function must return floating-point parameters; got {dtype}"
                f"{_location(path)}. Constants belong in its frozen function"
            )


def require_loss(value: object) -> None:
    """Raises ValueError unless a loss is a floating-point scalar."""
    shape = getattr(value, "shape", None)
    dtype = getattr(value, "dtype", None)
    if shape != ():
        got = type(value).__name__ if shape is None else f"shape {shape}"
        raise ValueError(f"the task's loss function must return a scalar; got {got}")
    if not jnp.issubdtype(dtype, jnp.floating):  # pyright: ignore[reportArgumentType]
        raise ValueError(f"the task's loss function must return a floating-point scalar; got {dtype}")


def is_scalar(value: object) -> bool:
    """Returns whether a value is a number, or an array without axes."""
    return isinstance(value, jax.Array | np.ndarray | np.generic | float | int) and not jnp.ndim(value)


def require_values(values: object) -> None:
    """Raises ValueError unless the auxiliary values that a loss returns are named scalars."""
    expected = (
        "the task's loss function must return a scalar, and any further values as a dict of scalars "
        "with names other than 'loss'"
    )
    if not isinstance(values, Mapping):
        raise ValueError(f"{expected}; got {type(values).__name__}")
    for name in values:
        if not (isinstance(name, str) and is_scalar(values[name])):
            raise ValueError(f"{expected}; got something else for {name!r}")
    if "loss" in values:
        raise ValueError(f"{expected}; got that name")


def require_same_state(before: PyTree, after: PyTree) -> None:
    """Raises ValueError if the loss changed the structure, a shape or a dtype of the model state."""
    require_arrays(after, "the task's loss function")
    expected = "the task's loss function must return a state like the one that it gets"
    structure = jax.tree.structure(before)
    if structure != jax.tree.structure(after):
        raise ValueError(f"{expected}, {structure!s:.200}; got {jax.tree.structure(after)!s:.200}")
    pairs = zip(jax.tree.leaves_with_path(before), jax.tree.leaves(after), strict=True)
    for (path, old_leaf), new_leaf in pairs:
        old = jax.typeof(old_leaf)
        new = jax.typeof(new_leaf)
        # A Python number takes the dtype of whatever it is combined with.
        if old.shape != new.shape or (old.dtype != new.dtype and not old.weak_type):
            raise ValueError(
                f"{expected}, {old.dtype}{list(old.shape)}{_location(path)}; got "
                f"{new.dtype}{list(new.shape)}"
            )


def _location(path: jax.tree_util.KeyPath) -> str:
    return f" at {jax.tree_util.keystr(path)}" if path else ""
