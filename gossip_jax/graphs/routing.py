"""Maps a graph's routes to transfers between devices that hold several workers each."""

import functools
from typing import NamedTuple

import numpy as np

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
    return HopPlan(np.where(is_local, replica[graph.sources], replica), hop_of, sent, which, [*known])


def _colours(sources: np.ndarray, receivers: np.ndarray, num_devices: int) -> list[int]:
    """Colours the messages so that those with the same sender, or the same receiver, differ.

    By König's theorem, this needs only as many colours as the busiest device has messages.
    """
    colours: list[int] = []
    ends = [*zip(sources.tolist(), (num_devices + receivers).tolist(), strict=True)]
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
