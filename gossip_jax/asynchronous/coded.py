"""A snapshot whose large leaves are sent with a few bits per entry: `join(wire_bits=...)`.

The large leaves are cut into *blocks*, which are rotated at random and then quantised to *codes*. The
*probes* of a block are a few of its entries, from which both sides choose the same quantisation step.

The snapshot is sent in *chunks*, messages of a few MiB. They hold the probes of the large leaves, then
the other leaves as they are, then the codes. Codes depend on the partner's probes, which arrive while
the other leaves are sent.
"""

import collections
import contextlib
import functools
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array

from gossip_jax.asynchronous import layout
from gossip_jax.asynchronous.layout import Chunks, Correction, Layout, Snapshot
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._lattice import BLOCK, PROBES

_BLOCKS_PER_BATCH = 256
"""One call codes a batch of blocks. Only two shapes are compiled: a full batch and the last one."""


class CodedSnapshot:
    """Codes an exact `Snapshot` on the host, and offers the same methods for an exchange."""

    def __init__(self, exact: Snapshot, bits: int, exchange: str):
        """Derives the noise that both sides share from the ID of the exchange."""
        self._bits = bits
        self._seed = np.uint32(zlib.crc32(exchange.encode()))
        self._coded = [i for i, leaf in enumerate(exact.leaves) if _is_coded(leaf)]
        self._plain = [i for i, leaf in enumerate(exact.leaves) if not _is_coded(leaf)]
        self._large = exact.subset(self._coded)
        self._small = exact.subset(self._plain)
        self._num_blocks = sum(math.ceil(leaf.size / BLOCK) for leaf in self._large.leaves)
        num_batches = math.ceil(self._num_blocks / _BLOCKS_PER_BATCH)
        self._probe_chunks = _batches_by_chunk(num_batches, bytes_per_block=4 * PROBES)
        self._code_chunks = _batches_by_chunk(num_batches, bytes_per_block=BLOCK * bits // 8)
        self._first_code_chunk = len(self._probe_chunks) + self._small.num_chunks
        self.num_chunks = self._first_code_chunk + len(self._code_chunks)
        self.magnitudes = exact.magnitudes
        # (codes, quantisation steps) of each batch, which `chunks` stores for `correction`.
        self._encoded: collections.deque[tuple[Array, Array]] = collections.deque()

    def chunks(self, wait: Callable[[int], Chunks]) -> Iterator[tuple[np.ndarray, ...]]:
        """Yields the arrays of each chunk. It can be called only once.

        Args:
          wait: `wait(n)` returns the partner's chunks, once the first n of them have arrived.
        """
        batches = self._batches()
        # (rotated blocks, probes) of each batch, until the batch is coded.
        rotated: collections.deque[tuple[Array, Array]] = collections.deque()
        for batch_indices in self._probe_chunks:
            rotated.extend(_rotate(_on_cpu(next(batches)), self._seed) for _ in batch_indices)
            yield tuple(np.asarray(rotated[batch][1]) for batch in batch_indices)  # the probes

        yield from self._small.chunks()

        num_probe_chunks = len(self._probe_chunks)
        received = wait(num_probe_chunks)
        their_probes = [probes for index in range(num_probe_chunks) for probes in received[index]]
        for batch_indices in self._code_chunks:
            for batch in batch_indices:
                # The blocks get no name, so that they are freed before the chunk is sent.
                encoded = _encode(*rotated.popleft(), their_probes[batch], self._seed, self._bits)
                self._encoded.append(encoded)
            yield tuple(np.asarray(self._encoded[batch][0]) for batch in batch_indices)  # the codes

    def correction(self, chunks: Chunks, alpha: float) -> Correction:
        """Returns `α (other − own)`, given the partner's chunks. For large leaves it is an estimate."""
        first_plain_chunk = len(self._probe_chunks)
        plain_chunks = {i: chunks.pop(first_plain_chunk + i) for i in range(self._small.num_chunks)}
        small = self._small.correction(plain_chunks, alpha)

        def their_codes() -> Iterator[np.ndarray]:
            for index in range(self._first_code_chunk, self.num_chunks):
                yield from chunks.pop(index)

        def pieces() -> Iterator[np.ndarray]:
            """Yields the blocks of the correction, without the padding at the end of each leaf."""
            blocks = self._decoded(their_codes(), alpha)
            for leaf in self._large.leaves:
                for start in range(0, leaf.size, BLOCK):
                    yield next(blocks)[: leaf.size - start]

        large = layout.assemble(pieces(), self._large.leaves)
        values = dict(zip(self._plain + self._coded, small.values + large, strict=True))
        return Correction(
            [values[i] for i in sorted(values)], [self._plain[i] for i in small.nonnegative]
        )

    def compile(self) -> None:
        """Compiles the coding, by using it on zeros."""
        batch_sizes = {min(self._num_blocks, _BLOCKS_PER_BATCH), self._num_blocks % _BLOCKS_PER_BATCH}
        for num_blocks in batch_sizes - {0}:
            blocks, probes = _rotate(_on_cpu(np.zeros((num_blocks, BLOCK), np.float32)), self._seed)
            codes, step = _encode(blocks, probes, np.asarray(probes), self._seed, self._bits)
            _decode(codes, np.asarray(codes), step, self._seed, self._bits)

    def _batches(self) -> Iterator[np.ndarray]:
        """Yields the large leaves as batches of blocks. No block holds entries of two leaves."""

        def all_blocks() -> Iterator[np.ndarray]:
            for flat in self._large.drain():
                yield from np.split(flat, range(BLOCK, flat.size, BLOCK))

        blocks = all_blocks()
        for first in range(0, self._num_blocks, _BLOCKS_PER_BATCH):
            batch = np.zeros((min(_BLOCKS_PER_BATCH, self._num_blocks - first), BLOCK), np.float32)
            for row, block in zip(batch, blocks, strict=False):
                row[: block.size] = block
            yield layout.finite(batch)

    def _decoded(self, their_codes: Iterator[np.ndarray], alpha: float) -> Iterator[np.ndarray]:
        """Yields the correction block by block."""
        for theirs in their_codes:
            codes, step = self._encoded.popleft()
            difference = np.asarray(_decode(codes, theirs, step, self._seed, self._bits))
            yield from layout.finite(difference) * np.float32(alpha)


def for_exchange(replica_layout: Layout, params: Any, exchange: str) -> Snapshot | CodedSnapshot:
    """Starts the snapshot for an exchange, in the format that the layout has on the wire."""
    snapshot = replica_layout.snapshot(params)
    if replica_layout.wire_bits:
        return CodedSnapshot(snapshot, replica_layout.wire_bits, exchange)
    return snapshot


def _is_coded(leaf: layout.Leaf) -> bool:
    return _lattice.is_coded(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype)) and not leaf.is_variance


def _batches_by_chunk(num_batches: int, bytes_per_block: int) -> Sequence[range]:
    """Returns the indices of the batches that each chunk holds."""
    batches_per_chunk = max(layout.CHUNK_BYTES // (bytes_per_block * _BLOCKS_PER_BATCH), 1)
    starts = range(0, num_batches, batches_per_chunk)
    return [range(start, min(start + batches_per_chunk, num_batches)) for start in starts]


def _on_cpu(array: np.ndarray) -> Array:
    """Puts an array on the CPU, since on an accelerator a call would wait behind a training step."""
    with contextlib.suppress(RuntimeError):  # JAX_PLATFORMS leaves out the CPU
        return jax.device_put(array, jax.local_devices(backend="cpu")[-1])
    return jax.device_put(array)


def _noise(seed: Array) -> _lattice.Noise:
    return _lattice.draw_noise(jax.random.key(seed, impl="threefry2x32"))


@jax.jit
def _rotate(batch: Array, seed: Array) -> tuple[Array, Array]:
    """Returns the rotated blocks of a batch [blocks, BLOCK], and their probes."""
    noise = _noise(seed)
    blocks = _lattice.rotate(batch, noise)
    return blocks, _lattice.probe(blocks, noise)


@functools.partial(jax.jit, static_argnums=4)
def _encode(
    blocks: Array, probes: Array, their_probes: Array, seed: Array, bits: int
) -> tuple[Array, Array]:
    """Returns the codes of rotated blocks, and the quantisation steps that both sides share."""
    step = _lattice.step_size(probes, their_probes, bits)
    return _lattice.encode(blocks, step, _noise(seed), bits), step


@functools.partial(jax.jit, static_argnums=4)
def _decode(codes: Array, their_codes: Array, step: Array, seed: Array, bits: int) -> Array:
    """Estimates the partner's blocks minus this side's, [blocks, BLOCK], from the codes of both."""
    blocks = _lattice.decode(codes, their_codes, step, bits)
    return _lattice.unrotate(blocks, _noise(seed), blocks.shape)
