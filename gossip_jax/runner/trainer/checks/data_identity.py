"""The part of a run's identity that concerns a user's data and frozen parameters.

The identity is a digest for each named *part*, such as "training data". A *sketch* summarises data so
that a difference in the last bits of floats can be told from an edit. The digest `INCOMPLETE` marks a
part that cannot be compared.
"""

import functools
import json
from collections.abc import Callable, Hashable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset, LazyExamples
from gossip_jax.runner.tasks.fingerprints import hashing, outlines, sketches
from gossip_jax.runner.tasks.fingerprints.digests import Digest, Floats
from gossip_jax.runner.tasks.fingerprints.sketches import Sketch
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.trainer.data import read_digests
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.data.partition import validation_set
from gossip_jax.runner.trainer.data.read_digests import Reading
from gossip_jax.runner.trainer.tracing.lowering import INCOMPLETE

FROZEN = "frozen parameters"

IN_MEMORY = {f"{name} in memory": name for name in ("training data", "validation data", "test data")}
"""A memory-mapped split's columns in memory are a separate part. This maps its name to the split's."""

OF_THE_ORDER = (
    "seed",
    "workers",
    "batch_size",
    "steps",
    "eval_every",
    "shuffle_intervals",
    "asynchronous",
    "shards",
    "dirichlet_alpha",
    "train_examples",
    "validation_examples",
    "holds_out_tenth",
    "origin",
)
"""The settings that decide what each worker reads, and which examples are held out."""


class DataIdentity:
    """Digests arrays whole, and a source (`LazyExamples`) or a `Stream` by what is read from it.

    Args:
      config: the checked settings.
      dataset: the data that they name.
      frozen: returns the task's frozen parameters.
      known: the digests that were made for other runs on this dataset. New ones are added.
      batches: the run's batches, if they have been made.

    Attributes:
      has_version: whether `Dataset.about` has a version or a checksum, which stands for all that cannot
        be compared.
      needs_readings: whether the run records what it reads, and is compared by reading that again.
    """

    def __init__(
        self,
        config: Resolved,
        dataset: Dataset,
        frozen: Callable[[], PyTree],
        known: dict[Hashable, Any],
        batches: Batches | None,
    ):
        self._config = config
        self._dataset = dataset
        self._frozen = frozen
        self._known = known
        self._batches = batches
        self._order = tuple(config.select(OF_THE_ORDER).values())
        # A built-in task comes with a checksum of its data, and a user may give one too. It replaces
        # the digests of the data. Otherwise loading adds an `adapter.Checksum`, which does not count.
        self._has_checksum = not isinstance(dataset.about.get("sha256"), adapter.Checksum)
        self.has_version = self._has_checksum or "version" in dataset.about
        self.needs_readings = isinstance(dataset.train, Stream | LazyExamples) and not self.has_version

    @property
    def batches(self) -> Batches:
        """The run's batches. They are made only when asked for, since comparing arrays needs none."""
        if self._batches is None:
            self._batches = Batches(self._config, self._dataset)
        return self._batches

    @property
    def description(self) -> str | None:
        """The digest of `Dataset.about`, or None if that holds a checksum of the data."""
        if self._has_checksum:
            return None
        described = {name: value for name, value in self._dataset.about.items() if name != "sha256"}
        return hashing.of_text(json.dumps(described, sort_keys=True))

    def batch(self, size: int) -> PyTree:
        """Returns the shapes of a training batch."""
        if isinstance(self._dataset.train, Stream):
            return data.batch_shapes(self._once("batch", lambda: self.batches.batch, self._order), size)
        return data.batch_shapes(data.without_strings(self._dataset.train), size)

    def parts(self) -> dict[str, str]:
        """Returns the exact digest of each part."""
        parts = {name: self._part(name) for name in self._sets} | self._of_reading()
        if self._config.data.shards != "iid":
            parts |= self._of_shards()
        return parts

    def of_split(self) -> dict[str, str]:
        """Returns the parts that decide which examples are held out of the training set."""
        names = (name for name in self._sets if name.startswith(("training", "validation")))
        parts = {name: self._part(name) for name in names} | self._of_reading()
        if self._config.data.shards == "by_group":  # the split leaves each group an example
            parts |= self._of_shards()
        return parts

    def _of_shards(self) -> dict[str, str]:
        if isinstance(self._dataset.train, Stream | LazyExamples):
            return {}
        return {"shards": self._once("shards", self._classes, self._config.data.shards == "by_group")}

    def _of_reading(self) -> dict[str, str]:
        """Returns the part of a stream or a source that is trained on. Arrays have no such part.

        Its digest covers no examples. A stream's only says how it is compared: by its version
        ("described") or by readings ("read"). A source's covers its length and shapes.
        """
        if self._has_checksum:
            return {}
        train = self._dataset.train
        if isinstance(train, Stream):
            return {"stream": "described" if self.has_version else self._as_read("read")}
        if not isinstance(train, LazyExamples):
            return {}
        digest = self._as_read(_shapes_of(train))
        # A source that `redraws` has new random numbers in each pass over the data. With a version, no
        # examples are compared that would show this, so the digest says it.
        if train.redraws and self.has_version:
            digest += " in passes"
        return {"training data": digest}

    def varies(self, name: str) -> bool:
        """Returns whether a part is a source that differs between two readings."""
        if self.has_version or not isinstance(self._sets.get(name), LazyExamples):
            return False
        return not sketches.are_close(self._sketch(name), self._compute_sketch(name))

    def has_read(self, worker: int, reading: Reading) -> bool | None:
        """Returns whether a worker would read the same again, or None if two new attempts differ.

        `reading` records what the worker has read, with the sketch of a sample of it.

        Raises:
          ValueError: the source or the stream fails.
        """

        def compare() -> bool | None:
            first = self.read_again(worker, reading)
            if sketches.are_close(first, reading.sketch):
                return True
            second = read_digests.read_again(self.batches, worker, reading.sample())
            if sketches.are_close(first, second):
                return False
            return None

        return self._once("reading", compare, self._order, worker, reading)

    def read_again(self, worker: int, reading: Reading) -> Sketch:
        """Returns the sketch that a reading's sample has now. Raises like `has_read`."""

        def read() -> Sketch:
            return read_digests.read_again(self.batches, worker, reading.sample())

        return self._once("sample", read, self._order, worker, reading)

    def first_batches(self) -> str:
        """Digests the first batch of each worker, if the run is compared by what it reads; else "".

        If two readings differ, the digest covers no batch.
        """

        def digest() -> str:
            workers = range(self._config.training.workers if self.batches.is_repeatable else 0)
            return hashing.of_arrays([self.batches.read(worker, np.ones(1, int)) for worker in workers])

        return self._once("first batches", digest, self._order) if self.needs_readings else ""

    @functools.cached_property
    def _sets(self) -> dict[str, PyTree]:
        """The arrays or sources that are digested before the run, by the name of their part.

        The validation data is None if its examples are not digested here. Its part then covers only
        the settings `_held_out`.
        """
        dataset = self._dataset
        sets: dict[str, PyTree] = {"validation data": None}
        if not self._has_checksum:
            sets = {"validation data": dataset.validation, "test data": dataset.test}
            is_source = isinstance(dataset.train, LazyExamples)
            if not isinstance(dataset.train, Stream | LazyExamples):
                sets["training data"] = data.without_strings(dataset.train)
            elif dataset.validation is None and is_source and not self.has_version:
                sets["validation data"] = self._once(
                    "held out", lambda: validation_set(self._config, dataset), self._order
                )
            splits = dataset.train, dataset.validation, dataset.test
            for name, split in zip(IN_MEMORY, splits, strict=True):
                if isinstance(split, LazyExamples) and split.in_memory:
                    sets[name] = split.in_memory
        if self._config.task.import_task().frozen is not None:
            sets[FROZEN] = self._frozen()
        return sets

    def _part(self, name: str) -> str:
        """Returns the exact digest of a part; for floats a `Digest`, which can also describe them."""
        digest = self._digest(name)
        if not self._has_floats(self._sets[name]):
            return digest
        return Digest(digest, functools.partial(self._floats, name))

    def _floats(self, name: str) -> Floats:
        """Describes a part's floats, so that they can be compared up to rounding."""
        examples = self._sets[name]
        sketch = sketches.to_text(self._sketch(name))
        if isinstance(examples, LazyExamples):
            return Floats(sketch)
        # An outline is a second summary, which allows for the rounding of another kind of device.
        outline = self._once(f"outline of {name}", lambda: outlines.of(examples))
        # As in `Floats.of`, the outline begins with a value that must be exactly equal, by default 0.
        held_out_settings = self._held_out if name == "validation data" else 0
        return Floats(sketch, (hashing.of_text(held_out_settings), *outline))

    def _digest(self, name: str) -> str:
        """Hashes a part: arrays whole, a source with a version by its shapes, another by its sketch.

        A source without a version that differs between two readings gives `INCOMPLETE`.
        """
        examples = self._sets[name]
        if not isinstance(examples, LazyExamples):
            digest = self._once(name, lambda: hashing.of_arrays(examples))
        elif self.has_version:
            digest = _shapes_of(examples)
        elif examples.is_repeatable:
            digest = hashing.of_arrays(self._sketch(name).view(np.uint8))
        else:
            return INCOMPLETE
        if name != "validation data":
            return digest
        return hashing.of_text(self._held_out if self._has_checksum else [digest, self._held_out])

    @property
    def _held_out(self) -> list[object]:
        """The dataset's settings for validation, which count as a part of the validation data."""
        return [self._dataset.num_validation, self._dataset.scores_initial]

    def _has_floats(self, examples: PyTree) -> bool:
        """Returns whether a part's digest covers floats. A source's does only if it hashes a sketch."""
        if isinstance(examples, LazyExamples):
            return examples.is_repeatable and not self.has_version and self._has_floats(examples.sample)
        dtypes = (
            jnp.result_type(leaf) if isinstance(leaf, jax.Array) else np.asarray(leaf).dtype
            for leaf in jax.tree.leaves(examples)
        )
        return any(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes)

    def _sketch(self, name: str) -> Sketch:
        """Returns a part's cached sketch. A held-out set's is cached for each order of the data."""
        is_held_out = name == "validation data" and self._dataset.validation is None
        key = self._order if is_held_out else None
        return self._once(f"sketch of {name}", lambda: self._compute_sketch(name), key)

    def _compute_sketch(self, name: str) -> Sketch:
        examples = self._sets[name]
        if isinstance(examples, LazyExamples):
            sketch = read_digests.of_held_out(examples)
        else:
            sketch = sketches.of(examples)
        if name == "validation data":
            return sketch + sketches.of(None, self._held_out)
        return sketch

    def _as_read(self, digest: str) -> str:
        """Returns the digest, or `INCOMPLETE` if the run needs readings and two of them differ."""
        is_random = self.needs_readings and not self._once("is repeatable", self._is_repeatable)
        return INCOMPLETE if is_random else digest

    def _is_repeatable(self) -> bool:
        train = self._dataset.train
        return self.batches.is_repeatable if isinstance(train, Stream) else data.is_repeatable(train)

    def _classes(self) -> str:
        """Digests the examples' labels or groups that decide the shards, by rank and not by value."""
        task = self._config.task
        classify = task.groups if self._config.data.shards == "by_group" else task.labels
        ids = None if classify is None else classify(self._dataset.train)
        if ids is None:
            return INCOMPLETE
        _, ranks = np.unique(ids, return_inverse=True)
        return hashing.of_arrays(ranks)

    def _once[T](self, name: str, make: Callable[[], T], *key: Hashable) -> T:
        """Calls `make` once for all runs with the same dataset, `name` and `key`."""
        full_key = (name, self._config.data_key, *key)
        if full_key not in self._known:
            self._known[full_key] = make()
        return self._known[full_key]


def _shapes_of(examples: LazyExamples) -> str:
    """Digests a source's length, and the dtypes and shapes of its columns."""
    shapes = jax.tree.leaves(data.batch_shapes(examples, len(examples)))
    return hashing.of_text([(shape.dtype.name, shape.shape) for shape in shapes])
