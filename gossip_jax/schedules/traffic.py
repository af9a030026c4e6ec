"""Communication volume: counted from a run's rounds without running it, or expected by formula.

`gossip_jax.protocols.SPECS[name].count(rounds, params, **options)` gives the right count for any
protocol. This module has its building blocks: point-to-point messages, as `dpsgd` sends, and
collectives.

Point-to-point: one replica is sent to each worker that receives on a route in use. In a swap that is
one in each direction, and if a route is a whole matching, all its pairs count. Two workers on one
device read each other's replica: that is not counted, and puts no route in use. (With `wire_bits` and
in `exchange.receive` it does, because they also take routes within a device.)

All-reduce (All-reduce SGD, EASGD) is counted as a ring all-reduce, in which every worker sends
`2 (W - 1) / W` times the parameters. No all-reduce sends less.

These are the bytes *sent* by this library's transport. The bytes *needed* leave out what is sent
between workers that are not in contact, and for inactive workers. Needed bytes compare protocols
independently of their transport.
"""

import collections
import dataclasses
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Bool, Float64

from gossip_jax._base._typing import PyTree
from gossip_jax.graphs._graph import Graph
from gossip_jax.schedules import CommunicationSchedule
from gossip_jax.schedules.peers import remote_route_probability
from gossip_jax.schedules.rounds import Round, first_routes

Direction = Literal["both", "pull", "push"]
"""Whether a worker that contacts a peer needs to swap with it, to receive, or to send."""


@dataclasses.dataclass(frozen=True)
class Traffic:
    """The exchanges and bytes of a run. The traffic of consecutive parts of a run can be added."""

    exchanges: float  # between two workers (point-to-point), or among all (collective); NaN if unknown
    bytes_sent: Float64[np.ndarray, " W"]  # by each worker; NaN if unknown
    bytes_unneeded: Float64[np.ndarray, " W"] | float = 0.0  # the part that no contact needs

    @staticmethod
    def zero(num_workers: int) -> Traffic:
        """The traffic of workers that do not communicate."""
        return Traffic(0, np.zeros(num_workers))

    @property
    def busiest(self) -> float:
        """The most bytes that any one worker sends."""
        return float(self.bytes_sent.max())

    @property
    def bytes_needed(self) -> Float64[np.ndarray, " W"]:
        """The bytes that each worker has to send for the protocol's contacts."""
        return self.bytes_sent - self.bytes_unneeded

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(
            self.exchanges + other.exchanges,
            self.bytes_sent + other.bytes_sent,
            self.bytes_unneeded + other.bytes_unneeded,
        )


def point_to_point(
    rounds: Round,
    params: Any,
    wire_dtype: Any = None,
    num_devices: int | None = None,
    *,
    direction: Direction = "both",
) -> Traffic:
    """Counts the traffic of sending replicas over the routes in use.

    A route in use counts in full even if a worker on it is inactive, because its permutation still
    runs.

    Args:
      rounds: a round, or stacked rounds.
      params: one worker's parameters, or their shapes and dtypes.
      wire_dtype: the dtype that they are sent in. Default: their own.
      num_devices: the number of devices, each with W / num_devices workers. Default: W.
      direction: what a contact needs in a peer round.
    """
    device = _devices(rounds.num_workers, num_devices)
    replica_bytes = float(num_bytes(params, wire_dtype))
    if rounds.peer is None:
        route_uses, contacts, needed_messages = _count_routes(rounds, device)
    else:
        route_uses, contacts, needed_messages = _count_peers(rounds, device, direction)
    sent_messages = _count_sent(rounds.graph, route_uses, device)
    return Traffic(
        float(contacts),
        sent_messages * replica_bytes,
        (sent_messages - needed_messages) * replica_bytes,
    )


def unknown(rounds: Round, params: PyTree) -> Traffic:
    """The traffic of a protocol that does not say what it sends. It may skip or repeat any round."""
    return Traffic(np.nan, np.full(rounds.num_workers, np.nan))


def _count_peers(
    rounds: Round, device: np.ndarray, direction: Direction
) -> tuple[np.ndarray, int, np.ndarray]:
    """Counts the communication of peer rounds, given the device of each worker, int [W].

    Returns:
      The uses of each of the E routes, the number of pairs in contact, and the messages that each of
      the W workers needs to send.
    """
    graph = rounds.graph
    peers = np.asarray(rounds.peer).reshape(-1, rounds.num_workers)
    # There is one entry for each contact that a worker initiated.
    step, worker = np.nonzero((peers >= 0) & (peers != np.arange(rounds.num_workers)))
    peer = peers[step, worker]
    # Two workers that picked each other are one pair, which is counted at the lower worker.
    is_counted = (peers[step, peer] != worker) | (worker < peer)
    is_remote = device[worker] != device[peer]  # a contact within a device puts no route in use

    in_use = np.zeros((len(peers), graph.num_routes + 1), bool)  # the last column is for "no route"
    route = first_routes(graph)
    for receiver, source in ((worker, peer), (peer, worker)):
        in_use[step[is_remote], route[receiver, source][is_remote]] = True

    # A pair needs to swap only once, but each of its workers may pull or push.
    is_needed = (is_remote & is_counted) if direction == "both" else is_remote
    senders = {"both": [worker, peer], "pull": [peer], "push": [worker]}[direction]
    needed = np.bincount(np.stack(senders)[:, is_needed].ravel(), minlength=rounds.num_workers)
    return in_use[:, :-1].sum(axis=0), int(is_counted.sum()), needed


def _count_routes(rounds: Round, device: np.ndarray) -> tuple[np.ndarray, int, np.ndarray]:
    """Returns the uses of each route, the pairs in contact, and each worker's needed messages.

    The rounds are route rounds. Equal ones are counted together.
    """
    graph = rounds.graph
    num_workers = rounds.num_workers
    in_use = np.asarray(rounds.routes).reshape(np.size(rounds.step), graph.num_routes)
    rows = np.hstack([in_use, _active(rounds)])  # each round's routes, and then its active workers
    occurrences = collections.Counter(row.tobytes() for row in rows)
    contacts = 0
    needed = np.zeros(num_workers)
    for row, times in occurrences.items():
        routes, active = np.split(np.frombuffer(row, bool), [graph.num_routes])
        sources = graph.sources[routes]
        route, receiver = np.nonzero(graph.receives[routes] & active & active[sources])
        # Two workers are numbered as one integer, so that `np.unique` removes repeated edges and pairs.
        edges = np.unique(sources[route, receiver] * num_workers + receiver)
        sender, receiver = np.divmod(edges, num_workers)
        pairs = np.minimum(sender, receiver) * num_workers + np.maximum(sender, receiver)
        contacts += times * len(np.unique(pairs))
        is_remote = device[sender] != device[receiver]
        needed += times * np.bincount(sender[is_remote], minlength=num_workers)
    return in_use.sum(axis=0), contacts, needed


def _active(rounds: Round) -> Bool[np.ndarray, "T W"]:
    """Returns whether each worker is active in each of the T rounds."""
    shape = np.size(rounds.step), rounds.num_workers
    if rounds.inactive is None:
        return np.ones(shape, bool)
    return ~np.asarray(rounds.inactive).reshape(shape)


def _needed_by_active(sent: Traffic, rounds: Round, period: int) -> Traffic:
    """Marks what inactive workers send in a collective as unneeded."""
    if rounds.inactive is None or not sent.exchanges:
        return sent
    inactive = ~_active(rounds)[is_sync_step(rounds, period).ravel()]
    return dataclasses.replace(sent, bytes_unneeded=sent.bytes_sent * inactive.mean(axis=0))


def expected_point_to_point(
    draw: CommunicationSchedule,
    params: Any,
    num_updates: int,
    wire_dtype: Any = None,
    num_devices: int | None = None,
) -> Traffic:
    """The expectation of `point_to_point` for the schedule `draw` over steps 1 to `num_updates`.

    In a round-robin schedule all routes count equally often, which is exact after whole cycles.
    The needed bytes are left unknown. A p that changes has no formula: count its rounds instead.
    """
    device = _devices(draw.graph.num_workers, num_devices)
    num_periods = num_updates // draw.period
    route_uses = remote_route_probability(draw, device) * num_periods
    exchanges = draw.contact_probability().sum().item() / 2 * num_periods
    sent = _count_sent(draw.graph, route_uses, device)
    return Traffic(exchanges, sent * float(num_bytes(params, wire_dtype)), np.nan)


def all_reduce(rounds: Round, params: Any, period: int = 1) -> Traffic:
    """Counts the traffic of an all-reduce at every τ-th step.

    Args:
      rounds: stacked rounds, of which only the steps are used.
      params: one worker's parameters, or their shapes and dtypes.
      period: τ.
    """
    num_syncs = is_sync_step(rounds, period).sum().item()
    sent = expected_all_reduce(rounds.num_workers, params, num_syncs)
    return _needed_by_active(sent, rounds, period)


def expected_all_reduce(num_workers: int, params: Any, num_updates: int, period: int = 1) -> Traffic:
    """The traffic of `all_reduce` over steps 1 to `num_updates`. It is deterministic."""
    exchanges = num_updates // period if num_workers > 1 else 0
    bytes_per_worker = exchanges * 2 * (num_workers - 1) / num_workers * num_bytes(params)
    return Traffic(exchanges, np.full(num_workers, bytes_per_worker))


def all_gather(rounds: Round, message: Any, period: int = 1) -> Traffic:
    """Counts the traffic of sending each worker's message to all others at every τ-th step.

    Args:
      rounds: stacked rounds, of which only the steps are used.
      message: one worker's message, or its shapes and dtypes.
      period: τ.
    """
    num_syncs = is_sync_step(rounds, period).sum().item()
    num_others = rounds.num_workers - 1
    exchanges = float(num_syncs) if num_others else 0.0
    bytes_per_worker = float(num_syncs * num_others * num_bytes(message))
    sent = Traffic(exchanges, np.full(rounds.num_workers, bytes_per_worker))
    return _needed_by_active(sent, rounds, period)


def is_sync_step(rounds: Round, period: int) -> Bool[np.ndarray, "..."]:
    """Whether the step of each round is a multiple of the period."""
    return np.asarray(rounds.step) % period == 0


def select_rounds(rounds: Round, which: Bool[np.ndarray, "..."]) -> Round:
    """Selects from stacked rounds by a boolean mask. The result has one leading axis."""
    return jax.tree.map(lambda leaf: np.asarray(leaf)[which], rounds)


def as_sent(params: Any, wire_dtype: Any = None) -> Any:
    """The shapes of a replica, with the dtype that it is sent in. Default: its own dtypes."""
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape, jnp.dtype(wire_dtype or leaf.dtype)), params
    )


def num_bytes(params: Any, wire_dtype: Any = None) -> int:
    """The size in bytes of one replica on the wire."""
    return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(as_sent(params, wire_dtype)))


def _devices(num_workers: int, num_devices: int | None) -> np.ndarray:
    """The device of each worker."""
    return np.arange(num_workers) * (num_devices or num_workers) // num_workers


def _count_sent(graph: Graph, times: np.ndarray, device: np.ndarray) -> np.ndarray:
    """The replicas that each worker sends to other devices if route e is used `times[e]` times.

    A message counts even if its receiver ignores it, as `graph.receives` may say.
    """
    is_used = times > 0
    sources = graph.sources[is_used]
    messages = times[is_used, None] * (device[sources] != device)  # by route and receiver
    return np.bincount(sources.ravel(), messages.ravel(), graph.num_workers)
