"""Reads indexed sources: objects with `__len__` and `__getitem__`, lists of examples, memory maps.

A *column* is a leaf of an example, or of a split. A *visit* identifies an example in one pass over a
source: it is the example's index plus the source's length times the number of the pass.
"""

import functools
import itertools
import math
import mmap
import threading
from collections.abc import Buffer, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import KeyPath, keystr
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import LazyExamples
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.user import grain_passes
from gossip_jax.runner.tasks.user.loading import UserCodeError, user_code
from gossip_jax.runner.util import memory, numerics

_SAMPLED = 16  # examples that are read twice, to find out whether a source is random
_MAX_COLUMNS = 7  # a list of up to this many arrays holds columns, and a longer one holds examples
_BYTES_PER_INDEX = 56  # at the peak, while the examples are shuffled and divided

# The arguments of the enclosing `stoppable`.
_stop = ContextVar[tuple[Callable[[], bool], int]]("stop")


class ReadingStopped(Exception):
    """The run is to stop, so some examples were not read."""


def stoppable(must_stop: Callable[[], bool], batch_size: int) -> AbstractContextManager[Any]:
    """Lets this thread read sources batch by batch, and raise `ReadingStopped` once `must_stop()`."""
    return _stop.set((must_stop, batch_size))


def is_source(split: Any) -> bool:
    """Returns whether a split is read as it is needed. The others are pytrees of arrays in memory."""
    if _is_list_of_examples(split) or _is_mapped(split):
        return True
    is_array = hasattr(split, "__array__") or isinstance(split, str | bytes | Mapping)
    has_items = hasattr(split, "__getitem__") or isinstance(split, Iterable)
    return has_items and not is_array and jax.tree_util.all_leaves([split])


def _is_list_of_examples(split: object) -> bool:
    """Returns whether a split is a list of examples. A short list of arrays with axes holds columns."""
    if not isinstance(split, list):
        return False
    return len(split) > _MAX_COLUMNS or not all(getattr(item, "ndim", 0) for item in split)


def _is_mapped(split: Any) -> bool:
    """Returns whether a split is a pytree of equally long arrays, and one is a view of a file."""
    leaves = jax.tree.leaves(split)
    is_mapped = any(isinstance(leaf, np.ndarray) and leaf.ndim and _is_in_file(leaf) for leaf in leaves)
    return is_mapped and len({np.shape(leaf)[:1] for leaf in leaves}) == 1


def _is_in_file(array: object) -> bool:
    """Returns whether an array is a view of a memory map, through any number of other views."""
    if isinstance(array, mmap.mmap):
        return True
    base = array.obj if isinstance(array, memoryview) else getattr(array, "base", None)
    return base is not None and _is_in_file(base)


class Readers:
    """Decides which threads read the sources of a dataset, which may share one file handle."""

    def __init__(self, num_threads: int):
        self._num_threads = num_threads
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(num_threads, "gossip-jax-read") if num_threads > 1 else None

    def read[T](self, fetch: Callable[[list[int]], T], indices: np.ndarray) -> list[T]:
        """Returns what `fetch` gives for consecutive parts of the indices.

        Within `stoppable`, a part is at most one batch, and a stop is checked before each part.
        With a single thread, the caller's thread reads, since a source may be bound to that thread.
        """
        must_stop, max_size = _stop.get((lambda: False, len(indices)))
        part_size = min(max_size, math.ceil(len(indices) / self._num_threads))
        starts = range(0, len(indices), part_size)

        def read_part(start: int) -> T:
            if must_stop():
                raise ReadingStopped
            return fetch(indices[start : start + part_size].tolist())

        if self._pool is not None:
            return list(self._pool.map(read_part, starts))
        with self._lock:  # each asynchronous worker reads in its own thread
            return [read_part(start) for start in starts]


def opened(source: Any, what: str, readers: Readers) -> LazyExamples:
    """Returns the examples of a source, after reading a few of them.

    Args:
      source: a split that `is_source`.
      what: names the source in messages.
      readers: the threads that read the sources of its dataset.

    Raises:
      ValueError: the source is empty or too long, fails, or its examples cannot be stacked.
    """
    is_mapped = not _is_list_of_examples(source) and _is_mapped(source)
    source = _Mapped(source) if is_mapped else source
    num_examples = _length(source, what)
    stages = grain_passes.stages(source)
    redraws = any(grain_passes.is_random(stage) for stage in stages)
    repeats = any(grain_passes.repeats(stage) for stage in stages)

    @functools.lru_cache
    def in_pass(pass_number: int) -> Any:
        return grain_passes.in_pass(source, pass_number, repeats) if redraws and pass_number else source

    def fetch(visits: list[int]) -> list[PyTree]:
        fetched = []
        for pass_number, pass_visits in itertools.groupby(visits, lambda visit: visit // num_examples):
            fetched += _fetch(
                in_pass(pass_number), [visit % num_examples for visit in pass_visits], what
            )
        return fetched

    def examples(visits: np.ndarray) -> list[PyTree]:
        return list(itertools.chain(*readers.read(fetch, visits)))

    stack = _Stacker(examples(np.zeros(1, int))[0], what)

    def read(visits: np.ndarray, is_batch: bool = True) -> PyTree:
        """Returns stacked examples. Unless `is_batch`, they include their strings and other objects."""
        if not is_mapped:
            return stack(examples(visits), visits % num_examples, is_batch)
        parts = readers.read(
            lambda part: data.take(source.arrays, np.array(part)), visits % num_examples
        )
        arrays = jax.tree.map(lambda *leaves: np.concatenate(leaves), *parts)
        require_32_bits(arrays, stack.used, what, visits % num_examples)
        return data.without_strings(arrays) if is_batch else arrays

    sampled_indices = np.linspace(0, num_examples - 1, min(num_examples, _SAMPLED)).astype(np.int64)
    sampled = examples(sampled_indices)
    sample = stack(sampled, sampled_indices)
    if not jax.tree.leaves(sample):
        raise ValueError(
            f"the examples of {what} hold no numbers: tokenise their text, or convert them"
        )

    def require(columns: set[KeyPath]) -> None:
        stack.used |= columns
        stack(sampled, sampled_indices)  # this raises if one of the columns cannot be stacked

    is_repeatable = hashing.of_arrays(sample) == hashing.of_arrays(read(sampled_indices))
    unfit = None  # why no validation set can be held out of this source
    if redraws or not is_repeatable:
        unfit = "is random"
    elif repeats:
        unfit = "repeats its examples"
    in_memory = source.in_memory() if is_mapped else {}
    return LazyExamples(
        read, require, range(num_examples), sample, is_repeatable, redraws, unfit, in_memory
    )


class _Mapped:
    """Arrays as a source. `opened` indexes them directly, except for its sample."""

    def __init__(self, arrays: PyTree):
        self.arrays = jax.tree.map(data.as_array, arrays)

    def __len__(self) -> int:
        return data.number_of(self.arrays)

    def __getitem__(self, index: int) -> PyTree:
        return data.take(self.arrays, index)

    def in_memory(self) -> dict[str, np.ndarray]:
        """Returns the columns of numbers that are in no file, by their paths."""
        columns = jax.tree.leaves_with_path(data.without_strings(self.arrays))
        return {keystr(path): column for path, column in columns if not _is_in_file(column)}


def _length(source: Any, what: str) -> int:
    if not (hasattr(source, "__len__") and hasattr(source, "__getitem__")):
        raise ValueError(
            f"{what} is a {type(source).__name__}, which lacks __len__ or __getitem__: give a dataset "
            f"that has both, such as Grain's MapDataset. For training, a Stream will do too"
        )
    with user_code(f"the length of {what}"):
        num_examples = len(source)
    if not num_examples:
        raise ValueError(f"{what} has no examples")
    max_examples = memory.host_limit() // _BYTES_PER_INDEX
    if num_examples > max_examples:
        raise ValueError(
            f"{what} has {num_examples:,} examples, but the memory holds the indices of only "
            f"{max_examples:,}. If it is endless, remove its repeat(): the trainer repeats it. "
            f"Otherwise make fewer and longer examples, or give a Stream"
        )
    return num_examples


def _fetch(source: Any, indices: list[int], what: str) -> list[PyTree]:
    """Returns copies of some examples, since the source may overwrite a buffer for the next one."""
    copies: list[PyTree] = []
    get_batch = getattr(source, "__getitems__", None)  # as in PyTorch's DataLoader
    try:
        with user_code(f"reading {what}"), numerics.precise_products():
            examples = get_batch(indices) if get_batch else (source[index] for index in indices)
            for example in examples:
                # JAX takes other mappings than dicts, such as the result of a tokeniser, for leaves.
                copies.append(_copied(dict(example) if isinstance(example, Mapping) else example))
    except UserCodeError as error:
        if get_batch and len(indices) > 1:
            for index in indices:  # this raises for the example that fails
                _fetch(source, [index], what)
        # Without `__getitems__`, the example that failed is the first that was not copied.
        failed = " or ".join(map(str, indices)) if get_batch else indices[len(copies)]
        raise UserCodeError(f"{error}, at index {failed} of {what}") from error
    if len(copies) != len(indices):
        raise UserCodeError(f"the __getitems__ of {what} must return a list of the examples")
    return copies


def _copied(value: Any) -> Any:
    """Returns an example, or a part of one, with its arrays copied into new NumPy arrays."""
    if isinstance(value, (int, float, str, bytes, np.generic)):
        return value
    if type(value) is dict:
        return {name: _copied(item) for name, item in value.items()}
    if hasattr(value, "__array__") or isinstance(value, Buffer):
        return np.asarray(value).copy()
    if type(value) in (list, tuple):
        return type(value)(map(_copied, value))
    return value if jax.tree_util.all_leaves([value]) else jax.tree.map(_copied, value)


def _is_array_as_list(value: object) -> bool:
    """Returns whether a list stands for an array, as in the rows of a Hugging Face dataset."""
    return isinstance(value, list) and all(
        isinstance(item, int | float | str) or _is_array_as_list(item) for item in value
    )


def _as_array(value: Any) -> np.ndarray:
    """Like `np.asarray`, but lists of unequal lengths give an object, which counts as not numeric."""
    try:
        return np.asarray(value)
    except ValueError:
        return np.array(None)


class _Stacker:
    """Stacks examples into arrays with the structure, the shapes and the dtypes of the first example.

    Attributes:
      used: the columns that the task is known to read. Another column may hold anything: if it cannot
        be stacked, a batch has the first example's values in its place.
    """

    def __init__(self, first: PyTree, what: str):
        self._first = data.without_strings(jax.tree.map(_as_array, first, is_leaf=_is_array_as_list))
        self._what = what
        columns = {path for path, _ in jax.tree.leaves_with_path(self._first)}
        # If there is only one column of numbers, the task is taken to read it.
        self.used: set[KeyPath] = columns if len(columns) == 1 else set()

    def __call__(
        self, examples: Sequence[PyTree], indices: np.ndarray, is_batch: bool = True
    ) -> PyTree:
        """Stacks examples. Unless `is_batch`, what cannot be stacked becomes an array of objects.

        `indices` are their indices in the source, which serve only for messages.
        """

        def stacked(path: KeyPath, first: PyTree, values: Sequence[Any]) -> PyTree:
            """Stacks the subtrees at `path`: `values` has one for each example, shaped like `first`."""
            name = f"{self._what}, example{keystr(path)},"
            try:
                if isinstance(first, np.ndarray):
                    return _stacked_column(name, first, values, indices, path in self.used)
                if not isinstance(first, data.NonNumericColumn):
                    # `first` is a container, so each of its direct children is stacked separately.
                    children, node = jax.tree.flatten_with_path(first, lambda tree: tree is not first)
                    rows = [
                        _children(name, node, value, index)
                        for value, index in zip(values, indices, strict=True)
                    ]
                    columns = zip(*rows, strict=True)
                    stacked_children = [
                        stacked(path + key, child, column)
                        for (key, child), column in zip(children, columns, strict=True)
                    ]
                    return node.unflatten(stacked_children)
            except UserCodeError:
                holds_used_column = any(column[: len(path)] == path for column in self.used)
                if not path or holds_used_column:
                    raise
            # The values are not numbers, or they cannot be stacked and the task does not read them.
            if is_batch:
                return jax.tree.map(lambda leaf: np.stack([leaf] * len(values)), first)
            return data.as_array(np.fromiter(values, object))

        return stacked((), self._first, examples)


def _children(name: str, node: Any, value: PyTree, index: int) -> list[PyTree]:
    """Returns the children of a container in example `index`, which must have the treedef `node`."""
    try:
        return node.flatten_up_to(value)
    except ValueError as error:
        raise UserCodeError(
            f"{name} must have the structure of the first, but at index {index}: {error!s:.200}"
        ) from error


def _stacked_column(
    name: str, first: np.ndarray, values: Sequence[Any], indices: np.ndarray, is_used: bool
) -> np.ndarray:
    """Stacks one leaf of some examples."""
    arrays = [_as_array(value) for value in values]
    forms = [(array.shape, array.dtype) for array in arrays]
    for shape, dtype in set(forms) - {(first.shape, first.dtype)}:
        if shape != first.shape or not holds(first.dtype, dtype):
            index = indices[forms.index((shape, dtype))]
            raise UserCodeError(
                f"{name} is {dtype}{list(shape)} at index {index}, but {first.dtype}"
                f"{list(first.shape)} at index 0: pad all examples to one shape, and give them one "
                f"dtype"
            )
    stacked = np.array(arrays)
    if is_used:
        _require_range(stacked, first.dtype, name, indices)
    return stacked.astype(first.dtype, copy=False)


def require_32_bits(
    examples: PyTree, used: set[KeyPath], what: str, indices: np.ndarray | range, unit: str = "index"
) -> None:
    """Raises ValueError if JAX would cut off an integer in the `used` columns of some arrays.

    The message calls the arrays `what`, and their row i `unit` and `indices[i]`, as in "step 7".
    """
    for path, leaf in jax.tree.leaves_with_path(examples):
        if path in used:
            _require_range(leaf, leaf.dtype, f"{what}, example{keystr(path)},", indices, unit)


def _require_range(
    values: np.ndarray, dtype: np.dtype, name: str, indices: np.ndarray | range, unit: str = "index"
) -> None:
    """Raises UserCodeError if `values`, [examples, ...], overflow JAX's version of an integer dtype."""
    dtype = jax.dtypes.canonicalize_dtype(dtype)
    if dtype.kind not in "iu" or dtype == values.dtype or not values.size:
        return
    limits = np.iinfo(dtype)
    if values.min() < limits.min or values.max() > limits.max:
        position = tuple(np.argwhere((values < limits.min) | (values > limits.max))[0])
        raise UserCodeError(
            f"{name} holds {values[position]} at {unit} {indices[position[0]]}, which does not fit in "
            f"JAX's {dtype}: map such integers to smaller ones or to floats, or set JAX_ENABLE_X64=1"
        )


def holds(dtype: np.dtype, other: np.dtype) -> bool:
    """Returns whether JAX promotes another dtype to `dtype` on the devices, as int32 to float32."""
    if other.kind in "OSUTMm":  # objects, bytes, strings, dates or durations
        return False
    dtype = jax.dtypes.canonicalize_dtype(dtype)
    other = jax.dtypes.canonicalize_dtype(other)
    with jax.numpy_dtype_promotion("standard"):
        return jax.dtypes.canonicalize_dtype(jnp.promote_types(dtype, other)) == dtype
