"""The swap of `wire_bits`: sends the two messages of `_lattice.py` along a route of matchings."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax._base import _groups, axis, keys
from gossip_jax._base._mesh import inner_axes, with_auto_axes
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._transport import Read, Swap, Transport

_CACHED_BLOCKS = 8


@dataclasses.dataclass(frozen=True)
class Coder:
    """A swap in which each coded array is read as 0 and an estimate of `theirs - mine`."""

    transport: Transport
    bits: int
    noise: _lattice.Noise
    skips_idle: bool  # whether a device without a peer on the route skips the encoding

    def prepare(self, arrays: list[Array], coded: list[int]) -> Swap:
        """Returns the swap of `arrays`. `coded` holds the indices of those to code."""
        # One rotation serves all routes, unless its result would need an Explicit sharding.
        if jax.sharding.get_abstract_mesh().explicit_axes:
            return functools.partial(self._swap_on_auto_axes, arrays, coded)
        return functools.partial(self._swap, arrays, coded, self._rotate(arrays, coded))

    def _swap_on_auto_axes(self, arrays: list[Array], coded: list[int], route: ArrayLike) -> Read:
        def swap(
            arrays: list[Array], noise: _lattice.Noise, route: ArrayLike
        ) -> tuple[list[Array], list[Array]]:
            coder = dataclasses.replace(self, noise=noise)
            return coder._swap(arrays, coded, coder._rotate(arrays, coded), route)()

        both = with_auto_axes(swap, (arrays, self.noise, route), like=(arrays, arrays))
        return lambda: both

    def _rotate(self, arrays: list[Array], coded: list[int]) -> list[Array]:
        rows = [_lattice.cut(_no_derivative(arrays[i])) for i in coded]
        return [
            _by_rows(_in_cache(lambda some: _lattice.rotate(some, self.noise), one)) for one in rows
        ]

    def _swap(
        self, arrays: list[Array], coded: list[int], blocks: list[Array], route: ArrayLike
    ) -> Read:
        messages = [*arrays]
        for i, own in zip(coded, blocks, strict=True):
            messages[i] = _by_rows(_lattice.probe(own, self.noise))
        theirs = self._receive_joined(messages, route)  # the other arrays travel with the probes
        steps = [_lattice.step_size(messages[i], _by_rows(theirs[i]), self.bits) for i in coded]
        codes = self._encode(blocks, steps, route)
        received = self._receive_joined(codes, route)

        def read() -> tuple[list[Array], list[Array]]:
            mine, estimates = [*arrays], [*theirs]
            for i, like, *parts in zip(coded, blocks, codes, received, steps, strict=True):
                rows = _in_cache(self._difference, jnp.zeros_like(like), *parts)
                estimates[i] = rows.ravel()[: arrays[i].size].reshape(arrays[i].shape)
                mine[i] = jnp.zeros_like(estimates[i])
            return mine, estimates

        return read

    def _encode(self, blocks: list[Array], steps: list[Array], route: ArrayLike) -> list[Array]:
        """Returns the codes, or zeros on a device that skips them."""

        def encode() -> list[Array]:
            pairs = zip(blocks, steps, strict=True)
            return [_by_rows(_lattice.encode(*pair, self.noise, self.bits)) for pair in pairs]

        if not self.skips_idle:
            return encode()
        is_paired = jnp.asarray(self.transport.graph.receives)[route, self.transport.workers.worker()]
        traced_once = jax.jit(encode)
        return lax.cond(is_paired, traced_once, lambda: [jnp.zeros_like(one) for one in traced_once()])

    def _difference(self, _: Array, own: Array, other: Array, step: Array) -> Array:
        rotated = _by_rows(_lattice.decode(own, _by_rows(other), step, self.bits))
        return _lattice.unrotate(rotated, self.noise, rotated.shape)

    def _receive_joined(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Like `Transport.receive`, for small messages: those of one dtype travel together."""
        kinds = [_groups.kind_of(one) if self.transport.crosses_devices else None for one in messages]
        groups = _groups.Groups.vectors(messages, kinds)
        return groups.split(self.transport.receive(groups.join(messages), route))


def shared_noise(round_step: Array) -> _lattice.Noise:
    """The noise of a round's coded exchanges."""
    # Otherwise XLA compiles the generator into each kernel that needs the noise.
    return lax.optimization_barrier(_lattice.draw_noise(keys.for_compression(round_step)))


def _in_cache(function: Callable[..., Array], blocks: Array, *others: Array) -> Array:
    """Returns `function(blocks, *others)`. A CPU takes a few rows at a time, in place."""
    count = len(blocks)
    if not axis.is_on_cpu() or inner_axes() or count < 8 * _CACHED_BLOCKS:
        return function(blocks, *others)
    size = max(size for size in range(1, _CACHED_BLOCKS + 1) if count % size == 0)

    def replace(batches: Array, given: tuple[Array, ...]) -> tuple[Array, None]:
        index, *rest = given
        return lax.dynamic_update_index_in_dim(batches, function(batches[index], *rest), index, 0), None

    batches, *rest = (one.reshape(count // size, size, -1) for one in (blocks, *others))
    indices = jnp.arange(len(batches), dtype=jnp.uint32)
    return lax.scan(replace, batches, (indices, *rest))[0].reshape(blocks.shape)


def _by_rows(array: Array) -> Array:
    """Under FSDP, gives each device of a worker its share of the blocks to code and to send."""
    axes = inner_axes()
    return lax.with_sharding_constraint(array, jax.P(axes)) if axes else array


@jax.custom_jvp
def _no_derivative(leaf: Array) -> Array:
    return leaf


@_no_derivative.defjvp
def _(primals: Any, tangents: Any) -> Any:
    raise ValueError("an exchange with wire_bits has no derivative; use wire_dtype, which has one")
