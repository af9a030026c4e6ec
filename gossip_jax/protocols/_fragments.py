"""Partitions of the parameters into the fragments of streaming DiLoCo.

A *fragment* is a part of the model that is synchronised at one time. It is a list of *pieces*, each a
leaf or some of a leaf's rows. A *label* is the number of a fragment, and `count` is always the number
of fragments.
"""

import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, get_args

import jax
import numpy as np

from gossip_jax._base._typing import PyTree

Pattern = Literal["auto", "contiguous", "strided", "sliced"]

_Label = int | np.ndarray
"""The fragment of a whole leaf, or the fragment of each of its rows."""


class Piece(NamedTuple):
    """A leaf of the parameters, or some of its rows along the first axis."""

    leaf: int  # the position among the flattened leaves
    rows: slice | np.ndarray | None = None  # None for the whole leaf

    def select(self, array: Any) -> Any:
        """Returns this piece of an array with the shape of its leaf."""
        return array if self.rows is None else array[self.rows]

    def replace(self, array: Any, values: Any) -> Any:
        """Returns an array with the shape of its leaf, with this piece set to `values`."""
        return values if self.rows is None else array.at[self.rows].set(values)


def read_pieces(pieces: Sequence[Piece], tree: PyTree) -> list[Any]:
    """Returns some pieces of a tree with the parameters' structure."""
    leaves = jax.tree.leaves(tree)
    return [piece.select(leaves[piece.leaf]) for piece in pieces]


def write_pieces(pieces: Sequence[Piece], tree: PyTree, values: Sequence[Any]) -> PyTree:
    """Returns the tree with some pieces set to `values`."""
    leaves, structure = jax.tree.flatten(tree)
    for piece, value in zip(pieces, values, strict=True):
        leaves[piece.leaf] = piece.replace(leaves[piece.leaf], value)
    return structure.unflatten(leaves)


def check_pattern(owner: str, pattern: Any) -> None:
    """Raises ValueError for an unknown name. Labels are checked once the parameters are known."""
    if isinstance(pattern, str) and pattern not in get_args(Pattern):
        raise ValueError(
            f"{owner}: pattern must be one of {', '.join(get_args(Pattern))}, a pytree of fragment "
            f"numbers, or a function that returns one; got {pattern!r}"
        )


def partition(owner: str, params: PyTree, count: int, pattern: Any) -> list[list[Piece]]:
    """Returns the pieces in each of `count` fragments.

    Raises:
      ValueError: the labels in `pattern` do not fit the parameters or the number of fragments.
    """
    leaves = jax.tree.leaves(params)
    if pattern is None:
        pattern = "auto"
    if not isinstance(pattern, str):
        labels = _user_labels(owner, params, count, pattern)
    elif pattern == "strided" and _is_scanned(leaves, count):
        labels = _labels_by_rows(leaves, count, strided=True)
    elif pattern == "strided":
        labels = _labels_by_layer(params, count)
    elif pattern == "sliced":
        labels = _labels_by_rows(leaves, count, strided=False)
    else:
        labels = _contiguous_labels(leaves, count)
        has_empty_fragment = len(set(labels)) < count
        if pattern == "auto" and has_empty_fragment and _is_scanned(leaves, count):
            labels = _labels_by_rows(leaves, count, strided=False)

    fragments: list[list[Piece]] = [[] for _ in range(count)]
    for index, label in enumerate(labels):
        numbers = np.unique(label)
        for number in numbers:
            rows = None if len(numbers) == 1 else _as_slice(np.flatnonzero(label == number))
            fragments[number].append(Piece(index, rows))
    return fragments


def differs_from_contiguous(params: PyTree, count: int, pattern: Any) -> bool:
    """Whether a named or default pattern gives other fragments than "contiguous" does."""
    if not isinstance(pattern, str | None):
        return False

    def outline(pattern: str | None) -> list[list[tuple[int, bool]]]:
        """Lists each fragment's leaves, and whether it holds the whole of each."""
        fragments = []
        for pieces in partition("", params, count, pattern):
            fragments.append([(piece.leaf, piece.rows is None) for piece in pieces])
        return fragments

    return outline(pattern) != outline("contiguous")


def _is_scanned(leaves: Sequence[Any], count: int) -> bool:
    """Whether most parameters are in stacks of matrices whose layers divide evenly among fragments."""
    stacked_size = sum(leaf.size for leaf in leaves if leaf.ndim >= 3 and leaf.shape[0] % count == 0)
    return 2 * stacked_size > sum(leaf.size for leaf in leaves)


def _contiguous_labels(leaves: Sequence[Any], count: int) -> list[int]:
    """Labels the leaves so that the fragments hold consecutive leaves, and are about equally large."""
    sizes = np.array([leaf.size for leaf in leaves], float)
    middles = np.cumsum(sizes) - sizes / 2  # a leaf goes to the fragment that holds its middle
    labels = (middles * count // max(sizes.sum(), 1)).astype(int)
    return np.minimum(labels, count - 1).tolist()


def _labels_by_rows(leaves: Sequence[Any], count: int, strided: bool) -> list[_Label]:
    """Splits each leaf of at least `count` rows among all fragments. The other leaves stay whole.

    If `strided`, row r goes to fragment r mod `count`. Otherwise each fragment gets consecutive rows.
    """

    def label(leaf: Any) -> np.ndarray | None:
        if not leaf.ndim or leaf.shape[0] < count:
            return None
        rows = np.arange(leaf.shape[0])
        return rows % count if strided else rows * count // len(rows)

    return _label_remaining([label(leaf) for leaf in leaves], leaves, count)


def _labels_by_layer(params: PyTree, count: int) -> list[_Label]:
    """Puts layer n into fragment n mod `count`; n is the first number in a leaf's path.

    The leaves without a number go to the smallest fragments.
    """

    def label(path: jax.tree_util.KeyPath) -> int | None:
        number = re.search(r"\d+", jax.tree_util.keystr(path))
        return None if number is None else int(number[0]) % count

    labels = [label(path) for path, _ in jax.tree.leaves_with_path(params)]
    return _label_remaining(labels, jax.tree.leaves(params), count)


def _label_remaining(labels: list[Any], leaves: Sequence[Any], count: int) -> list[_Label]:
    """Assigns the leaves whose label is None, largest first, each to the smallest fragment so far."""
    fragment_sizes = np.zeros(count)
    for label, leaf in zip(labels, leaves, strict=True):
        if label is not None:
            np.add.at(fragment_sizes, label, leaf.size / np.size(label))
    for index in sorted(range(len(leaves)), key=lambda index: -leaves[index].size):
        if labels[index] is None:
            labels[index] = int(fragment_sizes.argmin())
            fragment_sizes[labels[index]] += leaves[index].size
    return labels


def _user_labels(owner: str, params: PyTree, count: int, pattern: Any) -> list[np.ndarray]:
    """Returns the checked label of each leaf, from a user's pytree of labels or function."""

    def for_all_leaves(label: Any, subtree: PyTree) -> PyTree:
        return jax.tree.map(lambda _: label, subtree)

    # Labels with the structure of a callable model, as in Equinox, are callable too.
    is_function = callable(pattern) and type(pattern) is not type(params)
    labels = pattern(params) if is_function else pattern
    try:
        expanded = jax.tree.map(for_all_leaves, labels, params)
        flat = [np.asarray(label) for label in jax.tree.structure(params).flatten_up_to(expanded)]
    except (ValueError, TypeError) as error:
        raise ValueError(
            f"{owner}: pattern must have the structure of the parameters, or be a prefix of it, with "
            f"integers or NumPy arrays as leaves: {str(error).splitlines()[0]}"
        ) from error
    for label, (path, leaf) in zip(flat, jax.tree.leaves_with_path(params), strict=True):
        is_valid = label.dtype.kind in "iu" and ((label >= 0) & (label < count)).all()
        if not is_valid or label.shape not in ((), leaf.shape[:1]):
            raise ValueError(
                f"{owner}: the pattern of {jax.tree_util.keystr(path) or 'the parameters'} must be a "
                f"fragment number from 0 to {count - 1}, or an array with one for each row of shape "
                f"{leaf.shape}; got {np.array2string(label, threshold=16)}"
            )
    return flat


def _as_slice(rows: np.ndarray) -> slice | np.ndarray:
    """Returns evenly spaced rows as a slice, which XLA handles faster than a gather."""
    strides = set(np.diff(rows).tolist())
    if len(strides) > 1:
        return rows
    stride = strides.pop() if strides else 1
    return slice(int(rows[0]), int(rows[-1]) + 1, stride)
