"""Point-to-point transport: moves messages along the routes of a graph, within and between devices."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax import axis, keys, wire
from gossip_jax._util import _groups
from gossip_jax._util._mesh import inner_axes, with_auto_axes
from gossip_jax.axis import Axis, stack_replicas
from gossip_jax.exchange import _lattice
from gossip_jax.graphs import routing
from gossip_jax.graphs._graph import Graph

Read = Callable[[], tuple[list[Array], list[Array]]]
"""() -> (this worker's arrays as sent, those of its source). It decodes, but does not communicate."""

_CACHED_BLOCKS = 8


class Transport:
    """Delivers to each worker the messages of its source on a route.

    Attributes:
      wire_dtype: the dtype in which messages are sent, or None for their own.
      crosses_devices: whether anything is sent. Within a device, messages are rows of one array.
    """

    def __init__(self, graph: Graph, workers: Axis, wire_dtype: np.dtype | None, checks_vma: bool):
        self.wire_dtype = wire_dtype
        self._graph, self._workers = graph, workers
        self.crosses_devices = workers.devices is not None
        # Under `jax.shard_map` with check_vma=True, JAX cannot sum over groups of devices.
        self._swaps_by_sum = self.crosses_devices and uses_gloo() and not checks_vma

    def swap(self, messages: list[Array], route: ArrayLike) -> Read:
        """Sends messages along a route, rounded to the wire dtype."""
        dtype = self.wire_dtype
        theirs = self._receive([wire.round_to(message, dtype) for message in messages], route)
        # Round again in the pass that combines: keeping the sent copy would take more memory.
        own = messages if dtype is None else lax.optimization_barrier(messages)
        return lambda: ([wire.round_to(message, dtype) for message in own], theirs)

    def coded(
        self, arrays: list[Array], coded: list[int], noise: _lattice.Noise, bits: int
    ) -> Callable[[ArrayLike], Read]:
        """Returns a `swap` for matchings, in which the `coded` arrays give 0 and `theirs - mine`."""

        def rotate(arrays: list[Array], noise: _lattice.Noise) -> list[Array]:
            rows = [_lattice.cut(_no_derivative(arrays[i])) for i in coded]
            return [_by_rows(_in_cache(lambda some: _lattice.rotate(some, noise), one)) for one in rows]

        def swap(
            arrays: list[Array], blocks: list[Array], noise: _lattice.Noise, route: ArrayLike
        ) -> Read:
            messages = [*arrays]
            for i, own in zip(coded, blocks, strict=True):
                messages[i] = _by_rows(_lattice.probe(own, noise))
            theirs = self._receive_joined(messages, route)  # the other arrays travel with the probes
            steps = [_lattice.step_size(messages[i], _by_rows(theirs[i]), bits) for i in coded]

            def encode() -> list[Array]:
                pairs = zip(blocks, steps, strict=True)
                return [_by_rows(_lattice.encode(*pair, noise, bits)) for pair in pairs]

            codes = self._if_paired(route, encode)
            received = self._receive_joined(codes, route)

            def difference(_: Array, own: Array, other: Array, step: Array) -> Array:
                rotated = _by_rows(_lattice.decode(own, _by_rows(other), step, bits))
                return _lattice.unrotate(rotated, noise, rotated.shape)

            def read() -> tuple[list[Array], list[Array]]:
                mine, estimates = [*arrays], [*theirs]
                for i, like, *parts in zip(coded, blocks, codes, received, steps, strict=True):
                    rows = _in_cache(difference, jnp.zeros_like(like), *parts)
                    estimates[i] = rows.ravel()[: arrays[i].size].reshape(arrays[i].shape)
                    mine[i] = jnp.zeros_like(estimates[i])
                return mine, estimates

            return read

        def swap_at_once(route: ArrayLike) -> Read:
            both = with_auto_axes(
                lambda arrays, noise, route: swap(arrays, rotate(arrays, noise), noise, route)(),
                (arrays, noise, route),
                like=(arrays, arrays),
            )
            return lambda: both

        # One rotation serves all routes, unless its result would need an Explicit sharding.
        if jax.sharding.get_abstract_mesh().explicit_axes:
            return swap_at_once
        return functools.partial(swap, arrays, rotate(arrays, noise), noise)

    @property
    def may_idle(self) -> bool:
        """Whether routes leave some devices out, and a conditional that skips their work would pay."""
        # Under FSDP the work has collectives, and on a GPU a conditional waits for the host.
        is_busy = self._graph.receives.all() or self._workers.replicas
        return not is_busy and not inner_axes() and axis.is_on_cpu()

    def _if_paired(self, route: ArrayLike, work: Callable[[], list[Array]]) -> list[Array]:
        """Returns `work()`. A CPU device whose worker has no peer on the route returns zeros."""
        if not self.may_idle:
            return work()
        is_paired = jnp.asarray(self._graph.receives)[route, self._workers.worker()]
        work = jax.jit(work)  # traced once
        return lax.cond(is_paired, work, lambda: [jnp.zeros_like(one) for one in work()])

    def _receive_joined(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Like `_receive`, for small messages: those of one dtype travel together."""
        kinds = [_groups.kind_of(one) if self.crosses_devices else None for one in messages]
        groups = _groups.Groups.vectors(messages, kinds)
        return groups.split(self._receive(groups.join(messages), route))

    def _receive(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Sends `messages` along a route, and returns those of this worker's source."""
        worker = self._workers.worker()
        # Transfers are between devices, so they work on all replicas of a device, [R, ...].
        stacks = [stack_replicas(message, self._workers) for message in messages]
        if not self.crosses_devices:
            source = jnp.asarray(self._graph.sources)[route, worker]
            return [stack[source] for stack in stacks]
        hop, row = (
            jnp.asarray(table)[route, worker] for table in (self._plan.hop_of, self._plan.local)
        )
        possible_hops = self._plan.hop_of[route if isinstance(route, int) else slice(None)]
        if (possible_hops < 0).all():
            return [_row(stack, row) for stack in stacks]
        send, num_hops = functools.partial(self._send, stacks, route), int(possible_hops.max()) + 1
        if num_hops == 1 or isinstance(route, int):  # unrolled, so that XLA can overlap the transfers
            received = [jnp.stack(hops) for hops in zip(*map(send, range(num_hops)), strict=True)]
        else:
            received = lax.map(send, jnp.arange(num_hops))
        if (possible_hops >= 0).all():
            return [_row(stack, hop) for stack in received]
        pairs = zip(stacks, received, strict=True)
        is_local = hop < 0
        return [lax.select(is_local, _row(local, row), _row(remote, hop)) for local, remote in pairs]

    @property
    def _plan(self) -> routing.HopPlan:
        return routing.plan_hops(self._graph, self._workers.num_devices)

    def _send(self, stacks: list[Array], route: ArrayLike, hop: ArrayLike) -> list[Array]:
        """Runs one hop of a route, in the wire dtype. Each permutation of devices is compiled once."""
        plan = self._plan
        row = jnp.asarray(plan.sent)[route, hop, lax.axis_index(self._workers.devices)]
        permutes = [functools.partial(self._permute, permutation=one) for one in plan.permutations]

        def send(messages: list[Array], index: Array) -> list[Array]:
            if isinstance(route, int) and isinstance(hop, int):
                return permutes[plan.hops[route, hop]](messages)
            return lax.switch(index, permutes, messages)

        @jax.custom_jvp
        def send_encoded(messages: list[Array], index: Array) -> list[Array]:
            bits = [wire.encode(one, self.wire_dtype, self._swaps_by_sum) for one in messages]
            pairs = zip(send(bits, index), messages, strict=True)
            return [wire.decode(received, self.wire_dtype, own.dtype) for received, own in pairs]

        @send_encoded.defjvp
        def _(primals: Any, tangents: Any) -> Any:  # bits have no derivative, so send the tangents
            return send_encoded(*primals), send(tangents[0], primals[1])

        return send_encoded([_row(stack, row) for stack in stacks], jnp.asarray(plan.hops)[route, hop])

    def _permute(self, messages: list[Array], permutation: routing.Permutation) -> list[Array]:
        """Sends messages between devices: the only point-to-point collective of the library."""
        if not permutation:  # padding: another route needs more hops
            return [jnp.zeros_like(message) for message in messages]
        devices, partner = self._workers.devices, dict(permutation)
        is_swap = all(partner.get(partner[one]) == one for one in partner)
        are_bits = all(jnp.issubdtype(message.dtype, jnp.integer) for message in messages)
        with jax.named_scope(_scope_name(permutation)):
            if not (self._swaps_by_sum and is_swap and are_bits):
                return [lax.ppermute(message, devices, permutation) for message in messages]
            # Over gloo, XLA sends a swap's two directions one after the other. A sum over each pair
            # sends the same bytes in both directions at once; integers wrap, so subtracting is exact.
            unpaired = set(range(self._workers.num_devices)) - partner.keys()
            groups = sorted([[a, b] for a, b in permutation if a < b] + [[one] for one in unpaired])
            return [lax.psum(one, devices, axis_index_groups=groups) - one for one in messages]


def _row(stack: Array, index: Array) -> Array:
    """`stack[index]`, without the code of a look-up if there is only one row."""
    return lax.squeeze(stack, [0]) if len(stack) == 1 else stack[index]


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


def uses_gloo() -> bool:
    """Whether collectives may cross a network by gloo, where each array costs its own round trips."""
    return _has_several_processes() and axis.is_on_cpu()


def _has_several_processes() -> bool:
    return jax.process_count() > 1


def _scope_name(permutation: routing.Permutation) -> str:
    """Returns the name of a hop's operations in a profile."""
    swaps = [f"{one}-{other}" for one, other in permutation if one < other]
    is_short = len(swaps) <= 4 and len(permutation) == 2 * len(swaps)
    return "_".join(["exchange", *swaps]) if is_short else "exchange"
