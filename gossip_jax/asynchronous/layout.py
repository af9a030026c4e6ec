"""Which leaves of a replica are exchanged, and how they move between device, host and wire.

A *snapshot* is a copy of those leaves. It is sent in *chunks*, messages of at most `CHUNK_BYTES`, and a
chunk consists of *pieces*, each a range of one flattened leaf. An *exact* snapshot is not rounded for
the wire. The *correction* is what an exchange adds to the parameters.
"""

import contextlib
import functools
import hashlib
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.core import Tracer

from gossip_jax._base import wire
from gossip_jax.asynchronous.exchange import correction
from gossip_jax.asynchronous.messages import Signature

CHUNK_BYTES = 4 * 2**20  # a third of a second at 100 Mbit/s, so that a timeout sees progress

# Arrays at these paths hold variances or second moments in flax, haiku, Keras, PyTorch or optax. A
# delayed correction could make them negative, so they move towards the other snapshot instead.
_VARIANCE = re.compile(
    r"\b(var|variance|running_var|moving_variance)\W*(value)?$"
    r"|\b(var_ema|nu|sum_of_squares|v_row|v_col)\b"
)
# Other arrays with this many entries may be variances too, so a peer warns if they turn negative.
_WATCHED_SIZES = range(4, 2**16 + 1)


Chunks = dict[int, tuple[np.ndarray, ...]]
"""The chunks of a snapshot that have arrived, by index."""


class NonFiniteError(ArithmeticError):
    """A snapshot contains NaN or infinity."""


class Piece(NamedTuple):
    """A range of elements of a flattened leaf."""

    leaf: int
    elements: slice


class Correction(NamedTuple):
    """The effect of an exchange.

    Attributes:
      values: what is added to each leaf.
      nonnegative: the indices of the leaves that may be variances under another name: they are small,
        and have no negative entry in either snapshot.
    """

    values: list[Array]
    nonnegative: list[int]


class Leaf(NamedTuple):
    """An exchanged array's type and placement, which results keep so that no step is recompiled."""

    shape: tuple[int, ...]
    dtype: np.dtype
    is_variance: bool
    sharding: jax.sharding.Sharding | None  # None for a NumPy array
    is_committed: bool

    @property
    def size(self) -> int:
        """The number of entries."""
        return math.prod(self.shape)

    def put(self, array: np.ndarray) -> Array:
        """Copies an array to the leaf's devices."""
        if self.sharding is None or self.is_committed:
            return jax.device_put(array, self.sharding)
        # Naming the device in `device_put` would commit the array, unlike the original leaf.
        device = next(iter(self.sharding.device_set))
        with jax.default_device(device):
            return jax.device_put(array)


class Layout:
    """The exchanged leaves of a pytree: its floating-point arrays, as far as the mask selects them."""

    def __init__(self, params: Any, mask: Any, wire_dtype: np.dtype | None, wire_bits: int | None):
        """Keeps the shapes and dtypes of `params`, but no reference to its arrays.

        Raises:
          ValueError: the mask does not fit, no leaf is selected, or a leaf spans several processes.
          TypeError: a selected leaf is complex.
        """
        leaves_with_paths, self._structure = jax.tree.flatten_with_path(params)
        is_selected = _broadcast_mask(mask, params)
        # These lists describe the exchanged leaves, and `_indices` locates them among all leaves.
        self._indices: list[int] = []
        self._paths: list[str] = []
        self._types: list[tuple[tuple[int, ...], np.dtype]] = []
        for index, (keys, leaf) in enumerate(leaves_with_paths):
            path = jax.tree_util.keystr(keys)
            if is_selected[index] and _is_exchangeable(path, leaf):
                self._indices.append(index)
                self._paths.append(path)
                self._types.append(_shape_and_dtype(leaf))
        if not self._indices:
            selected = "" if mask is None else " that the mask selects"
            raise ValueError(f"params has no floating-point array{selected}")
        self.wire_dtype = wire_dtype
        self.wire_bits = wire_bits
        self._variances = frozenset(i for i, path in enumerate(self._paths) if _VARIANCE.search(path))

    def signature(self, alpha: float) -> Signature:
        """Returns what two peers must agree on for their corrections to cancel."""
        num_parameters = sum(math.prod(shape) for shape, _ in self._types)
        dtypes = ", ".join(sorted({dtype.name for _, dtype in self._types}))
        summary = (
            f"{num_parameters:,} parameters in {len(self._types)} arrays ({dtypes}), alpha={alpha}, "
            f"wire_dtype={self.wire_dtype}, wire_bits={self.wire_bits}"
        )
        leaves = [(shape, dtype.name) for shape, dtype in self._types]
        digest = hashlib.sha256(repr((summary, self._paths, leaves, CHUNK_BYTES)).encode())
        return Signature(digest.hexdigest(), summary)

    def select(self, params: Any) -> list[Any]:
        """Returns the exchanged leaves; raises ValueError if their shapes or dtypes have changed."""
        leaves, structure = jax.tree.flatten(params)
        if structure != self._structure:
            raise ValueError(f"params has the structure {structure}, but joined as {self._structure}")
        selected = [leaves[index] for index in self._indices]
        for path, leaf, (shape, dtype) in zip(self._paths, selected, self._types, strict=True):
            if isinstance(leaf, Tracer):
                raise ValueError("a peer cannot be used inside jax.jit: call it between the steps")
            if _shape_and_dtype(leaf) != (shape, dtype):
                raise ValueError(
                    f"params{path} is {leaf.dtype}{list(leaf.shape)}, but joined as "
                    f"{dtype}{list(shape)}"
                )
        return selected

    def replace(self, params: Any, selected: Sequence[Any]) -> Any:
        """Returns `params` with other values for the exchanged leaves."""
        self.select(params)  # raises an error if `params` does not fit the layout
        leaves = jax.tree.leaves(params)
        for index, leaf in zip(self._indices, selected, strict=True):
            leaves[index] = leaf
        return jax.tree.unflatten(self._structure, leaves)

    def add(self, params: Any, correction: Correction, alpha: float) -> Any:
        """Returns `params` plus a correction, whose buffers are donated to the result.

        A variance is first scaled by `1 − α`, since its correction is `α other`.
        """
        corrected = _add(self.select(params), correction.values, self._variances, alpha)
        return self.replace(params, corrected)

    def turned_negative(self, before: Any, after: Any, correction: Correction) -> list[str]:
        """Returns the paths of the leaves that had no negative entry until `correction` was added."""
        old = self.select(before)
        new = self.select(after)
        indices = correction.nonnegative
        values = jax.device_get([new[index] for index in indices])
        return [
            self._paths[index]
            for index, value in zip(indices, values, strict=True)
            if (value < 0).any() and (np.asarray(old[index]) >= 0).all()
        ]

    def compile(self, params: Any, alpha: float) -> None:
        """Compiles the snapshot and the addition, so that no exchange pauses training for it."""
        leaves = self.select(params)
        _copy.lower(leaves, self.wire_dtype).compile()
        _add.lower(leaves, leaves, self._variances, alpha).compile()

    def snapshot(self, params: Any, is_exact: bool = False) -> Snapshot:
        """Starts a copy on the device: in the wire dtype, or if `is_exact` without rounding."""
        wire_dtype = None if is_exact else self.wire_dtype
        copies, magnitudes = _copy(self.select(params), wire_dtype)
        return Snapshot(copies, magnitudes, self.describe(params), wire_dtype)

    def describe(self, params: Any) -> list[Leaf]:
        """Returns the type and the placement of each exchanged leaf."""
        leaves = []
        for index, array in enumerate(self.select(params)):
            shape, dtype = self._types[index]
            is_variance = index in self._variances
            if isinstance(array, Array):
                leaves.append(Leaf(shape, dtype, is_variance, array.sharding, array.committed))
            else:
                leaves.append(Leaf(shape, dtype, is_variance, sharding=None, is_committed=False))
        return leaves


class Snapshot:
    """A copy of the exchanged leaves, which the user's step cannot donate.

    It starts on the device and moves to the host leaf by leaf. Its methods block, and are meant for a
    background thread.
    """

    def __init__(
        self, copies: list[Any], magnitudes: Array, leaves: list[Leaf], dtype: np.dtype | None
    ):
        """Takes the copies, in the wire `dtype` if there is one, and describes the original leaves."""
        self._copies = copies
        self._magnitudes = magnitudes
        self.leaves = leaves
        self._chunks = _chunks(leaves, dtype)
        self.num_chunks = len(self._chunks)

    def magnitudes(self) -> list[float]:
        """Returns the largest absolute value of each leaf, before it was rounded for the wire."""
        return np.asarray(self._magnitudes).tolist()

    def chunks(self, wait: object = None) -> Iterator[tuple[np.ndarray, ...]]:
        """Yields the bytes of each chunk's pieces; raises NonFiniteError if one is not finite.

        `wait` is unused. Only a `CodedSnapshot` needs the partner's chunks to make its own.
        """
        for pieces in self._chunks:
            yield tuple(finite(self._on_host(piece)).view(np.uint8) for piece in pieces)

    def correction(self, chunks: Chunks, alpha: float) -> Correction:
        """Returns `α (other − own)` on the device, given the chunks of the other snapshot.

        For a variance it is `α other`, and `Layout.add` scales the current value by `1 − α`.
        Both snapshots are used up: their memory is freed piece by piece as the result is computed.

        Raises:
          NonFiniteError: the result is not finite.
        """
        watched = {
            i
            for i, leaf in enumerate(self.leaves)
            if leaf.size in _WATCHED_SIZES and not leaf.is_variance
        }

        def values() -> Iterator[np.ndarray]:
            for piece, data in _pop_pieces(chunks, self._chunks):
                own = self._on_host(piece)
                leaf = self.leaves[piece.leaf]
                if piece.elements.stop == leaf.size:
                    self._copies[piece.leaf] = None
                other = data.view(own.dtype)
                if piece.leaf in watched and ((own < 0).any() or (other < 0).any()):
                    watched.remove(piece.leaf)
                if leaf.is_variance:
                    own = np.zeros_like(own)
                with np.errstate(over="ignore", invalid="ignore"):
                    value = correction(own, other, alpha, leaf.dtype)
                yield finite(value)

        arrays = assemble(values(), self.leaves)  # this also narrows down `watched`
        return Correction(arrays, sorted(watched))

    def subset(self, indices: list[int]) -> Snapshot:
        """Moves some leaves of an exact snapshot into a new snapshot."""
        copies = [self._copies[index] for index in indices]
        for index in indices:
            self._copies[index] = None
        return Snapshot(copies, self._magnitudes, [self.leaves[index] for index in indices], None)

    def drain(self) -> Iterator[np.ndarray]:
        """Yields each leaf flattened on the host, and removes it from the snapshot."""
        while self._copies:
            yield np.asarray(self._copies.pop(0)).reshape(-1)

    def _on_host(self, piece: Piece) -> np.ndarray:
        """Returns a piece's entries. The first access to a leaf moves all of it to the host."""
        leaf = self._copies[piece.leaf]
        if isinstance(leaf, Array):
            self._copies[piece.leaf] = np.asarray(leaf).reshape(-1)  # drops the copy on the device
        return self._copies[piece.leaf][piece.elements]


@functools.partial(jax.jit, static_argnums=1)
def _copy(leaves: list[Array], dtype: np.dtype | None) -> tuple[list[Array], Array]:
    """Returns copies of the leaves in the wire dtype, and the largest absolute value of each leaf."""
    copies = [jnp.copy(wire.round_to(leaf, dtype).astype(dtype or leaf.dtype)) for leaf in leaves]
    magnitudes = [jnp.max(jnp.abs(leaf).astype(jnp.float32), initial=0) for leaf in leaves]
    return copies, jnp.stack(magnitudes)


@functools.partial(jax.jit, donate_argnums=1, static_argnums=(2, 3))
def _add(
    leaves: list[Array], changes: list[Array], variances: frozenset[int], alpha: float
) -> list[Array]:
    """Adds the changes to the leaves. The leaves listed in `variances` are first scaled by 1 − α."""
    return [
        (leaf * (1 - alpha) if index in variances else leaf) + change
        for index, (leaf, change) in enumerate(zip(leaves, changes, strict=True))
    ]


def _chunks(leaves: list[Leaf], wire_dtype: np.dtype | None) -> list[list[Piece]]:
    """Splits the leaves into chunks of at most CHUNK_BYTES. Small leaves share a chunk."""
    chunks: list[list[Piece]] = [[]]
    free_bytes = CHUNK_BYTES
    for index, leaf in enumerate(leaves):
        start = 0
        size = leaf.size
        itemsize = (wire_dtype or leaf.dtype).itemsize
        while start < size:
            if free_bytes < itemsize:
                chunks.append([])
                free_bytes = CHUNK_BYTES
            stop = min(size, start + free_bytes // itemsize)
            chunks[-1].append(Piece(index, slice(start, stop)))
            free_bytes -= (stop - start) * itemsize
            start = stop
    return chunks


def _pop_pieces(chunks: Chunks, pieces: list[list[Piece]]) -> Iterator[tuple[Piece, np.ndarray]]:
    """Yields each piece with its bytes, and removes each chunk from `chunks` as it is read."""
    for index, chunk_pieces in enumerate(pieces):
        yield from zip(chunk_pieces, chunks.pop(index), strict=True)


def unpack(chunks: Chunks, leaves: list[Leaf]) -> Iterator[np.ndarray]:
    """Yields the pieces of an exact snapshot. Empties `chunks` to free memory."""
    for piece, data in _pop_pieces(chunks, _chunks(leaves, None)):
        yield data.view(leaves[piece.leaf].dtype)


def assemble(pieces: Iterator[np.ndarray], leaves: list[Leaf]) -> list[Array]:
    """Joins consecutive pieces into leaves, and moves each to the device as soon as it is complete."""
    arrays = []
    for leaf in leaves:
        flat = np.empty(leaf.size, leaf.dtype)
        num_filled = 0
        while num_filled < leaf.size:
            piece = next(pieces)
            flat[num_filled : num_filled + piece.size] = piece
            num_filled += piece.size
        arrays.append(leaf.put(flat.reshape(leaf.shape)).block_until_ready())
    return arrays


def finite(array: np.ndarray) -> np.ndarray:
    """Returns the array; raises NonFiniteError if it holds NaN or infinity."""
    with np.errstate(invalid="ignore"):
        if not np.isfinite(array).all():
            raise NonFiniteError
    return array


def _shape_and_dtype(leaf: Any) -> tuple[tuple[int, ...], np.dtype]:
    return leaf.shape, np.dtype(jax.dtypes.canonicalize_dtype(leaf.dtype))


def _is_exchangeable(path: str, leaf: Any) -> bool:
    if not isinstance(leaf, Array | np.ndarray | np.generic | jax.ShapeDtypeStruct):
        return False
    if jnp.issubdtype(leaf.dtype, jnp.complexfloating):
        raise TypeError(f"params{path} is {leaf.dtype}; only real floating-point arrays are exchanged")
    if not jnp.issubdtype(leaf.dtype, jnp.floating):
        return False
    if isinstance(leaf, Array) and not leaf.is_fully_addressable:
        raise ValueError(f"params{path} is sharded over several processes; a replica must fit in one")
    return True


def _broadcast_mask(mask: Any, params: Any) -> list[bool]:
    """Returns one bool for each leaf of `params`."""
    mask = True if mask is None else mask
    # A mask with the structure of a callable model (equinox) is itself callable. So only a callable
    # that is a leaf, and not a pytree with children, is taken for a function of `params`.
    if callable(mask) and jax.tree_util.all_leaves([mask]):
        mask = mask(params)
    if all(isinstance(leaf, bool | np.bool_) for leaf in jax.tree.leaves(mask)):
        with contextlib.suppress(ValueError):
            return jax.tree.leaves(jax.tree.broadcast(mask, params))
    raise ValueError(
        f"mask must be a pytree of bools with the structure of params or a prefix of it, or a function "
        f"that returns one; got {jax.tree.structure(mask)} for {jax.tree.structure(params)}"
    )
