"""Divides parameters into named layers, for `--layer-metrics`."""

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree


def by_name(tree: PyTree, stacked: PyTree, axis: int = 0) -> dict[str, Array]:
    """Returns each array by its path, as in "Dense_0/kernel". A `stacked` one is cut on `axis`."""
    paths, found = jax.tree.leaves_with_path(tree), dict[str, Array]()
    for (path, leaf), mark in zip(paths, jax.tree.leaves(stacked) or [False] * len(paths), strict=True):
        name = jax.tree_util.keystr(path, simple=True, separator="/") or "params"
        if mark:
            found |= {f"{name}/{index}": one for index, one in enumerate(jnp.unstack(leaf, axis=axis))}
        else:
            found[name] = leaf
    return found


def gradient_norms(grads: PyTree, stacked: PyTree) -> dict[str, Array]:
    """Returns the Euclidean norm of a gradient and of each of its layers, by their recorded names."""
    squares = {
        f"gradient_norm/{name}": jnp.sum(jnp.abs(layer).astype(jnp.float32) ** 2)
        for name, layer in by_name(grads, stacked).items()
    }
    squares["gradient_norm"] = jnp.stack([*squares.values()]).sum()
    return {name: jnp.sqrt(squares[name]) for name in sorted(squares)}
