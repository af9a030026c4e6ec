"""Estimates the difference of two replicas from a few bits per entry, without keeping any state.

Replicas differ by much less than their norm, so each side sends only the low bits of its quantised
values, as in Moniqua (Lu and De Sa, 2020, https://arxiv.org/abs/2002.11787). The range need not be
known in advance: after a random rotation the difference is about normal, so a few entries show its
size. Both sides run these pure functions on each leaf, with the same `Noise`:

    blocks = rotate(leaf, noise)
    probes = probe(blocks, noise)                           # first message
    step = step_size(probes, their_probes, bits)
    codes = encode(blocks, step, noise, bits)               # second message
    difference = unrotate(decode(codes, their_codes, step, bits), noise, leaf.shape)

The two sides' estimates are exact negatives. Blocks are independent, so they can be sent in any parts.
B is the number of blocks in a leaf. `Coder` sends the two messages of `wire_bits` along a route that is
a matching, so that each worker receives from the worker to which it sends.
"""

import dataclasses
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Float32, Int32, Key, UInt8

from gossip_jax._base import _buckets, _finite, keys
from gossip_jax._base._mesh import inner_axes, with_auto_axes
from gossip_jax._base._typing import PyTree
from gossip_jax.exchange._transport import Read, Swap, Transport

_SIDE = 64
BLOCK = _SIDE**2
"""The number of entries that are rotated together and share a step size."""
PROBES = 32
"""The number of rotated entries of a block that are sent in float32."""
_RESOLUTION = 2.0**-22  # the rounding error of a rotation in float32, relative to the largest probe

Blocks = Float32[Array, "B BLOCK"]
Probes = Float32[Array, "B PROBES"]
Codes = UInt8[Array, "B bytes"]


class Noise(NamedTuple):
    """The randomness that both sides share. It serves all blocks of an exchange."""

    signs: Float32[Array, "1 BLOCK"]
    dither: Float32[Array, "1 BLOCK"]  # in [0, 1)
    probes: Int32[Array, " PROBES"]  # positions in a block


def draw_noise(key: Key[Array, ""]) -> Noise:
    """Returns the noise of an exchange, from a key that both sides have."""
    with jax.threefry_partitionable(True):  # the same bits whatever the user's setting is
        words = jax.random.bits(key, (1, BLOCK), jnp.uint32)
    # The lowest bit of a word is a sign, the next 12 a position, and the highest 16 a dither.
    signs = 1 - 2 * (words & 1).astype(jnp.float32)
    probes = (words[0, :PROBES] >> 1).astype(jnp.int32) & (BLOCK - 1)
    return Noise(signs, (words >> 16).astype(jnp.float32) * 2.0**-16, probes)


def is_coded(leaf: Array | jax.ShapeDtypeStruct) -> bool:
    """Whether a leaf is floating point and fills a block.

    Smaller leaves are sent as they are. They cannot share a block, since they may differ in scale.
    """
    return leaf.size >= BLOCK and jnp.issubdtype(leaf.dtype, jnp.floating)


def padded_size(leaf: Array | jax.ShapeDtypeStruct) -> int:
    """Returns a leaf's size, rounded up to whole blocks. Leaves padded to it can be coded as one."""
    return leaf.size + -leaf.size % BLOCK


def messages(leaf: Array | jax.ShapeDtypeStruct, bits: int) -> list[jax.ShapeDtypeStruct]:
    """Returns the shapes of all messages that one side sends for a leaf."""
    if not is_coded(leaf):
        return [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype)]
    num_blocks = padded_size(leaf) // BLOCK
    return [
        jax.ShapeDtypeStruct((num_blocks, PROBES), jnp.float32),
        jax.ShapeDtypeStruct((num_blocks, BLOCK * bits // 8), jnp.uint8),
    ]


def rotate(leaf: Array, noise: Noise) -> Blocks:
    """Cuts a leaf into zero-padded blocks, and rotates each.

    Infinities count as 0, and so do magnitudes near float32's largest, as in a mask of `finfo.min`.
    """
    blocks = jnp.pad(leaf.astype(jnp.float32).ravel(), (0, -leaf.size % BLOCK)).reshape(-1, BLOCK)
    return _hadamard(_finite.without_masks(blocks) * noise.signs)


def unrotate(blocks: Blocks, noise: Noise, shape: tuple[int, ...]) -> Float32[Array, "..."]:
    """Rotates the blocks back, and returns them as a leaf of `shape`, without the padding."""
    return (_hadamard(blocks) * noise.signs).ravel()[: math.prod(shape)].reshape(shape)


def probe(blocks: Blocks, noise: Noise) -> Probes:
    """Returns the first message: a few entries of each rotated block."""
    return blocks[:, noise.probes]


def step_size(mine: Probes, theirs: Probes, bits: int) -> Float32[Array, "B 1"]:
    """Returns the quantisation step of each block, which is equal on both sides.

    It is 0 if the blocks differ only by rounding, and NaN if one holds a NaN.
    """
    magnitude = jnp.maximum(jnp.abs(mine), jnp.abs(theirs)).max(axis=1, keepdims=True)
    magnitude = jnp.maximum(magnitude, 2.0**-90)  # so that the step is a normal number
    deviation = jnp.sqrt(jnp.square((theirs - mine) / magnitude).mean(axis=1, keepdims=True))
    # The codes span this many estimated deviations. A wider range wraps around less often, but has
    # coarser steps.
    span = 2.8 + 1.4 * bits
    step = magnitude * jnp.maximum(deviation * (span / 2**bits), _RESOLUTION)
    return jnp.where(deviation <= _RESOLUTION, 0, step)


def encode(blocks: Blocks, step: Float32[Array, "B 1"], noise: Noise, bits: int) -> Codes:
    """Returns the second message: the low bits of the quantised entries."""
    levels = _quantise(blocks, step, noise)
    parts = []
    for shift, width in _fields(bits):
        field = ((levels >> shift) & (2**width - 1)).astype(jnp.uint8)
        pieces = jnp.split(field, 8 // width, axis=1)
        shifted = [piece << (width * i) for i, piece in enumerate(pieces)]  # to its place in a byte
        parts.append(functools.reduce(jnp.add, shifted))
    return jnp.concatenate(parts, axis=1)


def decode(mine: Codes, theirs: Codes, step: Float32[Array, "B 1"], bits: int) -> Blocks:
    """Estimates the other side's blocks minus this side's, from the codes of both."""
    return _dequantise(_unpack(theirs, bits) - _unpack(mine, bits), step, bits)


def estimate_difference(mine: Blocks, theirs: Blocks, noise: Noise, bits: int) -> Blocks:
    """Returns what `decode` gives after both messages. It serves two sides on one device."""
    step = step_size(probe(mine, noise), probe(theirs, noise), bits)
    return _dequantise(_quantise(theirs, step, noise) - _quantise(mine, step, noise), step, bits)


def _quantise(blocks: Blocks, step: Float32[Array, "B 1"], noise: Noise) -> Int32[Array, "B BLOCK"]:
    """Returns each entry as a whole number of steps, rounded at random."""
    return jnp.floor(blocks * jnp.where(step > 0, 1 / step, 0) + noise.dither).astype(jnp.int32)


def _dequantise(difference: Int32[Array, "B BLOCK"], step: Float32[Array, "B 1"], bits: int) -> Blocks:
    """Converts a difference of quantised entries to values. Only its lowest `bits` bits count."""
    levels = wrapped(difference, bits)
    # A difference of exactly half the range has the same low bits as its negative. Both sides take 0
    # for it, so that their estimates stay opposite.
    has_no_sign = levels == -(2 ** (bits - 1))
    return jnp.where(has_no_sign, 0, levels).astype(jnp.float32) * step


def wrapped(levels: Array, bits: int) -> Array:
    """Returns, for each level, the integer nearest to 0 whose lowest `bits` bits are the same."""
    half = 2 ** (bits - 1)
    return ((levels + half) & (2 * half - 1)) - half


def _unpack(codes: Codes, bits: int) -> Int32[Array, "B BLOCK"]:
    """Inverts the packing in `encode`, and returns the low bits of each entry."""
    fields = []
    for shift, width in _fields(bits):
        # The narrower fields come first, and take `shift` bits of each entry.
        part = codes[:, None, shift * BLOCK // 8 : (shift + width) * BLOCK // 8].astype(jnp.int32)
        offsets = np.arange(0, 8, width, dtype=np.int32)[None, :, None]
        fields.append(((part >> offsets) & (2**width - 1)).reshape(-1, BLOCK) << shift)
    return functools.reduce(jnp.add, fields)


def _fields(bits: int) -> list[tuple[int, int]]:
    """Splits a code into fields `(shift, width)` whose widths divide a byte, so packing vectorises.

    The widths are the powers of two that sum to `bits`, and each field starts where the narrower ones
    end. For example, 5 bits give `[(0, 1), (1, 4)]`.
    """
    return [(bits % width, width) for width in (1, 2, 4, 8) if bits & width]


def _hadamard(blocks: Blocks) -> Blocks:
    """The orthonormal Walsh-Hadamard transform of each row, which is its own inverse."""
    pair = np.array([[1, 1], [1, -1]], np.float32)
    # The matrix has 2^6 = 64 rows, and the division by √64 makes it orthonormal. A block is viewed as a
    # square of 64 by 64 entries, and the matrix is applied to both of its axes.
    matrix = functools.reduce(np.kron, [pair] * 6) / 8
    # Accelerators multiply with less precision by default, which would drown the difference.
    tiles = jnp.matmul(blocks.reshape(-1, _SIDE), matrix, precision="highest").reshape(-1, _SIDE, _SIDE)
    tiles = tiles.swapaxes(1, 2).reshape(-1, _SIDE)
    return jnp.matmul(tiles, matrix, precision="highest").reshape(-1, BLOCK)


@dataclasses.dataclass(frozen=True)
class Coder:
    """Swaps arrays between peers in `bits` bits per entry.

    For a coded array, the swap returns zero as `mine`, and an estimate of the difference as `theirs`.
    """

    transport: Transport
    bits: int
    noise: Noise
    skips_idle: bool  # whether a device without a peer on the route skips the encoding

    def prepare(self, arrays: list[Array], coded: list[int]) -> Swap:
        """Returns `swap(route) -> read`, which sends `arrays`. `read()` then gives `(mine, theirs)`.

        `coded` holds the positions of the arrays to quantise.
        """
        # One rotation serves all routes, unless its result would need an Explicit sharding.
        if jax.sharding.get_abstract_mesh().explicit_axes:
            return functools.partial(self._swap_on_auto_axes, arrays, coded)
        return functools.partial(self._swap, arrays, coded, self._rotate(arrays, coded))

    def _swap_on_auto_axes(self, arrays: list[Array], coded: list[int], route: ArrayLike) -> Read:
        """Rotates, swaps and decodes at once, with the mesh's Explicit axes treated as Auto axes."""

        def swap(
            arrays: list[Array], noise: Noise, route: ArrayLike
        ) -> tuple[list[Array], list[Array]]:
            coder = dataclasses.replace(self, noise=noise)
            read = coder._swap(arrays, coded, coder._rotate(arrays, coded), route)
            return read()

        mine_and_theirs = with_auto_axes(swap, (arrays, self.noise, route), like=(arrays, arrays))
        return lambda: mine_and_theirs

    def _rotate(self, arrays: list[Array], coded: list[int]) -> list[Array]:
        return [_shard_rows(rotate(no_derivative(arrays[i]), self.noise)) for i in coded]

    def _swap(
        self, arrays: list[Array], coded: list[int], blocks: list[Array], route: ArrayLike
    ) -> Read:
        """Sends the probes and then the codes. `blocks` holds the rotation of each coded array."""
        first_sent = list(arrays)  # the other arrays travel with the probes
        for i, rotated in zip(coded, blocks, strict=True):
            first_sent[i] = _shard_rows(probe(rotated, self.noise))
        theirs = self._receive_joined(first_sent, route)
        steps = [step_size(first_sent[i], _shard_rows(theirs[i]), self.bits) for i in coded]
        codes = self._encode(blocks, steps, route)
        received = self._receive_joined(codes, route)

        def read() -> tuple[list[Array], list[Array]]:
            mine = list(arrays)
            estimates = list(theirs)
            for i, my_codes, their_codes, step in zip(coded, codes, received, steps, strict=True):
                rotated = _shard_rows(decode(my_codes, _shard_rows(their_codes), step, self.bits))
                estimates[i] = unrotate(rotated, self.noise, arrays[i].shape)
                mine[i] = jnp.zeros_like(estimates[i])
            return mine, estimates

        return read

    def _encode(self, blocks: list[Array], steps: list[Array], route: ArrayLike) -> list[Array]:
        """Returns the codes, or zeros on a device that skips them."""

        def codes() -> list[Array]:
            return [
                _shard_rows(encode(rotated, step, self.noise, self.bits))
                for rotated, step in zip(blocks, steps, strict=True)
            ]

        if not self.skips_idle:
            return codes()
        is_paired = jnp.asarray(self.transport.graph.receives)[route, self.transport.workers.worker()]
        traced_once = jax.jit(codes)

        def zeros() -> list[Array]:  # only the types of the codes are used, so XLA drops their work
            return [jnp.zeros_like(code) for code in traced_once()]

        return lax.cond(is_paired, traced_once, zeros)

    def _receive_joined(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Sends messages, joined by dtype if they cross devices, and returns those of the peer."""
        crosses_devices = self.transport.crosses_devices
        # Messages of equal kind are concatenated. One of kind None stays separate.
        kinds = [_buckets.kind_of(message) if crosses_devices else None for message in messages]
        buckets = _buckets.Buckets.vectors(messages, kinds)
        received = self.transport.receive(buckets.join(messages), route)
        return buckets.split(received)


def shared_noise(round_step: Array) -> Noise:
    """The noise of a round's coded exchanges."""
    # Without the barrier, XLA compiles the generator into each kernel that needs the noise.
    return lax.optimization_barrier(draw_noise(keys.for_compression(round_step)))


def _shard_rows(array: Array) -> Array:
    """Under FSDP, gives each device of a worker its share of the blocks to code and to send."""
    axes = inner_axes()
    return lax.with_sharding_constraint(array, jax.P(axes)) if axes else array


@jax.custom_jvp
def no_derivative(leaf: Array) -> Array:
    """Returns a leaf that is about to be coded, and raises ValueError if it is differentiated."""
    return leaf


@no_derivative.defjvp
def _refuse_derivative(primals: PyTree, tangents: PyTree) -> PyTree:
    raise ValueError("an exchange with wire_bits has no derivative; use wire_dtype, which has one")
