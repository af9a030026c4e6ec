"""Exact digests of plain values and of arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import xxhash
from jax.typing import ArrayLike
from jaxtyping import PyTree

_CHUNK = 2**24  # bytes


def of_text(value: object) -> str:
    """Digests the `repr` of numbers, strings and containers of them."""
    return xxhash.xxh3_64_hexdigest(ascii(value).encode())


def of_arrays(tree: PyTree) -> str:
    """Digests all bytes of a pytree's arrays, with their shapes and their dtypes on the devices."""
    digest = xxhash.xxh3_64()
    for leaf in jax.tree.leaves(tree):
        array = np.atleast_1d(on_host(leaf))
        dtype = jax.dtypes.canonicalize_dtype(array.dtype)
        digest.update(f"{dtype.name}{np.shape(leaf)}".encode())
        rows_per_chunk = max(_CHUNK * len(array) // max(array.nbytes, 1), 1)
        for start in range(0, len(array), rows_per_chunk):
            chunk = np.ascontiguousarray(array[start : start + rows_per_chunk], dtype)
            digest.update(chunk.reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def on_host(leaf: ArrayLike) -> np.ndarray:
    """Returns a leaf as a NumPy array. A random key is converted to its bits."""
    if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        leaf = jax.random.key_data(leaf)
    return np.asarray(leaf)
