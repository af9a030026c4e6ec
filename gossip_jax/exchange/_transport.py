"""Point-to-point transport: moves messages along the routes of a graph, within and between devices.

On each route, a worker receives from one *source*: `graph.sources[route, worker]`. W is the number of
workers, E of routes, D of devices, and R = W / D of replicas per device.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax._base import axis, wire
from gossip_jax._base._typing import PyTree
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
    """Plans the hops of all routes. Device d holds the R consecutive workers that start at d * R.

    A route uses the fewest hops possible: the largest number of messages that one device sends on it.
    Messages within a device need no hop.
    """
    num_replicas = graph.num_workers // num_devices
    device, replica = np.divmod(np.arange(graph.num_workers, dtype=np.int32), num_replicas)
    is_local = device[graph.sources] == device
    hop_of = np.full(graph.sources.shape, -1, np.int32)
    for hops, sources, is_remote in zip(hop_of, graph.sources, ~is_local, strict=True):
        hops[is_remote] = _colours(device[sources[is_remote]], device[is_remote], num_devices)
    num_hops = int(hop_of.max(initial=0)) + 1
    sent = np.zeros((graph.num_routes, num_hops, num_devices), np.int32)
    permutation_ids: dict[Permutation, int] = {}
    permutation_of_hop = np.zeros((graph.num_routes, num_hops), np.int32)
    for route, hop in np.ndindex(permutation_of_hop.shape):
        receivers = np.flatnonzero(hop_of[route] == hop)
        sources = graph.sources[route, receivers]
        sent[route, hop, device[sources]] = replica[sources]
        device_pairs = zip(device[sources].tolist(), device[receivers].tolist(), strict=True)
        permutation = tuple(sorted(device_pairs))
        if permutation not in permutation_ids:
            permutation_ids[permutation] = len(permutation_ids)
        permutation_of_hop[route, hop] = permutation_ids[permutation]
    return HopPlan(
        local=np.where(is_local, replica[graph.sources], replica),
        hop_of=hop_of,
        sent=sent,
        hops=permutation_of_hop,
        permutations=list(permutation_ids),
    )


def _colours(sources: np.ndarray, receivers: np.ndarray, num_devices: int) -> list[int]:
    """Returns a colour for each message, such that no device sends or receives a colour twice.

    `sources` and `receivers`, int [messages], hold the two devices of each message. The messages of one
    colour form a hop.

    The messages are the edges of a bipartite graph of senders and receivers. By König's theorem, its
    edges need only as many colours as the busiest device has messages. This is the theorem's proof: a
    message takes a colour that is free at its sender, and an alternating path frees it at the receiver.
    """
    # The nodes 0 to D - 1 are the devices as senders, and D to 2 D - 1 the devices as receivers.
    edges = list(zip(sources.tolist(), (num_devices + receivers).tolist(), strict=True))
    messages_at: list[dict[int, int]] = [{} for _ in range(2 * num_devices)]  # [node][colour]
    colours: list[int] = []

    def first_free_colour(node: int) -> int:
        colour = 0
        while colour in messages_at[node]:
            colour += 1
        return colour

    for message, (sender, receiver) in enumerate(edges):
        free_at_sender = first_free_colour(sender)
        free_at_receiver = first_free_colour(receiver)
        swapped = {free_at_sender: free_at_receiver, free_at_receiver: free_at_sender}

        # Follow the path from the receiver whose messages alternate between those two colours.
        path = []
        node = receiver
        colour = free_at_sender
        while colour in messages_at[node]:
            crossed = messages_at[node][colour]
            path.append(crossed)
            start, end = edges[crossed]
            node = start if node == end else end
            colour = swapped[colour]

        # Swapping the two colours along the path frees the sender's colour at the receiver too.
        for crossed in path:
            for node in edges[crossed]:
                del messages_at[node][colours[crossed]]
        for crossed in path:
            colours[crossed] = swapped[colours[crossed]]
            for node in edges[crossed]:
                messages_at[node][colours[crossed]] = crossed

        colours.append(free_at_sender)
        messages_at[sender][free_at_sender] = message
        messages_at[receiver][free_at_sender] = message
    return colours


Read = Callable[[], tuple[list[Array], list[Array]]]
"""Returns this worker's arrays as sent, and its source's arrays. It decodes, but sends nothing."""
Swap = Callable[[ArrayLike], Read]
"""Sends prepared messages along a route, and returns the function that reads what has arrived."""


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
        # Over gloo, two devices swap by a sum over their pair (see `_permute`). But under
        # `jax.shard_map` with check_vma=True, JAX cannot sum over groups of devices.
        self._swaps_by_sum = self.crosses_devices and uses_gloo() and not checks_vma

    def swap(self, messages: list[Array], route: ArrayLike) -> Read:
        """Sends messages along a route, rounded to the wire dtype. Returns `() -> (mine, theirs)`."""
        dtype = self.wire_dtype
        theirs = self.receive([wire.round_to(message, dtype) for message in messages], route)
        # Round again in the pass that combines: keeping the sent copy would take more memory. The
        # barrier keeps XLA from merging the two roundings.
        mine = messages if dtype is None else lax.optimization_barrier(messages)
        return lambda: ([wire.round_to(message, dtype) for message in mine], theirs)

    def receive(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """Sends `messages` along a route, and returns those of this worker's source."""
        worker = self.workers.worker()
        # Transfers are between devices, so they work on all replicas of a device, [R, ...].
        stacks = [replica_rows(message, self.workers) for message in messages]
        if not self.crosses_devices:
            source = jnp.asarray(self.graph.sources)[route, worker]
            return [_row(stack, source) for stack in stacks]
        plan = plan_hops(self.graph, self.workers.num_devices)
        hop = jnp.asarray(plan.hop_of)[route, worker]
        local_row = jnp.asarray(plan.local)[route, worker]
        # A traced route may be any route. A hop of -1 stands for a source on the same device.
        possible_hops = plan.hop_of[route] if isinstance(route, int) else plan.hop_of
        if (possible_hops < 0).all():
            return [_row(stack, local_row) for stack in stacks]

        # For each message, `received` stacks what the hops bring to this device: [H, ...].
        send = functools.partial(self._send, stacks, route)
        num_hops = int(possible_hops.max()) + 1
        if num_hops == 1 or isinstance(route, int):  # unrolled, so that XLA can overlap the transfers
            arrivals_by_hop = [send(index) for index in range(num_hops)]
            received = [jnp.stack(arrivals) for arrivals in zip(*arrivals_by_hop, strict=True)]
        else:
            received = lax.map(send, jnp.arange(num_hops))
        if (possible_hops >= 0).all():
            return [_row(stack, hop) for stack in received]
        is_local = hop < 0
        return [
            lax.select(is_local, _row(local, local_row), _row(remote, hop))
            for local, remote in zip(stacks, received, strict=True)
        ]

    def _send(self, stacks: list[Array], route: ArrayLike, hop: ArrayLike) -> list[Array]:
        """Runs one hop of a route, in the wire dtype, and returns what arrives at this device.

        Each stack holds one message of all the device's replicas, [R, ...], and the hop sends one row
        of each stack. Each permutation of devices is compiled once.
        """
        plan = plan_hops(self.graph, self.workers.num_devices)
        row = jnp.asarray(plan.sent)[route, hop, lax.axis_index(self.workers.devices)]
        permutes = [
            functools.partial(self._permute, permutation=permutation)
            for permutation in plan.permutations
        ]

        def send(
            messages: list[Array], index: Array, choose: Callable[..., list[Array]]
        ) -> list[Array]:
            """Applies permutation number `index`.

            Unless the route and the hop are static, the switch `choose(index, branches, messages)`
            selects it at run time.
            """
            if isinstance(route, int) and isinstance(hop, int):
                return permutes[plan.hops[route, hop]](messages)
            return choose(index, permutes, messages)

        @jax.custom_jvp
        def send_encoded(messages: list[Array], index: Array) -> list[Array]:
            # This casts to the wire dtype, and for a swap by a sum, bitcasts every dtype to integers.
            encoded = [
                wire.encode(message, self.wire_dtype, self._swaps_by_sum) for message in messages
            ]
            received = send(encoded, index, switch)
            return [
                wire.decode(bits, self.wire_dtype, message.dtype)
                for bits, message in zip(received, messages, strict=True)
            ]

        @send_encoded.defjvp
        def send_encoded_jvp(primals: PyTree, tangents: PyTree) -> tuple[list[Array], list[Array]]:
            # Bits have no derivative, so the tangents are sent as they are.
            messages, index = primals
            message_tangents, _ = tangents
            return send_encoded(messages, index), send(message_tangents, index, lax.switch)

        messages = [_row(stack, row) for stack in stacks]
        return send_encoded(messages, jnp.asarray(plan.hops)[route, hop])

    def _permute(self, messages: list[Array], permutation: Permutation) -> list[Array]:
        """Sends messages between devices: the only point-to-point collective of the protocols."""
        if not permutation:  # this hop is padding, since another route needs more hops
            return [jnp.zeros_like(message) for message in messages]
        devices = self.workers.devices
        partner = dict(permutation)
        is_swap = all(partner.get(receiver) == sender for sender, receiver in partner.items())
        are_bits = all(jnp.issubdtype(message.dtype, jnp.integer) for message in messages)
        with jax.named_scope(_scope_name(permutation)):
            if not (self._swaps_by_sum and is_swap and are_bits):
                return [self.workers.ppermute(message, permutation) for message in messages]
            # Over gloo, XLA sends a swap's two directions one after the other. A sum over each pair
            # sends the same bytes in both directions at once; integers wrap, so subtracting is exact.
            unpaired = set(range(self.workers.num_devices)) - partner.keys()
            pairs = [[sender, receiver] for sender, receiver in permutation if sender < receiver]
            index_groups = sorted(pairs + [[device] for device in unpaired])
            return [
                lax.psum(message, devices, axis_index_groups=index_groups) - message
                for message in messages
            ]


@axis.per_leaf
def _row(stack: Array, index: Array) -> Array:
    """Returns `stack[index]`, without the code of a look-up if there is only one row."""
    return lax.squeeze(stack, [0]) if len(stack) == 1 else stack[index]


def uses_gloo() -> bool:
    """Whether collectives may cross a network by gloo, where each array costs its own round trips."""
    return _has_several_processes() and axis.is_on_cpu()


def _has_several_processes() -> bool:
    return jax.process_count() > 1


def _scope_name(permutation: Permutation) -> str:
    """Returns the name of a hop's operations in a profile."""
    swaps = [f"{sender}-{receiver}" for sender, receiver in permutation if sender < receiver]
    is_short = len(swaps) <= 4 and len(permutation) == 2 * len(swaps)
    return "_".join(["exchange", *swaps]) if is_short else "exchange"
