"""Point-to-point transport: moves messages along the routes of a graph, within and between devices."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax._base import axis, wire
from gossip_jax._base.axis import Axis, replica_rows
from gossip_jax.exchange._conditional import switch
from gossip_jax.graphs._graph import Graph

Permutation = tuple[tuple[int, int], ...]
"""The (source, receiver) devices of each message in a hop, ordered by source."""


class HopPlan(NamedTuple):
    """How each worker gets its source's message on each route: by a lookup on its device, or by a hop.

    A hop is one permutation of the devices, in which each device sends at most one replica. All routes
    have H hops; a route that needs fewer ends with empty ones.
    """

    local: np.ndarray  # int [E, W]: the source's replica index if it is local, else the worker's own
    hop_of: np.ndarray  # int [E, W]: the hop that brings the source's message; -1 if it is local
    sent: np.ndarray  # int [E, H, D]: which of its replicas a device sends
    hops: np.ndarray  # int [E, H]: each hop's index into `permutations`
    permutations: list[Permutation]  # distinct; with few devices, far fewer than the hops


@functools.cache
def plan_hops(graph: Graph, num_devices: int) -> HopPlan:
    """Plans the hops of all routes. Device d holds the W / D workers from d W / D on.

    A route uses the fewest hops possible: the largest number of messages that one device sends on it.
    Messages within a device need no hop.
    """
    num_replicas = graph.num_workers // num_devices
    device, replica = np.divmod(np.arange(graph.num_workers, dtype=np.int32), num_replicas)
    is_local = device[graph.sources] == device
    hop_of = np.full(graph.sources.shape, -1, np.int32)
    for hops, sources, remote in zip(hop_of, graph.sources, ~is_local, strict=True):
        hops[remote] = _colours(device[sources[remote]], device[remote], num_devices)
    num_hops = int(hop_of.max(initial=0)) + 1
    sent = np.zeros((graph.num_routes, num_hops, num_devices), np.int32)
    known: dict[Permutation, int] = {}
    which = np.zeros(sent.shape[:2], np.int32)
    for route, hop in np.ndindex(which.shape):
        receivers = np.flatnonzero(hop_of[route] == hop)
        sources = graph.sources[route, receivers]
        sent[route, hop, device[sources]] = replica[sources]
        ends = zip(device[sources].tolist(), device[receivers].tolist(), strict=True)
        which[route, hop] = known.setdefault(tuple(sorted(ends)), len(known))
    return HopPlan(
        np.where(is_local, replica[graph.sources], replica), hop_of, sent, which, list(known)
    )


def _colours(sources: np.ndarray, receivers: np.ndarray, num_devices: int) -> list[int]:
    """Colours the messages so that those with the same sender, or the same receiver, differ.

    By König's theorem, this needs only as many colours as the busiest device has messages.
    """
    colours: list[int] = []
    ends = list(zip(sources.tolist(), (num_devices + receivers).tolist(), strict=True))
    at: list[dict[int, int]] = [{} for _ in range(2 * num_devices)]  # by endpoint: colour -> message
    for message, (one, other) in enumerate(ends):
        mine, theirs = (next(c for c in range(len(ends)) if c not in at[end]) for end in (one, other))
        end, colour, path = other, mine, []  # the alternating path from the receiver
        while colour in at[end]:
            path.append(at[end][colour])
            end = sum(ends[path[-1]]) - end
            colour = mine + theirs - colour
        for crossed in path:
            for end in ends[crossed]:
                at[end].pop(colours[crossed])
        for crossed in path:
            colours[crossed] = mine + theirs - colours[crossed]
            for end in ends[crossed]:
                at[end][colours[crossed]] = crossed
        colours.append(mine)
        at[one][mine] = at[other][mine] = message
    return colours


Read = Callable[[], tuple[list[Array], list[Array]]]
"""() -> (this worker's arrays as sent, those of its source). It decodes, but does not communicate."""
Swap = Callable[[ArrayLike], Read]
"""Sends prepared messages along a route."""


class Transport:
    """Delivers to each worker the messages of its source on a route.

    Attributes:
      graph: the graph whose routes are used.
      workers: the worker axis.
      wire_dtype: the dtype in which messages are sent, or None for their own.
      crosses_devices: whether anything is sent. Within a device, messages are rows of one array.
    """

    def __init__(self, graph: Graph, workers: Axis, wire_dtype: np.dtype | None, checks_vma: bool):
        self.wire_dtype = wire_dtype
        self.graph = graph
        self.workers = workers
        self.crosses_devices = workers.devices is not None
        # Under `jax.shard_map` with check_vma=True, JAX cannot sum over groups of devices.
        self._swaps_by_sum = self.crosses_devices and uses_gloo() and not checks_vma

    def swap(self, messages: list[Array], route: ArrayLike) -> Read:
        """Sends messages along a route, rounded to the wire dtype."""
        dtype = self.wire_dtype
        theirs = self.receive([wire.round_to(message, dtype) for message in messages], route)
        # Round again in the pass that combines: keeping the sent copy would take more memory.
        own = messages if dtype is None else lax.optimization_barrier(messages)
        return lambda: ([wire.round_to(message, dtype) for message in own], theirs)

    def receive(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Sends `messages` along a route, and returns those of this worker's source."""
        worker = self.workers.worker()
        # Transfers are between devices, so they work on all replicas of a device, [R, ...].
        stacks = [replica_rows(message, self.workers) for message in messages]
        if not self.crosses_devices:
            source = jnp.asarray(self.graph.sources)[route, worker]
            return [_row(stack, source) for stack in stacks]
        plan = plan_hops(self.graph, self.workers.num_devices)
        hop, row = (jnp.asarray(table)[route, worker] for table in (plan.hop_of, plan.local))
        possible_hops = plan.hop_of[route if isinstance(route, int) else slice(None)]
        if (possible_hops < 0).all():
            return [_row(stack, row) for stack in stacks]
        send = functools.partial(self._send, stacks, route)
        num_hops = int(possible_hops.max()) + 1
        if num_hops == 1 or isinstance(route, int):  # unrolled, so that XLA can overlap the transfers
            received = [jnp.stack(hops) for hops in zip(*map(send, range(num_hops)), strict=True)]
        else:
            received = lax.map(send, jnp.arange(num_hops))
        if (possible_hops >= 0).all():
            return [_row(stack, hop) for stack in received]
        pairs = zip(stacks, received, strict=True)
        is_local = hop < 0
        return [lax.select(is_local, _row(local, row), _row(remote, hop)) for local, remote in pairs]

    def _send(self, stacks: list[Array], route: ArrayLike, hop: ArrayLike) -> list[Array]:
        """Runs one hop of a route, in the wire dtype. Each permutation of devices is compiled once."""
        plan = plan_hops(self.graph, self.workers.num_devices)
        row = jnp.asarray(plan.sent)[route, hop, lax.axis_index(self.workers.devices)]
        permutes = [functools.partial(self._permute, permutation=one) for one in plan.permutations]

        def send(
            messages: list[Array], index: Array, switch: Callable[..., list[Array]]
        ) -> list[Array]:
            if isinstance(route, int) and isinstance(hop, int):
                return permutes[plan.hops[route, hop]](messages)
            return switch(index, permutes, messages)

        @jax.custom_jvp
        def send_encoded(messages: list[Array], index: Array) -> list[Array]:
            bits = [wire.encode(one, self.wire_dtype, self._swaps_by_sum) for one in messages]
            pairs = zip(send(bits, index, switch), messages, strict=True)
            return [wire.decode(received, self.wire_dtype, own.dtype) for received, own in pairs]

        @send_encoded.defjvp
        def _(primals: Any, tangents: Any) -> Any:  # bits have no derivative, so send the tangents
            return send_encoded(*primals), send(tangents[0], primals[1], lax.switch)

        return send_encoded([_row(stack, row) for stack in stacks], jnp.asarray(plan.hops)[route, hop])

    def _permute(self, messages: list[Array], permutation: Permutation) -> list[Array]:
        """Sends messages between devices: the only point-to-point collective of the protocols."""
        if not permutation:  # padding: another route needs more hops
            return [jnp.zeros_like(message) for message in messages]
        devices = self.workers.devices
        partner = dict(permutation)
        is_swap = all(partner.get(partner[one]) == one for one in partner)
        are_bits = all(jnp.issubdtype(message.dtype, jnp.integer) for message in messages)
        with jax.named_scope(_scope_name(permutation)):
            if not (self._swaps_by_sum and is_swap and are_bits):
                return [self.workers.ppermute(message, permutation) for message in messages]
            # Over gloo, XLA sends a swap's two directions one after the other. A sum over each pair
            # sends the same bytes in both directions at once; integers wrap, so subtracting is exact.
            unpaired = set(range(self.workers.num_devices)) - partner.keys()
            groups = sorted([[a, b] for a, b in permutation if a < b] + [[one] for one in unpaired])
            return [lax.psum(one, devices, axis_index_groups=groups) - one for one in messages]


@axis.per_leaf
def _row(stack: Array, index: Array) -> Array:
    """`stack[index]`, without the code of a look-up if there is only one row."""
    return lax.squeeze(stack, [0]) if len(stack) == 1 else stack[index]


def uses_gloo() -> bool:
    """Whether collectives may cross a network by gloo, where each array costs its own round trips."""
    return _has_several_processes() and axis.is_on_cpu()


def _has_several_processes() -> bool:
    return jax.process_count() > 1


def _scope_name(permutation: Permutation) -> str:
    """Returns the name of a hop's operations in a profile."""
    swaps = [f"{one}-{other}" for one, other in permutation if one < other]
    is_short = len(swaps) <= 4 and len(permutation) == 2 * len(swaps)
    return "_".join(["exchange", *swaps]) if is_short else "exchange"
