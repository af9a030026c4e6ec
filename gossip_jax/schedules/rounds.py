"""A round says which workers communicate at one step, and a communication schedule draws it.

In shapes, W is the number of workers, and E the number of routes. A route is a permutation of the
workers, on which each worker receives from one other, its source.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.core import Tracer
from jax.typing import ArrayLike
from jaxtyping import Bool, Float64, Int32, Key

from gossip_jax._base import axis, checks
from gossip_jax._base._typing import Values, jitted
from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.complete import complete, of_peers

RouteIndex = ArrayLike | slice
"""The number of one route, or `EVERY_ROUTE`."""
EVERY_ROUTE = slice(None)

_MAX_SEARCHED_ROUTES = 64  # with more, the route of each contact is looked up in a table


@jax.tree_util.register_pytree_with_keys_class
@dataclasses.dataclass(frozen=True, eq=False, init=False)
class Round:
    """Which workers communicate at one step. It is the same value on every worker.

    A protocol takes its round as `optimizer.update(..., round=round)`. Because the round is an
    argument, workers need no messages to agree on peers, and a run can be replayed from its rounds.
    Under `jax.vmap`, pass it with `in_axes=None`; otherwise all workers follow worker 0's round.

    There are two kinds. A *peer round*, `Round(peer)`, says who initiated contact with whom, which
    determines the routes in use. A *route round*, `Round.of_routes(graph, routes)`, says directly which
    routes of a graph are in use.

    Args:
      peer: integers [W]. `peer[i]` is the worker that worker i contacts, or -1 for none. Stacked
        rounds, as `jax.lax.scan` takes them, have leading axes: [..., W].
      step: the round's step, counted from 1: an integer, or [...] for stacked rounds. Protocols with a
        period depend on it, so pass the right one at every step.
      graph: the graph whose routes carry the contacts. Static. Default: as in `uniform_peers`.

    Raises:
      TypeError: `peer` or `step` does not hold integers.
      ValueError: `peer` is a scalar, or names a worker that does not exist, the worker itself, or one
        that the graph has no route from; the graph is directed, or has another W; or `step` does not
        have the leading shape of `peer`. Values are checked only outside jit.

    Examples:
      >>> round = Round(peer=[1, -1, 0, -1])
      >>> in_contact(round).astype(int)
      Array([[0, 1, 1, 0],
             [1, 0, 0, 0],
             [1, 0, 0, 0],
             [0, 0, 0, 0]], dtype=int32)
    """

    peer: Int32[Array, "... W"]  # None in a route round
    step: Int32[Array, "..."]
    graph: Graph
    num_routes: range = dataclasses.field(init=False, repr=False)
    """The numbers of routes that may be in use, as far as is known at compile time. Static. range(1)
    means a silent round, and range(E, E + 1) one that uses all routes. For stacked rounds it covers
    all of them."""
    routes: Bool[Array, "... E"] = dataclasses.field(init=False)  # None in a peer round
    inactive: Bool[Array, "... W"] | None = dataclasses.field(init=False)
    """In a route round, the workers that neither send nor receive. None if all are active."""
    is_common: bool = dataclasses.field(init=False, repr=False, default=False)
    """A hint that all workers of the program hold this very round. Flattening the pytree resets it."""

    def __init__(
        self,
        peer: Values,
        step: Values = 1,
        graph: Graph | None = None,
    ):
        peer = as_int32("peer", peer)
        if peer.ndim == 0:
            raise ValueError("Round: peer must have one entry for each worker, [W]; got a scalar")
        graph = of_peers(peer.shape[-1]) if graph is None else graph
        if not isinstance(graph, Graph) or graph.num_workers != peer.shape[-1]:
            raise ValueError(
                f"Round: graph must be a Graph of the {peer.shape[-1]} workers of peer; got {graph!r}"
            )
        if graph.inverse is None:
            raise ValueError(
                f"Round: two workers in contact send to each other, and {graph.name} is directed; say "
                f"which of its routes are in use by Round.of_routes"
            )
        if not isinstance(peer, Tracer):
            _check_peers(np.asarray(peer), graph)
        self._set(
            peer=peer, step=_checked_step("peer", peer, step), graph=graph, routes=None, inactive=None
        )
        # Each worker initiates at most one contact, which takes a route each way unless it is a swap.
        routes_per_contact = 1 if graph.has_only_matchings else 2
        max_routes = min(graph.num_workers * routes_per_contact, graph.num_routes)
        self._set(num_routes=range(max_routes + 1))

    @classmethod
    def of_routes(
        cls, graph: Graph, routes: Values, step: Values = 1, num_routes: range | None = None
    ) -> Round:
        """Creates a route round.

        Args:
          graph: the graph. Static.
          routes: which routes are in use: bool [E], or [..., E] for stacked rounds.
          step: the round's step, counted from 1: an integer, or [...].
          num_routes: the numbers of routes that may be in use; see the field. Default: any number.

        Raises:
          TypeError: `routes` does not hold booleans, or `step` does not hold integers.
          ValueError: a shape is wrong.
        """
        routes = jnp.asarray(routes)
        if routes.dtype != bool:
            raise TypeError(f"Round: routes must hold booleans; got {routes.dtype}")
        if routes.shape[-1:] != (graph.num_routes,):
            raise ValueError(
                f"Round: {graph.name} has {graph.num_routes} routes, so routes must have shape "
                f"[..., {graph.num_routes}]; got {routes.shape}"
            )
        round = object.__new__(cls)
        if num_routes is None:
            num_routes = range(graph.num_routes + 1)
        round._set(peer=None, step=_checked_step("routes", routes, step), graph=graph)
        round._set(num_routes=num_routes, routes=routes, inactive=None)
        return round

    def _set(self, **fields: Any) -> None:
        """Sets fields while a round is being built, which the frozen dataclass would refuse."""
        vars(self).update(fields)

    @property
    def num_workers(self) -> int:
        """W, the number of workers."""
        return self.graph.num_workers

    @property
    def is_silent(self) -> bool:
        """Whether it is known at compile time that no worker communicates in this round."""
        return self.num_routes == range(1)

    def replace(self, **fields: Any) -> Round:
        """Returns a copy with some fields replaced, unchecked: `num_routes` must remain true.

        Raises:
          TypeError: there is no such field.
        """
        round = object.__new__(type(self))
        current = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        unknown = fields.keys() - current.keys()
        if unknown:
            raise TypeError(
                f"Round: no field {', '.join(sorted(unknown))}; it has {', '.join(current)}"
            )
        round._set(**(current | fields))
        return round

    def tree_flatten_with_keys(self):
        """Returns the named leaves and the static fields, for JAX."""
        children = [(jax.tree_util.GetAttrKey(name), getattr(self, name)) for name in _LEAVES]
        return children, (self.graph, self.num_routes)

    @classmethod
    def tree_unflatten(cls, static, children):
        """Rebuilds a round for JAX. It bypasses `__init__`, because the leaves need not be arrays."""
        graph, num_routes = static
        leaves = dict(zip(_LEAVES, children, strict=True))
        round = object.__new__(cls)
        round._set(graph=graph, num_routes=num_routes, **leaves)
        return round


_LEAVES = ("peer", "step", "routes", "inactive")


def silent_round(num_workers: int, step: Values) -> Round:
    """A round that is known at compile time to have no contact, and so costs nothing.

    Args:
      num_workers: W.
      step: the round's step, or [...] for stacked rounds.
    """
    graph = complete(num_workers)
    routes = jnp.zeros((*np.shape(step), graph.num_routes), bool)
    return Round.of_routes(graph, routes, step, range(1))


def all_routes(graph: Graph, step: Values) -> Round:
    """A round that is known at compile time to use all routes of a graph.

    Args:
      graph: the graph.
      step: the round's step, or [...] for stacked rounds.
    """
    num_routes = graph.num_routes
    routes = jnp.ones((*np.shape(step), num_routes), bool)
    return Round.of_routes(graph, routes, step, range(num_routes, num_routes + 1))


def for_all_workers(round: Round, axis_name: axis.AxisName) -> Round:
    """Under `jax.vmap`, gives all workers the first worker's round, even if each was given one.

    A round that does not fit the axis is returned as it is, for the protocol to report.
    """
    try:
        workers = axis.bound(axis_name)
    except ValueError:
        return round
    if not isinstance(round, Round) or round.is_common or round.num_workers != workers.size:
        return round
    leaves = {name: getattr(round, name) for name in _LEAVES}
    return round.replace(**axis.of_first_replica(leaves, workers))


def axes_of_runs(round: Round, axis_name: axis.AxisName) -> tuple[str, ...]:
    """Returns the mesh axes, other than the workers', along which the routes in use may differ.

    Such an axis holds separate runs, such as one for each seed. There is none if all runs are known to
    hold this round, or if it always uses all routes.
    """
    is_fixed = round.is_common or min(round.num_routes) == round.graph.num_routes
    if is_fixed:
        return ()
    return axis.further_axes((round.peer, round.routes), axis_name)


def over_stacked_rounds(function: Callable[[Round], Array]) -> Callable[[Round], Array]:
    """Decorator that maps a function of one round over the leading axes of stacked rounds."""

    @jitted()
    @functools.wraps(function)
    def of_rounds(round: Round) -> Array:
        return jax.vmap(of_rounds)(round) if jnp.ndim(round.step) else function(round)

    return of_rounds


@over_stacked_rounds
def routes_in_use(round: Round) -> Bool[Array, "... E"]:
    """Which routes of its graph a round uses: bool [..., E].

    If the routes are matchings, the contact of one pair puts its whole matching in use.

    Args:
      round: a round, or stacked rounds.
    """
    if round.peer is None:
        return round.routes
    graph = round.graph
    if graph.num_routes <= _MAX_SEARCHED_ROUTES:
        return contacts_on(round).any(axis=1)
    workers = np.arange(graph.num_workers, dtype=np.int32)
    peers = peer_or_self(round)
    table = jnp.asarray(first_routes(graph))
    routes = jnp.stack([table[workers, peers], table[peers, workers]])
    # A worker that contacts no peer gets the route E, which is out of range and so is dropped.
    return jnp.zeros(graph.num_routes, bool).at[routes].set(True, mode="drop")


@functools.lru_cache(maxsize=4)
def first_routes(graph: Graph) -> Int32[np.ndarray, "W W"]:
    """The first route on which worker i receives from worker k, or E if there is none."""
    table = np.full((graph.num_workers,) * 2, graph.num_routes, np.int32)
    route, worker = np.nonzero(graph.first_route_mask)
    table[worker, graph.sources[route, worker]] = route
    return table


def peer_or_self(round: Round) -> Int32[Array, " W"]:
    """Returns each worker's peer in a peer round, or the worker itself if it contacts none."""
    exists = (round.peer >= 0) & (round.peer < round.num_workers)
    return jnp.where(exists, round.peer, np.arange(round.num_workers, dtype=np.int32))


def contacts_on(round: Round, route: RouteIndex = EVERY_ROUTE) -> Bool[Array, "... W"]:
    """Whether each worker is in contact with its source on one route, [W], or on each, [E, W]."""
    if round.peer is None:
        return received(round)[route]
    peer = jnp.asarray(round.peer)
    sources = jnp.asarray(round.graph.sources)[route]
    workers = jax.lax.broadcasted_iota(jnp.int32, sources.shape, sources.ndim - 1)
    is_contact = (jnp.broadcast_to(peer, sources.shape) == sources) | (peer[sources] == workers)
    return is_contact & jnp.asarray(round.graph.first_route_mask)[route]


@over_stacked_rounds
def initiated(round: Round) -> Bool[Array, "... W W"]:
    """The matrix S of initiated contacts: `S[i, k]` is true if worker i contacted worker k.

    In a route round, a worker counts as contacting the workers that it receives from.

    Args:
      round: a round, or stacked rounds.

    Returns:
      bool [..., W, W], false on the diagonal.
    """
    workers = np.arange(round.num_workers, dtype=np.int32)
    shape = (round.num_workers,) * 2
    if round.peer is not None:
        picked = jnp.broadcast_to(round.peer[:, None], shape) == np.broadcast_to(workers, shape)
        return picked & ~np.eye(round.num_workers, dtype=bool)
    receivers = np.broadcast_to(workers, round.graph.sources.shape)
    return jnp.zeros(shape, bool).at[receivers, round.graph.sources].max(received(round))


def received(round: Round) -> Bool[Array, "E W"]:
    """For a route round, whether each worker receives from another on each route: bool [E, W]."""
    graph = round.graph
    in_use = jnp.broadcast_to(round.routes[:, None], graph.sources.shape) & graph.receives
    if round.inactive is None:
        return in_use
    has_inactive_end = jnp.broadcast_to(round.inactive, in_use.shape) | round.inactive[graph.sources]
    return in_use & ~has_inactive_end


@jitted()
def in_contact(round: Round) -> Bool[Array, "... W W"]:
    """Which workers exchange with each other, whichever side initiated: `S | S^T`.

    Args:
      round: a round, or stacked rounds.

    Returns:
      bool [..., W, W], symmetric, false on the diagonal. Two workers that picked each other are one
      pair.
    """
    picked = initiated(round)
    return picked | picked.swapaxes(-1, -2)


def drawn_by(
    owner: str, draw: Callable[[Array, Array], object], key: Array, step: Array, num_workers: int
) -> Round:
    """Calls a schedule. Its round gets this step, which a user's function may have left at 1.

    `owner` is the public name with which error messages begin.

    Raises:
      TypeError: the schedule does not return a single `Round`.
      ValueError: the round is for another number of workers.
    """
    round = draw(key, step)
    if not isinstance(round, Round) or round.step.ndim:
        description = "stacked rounds" if isinstance(round, Round) else type(round).__name__
        raise TypeError(f"{owner}: a schedule must return one gossip_jax.Round; got {description}")
    if round.num_workers != num_workers:
        raise ValueError(
            f"{owner}: the draw is for {round.num_workers} workers, and there are {num_workers}"
        )
    return round.replace(step=as_int32("step", step))


def p_at(p: Any, step: Array) -> Array:
    """Returns a number, or an optax schedule's value at a step, as float32 like the random draws."""
    return jnp.asarray(checks.at_step(p, step), jnp.float32)


def constant_p(p: Any) -> float:
    """Returns `p`, or raises ValueError if it is an optax schedule."""
    if callable(p):
        raise ValueError("p changes with the step, so there is no one probability: count the rounds")
    return p


def as_int32(name: str, value: Values) -> Int32[Array, "..."]:
    """Converts to int32. Raises TypeError for non-integers, and ValueError on overflow."""
    if not isinstance(value, jax.Array):
        value = np.asarray(value)
    if not jnp.issubdtype(value.dtype, jnp.integer):
        raise TypeError(f"Round: {name} must hold integers; got {value.dtype}")
    if not isinstance(value, Tracer) and value.dtype.itemsize >= 4:
        wide = np.asarray(value)
        if (wide != wide.astype(np.int32)).any():
            raise ValueError(f"Round: {name} must fit 32 bits; got {value}")
    return jnp.asarray(value, jnp.int32)


def _checked_step(name: str, values: Array, step: Values) -> Array:
    """The step of each round, broadcast to the leading shape of `values`."""
    step = as_int32("step", step)
    shape = values.shape[:-1]
    if step.ndim == 0:
        step = jnp.broadcast_to(step, shape)
    if step.shape != shape:
        raise ValueError(
            f"Round: step must be a scalar or have the leading shape of {name}, {shape}; "
            f"got {step.shape}"
        )
    return step


def _check_peers(peer: np.ndarray, graph: Graph) -> None:
    """Raises ValueError unless each entry is -1, or another worker that the graph has a route from."""
    num_workers = peer.shape[-1]
    workers = np.arange(num_workers)
    wrong = (peer < -1) | (peer >= num_workers) | (peer == workers)
    if wrong.any():
        index = tuple(np.argwhere(wrong)[0])
        worker = index[-1]
        raise ValueError(
            f"Round: peer[{worker}] is {peer[index]}; it must be -1 (nobody) or another worker: 0 to "
            f"{num_workers - 1}, but not {worker} itself"
        )
    missing = (peer >= 0) & (first_routes(graph)[workers, peer] == graph.num_routes)
    if missing.any():
        index = tuple(np.argwhere(missing)[0])
        worker = index[-1]
        raise ValueError(
            f"Round: peer[{worker}] is {peer[index]}, but {graph.name} has no route from there"
        )


class CommunicationSchedule(Protocol):
    """A pure function from a key and a step to a `Round`.

    Equal keys and steps give bit-identical rounds on every worker, whatever JAX's settings are. Workers
    that disagreed on a round would deadlock.

    `decentralise` and the trainer take any function `schedule(key, step)`. The built-in schedules also
    have the attributes below, for formulas that need no rounds.
    """

    @property
    def num_workers(self) -> int:
        """W, the number of workers."""
        ...

    @property
    def period(self) -> int:
        """τ: workers can communicate only at steps that are multiples of it."""
        ...

    @property
    def graph(self) -> Graph:
        """The graph of its rounds."""
        ...

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        """Draws the round of a step (counted from 1) from the key that all workers share."""
        ...

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        """The probability that each route is in use, at a multiple of the period."""
        ...

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        """The probability that workers i and k are in contact, at a multiple of the period."""
        ...
