"""What passes between workers: the only file that names a collective between peers.

Every function here runs under a worker axis bound by `jax.vmap`, `jax.pmap`, `jax.shard_map` or
`gossip_jax.place`, and sees one worker's values.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Bool, Float, Num

from gossip_jax import _deprecated, axis, wire
from gossip_jax.axis import Axis, AxisName
from gossip_jax.graphs import routing
from gossip_jax.graphs._graph import Graph
from gossip_jax.rounds import Round, routes_in_use

__getattr__ = _deprecated.module_getattr(__name__)

Combine = Callable[[Array, Array, Array, ArrayLike], Array]
"""(total, mine, theirs, route) -> total, of one leaf each"""

_UNROLLED = 4  # routes that are always in use and within one device, up to which each is compiled
_ONE_BY_ONE = 16  # rows of an array up to which each is a term of their sum


def receive(
    tree: Any,
    round: Round,
    axis_name: AxisName,
    combine: Combine,
    into: Any,
    wire_dtype: np.dtype | None = None,
) -> Any:
    """Hands a worker what its sources sent, route by route and leaf by leaf.

    For every route that the round uses, in the order of the graph, each leaf of `into` becomes
    `combine(leaf, mine, theirs, route)`: `mine` is this worker's leaf of `tree` as it is sent, `theirs`
    that of its source on the route. Who is its own source is handed its own. What decides on a route
    comes from the round alone: workers that disagree on a conditional around a collective wait for each
    other for ever.

    `lax.ppermute` needs a permutation that is known when the program is compiled: so each route of the
    graph is compiled, once for every message, as a branch of a conditional; where devices hold several
    workers, each permutation of devices. A tree is sent in a few parts, and what has arrived of one is
    combined before the next is sent. Where it is known that all routes are in use there is no
    conditional, and XLA overlaps them with what else is to be done.
    Within a device a source is looked up by its index.

    Where XLA does not keep conditionals in order, what goes through one goes in a single part.

    Args:
      tree: what this worker sends, a pytree of arrays; with a `wire_dtype`, of floating point.
      round: the routes in use.
      axis_name: the worker axis.
      combine: what to do with what arrives.
      into: a pytree of the same structure.
      wire_dtype: the floating-point type that leaves are sent in; their own, where None.

    Returns:
      What has become of `into`.
    """
    numbers = round.num_routes
    if round.num_workers == 1 or max(numbers) == 0:
        return into
    leaves, structure = jax.tree.flatten(tree)
    leaves = varying(leaves, axis_name)
    link = _Link(round.graph, axis.bound(axis_name), wire_dtype, bool(axis.varying_over(leaves)))
    in_use = routes_in_use(round)

    in_parts = link.is_sent and (_uses_all(numbers, in_use) or _keeps_conditionals_in_order())
    parts = wire.chunks(leaves, link.small) if in_parts else [list(range(len(leaves)))]

    def take(route: ArrayLike, part: list[int], totals: list[Array]) -> list[Array]:
        """Some leaves of what has been combined so far, with what came over one more route."""
        mine, theirs = _exchanged([leaves[i] for i in part], route, link)
        return [combine(*of_leaf, route) for of_leaf in zip(totals, mine, theirs, strict=True)]

    def take_all(totals: list[Array], route: ArrayLike, is_used: Array | None = None) -> list[Array]:
        """All leaves, part by part; as they are, where the route is not used."""
        totals = [*totals]
        for part in parts:
            step, own = functools.partial(take, route, part), [totals[i] for i in part]
            # Each part has a conditional to itself: so it is combined before the next is sent.
            new = step(own) if is_used is None else _when(is_used, step, own)
            for i, total in zip(part, new, strict=True):
                totals[i] = total
        return totals

    def talk(totals: list[Array]) -> list[Array]:
        return _over_routes(take_all, totals, in_use, numbers, link.is_sent)

    totals = varying(structure.flatten_up_to(into), axis_name)
    totals = _when(in_use.any(), talk, totals) if 0 in numbers else talk(totals)
    return structure.unflatten(totals)


def _exchanged(leaves: list[Array], route: ArrayLike, link: "_Link") -> tuple[list[Array], list[Array]]:
    """Leaves as this worker sends them, and those of its source on a route."""
    messages, unpack = wire.pack([wire.as_sent(leaf, link.wire_dtype) for leaf in leaves], link.small)
    theirs = unpack(link.bring(messages, route))
    # Rounded once more, in the pass that combines: to keep what was sent would take more memory.
    own = leaves if link.wire_dtype is None else lax.optimization_barrier(leaves)
    return [wire.as_sent(leaf, link.wire_dtype) for leaf in own], theirs


def _over_routes(
    take: Callable[..., list[Array]], totals: list[Array], in_use: Array, numbers: range, is_sent: bool
) -> list[Array]:
    """`take(totals, route)` for one route in use after the other, of which there are some."""
    num_routes = len(in_use)
    if _uses_all(numbers, in_use):
        if is_sent or num_routes <= _UNROLLED:
            return functools.reduce(take, range(num_routes), totals)
        return lax.fori_loop(0, num_routes, lambda route, totals: take(totals, route), totals)
    # A look-up within a device stays in a conditional: fused with the update, it would copy parameters.
    if max(numbers) == 1 and is_sent:
        return take(totals, in_use.argmax())
    in_order, count = jnp.argsort(~in_use, stable=True), in_use.sum()

    # As many turns as routes there may be: only such a loop can be differentiated in reverse.
    def turn(totals: list[Array], number: Array) -> tuple[list[Array], None]:
        return take(totals, in_order[number], number < count), None

    return lax.scan(turn, totals, jnp.arange(max(numbers)))[0]


def _uses_all(numbers: range, in_use: Array) -> bool:
    """Whether a round that uses any of its routes is known to use them all: it needs no conditional."""
    return min(number for number in numbers if number) == len(in_use)


class _Link:
    """What brings messages from their sources, over the routes of one graph."""

    def __init__(self, graph: Graph, workers: Axis, wire_dtype: np.dtype | None, is_checked: bool):
        self.wire_dtype = wire_dtype
        self._graph, self._workers = graph, workers
        self.is_sent = workers.devices is not None
        """Whether anything is: within a device, messages are rows of one array."""
        is_over_network = _has_several_processes() and axis.is_on_cpu()
        # Under `jax.shard_map` with check_vma=True, JAX cannot have some of the devices add up.
        self._is_over_gloo = self.is_sent and is_over_network and not is_checked
        # Packing leaves that are divided over further axes would gather them first.
        self.small = wire.SMALL if self.is_sent and not _has_further_axes() else 0

    def bring(self, messages: list[Array], route: ArrayLike) -> list[Array]:
        """What each worker's source on a route sent."""
        worker = self._workers.worker()
        # What goes from device to device knows of devices only: all their replicas, [R, ...].
        held = [self._of_device(message) for message in messages]
        if not self.is_sent:
            source = jnp.asarray(self._graph.sources)[route, worker]
            return [stack[source] for stack in held]
        hops, local = (jnp.asarray(of)[route, worker] for of in (self._ways.hop_of, self._ways.local))
        possible = self._ways.hop_of[route if isinstance(route, int) else slice(None)]
        if (possible < 0).all():
            return [stack[local] for stack in held]
        arrived = self._arrived(held, route, int(possible.max()) + 1)
        if (possible >= 0).all():
            return [stack[hops] for stack in arrived]
        both = zip(held, arrived, strict=True)
        return [jnp.where(hops < 0, own[local], theirs[hops]) for own, theirs in both]

    def _arrived(self, held: list[Array], route: ArrayLike, num_hops: int) -> list[Array]:
        """What comes to this device over a route, [H, ...]."""

        def over(hop: ArrayLike) -> list[Array]:
            sent = jnp.asarray(self._ways.sent)[route, hop, lax.axis_index(self._workers.devices)]
            return self._sent([stack[sent] for stack in held], route, hop)

        if num_hops == 1 or isinstance(route, int):  # no loop, so that XLA overlaps them with all else
            return [jnp.stack(of) for of in zip(*map(over, range(num_hops)), strict=True)]
        return lax.map(over, jnp.arange(num_hops))

    @property
    def _ways(self) -> routing.Ways:
        return routing.ways(self._graph, self._workers.num_devices)

    def _of_device(self, message: Array) -> Array:
        """The messages of all workers on this device, [R, ...]."""
        if self._workers.replicas is None:
            return message[None]
        return lax.all_gather(message, self._workers.replicas)

    def _sent(self, messages: list[Array], route: ArrayLike, hop: ArrayLike) -> list[Array]:
        """What arrives at this device: each permutation of devices is compiled once."""
        ways = self._ways
        permuted = [functools.partial(self._permuted, permutation=one) for one in ways.permutations]
        if isinstance(route, int) and isinstance(hop, int):
            return self._coded(permuted[ways.hops[route, hop]])(messages)
        send = self._coded(lambda messages, which: lax.switch(which, permuted, messages))
        return send(messages, jnp.asarray(ways.hops)[route, hop])

    def _coded(self, send: Callable[..., list[Array]]) -> Callable[..., list[Array]]:
        """`send(messages, *which)`, with what goes over the wire in its type there.

        Its derivative sends derivatives: bits have none.
        """

        @jax.custom_jvp
        def sent(messages: list[Array], *which: Array) -> list[Array]:
            bits = [wire.encoded(one, self.wire_dtype, self._is_over_gloo) for one in messages]
            both = zip(send(bits, *which), messages, strict=True)
            return [wire.decoded(arrived, self.wire_dtype, own.dtype) for arrived, own in both]

        @sent.defjvp
        def _(primals: Any, tangents: Any) -> Any:
            return sent(*primals), send(tangents[0], *primals[1:])

        return sent

    def _permuted(self, messages: list[Array], permutation: routing.Permutation) -> list[Array]:
        with jax.named_scope(_scope(permutation)):
            return [self._hopped(message, permutation) for message in messages]

    def _hopped(self, message: Array, permutation: routing.Permutation) -> Array:
        if not permutation:  # another route takes more hops
            return jnp.zeros_like(message)
        partner = dict(permutation)
        is_swap = all(partner.get(partner[one]) == one for one in partner)
        if not (self._is_over_gloo and is_swap and jnp.issubdtype(message.dtype, jnp.integer)):
            return lax.ppermute(message, self._workers.devices, permutation)
        # XLA has gloo send a permutation in one direction after the other. A sum over each pair goes in
        # both at once, in as many bytes; integers wrap around, so that the difference is exact.
        alone = set(range(self._workers.num_devices)) - partner.keys()
        groups = sorted([[a, b] for a, b in permutation if a < b] + [[one] for one in alone])
        return lax.psum(message, self._workers.devices, axis_index_groups=groups) - message


def _scope(permutation: routing.Permutation) -> str:
    """What the operations of a hop are called in a trace."""
    swaps = [f"{one}-{other}" for one, other in permutation if one < other]
    is_short = len(swaps) <= 4 and len(permutation) == 2 * len(swaps)
    return "_".join(["exchange", *swaps]) if is_short else "exchange"


def mix(
    updates: Any,
    params: Any,
    round: Round,
    weights: ArrayLike,
    axis_name: AxisName,
    wire_dtype: np.dtype | None = None,
) -> Any:
    """Moves each worker towards others: adds `Σ_e weights[e, i] (θ_k - θ_i)` to worker i's updates,
    where k is its source on route e, over the routes in use.

    Args:
      updates: one worker's updates, a pytree of arrays.
      params: its parameters θ_i, a pytree of the same structure.
      round: the routes in use.
      weights: float [E, W], or this worker's own, [E]; where one is zero, what arrives is not looked
        at, be it NaN. It must be zero where two workers are not in contact, or one is away, as those of
        `mixing.graph_weights` are: a route may also connect workers that do not talk in this round.
      axis_name: the worker axis.
      wire_dtype: the floating-point type that replicas are sent in; their own, where None. All then go
        by what was sent, so that the two of a swap still move by opposite amounts.

    Returns:
      The new updates of this worker; what it was given, where it talks to nobody.
    """
    if round.num_workers == 1 or max(round.num_routes) == 0:
        return updates
    own = of_worker(weights, axis_name)

    def move(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        step = own[route].astype(mine.dtype) * (theirs - mine)
        # Selected, not multiplied by a weight of zero: 0 * NaN is NaN.
        return jnp.where(own[route] != 0, total + step.astype(total.dtype), total)

    return receive(params, round, axis_name, move, updates, wire_dtype)


def of_worker(values: ArrayLike, axis_name: AxisName) -> Num[Array, " E"]:
    """This worker's own of the values of all, [..., W]; its own, [E], where it was given them."""
    values = jnp.asarray(values)
    return values[..., axis.worker_index(axis_name)] if values.ndim == 2 else values


def brought(
    tree: Any,
    round: Round,
    weights: Float[Array, " E"],
    axis_name: AxisName,
    wire_dtype: Any = None,
) -> Any:
    """`Σ_e weights[e] θ_k`, of what this worker's sources k sent over the routes in use: in float32 at
    least, so that a difference from it is exact to the type of what was sent.

    Args:
      tree: what this worker sends, a pytree of arrays of floating point.
      round: the routes in use.
      weights: float [E], this worker's own; where one is zero, what arrives is not looked at.
      axis_name: the worker axis.
      wire_dtype: the floating-point type that leaves are sent in; their own, where None.
    """

    def add(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        part = weights[route].astype(total.dtype) * theirs.astype(total.dtype)
        return jnp.where(weights[route] != 0, total + part, total)

    nothing = jax.tree.map(lambda leaf: jnp.zeros_like(wire.wide(leaf)), tree)
    return receive(tree, round, axis_name, add, nothing, wire_dtype)


def heard(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Num[Array, " E"]:
    """What this worker's source on each route sent of a scalar; 0 where a route is not in use."""

    def put(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        return total.at[route].set(theirs)

    return receive(value, round, axis_name, put, jnp.zeros(round.graph.num_routes, value.dtype))


def gathered(tree: Any, axis_name: AxisName) -> Any:
    """The values of all workers, on each of them: leaves [W, ...]."""
    workers = axis.bound(axis_name)

    def of_all(leaf: Array) -> Array:
        stack = leaf[None] if workers.replicas is None else lax.all_gather(leaf, workers.replicas)
        return lax.all_gather(stack, workers.devices, tiled=True) if workers.num_devices > 1 else stack

    return jax.tree.map(of_all, varying(tree, axis_name))


def mean(tree: Any, axis_name: AxisName) -> Any:
    """The mean over workers of every leaf, on every worker: one all-reduce.

    Raises:
      ValueError: there is no such axis; or, under `jax.shard_map`, the leaf is known to be the same on
        every worker.
    """
    workers = axis.bound(axis_name)
    for leaf in jax.tree.leaves(tree):
        # Under check_vma=True the gradient of parameters that all workers share is summed over them by
        # JAX already, and a mean over workers would leave it W times too large.
        if axis.varying_over(workers.worker()) - axis.varying_over(leaf):
            raise ValueError(
                f"what is to be averaged over {axis_name!r} is the same on every worker already: pass "
                f"each worker its own parameters (jax.shard_map with in_specs=P({axis_name!r}))"
            )
    if workers.replicas is not None:
        tree = jax.tree.map(functools.partial(_mean_of_rows, axis_name=workers.replicas), tree)
    # XLA cannot compile it over a single row of a mesh whose other axes are automatic.
    is_alone = workers.num_devices == 1 and (workers.devices is None or _has_further_axes())
    return tree if is_alone else lax.pmean(tree, workers.devices)


def when(
    predicate: Bool[Array, ""], change: Callable[[Any], Any], tree: Any, axis_name: AxisName
) -> Any:
    """`change(tree)` where the predicate, the same on every worker, holds; else the tree untouched."""
    return _when(predicate, change, varying(tree, axis_name))


def _when(predicate: Array, change: Callable[[Any], Any], tree: Any) -> Any:
    return lax.cond(predicate, change, lambda tree: tree, tree)


def varying(tree: Any, axis_name: AxisName) -> Any:
    """The same values, of a type that may differ between workers.

    `jax.shard_map` (check_vma=True) asks both branches of a conditional for equal types, and what
    comes out of an exchange may differ between workers. XLA drops the select.
    """
    always = axis.worker_index(axis_name) >= 0
    return jax.tree.map(lambda leaf: jnp.where(always, leaf, leaf), tree)


def _keeps_conditionals_in_order() -> bool:
    """Whether XLA ends a conditional before it starts the next.

    On CPU it does not, where parameters are large. Of devices that meet in different ones, some read
    beyond the end of what others send, or wait for ever.
    """
    return not axis.is_on_cpu()


def _has_several_processes() -> bool:
    """Whether devices of other processes may take part."""
    return jax.process_count() > 1


def _has_further_axes() -> bool:
    """Whether what a worker holds may be divided over axes of its own, as XLA sees fit."""
    mesh = jax.sharding.get_abstract_mesh()
    return any(mesh.shape[name] > 1 for name in set(mesh.axis_names) - set(mesh.manual_axes))


def _mean_of_rows(leaf: Array, axis_name: str) -> Array:
    """As `lax.pmean`, within a device.

    XLA reduces the first axis of an array many times slower on CPU than it adds its rows.
    """
    rows = lax.all_gather(leaf, axis_name)
    num_workers = len(rows)
    # In float32 at least: the sum of many equal values in bfloat16 stops growing. Many are first added
    # in halves: one by one, each loses more to a large sum, and takes time to compile.
    while len(rows) > _ONE_BY_ONE:
        half, odd = len(rows) // 2, rows[len(rows) // 2 * 2 :]
        rows = wire.wide(rows[:half]) + wire.wide(rows[half : 2 * half])
        rows = jnp.concatenate([rows, wire.wide(odd)]) if len(odd) else rows
    total = functools.reduce(jnp.add, [wire.wide(rows[i]) for i in range(len(rows))])
    return (total / num_workers).astype(leaf.dtype)
