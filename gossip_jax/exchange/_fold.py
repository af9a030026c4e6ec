"""Plans and runs an exchange: sends leaves along each route in use, and accumulates what arrives.

A plan says which arrays travel together, in what order, and which are quantised to `wire_bits` bits per
entry (`coded`). It is a static value, and depends only on the arrays' types, on what is known of the
round at compile time, and on the platform.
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
from gossip_jax._base._buckets import Buckets
from gossip_jax._base._mesh import inner_axes
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import Axis, AxisName
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._conditional import cond, for_first, varying
from gossip_jax.exchange._transport import Swap, Transport, uses_gloo
from gossip_jax.schedules.rounds import Round, axes_of_runs, routes_in_use

MAX_UNROLLED_ROUTES = 4  # within one device, up to this many routes that are always in use are unrolled

RouteLoop = Literal["unrolled", "all", "single", "in_use"]
"""How routes are visited.

- "unrolled": all routes, without a loop.
- "all": all routes, in a loop.
- "single": the only route in use, without a loop.
- "in_use": the routes in use, in a loop.
"""
_Fold = Callable[[list[Array], ArrayLike], list[Array]]
"""Sends along one route, and folds in what arrives: `(totals, route) -> totals`."""


# While `exchanges_once` traces a step, this holds the round and JAX's trace state of each exchange.
_calls = contextvars.ContextVar[list[tuple[Round, object]] | None]("calls", default=None)


def exchanges_once(step: Callable[[], object], round: Round) -> bool:
    """Returns whether a step sends exactly once, over this very round and in no conditional.

    The exchanges of such a step can be counted from its rounds, even if its protocol does not state its
    traffic. Call this function while JAX traces, since it runs `step`.
    """
    calls: list[tuple[Round, object]] = []
    with _calls.set(calls):
        step()
    if len(calls) != 1:
        return False
    sent_round, trace_state = calls[0]
    return (
        _leaf_ids(sent_round) == _leaf_ids(round)
        and sent_round.graph == round.graph
        and trace_state == get_opaque_trace_state()  # a conditional has a trace of its own
    )


def _leaf_ids(round: Round) -> list[int]:
    """Identifies a round by its array objects, since the values of tracers cannot be compared."""
    return [id(leaf) for leaf in jax.tree.leaves(round)]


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
    """Sends `tree` along the routes in use, and folds what arrives into the accumulator `into`.

    `exchange.receive` documents the arguments that the two functions share, among them
    `combine(total, mine, theirs, route) -> total`.

    With `weight_on`, which maps a route to this worker's weight on it, `combine` gets that weight in
    place of the route. `combine` must then be elementwise, since it may get a bucket of joined leaves,
    and must change nothing if the weight is 0.
    """
    if round.num_workers == 1 or round.is_silent:
        return into
    # Along these mesh axes lie other runs, which may have other rounds. A silent run then must not skip
    # the exchange, because all devices of a mesh enter a `ppermute` together.
    run_axes = axes_of_runs(round, axis_name)
    # `num_routes` is a static `range` of how many routes may be in use.
    may_be_silent = 0 in round.num_routes and not run_axes
    active_round = round
    if may_be_silent:  # inside the conditional below, at least one route is in use
        active_round = round.replace(num_routes=round.num_routes[1:])

    def exchange(into: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(varying(tree, axis_name))
        noise = _lattice.shared_noise(round.step) if wire_bits else None  # the quantiser's randomness
        totals = varying(structure.flatten_up_to(into), axis_name)
        workers = axis.bound(axis_name)
        plan = plan_exchange(
            leaves,
            totals,
            active_round,
            workers,
            has_wire_bits=bool(wire_bits),
            is_elementwise=weight_on is not None,
        )
        transport = Transport(round.graph, workers, wire_dtype, plan.checks_vma)
        coder = None
        if wire_bits and noise:
            coder = _lattice.Coder(transport, wire_bits, noise, plan.skips_idle)
        planned = _Exchange(plan, active_round, leaves, transport, coder, combine, weight_on, run_axes)
        return structure.unflatten(planned.run(totals))

    if may_be_silent:
        return cond(routes_in_use(round).any(), exchange, varying(into, axis_name))
    return exchange(into)


@dataclasses.dataclass(frozen=True)
class Part:
    """Leaves that are sent together, and are combined before the next part is sent."""

    indices: list[int]  # the positions of the part's leaves in the replica
    messages: Buckets  # its `join` concatenates the leaves into messages, and its `split` undoes that
    totals: Buckets  # likewise for the leaves' accumulators
    coded: list[int]  # the positions of the messages that are quantised

    def select(self, arrays: list[Array]) -> list[Array]:
        """Returns this part's arrays, from a list with one array for each leaf."""
        return [arrays[i] for i in self.indices]

    def put_back(self, totals: list[Array], joined: list[Array]) -> list[Array]:
        """Splits this part's joined totals, and puts them back among the totals of all leaves."""
        new_totals = dict(zip(self.indices, self.totals.split(joined), strict=True))
        return [new_totals.get(i, total) for i, total in enumerate(totals)]


@dataclasses.dataclass(frozen=True)
class ExchangePlan:
    """The decisions of an exchange in which at least one route is in use."""

    parts: list[Part]
    route_loop: RouteLoop
    loops_once: bool  # one loop over routes sends all parts; otherwise each part has its own
    checks_vma: bool  # under `jax.shard_map` with check_vma=True, whose types a barrier would change
    skips_idle: bool  # a device without a peer on a route neither encodes nor decodes


def plan_exchange(
    leaves: Sequence[Array],
    totals: Sequence[Array],
    round: Round,
    workers: Axis,
    has_wire_bits: bool,
    is_elementwise: bool,
) -> ExchangePlan:
    """Returns the plan of an exchange. It reads no values, and traces nothing.

    Args:
      leaves: the arrays that a worker sends.
      totals: the accumulator of each leaf.
      round: a round whose `num_routes`, the range of how many routes may be in use, excludes 0 unless
        other runs share the mesh.
      workers: the worker axis.
      has_wire_bits: whether large floating-point leaves are quantised.
      is_elementwise: whether received values are combined entry by entry, so that totals may be joined.
    """
    crosses_devices = workers.devices is not None
    uses_all_routes = min(round.num_routes) == round.graph.num_routes
    # A part is an eighth of the replica, but at least 128 KiB (the default, selected by 0). Over gloo
    # each message is costly, so it is at least 32 MiB.
    part_bytes = _buckets.part_bytes(leaves, _buckets.MAX_BYTES if uses_gloo() else 0)
    # Unless all routes are in use, transfers are in conditionals. Several parts are then safe only if
    # those run in order.
    if crosses_devices and (uses_all_routes or _keeps_conditionals_in_order()):
        indices_by_part = _buckets.parts(leaves, part_bytes)
    else:
        indices_by_part = [list(range(len(leaves)))]
    # Between the CPU devices of one process a transfer is a copy, and joining would add a second copy.
    transfer_is_copy = axis.is_on_cpu() and not uses_gloo()

    def is_coded(leaf: Array) -> bool:
        return has_wire_bits and _lattice.is_coded(leaf)

    def kind_of_message(leaf: Array) -> Hashable | None:
        """Returns a key that is equal for the leaves of one message, or None to send the leaf alone."""
        # Within a device the sender's leaf is looked up in place, so joining would only add a copy.
        if not (crosses_devices or is_coded(leaf)):
            return None
        max_bytes = _buckets.MIN_BYTES if transfer_is_copy and not is_coded(leaf) else part_bytes
        # This is the dtype and the varying mesh axes, or None if the leaf is larger or may be sharded.
        kind = _buckets.kind_of(leaf, max_bytes)
        return None if kind is None else (kind, is_coded(leaf))

    def kind_of_total(leaf: Array, total: Array) -> Hashable | None:
        """Returns a key that is equal for totals that may be joined, or None to keep this one separate.

        Joined totals need less code, but they no longer change in place or fuse with the optimizer.
        """
        if not is_elementwise or total.shape != leaf.shape:
            return None
        if is_coded(leaf):
            return _buckets.kind_of(total) if transfer_is_copy else None
        # Of the other totals only small ones are joined, and only if the routes in use may vary.
        return None if uses_all_routes else _buckets.kind_of(total, _buckets.MIN_BYTES)

    def plan_part(indices: list[int]) -> Part:
        sent = [leaves[i] for i in indices]
        # The quantiser works on blocks of entries, and padding keeps two leaves from sharing a block.
        lengths = [_lattice.padded_size(leaf) if is_coded(leaf) else leaf.size for leaf in sent]
        messages = Buckets.vectors(sent, [kind_of_message(leaf) for leaf in sent], lengths)
        # The totals of a message's leaves are joined as those leaves are, if all have the same key.
        # Otherwise each of them stays a separate array.
        joined_totals = messages.of_one_kind([kind_of_total(leaves[i], totals[i]) for i in indices])
        # `messages.indices` lists the leaves of each message, of which all or none are quantised.
        coded = [i for i, bucket in enumerate(messages.indices) if is_coded(sent[bucket[0]])]
        return Part(indices, messages, joined_totals, coded)

    max_routes = max(round.num_routes)
    route_loop: RouteLoop
    if uses_all_routes and (crosses_devices or max_routes <= MAX_UNROLLED_ROUTES):
        route_loop = "unrolled"
    elif uses_all_routes:
        route_loop = "all"
    elif max_routes == 1 and crosses_devices:
        route_loop = "single"
    else:  # a look-up within a device stays in a loop: fused with the update, it would copy parameters
        route_loop = "in_use"
    # A device is idle on a route if it holds a single worker, and that worker receives nothing there.
    # `workers.replicas` is the name of the axis within a device, and is None for a single worker.
    has_idle_devices = not round.graph.receives.all() and not workers.replicas
    return ExchangePlan(
        parts=[plan_part(indices) for indices in indices_by_part],
        route_loop=route_loop,
        # On a GPU each loop waits for the host, so all parts share one loop.
        loops_once=len(indices_by_part) > 1 and not uses_all_routes,
        checks_vma=bool(axis.varying_over(leaves)),
        # Idle devices skip only without FSDP (`inner_axes`), under which quantising has collectives,
        # and only on CPU, since on a GPU a conditional waits for the host.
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

    plan: ExchangePlan
    round: Round
    leaves: list[Array]
    transport: Transport
    coder: _lattice.Coder | None
    combine: Callable[..., Array]
    weight_on: Callable[[ArrayLike], Array] | None
    run_axes: tuple[str, ...]  # the mesh axes along which other runs may have other rounds

    def run(self, totals: list[Array]) -> list[Array]:
        """Sends every part along every route in use, and returns the new totals."""
        if self.plan.loops_once:
            return self._for_routes(self._all_parts_on_route, totals)
        for part in self.plan.parts:
            swap = self._prepare(part, part.select(self.leaves))
            joined = part.totals.join(part.select(totals))
            joined = self._for_routes(functools.partial(self._fold, part, swap), joined)
            totals = part.put_back(totals, joined)
        return totals

    def _all_parts_on_route(self, totals: list[Array], route: ArrayLike) -> list[Array]:
        """Sends the parts along one route, one after the other, to bound the temporary memory.

        A transfer depends on the route, so passing the route through a barrier delays the transfer.
        """
        has_barriers = not self.plan.checks_vma
        previous_indices = []
        for part in self.plan.parts:
            if has_barriers and previous_indices:  # each part is combined before the next is sent
                waiting = {i: totals[i] for i in previous_indices + part.indices}
                ready, route = lax.optimization_barrier((waiting, route))
                totals = [ready.get(i, total) for i, total in enumerate(totals)]
            sent = part.select(self.leaves)
            part_route = route
            makes_copies = bool(part.coded) or len(part.messages.indices) < len(part.indices)
            if has_barriers and makes_copies:  # the copies must not be made before the part is due
                sent, part_route = lax.optimization_barrier((sent, route))
            swap = self._prepare(part, sent)
            joined = part.totals.join(part.select(totals))
            joined = self._fold(part, swap, joined, part_route)
            totals = part.put_back(totals, joined)
            previous_indices = part.indices
        return totals

    def _prepare(self, part: Part, sent: list[Array]) -> Swap:
        """Prepares a part's messages once, and returns a function that sends them along any route."""
        messages = part.messages.join(sent)
        if self.coder and part.coded:
            return self.coder.prepare(messages, part.coded)
        return functools.partial(self.transport.swap, messages)

    def _fold(self, part: Part, swap: Swap, joined: list[Array], route: ArrayLike) -> list[Array]:
        """Sends a part along a route, and combines what arrives with the part's joined totals."""
        read = swap(route)  # this sends at once, and `read()` returns what has arrived
        weight_or_route = route if self.weight_on is None else self.weight_on(route)

        def combined(joined: list[Array]) -> list[Array]:
            sent, received = read()
            # A message whose totals are not joined is split into its leaves again, to match them.
            mine = part.messages.rebucket(sent, part.totals)
            theirs = part.messages.rebucket(received, part.totals)
            return [
                self.combine(total, my_values, their_values, weight_or_route)
                for total, my_values, their_values in zip(joined, mine, theirs, strict=True)
            ]

        if part.coded and self.plan.skips_idle and self.weight_on:  # a weight of 0 skips the decoding
            return cond(jnp.not_equal(weight_or_route, 0), combined, joined)
        return combined(joined)

    def _for_routes(self, fold: _Fold, totals: list[Array]) -> list[Array]:
        """Applies `totals = fold(totals, route)` for the routes in use."""
        route_loop = self.plan.route_loop
        max_routes = max(self.round.num_routes)
        if route_loop == "unrolled":
            for route in range(max_routes):
                totals = fold(totals, route)
            return totals
        if route_loop == "all":
            return lax.fori_loop(0, max_routes, lambda route, totals: fold(totals, route), totals)
        in_use = routes_in_use(self.round)
        if self.run_axes:
            return self._for_routes_of_any_run(fold, totals, in_use)
        if route_loop == "single":
            return fold(totals, in_use.argmax())
        if max_routes == 1:
            routes = in_use.argmax()[None]
        else:  # those in use come first, in the graph's order
            routes = jnp.argsort(~in_use, stable=True)[:max_routes]
        return for_first(in_use.sum(), routes, fold, totals)

    def _for_routes_of_any_run(self, fold: _Fold, totals: list[Array], in_use: Array) -> list[Array]:
        """Like `_for_routes`, if other runs on the same mesh may use other routes.

        All devices of a mesh enter a `ppermute` together. So each run visits the routes that any run
        uses, and discards the results of those that it does not use itself.
        """
        is_needed = lax.psum(in_use, self.run_axes) > 0

        def fold_if_in_use(totals: list[Array], route: Array) -> list[Array]:
            is_in_use = in_use[route]
            folded = fold(totals, route)
            return [jnp.where(is_in_use, new, old) for new, old in zip(folded, totals, strict=True)]

        # This changes no value, but types the loop's carry as varying between the runs.
        totals = [jnp.where(in_use[0], total, total) for total in totals]
        return for_first(is_needed.sum(), jnp.argsort(~is_needed, stable=True), fold_if_in_use, totals)
