"""Reads indexed sources: objects with `__len__` and `__getitem__`, such as a PyTorch dataset."""

import itertools
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data, hashing
from gossip_jax.runner.tasks.data import LazyExamples
from gossip_jax.runner.tasks.loading import UserCodeError, user_code

_SAMPLED = 16  # examples that are read twice, to find out whether a source is random


def is_source(split: object) -> bool:
    """Returns whether a split is an indexed source. Arrays, tuples, lists and dicts are not."""
    is_indexed = hasattr(split, "__len__") and hasattr(split, "__getitem__")
    is_array = hasattr(split, "__array__") or isinstance(split, str | bytes | Mapping)
    return is_indexed and not is_array and jax.tree_util.all_leaves([split])


class Readers:
    """Decides which threads read the sources of a dataset. Those may share one file handle."""

    def __init__(self, num_threads: int):
        self._num_threads, self._lock = num_threads, threading.Lock()
        self._pool = ThreadPoolExecutor(num_threads, "gossip-jax-read") if num_threads > 1 else None

    def read(self, fetch: Callable[[list[int]], list[PyTree]], indices: np.ndarray) -> list[PyTree]:
        """Returns `fetch(indices)`. A single thread is the caller's, to which a source may be bound."""
        if self._pool is None:
            with self._lock:  # each asynchronous worker reads in its own thread
                return fetch(indices.tolist())
        parts = np.array_split(indices, min(self._num_threads, len(indices)))
        return [*itertools.chain(*self._pool.map(fetch, [part.tolist() for part in parts]))]


def opened(source: Any, what: str, readers: Readers) -> LazyExamples:
    """Returns the examples of a source, after reading a few of them.

    Args:
      source: returns one example, a pytree, for each index.
      what: names the source in messages.
      readers: those of its dataset.

    Raises:
      ValueError: the source is empty or fails, or its examples cannot be stacked.
    """

    def fetch(indices: list[int]) -> list[PyTree]:
        with user_code(f"reading {what}"):
            if hasattr(source, "__getitems__"):  # as in PyTorch's DataLoader
                examples = [*source.__getitems__(indices)]
            else:
                examples = [source[index] for index in indices]
        if len(examples) != len(indices):
            raise UserCodeError(f"the __getitems__ of {what} must return a list of the examples")
        return [_as_pytree(one) for one in examples]

    with user_code(f"the length of {what}"):
        size = len(source)
    if not size:
        raise ValueError(f"{what} has no examples")
    (first,) = readers.read(fetch, np.zeros(1, int))
    stack = _Stacker(first, what)

    def read(indices: np.ndarray) -> PyTree:
        return stack(readers.read(fetch, indices), indices)

    spread = np.linspace(0, size - 1, min(size, _SAMPLED)).astype(np.int64)
    sample, again = (data.without_strings(read(spread)) for _ in range(2))
    if not jax.tree.leaves(sample):
        raise ValueError(f"the examples of {what} hold no numbers: tokenise their text")
    is_repeatable = hashing.of_arrays(sample) == hashing.of_arrays(again)
    return LazyExamples(read, range(size), sample, is_repeatable)


def _as_pytree(example: object) -> PyTree:
    """JAX takes other mappings than dicts, such as the result of a tokeniser, for leaves."""
    return dict(example) if isinstance(example, Mapping) else example


def _is_array(value: object) -> bool:
    """Returns whether a list stands for an array, as in the rows of a Hugging Face dataset."""
    return isinstance(value, list) and all(
        isinstance(one, int | float | str) or _is_array(one) for one in value
    )


class _Stacker:
    """Stacks examples into arrays, and requires the structure, shapes and dtypes of the first one."""

    def __init__(self, first: PyTree, what: str):
        named, self._structure = jax.tree.flatten_with_path(first, _is_array)
        self._names = [f"{what}, example{jax.tree_util.keystr(path)}," for path, _ in named]
        self._what, self._first = what, list[np.ndarray]()
        for name, (_, leaf) in zip(self._names, named, strict=True):
            with user_code(f"converting {name} to an array"):
                self._first.append(array := np.asarray(leaf))
            if array.dtype.kind in "OMm":
                raise ValueError(f"{name} must be numbers or text; got {type(leaf).__name__}")

    def __call__(self, examples: Sequence[PyTree], indices: np.ndarray) -> PyTree:
        try:
            columns = [*zip(*map(self._structure.flatten_up_to, examples), strict=True)]
        except ValueError as error:
            raise UserCodeError(
                f"all examples of {self._what} must have the structure of the first: {error!s:.200}"
            ) from error
        stacked = zip(self._names, self._first, columns, strict=True)
        return self._structure.unflatten(_column(*one, indices) for one in stacked)


def _column(name: str, first: np.ndarray, values: Sequence[Any], indices: np.ndarray) -> np.ndarray:
    """Stacks one leaf of some examples."""
    if first.dtype.kind in "SU":  # only `groups` and `labels` read text, and none reads a list of it
        return np.array([""] * len(values) if first.ndim else values, first.dtype.kind)
    with user_code(f"converting {name} to an array"):
        arrays = [np.asarray(one) for one in values]
    for shape, dtype in {(one.shape, one.dtype) for one in arrays} - {(first.shape, first.dtype)}:
        if shape != first.shape or not holds(first.dtype, dtype):
            at = next(i for i, one in enumerate(arrays) if (one.shape, one.dtype) == (shape, dtype))
            raise UserCodeError(
                f"{name} is {dtype}{[*shape]} at index {indices[at]}, but {first.dtype}"
                f"{[*first.shape]} at index 0: pad all examples to one shape, and give them one dtype"
            )
    return np.array(arrays, first.dtype)


def holds(dtype: np.dtype, other: np.dtype) -> bool:
    """Returns whether values of another dtype can be converted to `dtype` on the devices."""
    if other.kind in "OSUMm":
        return False
    dtype, other = map(jax.dtypes.canonicalize_dtype, (dtype, other))
    with jax.numpy_dtype_promotion("standard"):
        return jax.dtypes.canonicalize_dtype(jnp.promote_types(dtype, other)) == dtype
