"""Named arrays as raw bytes, and the layout that describes them."""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import xxhash

Layout = dict[str, tuple[str, list[int]]]
"""The dtype and the shape of each array, by name, as JSON values."""


def layout(arrays: Mapping[str, np.ndarray]) -> Layout:
    """Returns the dtype and the shape of each array, which `split` needs to read their bytes."""
    return {name: (array.dtype.name, list(array.shape)) for name, array in arrays.items()}


def size(layout: Layout) -> int:
    """Returns the total size in bytes of the arrays in a layout."""
    return sum(math.prod(shape) * jnp.dtype(dtype).itemsize for dtype, shape in layout.values())


def pieces(arrays: Mapping[str, np.ndarray], length: int) -> Iterator[np.ndarray]:
    """Yields the bytes of all arrays, in order, in pieces of `length`. The last may be shorter."""
    parts: list[np.ndarray] = []  # the beginning of the next piece
    missing_bytes = length  # the bytes that this piece still lacks
    for array in arrays.values():
        rest = as_bytes(array)
        while len(rest) >= missing_bytes:
            yield np.concatenate([*parts, rest[:missing_bytes]])
            rest = rest[missing_bytes:]
            parts = []
            missing_bytes = length
        parts.append(rest)
        missing_bytes -= len(rest)
    if missing_bytes < length:
        yield np.concatenate(parts)


def split(content: np.ndarray, layout: Layout) -> dict[str, np.ndarray]:
    """Returns views of the arrays whose bytes follow each other in `content`."""
    arrays = {}
    start = 0
    for name, (dtype, shape) in layout.items():
        arrays[name] = np.ndarray(shape, jnp.dtype(dtype), content.data, start)
        start += arrays[name].nbytes
    return arrays


def as_bytes(array: np.ndarray) -> np.ndarray:
    """Returns an array's bytes; a view if it is contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def digest(arrays: Any) -> str:
    """Returns a checksum of the values in a tree of NumPy arrays."""
    hasher = xxhash.xxh128()
    for leaf in jax.tree.leaves(arrays):
        hasher.update(as_bytes(leaf).data)
    return hasher.hexdigest()
