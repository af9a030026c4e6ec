"""Point-to-point transport: moves messages along the routes of a graph, within and between devices."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax import axis, wire
from gossip_jax._util import _buckets
from gossip_jax._util._mesh import inner_axes
from gossip_jax.axis import Axis, stack_replicas
from gossip_jax.graphs import routing
from gossip_jax.graphs._graph import Graph


class Transport:
    """Delivers to each worker the messages of its source on a route.

    Attributes:
      wire_dtype: the dtype in which messages are sent, or None for their own.
      crosses_devices: whether anything is sent. Within a device, messages are rows of one array.
      pack_below: leaves of up to this many bytes share a message.
    """

    def __init__(self, graph: Graph, workers: Axis, wire_dtype: np.dtype | None, checks_vma: bool):
        self.wire_dtype = wire_dtype
        self._graph, self._workers = graph, workers
        self.crosses_devices = workers.devices is not None
        # Under `jax.shard_map` with check_vma=True, JAX cannot sum over groups of devices.
        self._swaps_by_sum = self.crosses_devices and uses_gloo() and not checks_vma
        self.pack_below = 0
        # Packing leaves that are sharded within a worker would gather them first.
        if self.crosses_devices and not inner_axes():
            self.pack_below = _buckets.MAX_BYTES if uses_gloo() else wire.SMALL

    def receive(self, messages: list[Array], route: ArrayLike) -> list[Array]:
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
            return [stack[row] for stack in stacks]
        received = self._receive_hops(stacks, route, int(possible_hops.max()) + 1)
        if (possible_hops >= 0).all():
            return [stack[hop] for stack in received]
        pairs = zip(stacks, received, strict=True)
        return [jnp.where(hop < 0, local[row], remote[hop]) for local, remote in pairs]

    def _receive_hops(self, stacks: list[Array], route: ArrayLike, num_hops: int) -> list[Array]:
        """Returns the messages that reach this device in each hop of a route, [H, ...]."""

        def one_hop(hop: ArrayLike) -> list[Array]:
            row = jnp.asarray(self._plan.sent)[route, hop, lax.axis_index(self._workers.devices)]
            return self._send([stack[row] for stack in stacks], route, hop)

        if num_hops == 1 or isinstance(route, int):  # unrolled, so that XLA can overlap the transfers
            return [jnp.stack(hops) for hops in zip(*map(one_hop, range(num_hops)), strict=True)]
        return lax.map(one_hop, jnp.arange(num_hops))

    @property
    def _plan(self) -> routing.HopPlan:
        return routing.plan_hops(self._graph, self._workers.num_devices)

    def _send(self, messages: list[Array], route: ArrayLike, hop: ArrayLike) -> list[Array]:
        """Runs one hop. Each permutation of devices is compiled once."""
        plan = self._plan
        permutes = [functools.partial(self._permute, permutation=one) for one in plan.permutations]
        if isinstance(route, int) and isinstance(hop, int):
            return self._with_encoding(permutes[plan.hops[route, hop]])(messages)
        send = self._with_encoding(lambda messages, index: lax.switch(index, permutes, messages))
        return send(messages, jnp.asarray(plan.hops)[route, hop])

    def _with_encoding(self, send: Callable[..., list[Array]]) -> Callable[..., list[Array]]:
        """Wraps `send(messages, *index)` so that messages travel in the wire dtype."""

        @jax.custom_jvp
        def send_encoded(messages: list[Array], *index: Array) -> list[Array]:
            bits = [wire.encode(one, self.wire_dtype, self._swaps_by_sum) for one in messages]
            pairs = zip(send(bits, *index), messages, strict=True)
            return [wire.decode(received, self.wire_dtype, own.dtype) for received, own in pairs]

        @send_encoded.defjvp
        def _(primals: Any, tangents: Any) -> Any:  # bits have no derivative, so send the tangents
            return send_encoded(*primals), send(tangents[0], *primals[1:])

        return send_encoded

    def _permute(self, messages: list[Array], permutation: routing.Permutation) -> list[Array]:
        with jax.named_scope(_scope_name(permutation)):
            return [self._permute_one(message, permutation) for message in messages]

    def _permute_one(self, message: Array, permutation: routing.Permutation) -> Array:
        if not permutation:  # padding: another route needs more hops
            return jnp.zeros_like(message)
        partner = dict(permutation)
        is_swap = all(partner.get(partner[one]) == one for one in partner)
        if not (self._swaps_by_sum and is_swap and jnp.issubdtype(message.dtype, jnp.integer)):
            return lax.ppermute(message, self._workers.devices, permutation)
        # Over gloo, XLA sends the two directions of a swap one after the other. A sum over each pair
        # sends the same bytes in both directions at once; integers wrap, so subtracting is exact.
        unpaired = set(range(self._workers.num_devices)) - partner.keys()
        groups = sorted([[a, b] for a, b in permutation if a < b] + [[one] for one in unpaired])
        return lax.psum(message, self._workers.devices, axis_index_groups=groups) - message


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
