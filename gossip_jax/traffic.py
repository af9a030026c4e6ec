"""Communication volume: counted from a run's rounds without running it, or expected by formula.

`gossip_jax.protocols.SPECS[name].count(rounds, params, **options)` gives the right count for any
protocol. This module has its building blocks: point-to-point messages, as `dpsgd` sends, and
collectives.

Point-to-point: one replica is sent to each worker that receives on a route in use. In a swap that is
one in each direction, and if a route is a whole matching, all its pairs count. Messages between two
workers on one device are not counted.

All-reduce (All-reduce SGD, EASGD) is counted as a ring all-reduce, in which every worker sends
`2 (W - 1) / W` times the parameters. No all-reduce sends less.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Bool, Float64

from gossip_jax._compat import _deprecated
from gossip_jax.graphs._graph import Graph
from gossip_jax.rounds import Round, in_contact, routes_in_use
from gossip_jax.schedules import CommunicationSchedule

__getattr__ = _deprecated.module_getattr(__name__)

_BATCH_ENTRIES = 2**25  # in the [rounds, W, W] and [rounds, E, W] arrays that are built at once


@dataclasses.dataclass(frozen=True)
class Traffic:
    """The exchanges and bytes of a run. The traffic of consecutive parts of a run can be added."""

    exchanges: float  # between two workers (point-to-point), or among all (collective)
    bytes_sent: Float64[np.ndarray, " W"]  # by each worker

    @staticmethod
    def zero(num_workers: int) -> "Traffic":
        """The traffic of workers that do not communicate."""
        return Traffic(0, np.zeros(num_workers))

    @property
    def busiest(self) -> float:
        """The most bytes that any one worker sends."""
        return float(self.bytes_sent.max())

    def __add__(self, other: "Traffic") -> "Traffic":
        return Traffic(self.exchanges + other.exchanges, self.bytes_sent + other.bytes_sent)


def point_to_point(
    rounds: Round, params: Any, wire_dtype: Any = None, num_devices: int | None = None
) -> Traffic:
    """Counts the traffic of sending replicas over the routes in use.

    A route in use counts in full even if a worker on it is inactive, because its permutation still
    runs.

    Args:
      rounds: a round, or stacked rounds.
      params: one worker's parameters, or their shapes and dtypes.
      wire_dtype: the dtype that they are sent in. Default: their own.
      num_devices: the number of devices, each with W / num_devices workers. Default: W.
    """
    times, contacts = np.zeros(rounds.graph.num_routes, np.int64), 0
    for batch in _batches(rounds):
        in_use = np.asarray(routes_in_use(batch))
        times += in_use.sum(axis=tuple(range(in_use.ndim - 1)), dtype=np.int64)
        contacts += int(np.count_nonzero(in_contact(batch)))
    return _over_routes(rounds.graph, times, contacts / 2, params, wire_dtype, num_devices)


def _batches(rounds: Round) -> Iterator[Round]:
    """Splits stacked rounds, so that counting those of many workers takes bounded memory."""
    graph, shape = rounds.graph, np.shape(rounds.step)
    size = max(_BATCH_ENTRIES // (graph.num_workers * max(graph.num_workers, graph.num_routes)), 1)
    if np.size(rounds.step) <= size:
        yield rounds
        return
    batch_of_round = np.arange(np.size(rounds.step)).reshape(shape) // size
    yield from (select_rounds(rounds, batch_of_round == i) for i in range(batch_of_round.max() + 1))


def expected_point_to_point(
    draw: CommunicationSchedule,
    params: Any,
    num_updates: int,
    wire_dtype: Any = None,
    num_devices: int | None = None,
) -> Traffic:
    """The expectation of `point_to_point` for the schedule `draw` over steps 1 to `num_updates`.

    In a round-robin schedule all routes count equally often, which is exact after whole cycles.
    """
    times = draw.route_probability() * (num_updates // draw.period)
    exchanges = draw.contact_probability().sum().item() / 2 * (num_updates // draw.period)
    return _over_routes(draw.graph, times, exchanges, params, wire_dtype, num_devices)


def all_reduce(rounds: Round, params: Any, period: int = 1) -> Traffic:
    """Counts the traffic of an all-reduce at every τ-th step.

    Args:
      rounds: stacked rounds, of which only the steps are used.
      params: one worker's parameters, or their shapes and dtypes.
      period: τ.
    """
    return _ring_all_reduce(rounds.num_workers, is_sync_step(rounds, period).sum().item(), params)


def expected_all_reduce(num_workers: int, params: Any, num_updates: int, period: int = 1) -> Traffic:
    """The traffic of `all_reduce` over steps 1 to `num_updates`. It is deterministic."""
    return _ring_all_reduce(num_workers, num_updates // period, params)


def all_gather(rounds: Round, message: Any, period: int = 1) -> Traffic:
    """Counts the traffic of sending each worker's message to all others at every τ-th step.

    Args:
      rounds: stacked rounds, of which only the steps are used.
      message: one worker's message, or its shapes and dtypes.
      period: τ.
    """
    times, others = is_sync_step(rounds, period).sum().item(), rounds.num_workers - 1
    each = float(times * others * num_bytes(message))
    return Traffic(float(times) if others else 0.0, np.full(rounds.num_workers, each))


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


def _over_routes(
    graph: Graph,
    times: np.ndarray,
    exchanges: float,
    params: Any,
    wire_dtype: Any,
    num_devices: int | None,
) -> Traffic:
    """The traffic if route e is used `times[e]` times."""
    device = np.arange(graph.num_workers) * (num_devices or graph.num_workers) // graph.num_workers
    is_sent = device[graph.sources] != device  # [E, W], by receiver
    sent = [np.bincount(s, i, graph.num_workers) for s, i in zip(graph.sources, is_sent, strict=True)]
    replicas = times @ np.array(sent).reshape(graph.sources.shape)
    return Traffic(exchanges, replicas * float(num_bytes(params, wire_dtype)))


def _ring_all_reduce(num_workers: int, exchanges: int, params: Any) -> Traffic:
    if num_workers == 1:
        return Traffic.zero(1)
    each = exchanges * 2 * (num_workers - 1) / num_workers * num_bytes(params)
    return Traffic(exchanges, np.full(num_workers, each))
