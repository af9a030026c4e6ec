"""Converts between a pytree and its leaves by name, the form in which checkpoints store it.

A leaf's name is `jax.tree_util.keystr` of its path, such as `.params['Dense_0']['kernel']`.
"""

import ast
import contextlib
import re
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

Arrays = dict[str, np.ndarray]
"""Leaves on the host, by name: a state as it is in checkpoints, in snapshots and on the network."""

# A string literal in single or double quotes.
_STRING = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
# One entry of the path in a leaf's name: `['key']` or `[0]`, `[<flat index 0>]`, `.field`, any other
# key in brackets, or the text of a custom key.
_PATH_ENTRY = re.compile(
    rf"\[(?P<literal>{_STRING}|-?\d+)\]|\[<flat index (?P<index>\d+)>\]|\.(?P<field>[^.\[]+)"
    r"|\[(?P<other>[^\]]+)\]|(?P<custom>[^.\[]+)"
)


def by_name(tree: PyTree) -> dict[str, Any]:
    """Returns the leaves of a tree by name, in the tree's order."""
    return {jax.tree_util.keystr(path): leaf for path, leaf in jax.tree.leaves_with_path(tree)}


def host_copy(leaf: Any) -> Any:
    """Returns a copy as a NumPy array. Random keys, which NumPy cannot hold, stay JAX arrays."""
    return jnp.copy(leaf) if is_key(leaf) else np.array(leaf)


def raw(tree: PyTree) -> dict[str, Any]:
    """Returns the leaves that are stored, by name. Random keys become their raw data.

    Empty arrays are left out; `to_tree` puts them back.
    """
    stored = {name: leaf for name, leaf in by_name(tree).items() if np.size(leaf)}
    return {name: jax.random.key_data(leaf) if is_key(leaf) else leaf for name, leaf in stored.items()}


def views(tree: PyTree) -> Arrays:
    """Returns the `raw` leaves as NumPy arrays, which may share memory that training overwrites."""
    return {name: np.asarray(leaf) for name, leaf in jax.device_get(raw(tree)).items()}


def to_host(tree: PyTree) -> Arrays:
    """Returns the stored leaves by name, as NumPy arrays that training cannot overwrite."""
    return {name: owned(leaf) for name, leaf in views(tree).items()}


def owned(array: np.ndarray) -> np.ndarray:
    """Returns a copy of a view, and any other array itself. A broadcast row is copied only once."""
    if is_broadcast(array):
        return np.broadcast_to(np.array(array[0]), array.shape)
    return array if array.flags.owndata else np.array(array)


def is_broadcast(array: np.ndarray) -> bool:
    """Returns whether an array has several rows, which are views of the same memory."""
    return array.ndim > 0 and len(array) > 1 and array.strides[0] == 0


def to_tree(leaves: Mapping[str, np.ndarray], like: PyTree) -> PyTree:
    """Rebuilds a tree from its stored leaves, which inverts `to_host`.

    Args:
      leaves: arrays by name.
      like: a tree with the wanted structure, of arrays or of their shapes and dtypes.

    Raises:
      ValueError: the names, shapes or dtypes differ from those of `like`.
    """
    expected = by_name(like)
    arrays: dict[str, Any] = dict(leaves)
    for name, wanted in expected.items():
        if 0 in wanted.shape:  # empty arrays are not stored
            arrays.setdefault(name, np.zeros(wanted.shape, wanted.dtype))
    missing = sorted(expected.keys() - arrays.keys())
    if missing:
        raise ValueError(f"the structures do not match: {missing[0]} is missing")
    unexpected = sorted(arrays.keys() - expected.keys())
    if unexpected:
        raise ValueError(f"the structures do not match: {unexpected[0]} is unexpected")
    for name, wanted in expected.items():
        leaf = arrays[name]
        if is_key(wanted) and leaf.dtype == np.uint32:
            with contextlib.suppress(TypeError):  # keys of another size are reported below
                leaf = jax.random.wrap_key_data(leaf, dtype=wanted.dtype)
                arrays[name] = leaf
        if (leaf.shape, leaf.dtype) != (wanted.shape, wanted.dtype):
            raise ValueError(
                f"{name} is {leaf.dtype}{list(leaf.shape)} there, "
                f"{wanted.dtype}{list(wanted.shape)} here"
            )
    return jax.tree.unflatten(jax.tree.structure(like), [arrays[name] for name in expected])


def has_only_string_keys(name: str) -> bool:
    """Returns whether a leaf of a `WorkerState` lies in nested dicts with string keys."""
    return re.fullmatch(rf"\.\w+(\[(?:{_STRING})\])*", name) is not None


def path_of(name: str) -> tuple[str | int, ...]:
    """Returns the keys, field names and indices in a leaf's name.

    Examples:
      >>> path_of(".params['block.1'][0].weight")
      ('params', 'block.1', 0, 'weight')
    """
    path: list[str | int] = []
    for match in _PATH_ENTRY.finditer(name):
        if match["literal"]:
            path.append(ast.literal_eval(match["literal"]))
        elif match["index"]:
            path.append(int(match["index"]))
        else:
            path.append(match["field"] or match["other"] or match["custom"])
    return tuple(path)


def nested(leaves: Mapping[tuple[str | int, ...], Any]) -> PyTree:
    """Returns leaves, given by path, as nested dicts; the indices 0 to n - 1 become a list.

    Examples:
      >>> nested({("layers", 0): 1.0, ("layers", 1): 2.0, ("scale",): 3.0})
      {'layers': [1.0, 2.0], 'scale': 3.0}
    """
    if () in leaves:
        return leaves[()]
    children: dict[str | int, dict[tuple[str | int, ...], Any]] = {}
    for (key, *rest), leaf in leaves.items():
        children.setdefault(key, {})[tuple(rest)] = leaf
    if children and children.keys() == set(range(len(children))):
        return [nested(children[index]) for index in range(len(children))]
    return {key: nested(child) for key, child in children.items()}


def is_key(leaf: Any) -> bool:
    """Returns whether a leaf is an array of random keys."""
    return hasattr(leaf, "dtype") and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
