"""Gives each worker separate random streams, where the model's or the optimizer's state holds keys."""

from collections.abc import Set

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import ArrayLike
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose


def is_typed_key(leaf: Array | jax.ShapeDtypeStruct) -> bool:
    """Returns whether an array holds keys as `jax.random.key` makes them."""
    return jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def may_be_key(leaf: Array | jax.ShapeDtypeStruct) -> bool:
    """Returns whether an array holds typed keys, or looks like the raw keys of `jax.random.PRNGKey`."""
    return is_typed_key(leaf) or (leaf.dtype == jnp.uint32 and leaf.shape[-1:] == (2,))


def paths_of_keys(tree: PyTree) -> set[str]:
    """Returns the paths of the arrays that may be keys."""
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path) for path, leaf in leaves if may_be_key(leaf)}


def select(tree: PyTree, paths: Set[str]) -> dict[str, Array]:
    """Returns some arrays by their paths."""
    named = {jax.tree_util.keystr(path): leaf for path, leaf in jax.tree.leaves_with_path(tree)}
    return {path: named[path] for path in paths}


def replaced(tree: PyTree, by_path: dict[str, Array]) -> PyTree:
    """Returns a tree with other arrays at some paths."""
    return jax.tree.map_with_path(
        lambda path, leaf: by_path.get(jax.tree_util.keystr(path), leaf), tree
    )


def derived(tree: PyTree, worker: ArrayLike) -> PyTree:
    """Derives a worker's key from each key in a tree. The keys keep their shapes and formats."""

    def derive_leaf(leaf: Array) -> Array:
        typed = leaf if is_typed_key(leaf) else jax.random.wrap_key_data(leaf)
        new_keys = jax.vmap(lambda key: keys.derive(key, Purpose.MODEL, worker))(typed.reshape(-1))
        new_keys = new_keys.reshape(typed.shape)
        return new_keys if is_typed_key(leaf) else jax.random.key_data(new_keys)

    return jax.tree.map(derive_leaf, tree)


def initial(tree: PyTree, worker: Array) -> PyTree:
    """Returns a worker's first keys. Worker 0 gets the user's, and so draws as the user's loop does."""
    return jax.tree.map(lambda old, new: jnp.where(worker == 0, old, new), tree, derived(tree, worker))
