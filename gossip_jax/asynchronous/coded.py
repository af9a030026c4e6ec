"""A snapshot whose large leaves are sent with a few bits an entry: `join(wire_bits=...)`.

Its chunks hold the probes of the large leaves, then the other leaves as they are, then the codes. Codes
depend on the partner's probes, which arrive while the other leaves are sent.
"""

import collections
import contextlib
import functools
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

_BLOCKS_PER_GROUP = 256  # coded in one call, so that only two shapes are compiled


class CodedSnapshot:
    """Has the methods of the exact `Snapshot` that it wraps. It codes on the host."""

    def __init__(self, exact: Snapshot, bits: int, exchange: str):
        """Derives the noise that both sides share from the ID of the exchange."""
        self._bits = bits
        self._seed = np.uint32(zlib.crc32(exchange.encode()))
        self._coded = [i for i, leaf in enumerate(exact.leaves) if _is_coded(leaf)]
        self._plain = [i for i, leaf in enumerate(exact.leaves) if not _is_coded(leaf)]
        self._large, self._small = exact.subset(self._coded), exact.subset(self._plain)
        self._blocks = sum(-(-leaf.size // BLOCK) for leaf in self._large.leaves)
        groups = -(-self._blocks // _BLOCKS_PER_GROUP)
        self._probe_chunks = _split(groups, 4 * PROBES)
        self._code_chunks = _split(groups, BLOCK * bits // 8)
        self._first_codes = len(self._probe_chunks) + self._small.num_chunks
        self.num_chunks = self._first_codes + len(self._code_chunks)
        self.magnitudes = exact.magnitudes
        self._encoded = collections.deque[tuple[Array, Array]]()  # each group's codes and step sizes

    def chunks(self, wait: Callable[[int], Chunks]) -> Iterator[tuple[np.ndarray, ...]]:
        """Yields the bytes of each chunk, once. `wait(n)` returns the partner's, after its first n."""
        groups = self._groups()
        rotated = collections.deque[tuple[Array, Array]]()
        for chunk in self._probe_chunks:
            rotated.extend(_rotate(_on_cpu(next(groups)), self._seed) for _ in chunk)
            yield tuple(np.asarray(rotated[group][1]) for group in chunk)
        yield from self._small.chunks()
        received = wait(count := len(self._probe_chunks))
        theirs = [probes for index in range(count) for probes in received[index]]
        for chunk in self._code_chunks:
            for group in chunk:
                self._encoded.append(_encode(*rotated.popleft(), theirs[group], self._seed, self._bits))
            yield tuple(np.asarray(self._encoded[group][0]) for group in chunk)

    def correction(self, chunks: Chunks, alpha: float) -> Correction:
        """See `Snapshot.correction`. The difference of the large leaves is an estimate."""
        plain = {i: chunks.pop(len(self._probe_chunks) + i) for i in range(self._small.num_chunks)}
        small = self._small.correction(plain, alpha)
        codes = (group for i in range(self._first_codes, self.num_chunks) for group in chunks.pop(i))
        blocks = self._decoded(codes, alpha)
        leaves = self._large.leaves
        pieces = (next(blocks)[: one.size - i] for one in leaves for i in range(0, one.size, BLOCK))
        large = layout.assemble(pieces, leaves)
        values = dict(zip(self._plain + self._coded, small.values + large, strict=True))
        return Correction(
            [values[i] for i in sorted(values)], [self._plain[i] for i in small.nonnegative]
        )

    def compile(self) -> None:
        """Compiles the coding, by using it on zeros."""
        sizes = {min(self._blocks, _BLOCKS_PER_GROUP), self._blocks % _BLOCKS_PER_GROUP}
        for size in sizes - {0}:
            blocks, probes = _rotate(_on_cpu(np.zeros((size, BLOCK), np.float32)), self._seed)
            codes, step = _encode(blocks, probes, np.asarray(probes), self._seed, self._bits)
            _decode(codes, np.asarray(codes), step, self._seed, self._bits)

    def _groups(self) -> Iterator[np.ndarray]:
        """Yields the large leaves as groups of blocks. No block holds entries of two leaves."""
        blocks = (
            block
            for flat in self._large.drain()
            for block in np.split(flat, range(BLOCK, flat.size, BLOCK))
        )
        for first in range(0, self._blocks, _BLOCKS_PER_GROUP):
            group = np.zeros((min(_BLOCKS_PER_GROUP, self._blocks - first), BLOCK), np.float32)
            for row, block in zip(group, blocks, strict=False):
                row[: block.size] = block
            yield layout.finite(group)

    def _decoded(self, their_codes: Iterator[np.ndarray], alpha: float) -> Iterator[np.ndarray]:
        """Yields the correction block by block."""
        for theirs in their_codes:
            codes, step = self._encoded.popleft()
            difference = np.asarray(_decode(codes, theirs, step, self._seed, self._bits))
            yield from layout.finite(difference) * np.float32(alpha)


def for_exchange(of: Layout, params: Any, exchange: str) -> Snapshot | CodedSnapshot:
    """Starts the snapshot for an exchange, in the format that the layout has on the wire."""
    snapshot = of.snapshot(params)
    return CodedSnapshot(snapshot, of.wire_bits, exchange) if of.wire_bits else snapshot


def _is_coded(leaf: layout.Leaf) -> bool:
    return _lattice.is_coded(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype)) and not leaf.is_variance


def _split(groups: int, bytes_per_block: int) -> Sequence[range]:
    """Returns the groups of each chunk."""
    count = max(layout.CHUNK_BYTES // (bytes_per_block * _BLOCKS_PER_GROUP), 1)
    return [range(first, min(first + count, groups)) for first in range(0, groups, count)]


def _on_cpu(array: np.ndarray) -> Array:
    """On an accelerator, each call would wait behind a training step."""
    with contextlib.suppress(RuntimeError):  # JAX_PLATFORMS leaves out the CPU
        return jax.device_put(array, jax.local_devices(backend="cpu")[-1])
    return jax.device_put(array)


def _noise(seed: Array) -> _lattice.Noise:
    return _lattice.draw_noise(jax.random.key(seed, impl="threefry2x32"))


@jax.jit
def _rotate(group: Array, seed: Array) -> tuple[Array, Array]:
    noise = _noise(seed)
    blocks = _lattice.rotate(group, noise)
    return blocks, _lattice.probe(blocks, noise)


@functools.partial(jax.jit, static_argnums=4)
def _encode(blocks: Array, own: Array, theirs: Array, seed: Array, bits: int) -> tuple[Array, Array]:
    step = _lattice.step_size(own, theirs, bits)
    return _lattice.encode(blocks, step, _noise(seed), bits), step


@functools.partial(jax.jit, static_argnums=4)
def _decode(own: Array, theirs: Array, step: Array, seed: Array, bits: int) -> Array:
    blocks = _lattice.decode(own, theirs, step, bits)
    return _lattice.unrotate(blocks, _noise(seed), blocks.shape)
