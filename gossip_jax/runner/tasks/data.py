"""The `Dataset` of a task, and how its examples are split and sharded."""

import dataclasses
import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, NoReturn

import jax
import numpy as np
from jax import Array
from jax.tree_util import KeyPath
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from gossip_jax._base.keys import Purpose
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.shuffling import permutations

# The largest part that is read at once, when a source is read from end to end.
_PART_BYTES = 2**24
_PART_EXAMPLES = 2**14


@dataclasses.dataclass(frozen=True)
class Dataset:
    """The data of a task.

    Each split is a pytree of arrays whose first axis indexes the examples, or an indexed source: any
    other object with `__len__` and a `__getitem__` that returns one example, such as a dataset of
    PyTorch, Grain or Hugging Face, or a list of examples. A source is read as it is needed, by
    `__getitems__` if it has that, and so are memory-mapped arrays.

    Attributes:
      train: the training set, or a `Stream`.
      test: the test set.
      num_validation: how many training examples are held out for validation. Default: a tenth, but
        at most 4,096.
      validation: a validation set, used instead of holding examples out. `train` must then be in
        random order, because `--train-examples` takes its first examples.
      about: JSON values that describe the data. They are stored with a run, which refuses to resume
        if they have changed. A key "version" stands for all that cannot be compared, and for a source
        or a stream, which is then not read again. A key "sha256" stands for the arrays too.
      scores_initial: whether the initial model is tested too, as `aggregate_initial_NAME`, which suits
        a pretrained one. Default: if `train` is a stream. A run with `init_from` never tests it.
      read_threads: the number of threads that read a source at once. The default is safe for a source
        with one file handle or connection.
    """

    train: Any
    test: Any
    num_validation: int | None = None
    validation: Any = dataclasses.field(default=None, kw_only=True)
    about: dict[str, Any] = dataclasses.field(default_factory=dict, kw_only=True)
    scores_initial: bool | None = dataclasses.field(default=None, kw_only=True)
    read_threads: int = dataclasses.field(default=1, kw_only=True)

    @property
    def preprocessing(self) -> dict[str, Any]:
        """JSON values that the user of an exported model needs to prepare its inputs."""
        return {}

    def selects_by(self, validation: PyTree) -> bool:
        """Returns whether these examples may select a model. A test set used in their place may not."""
        # A validation set that the task gives itself always may, even if it is the test set.
        return self.validation is not None or validation is not self.test


@dataclasses.dataclass(frozen=True, eq=False)
class LazyExamples:
    """Some examples of an indexed source, which `read` turns into arrays.

    It is a single leaf that can be counted and indexed, so `take` and `number_of` accept it.

    Attributes:
      fetch: `(indices, is_batch) -> arrays`. Unless `is_batch`, the result also has the columns that
        cannot be stacked, such as strings. The index `i + k * len(source)` means example i in the
        k-th pass over the training set.
      require: `(paths) -> None`. It marks the columns at these paths as read by the task, so that from
        then on it is an error if one cannot be stacked.
      indices: the positions of these examples in the source.
      sample: a few examples from all parts of the source, as arrays without strings.
      is_repeatable: whether two readings of the sample were equal.
      redraws: whether the source's examples depend on the pass.
      unfit: why examples that are held out of the source cannot serve for validation, as in "is
        random"; None if they can.
      in_memory: the columns of the whole source that lie in memory beside a memory map, by path.
      classes: the results of `classes_of` for the whole source, which all seeds share.
    """

    fetch: Callable[[np.ndarray, bool], PyTree]
    require: Callable[[set[KeyPath]], None]
    indices: np.ndarray | range
    sample: PyTree
    is_repeatable: bool
    redraws: bool
    unfit: str | None
    in_memory: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    classes: dict[object, np.ndarray | None] = dataclasses.field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.indices)

    def __getitem__(self, chosen: np.ndarray | slice) -> LazyExamples:
        if isinstance(self.indices, range) and not isinstance(chosen, slice):
            return dataclasses.replace(self, indices=self.indices.start + self.indices.step * chosen)
        return dataclasses.replace(self, indices=self.indices[chosen])  # pyright: ignore

    def parts(self, multiple: int = 1) -> Iterator[LazyExamples]:
        """Yields consecutive parts that are small enough to read.

        The length of each part but the last is divisible by `multiple`.
        """
        example_bytes = sum(leaf[0].nbytes for leaf in jax.tree.leaves(self.sample))
        max_examples = min(_PART_BYTES // max(example_bytes, 1), _PART_EXAMPLES)
        part_length = max(max_examples // multiple, 1) * multiple
        return (self[start : start + part_length] for start in range(0, len(self), part_length))


def read(examples: PyTree) -> PyTree:
    """Returns examples as arrays. Raises ValueError if reading them from their source fails."""
    if not isinstance(examples, LazyExamples):
        return examples
    return examples.fetch(np.asarray(examples.indices), True)


def read_if_small(examples: PyTree) -> PyTree:
    """Reads a source's examples if they fit in a single part. Other examples are returned unchanged."""
    if not isinstance(examples, LazyExamples):
        return examples
    first_part = next(examples.parts())
    return read(examples) if len(first_part) == len(examples) else examples


def is_repeatable(examples: PyTree) -> bool:
    """Returns False for a source that differs between two readings, as with random augmentation."""
    return not isinstance(examples, LazyExamples) or examples.is_repeatable


def classes_of(
    examples: PyTree, classify: Callable[[PyTree], np.ndarray | None], indices: np.ndarray
) -> np.ndarray | None:
    """Returns a task's `labels` or `groups` of some examples, or None if it has no such function.

    `classify` applies that function to arrays of examples, and `indices` selects among `examples`. A
    source is read from end to end on the first call, and the result is cached. All selections from a
    source share that cache, so `examples` must then be the whole source.
    """
    if not isinstance(examples, LazyExamples):
        return classify(take(examples, indices))
    key = getattr(classify, "func", classify)  # partials of one function share an entry
    if key not in examples.classes:
        classes_by_part = []
        for part in examples.parts():
            part_classes = classify(part.fetch(np.asarray(part.indices), False))
            if part_classes is None:
                break
            classes_by_part.append(part_classes)
        examples.classes[key] = np.concatenate(classes_by_part) if classes_by_part else None
    classes = examples.classes[key]
    return None if classes is None else classes[indices]


class Examples(NamedTuple):
    """Labelled images. Once sharded, they have a leading axis of W workers."""

    image: Any  # uint8 or float32 [n, height, width, channels]
    label: Any  # int32 [n]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Images(Dataset):
    """A classification dataset of `Examples`. A model sees `(image / white - mean) / std`."""

    num_classes: int
    white: int  # the largest pixel value
    mean: tuple[float, ...]  # per channel
    std: tuple[float, ...]
    classes: tuple[str | int, ...] | None = None  # the user's label of each output of the model

    @property
    def preprocessing(self) -> dict[str, Any]:
        """The shape and normalisation of an input, and the labels of the outputs."""
        return {
            "shape": list(self.train.image.shape[1:]),
            "white": self.white,
            "mean": list(self.mean),
            "std": list(self.std),
            "classes": list(self.classes or range(self.num_classes)),
        }

    def selects_by(self, validation: PyTree) -> bool:
        """Returns False for the test set, also if a file has repeated it as its validation set."""
        return validation is not self.test


def batch_shapes(examples: PyTree, size: int) -> PyTree:
    """Returns the shapes of a batch of `size` examples, with their dtypes on the devices."""
    dtype_of = jax.dtypes.canonicalize_dtype
    if isinstance(examples, LazyExamples):
        examples = examples.sample
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((size, *leaf.shape[1:]), dtype_of(leaf.dtype)), examples
    )


def number_of(examples: PyTree) -> int:
    """Counts examples that are not sharded."""
    return len(jax.tree.leaves(examples)[0])


def checksum(arrays: Iterable[np.ndarray]) -> str:
    """Returns the SHA-256 of the shapes and values of arrays, without copying them whole."""
    digest = hashlib.sha256()
    for array in arrays:
        digest.update(repr(array.shape).encode())
        # A chunk holds about 2**20 values.
        rows_per_chunk = max(2**20 * len(array) // max(array.size, 1), 1)
        for start in range(0, len(array), rows_per_chunk):
            digest.update(array[start : start + rows_per_chunk].tobytes())
    return digest.hexdigest()


def hold_out[T](train: T, num_validation: int, key: Array) -> tuple[T, T]:
    """Splits the training set at random into training and validation examples.

    Raises:
      ValueError: one of the two would be empty.
    """
    num_examples = number_of(train)
    if not 0 < num_validation < num_examples:
        raise ValueError(
            f"validation examples are held out from the {num_examples} training examples, so there "
            f"must be 1 to {num_examples - 1} of them; got {num_validation}: set "
            f"{flag('validation_examples')} (in a table, validation_examples)"
        )
    order = _split_order(num_examples, key)
    return take(train, order[num_validation:]), take(train, order[:num_validation])


def shuffled[T](train: T, key: Array) -> T:
    """Returns the training set in the random order that `hold_out` uses."""
    return take(train, _split_order(number_of(train), key))


def take[T](examples: T, indices: np.ndarray | slice | int) -> T:
    """Returns the examples at these indices."""
    return jax.tree.map(lambda leaf: leaf[indices], examples)


def first[T](train: T, num_examples: int | None) -> T:
    """Returns the first `num_examples` examples, or all if it is None.

    Raises:
      ValueError: there are fewer.
    """
    if num_examples is not None and num_examples > number_of(train):
        raise ValueError(
            f"there are {number_of(train)} examples to train on; got "
            f"{flag('train_examples', num_examples)}"
        )
    return take(train, slice(num_examples))


def shard[T](train: T, num_workers: int) -> T:
    """Splits the training set into disjoint, equal shards, stacked: leaves [W, n / W, ...].

    Raises:
      ValueError: the number of examples is not a multiple of the number of workers.
    """
    num_examples = number_of(train)
    if num_examples % num_workers:
        divisible = num_examples - num_examples % num_workers
        raise ValueError(
            f"{num_examples} training examples cannot be divided equally among {num_workers} workers; "
            f"change {flag('workers')}, or use {flag('train_examples', divisible)}"
        )
    return jax.tree.map(
        lambda leaf: leaf.reshape(num_workers, num_examples // num_workers, *leaf.shape[1:]), train
    )


def _split_order(num_examples: int, key: Array) -> np.ndarray:
    """Returns the permutation [num_examples] whose first entries are held out for validation."""
    # `permutations` makes one for each row of integers to fold into the key. This is one empty row.
    return permutations(key, Purpose.SPLIT, np.empty((1, 0)), num_examples)[0]


class NonNumericColumn:
    """Takes the place of strings and other objects in a batch. It is a pytree without leaves."""

    def __eq__(self, other: object) -> NoReturn:
        """Raises TypeError, since a comparison with a string would otherwise be silently false."""
        raise TypeError(
            "a batch holds no strings or other objects: only the task's groups and labels can read them"
        )

    __hash__ = object.__hash__


jax.tree_util.register_pytree_node(
    NonNumericColumn, lambda _: ((), None), lambda *_: NonNumericColumn()
)


def as_array(values: ArrayLike) -> np.ndarray:
    """Like `np.asarray`, but strings have a fixed width, also those that pandas holds as objects."""
    array = np.asarray(values)
    if array.dtype.kind in "OT" and all(isinstance(value, str) for value in array.flat):
        return np.array(array.tolist(), str)
    return array


def is_numeric(array: np.ndarray) -> bool:
    """Returns False for an array of strings, times or objects."""
    return array.dtype.kind not in "OSUTMm"


def without_strings(examples: PyTree) -> PyTree:
    """Returns the examples without strings and other objects. Only `groups` and `labels` read those."""
    if isinstance(examples, LazyExamples):  # `read` leaves out a source's strings.
        return examples
    if all(is_numeric(leaf) for leaf in jax.tree.leaves(examples)):
        return examples
    return jax.tree.map(lambda leaf: leaf if is_numeric(leaf) else NonNumericColumn(), examples)
