"""Plans and runs an exchange: sends each part along each route in use, and folds in what arrives.

A plan says which arrays travel together, which are coded, and in what order. It is a static value, and
depends only on the arrays' types, on what is known of the round at compile time, and on the platform.
"""

import contextvars
import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.extend.core import get_opaque_trace_state
from jax.typing import ArrayLike

from gossip_jax._base import _buckets, axis
from gossip_jax._base._buckets import Groups
from gossip_jax._base._mesh import inner_axes
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import Axis, AxisName
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._conditional import cond, for_first, varying
from gossip_jax.exchange._transport import Swap, Transport, uses_gloo
from gossip_jax.schedules.rounds import Round, axes_of_runs, routes_in_use

MAX_UNROLLED_ROUTES = 4  # of routes within one device that are always in use

RouteLoop = Literal["unrolled", "all", "single", "in_use"]
"""How routes are visited: all of them, unrolled or in a loop; the only one in use; or those in use."""
_Fold = Callable[[list[Array], ArrayLike], list[Array]]
"""(totals, route) -> totals"""


_calls = contextvars.ContextVar[list[tuple[Round, object]] | None]("calls", default=None)


def exchanges_once(step: Callable[[], object], round: Round) -> bool:
    """Traces a step. Returns whether it sends once, over this very round and in no conditional."""
    with _calls.set(calls := []):
        step()
    offered = list(map(id, jax.tree.leaves(round))), round.graph, get_opaque_trace_state()
    return [(list(map(id, jax.tree.leaves(one))), one.graph, trace) for one, trace in calls] == [
        offered
    ]


def note_exchange(round: Round) -> None:
    """Tells `exchanges_once` that a step sends over a round."""
    calls = _calls.get()
    if calls is not None:
        calls.append((round, get_opaque_trace_state()))


def fold_received(
    tree: PyTree,
    round: Round,
    axis_name: AxisName,
    combine: Callable[..., Array],
    into: PyTree,
    wire_dtype: np.dtype | None,
    wire_bits: int | None = None,
    weight_on: Callable[[ArrayLike], Array] | None = None,
) -> PyTree:
    """`exchange.receive`. With `weight_on`, `combine` gets this worker's weight in place of the route.

    It must then be elementwise, as it may get a group of leaves, and change nothing if the weight is 0.
    """
    if round.num_workers == 1 or round.is_silent:
        return into
    runs = axes_of_runs(round, axis_name)
    may_be_silent = 0 in round.num_routes and not runs
    active = round.replace(num_routes=round.num_routes[1:]) if may_be_silent else round

    def exchange(into: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(varying(tree, axis_name))
        noise = _lattice.shared_noise(round.step) if wire_bits else None
        totals = varying(structure.flatten_up_to(into), axis_name)
        workers = axis.bound(axis_name)
        plan = plan_exchange(leaves, totals, active, workers, bool(wire_bits), weight_on is not None)
        transport = Transport(round.graph, workers, wire_dtype, plan.checks_vma)
        coder = None
        if wire_bits and noise:
            coder = _lattice.Coder(transport, wire_bits, noise, plan.skips_idle)
        run = _Exchange(plan, active, leaves, transport, coder, combine, weight_on, runs).run
        return structure.unflatten(run(totals))

    if may_be_silent:
        return cond(routes_in_use(round).any(), exchange, varying(into, axis_name))
    return exchange(into)


@dataclasses.dataclass(frozen=True)
class Part:
    """Leaves that are sent together, and are combined before the next part is sent."""

    indices: list[int]  # of its leaves in the replica
    messages: Groups  # how the leaves are joined for sending
    totals: Groups  # how their accumulators are joined for combining
    coded: list[int]  # the messages that are sent in `wire_bits`

    def of(self, arrays: list[Array]) -> list[Array]:
        """Selects its own from the arrays of all leaves."""
        return [arrays[i] for i in self.indices]

    def put_back(self, totals: list[Array], joined: list[Array]) -> list[Array]:
        """Splits its joined totals, and puts them back among all totals."""
        new = dict(zip(self.indices, self.totals.split(joined), strict=True))
        return [new.get(i, total) for i, total in enumerate(totals)]


@dataclasses.dataclass(frozen=True)
class Plan:
    """The decisions of an exchange in which at least one route is in use."""

    parts: list[Part]
    route_loop: RouteLoop
    loops_once: bool  # one loop over routes sends all parts; otherwise each part has its own
    checks_vma: bool  # under `jax.shard_map` with check_vma=True, whose types a barrier would change
    skips_idle: bool  # a device without a peer on a route skips the coding


def plan_exchange(
    leaves: Sequence[Array],
    totals: Sequence[Array],
    round: Round,
    workers: Axis,
    has_wire_bits: bool,
    is_elementwise: bool,
) -> Plan:
    """Returns the plan of an exchange. It reads no values, and traces nothing.

    Args:
      leaves: the arrays that a worker sends.
      totals: the accumulator of each leaf.
      round: one that is known to use at least one route.
      workers: the worker axis.
      has_wire_bits: whether large leaves are coded.
      is_elementwise: whether received values are combined entry by entry, so that totals may be joined.
    """
    crosses_devices = workers.devices is not None
    uses_all_routes = min(round.num_routes) == round.graph.num_routes
    part_bytes = _buckets.part_bytes(leaves, _buckets.MAX_BYTES if uses_gloo() else 0)
    indices = [list(range(len(leaves)))]
    if crosses_devices and (uses_all_routes or _keeps_conditionals_in_order()):
        indices = _buckets.parts(leaves, part_bytes)
    # Between the CPU devices of one process a transfer is a copy, which joining would double.
    transfer_is_copy = axis.is_on_cpu() and not uses_gloo()

    def is_coded(leaf: Array) -> bool:
        return has_wire_bits and _lattice.is_coded(leaf)

    def kind_of_message(leaf: Array) -> Hashable | None:
        """Arrays of one kind are joined, and kind None stays alone."""
        if not (crosses_devices or is_coded(leaf)):  # a look-up needs no copy
            return None
        largest = _buckets.MIN_BYTES if transfer_is_copy and not is_coded(leaf) else part_bytes
        kind = _buckets.kind_of(leaf, largest)
        return kind and (kind, is_coded(leaf))

    def kind_of_total(leaf: Array, total: Array) -> Hashable | None:
        """Joined totals need less code, but no longer change in place, or fuse with the optimizer."""
        if not is_elementwise or total.shape != leaf.shape:
            return None
        if is_coded(leaf):
            return _buckets.kind_of(total) if transfer_is_copy else None
        return None if uses_all_routes else _buckets.kind_of(total, _buckets.MIN_BYTES)

    def part(indices: list[int]) -> Part:
        sent = [leaves[i] for i in indices]
        lengths = [_lattice.padded_size(leaf) if is_coded(leaf) else leaf.size for leaf in sent]
        messages = Groups.vectors(sent, list(map(kind_of_message, sent)), lengths)
        joined = messages.of_one_kind([kind_of_total(leaves[i], totals[i]) for i in indices])
        coded = [i for i, group in enumerate(messages.indices) if is_coded(sent[group[0]])]
        return Part(indices, messages, joined, coded)

    if uses_all_routes:
        loop = "unrolled" if crosses_devices or max(round.num_routes) <= MAX_UNROLLED_ROUTES else "all"
    else:  # a look-up within a device stays in a loop: fused with the update, it would copy parameters
        loop = "single" if max(round.num_routes) == 1 and crosses_devices else "in_use"
    has_idle_devices = not (round.graph.receives.all() or workers.replicas)
    return Plan(
        parts=list(map(part, indices)),
        route_loop=loop,
        loops_once=len(indices) > 1 and not uses_all_routes,  # on a GPU, each loop waits for the host
        checks_vma=bool(axis.varying_over(leaves)),
        # Under FSDP the skipped work has collectives, and on a GPU a conditional waits for the host.
        skips_idle=has_idle_devices and not inner_axes() and axis.is_on_cpu(),
    )


def _keeps_conditionals_in_order() -> bool:
    """Whether XLA finishes one conditional before it starts the next.

    On CPU it does not if the operands are large. Devices that are in different conditionals then read
    past the end of each other's messages, or deadlock.
    """
    return not axis.is_on_cpu()


@dataclasses.dataclass(frozen=True)
class _Exchange:
    """A plan with the values that it applies to. `totals` are the accumulators of all leaves."""

    plan: Plan
    round: Round
    leaves: list[Array]
    transport: Transport
    coder: _lattice.Coder | None
    combine: Callable[..., Array]
    weight_on: Callable[[ArrayLike], Array] | None
    runs: tuple[str, ...]  # the mesh axes along which other runs may have other rounds

    def run(self, totals: list[Array]) -> list[Array]:
        if self.plan.loops_once:
            return self._for_routes(self._all_parts_on_route, totals)
        for part in self.plan.parts:
            swap = self._prepare(part, part.of(self.leaves))
            joined = part.totals.join(part.of(totals))
            joined = self._for_routes(functools.partial(self._fold, part, swap), joined)
            totals = part.put_back(totals, joined)
        return totals

    def _all_parts_on_route(self, totals: list[Array], route: ArrayLike) -> list[Array]:
        has_barriers = not self.plan.checks_vma
        before = []
        for part in self.plan.parts:
            if has_barriers and before:  # each part is combined before the next is sent
                waiting = {i: totals[i] for i in before + part.indices}
                ready, route = lax.optimization_barrier((waiting, route))
                totals = [ready.get(i, total) for i, total in enumerate(totals)]
            sent = part.of(self.leaves)
            due = route
            makes_copies = part.coded or len(part.messages.indices) < len(part.indices)
            if has_barriers and makes_copies:  # no copies before the part is due
                sent, due = lax.optimization_barrier((sent, route))
            joined = self._fold(part, self._prepare(part, sent), part.totals.join(part.of(totals)), due)
            totals = part.put_back(totals, joined)
            before = part.indices
        return totals

    def _prepare(self, part: Part, sent: list[Array]) -> Swap:
        """Prepares a part's messages, once for any number of routes."""
        messages = part.messages.join(sent)
        if self.coder and part.coded:
            return self.coder.prepare(messages, part.coded)
        return functools.partial(self.transport.swap, messages)

    def _fold(self, part: Part, swap: Swap, joined: list[Array], route: ArrayLike) -> list[Array]:
        """Sends a part along a route, and combines what arrives with the part's joined totals."""
        read = swap(route)
        weight_or_route = route if self.weight_on is None else self.weight_on(route)

        def combined(joined: list[Array]) -> list[Array]:
            mine, theirs = (part.messages.regroup(arrays, part.totals) for arrays in read())
            triples = zip(joined, mine, theirs, strict=True)
            return [self.combine(*triple, weight_or_route) for triple in triples]

        if part.coded and self.plan.skips_idle and self.weight_on:  # decode only what counts
            return cond(jnp.not_equal(weight_or_route, 0), combined, joined)
        return combined(joined)

    def _for_routes(self, fold: _Fold, totals: list[Array]) -> list[Array]:
        """Applies `totals = fold(totals, route)` for the routes in use."""
        loop = self.plan.route_loop
        most = max(self.round.num_routes)
        if loop == "unrolled":
            return functools.reduce(fold, range(most), totals)
        if loop == "all":
            return lax.fori_loop(0, most, lambda route, totals: fold(totals, route), totals)
        in_use = routes_in_use(self.round)
        if self.runs:  # all devices of a mesh enter a `ppermute` together, so all run the same routes
            needed = lax.psum(in_use, self.runs) > 0

            def if_in_use(totals: list[Array], route: Array) -> list[Array]:
                return list(
                    map(functools.partial(jnp.where, in_use[route]), fold(totals, route), totals)
                )

            typed = [jnp.where(in_use[0], total, total) for total in totals]
            return for_first(needed.sum(), jnp.argsort(~needed, stable=True), if_in_use, typed)
        if loop == "single":
            return fold(totals, in_use.argmax())
        routes = in_use.argmax()[None] if most == 1 else jnp.argsort(~in_use, stable=True)[:most]
        return for_first(in_use.sum(), routes, fold, totals)
