"""Runs an exchange by its plan: sends each part along each route in use, and folds in what arrives."""

import dataclasses
import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike

from gossip_jax._base import axis
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName
from gossip_jax.exchange._coding import Coder, shared_noise
from gossip_jax.exchange._conditional import cond, for_first, varying
from gossip_jax.exchange._plan import Part, Plan, plan_exchange
from gossip_jax.exchange._transport import Swap, Transport
from gossip_jax.schedules.rounds import Round, axes_of_runs, routes_in_use

_Fold = Callable[[list[Array], ArrayLike], list[Array]]
"""(totals, route) -> totals"""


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
        noise = shared_noise(round.step) if wire_bits else None
        totals, workers = varying(structure.flatten_up_to(into), axis_name), axis.bound(axis_name)
        plan = plan_exchange(leaves, totals, active, workers, bool(wire_bits), weight_on is not None)
        transport = Transport(round.graph, workers, wire_dtype, plan.checks_vma)
        coder = Coder(transport, wire_bits, noise, plan.skips_idle) if wire_bits and noise else None
        run = _Exchange(plan, active, leaves, transport, coder, combine, weight_on, runs).run
        return structure.unflatten(run(totals))

    if may_be_silent:
        return cond(routes_in_use(round).any(), exchange, varying(into, axis_name))
    return exchange(into)


@dataclasses.dataclass(frozen=True)
class _Exchange:
    """A plan with the values that it applies to. `totals` are the accumulators of all leaves."""

    plan: Plan
    round: Round
    leaves: list[Array]
    transport: Transport
    coder: Coder | None
    combine: Callable[..., Array]
    weight_on: Callable[[ArrayLike], Array] | None
    runs: tuple[str, ...]  # the mesh axes along which other runs may have other rounds

    def run(self, totals: list[Array]) -> list[Array]:
        if self.plan.loops_once:
            return self._for_routes(self._all_parts_on_route, totals)
        return functools.reduce(self._part_on_all_routes, self.plan.parts, totals)

    def _part_on_all_routes(self, totals: list[Array], part: Part) -> list[Array]:
        swap, joined = self._prepare(part, _of_part(self.leaves, part)), _joined(totals, part)
        joined = self._for_routes(functools.partial(self._fold, part, swap), joined)
        return _with_part(totals, part, joined)

    def _all_parts_on_route(self, totals: list[Array], route: ArrayLike) -> list[Array]:
        has_barriers, before = not self.plan.checks_vma, []
        for part in self.plan.parts:
            if has_barriers and before:  # each part is combined before the next is sent
                waiting = {i: totals[i] for i in before + part.indices}
                ready, route = lax.optimization_barrier((waiting, route))
                totals = [ready.get(i, total) for i, total in enumerate(totals)]
            sent, due = _of_part(self.leaves, part), route
            if has_barriers and part.makes_copies:  # no copies before the part is due
                sent, due = lax.optimization_barrier((sent, route))
            joined = self._fold(part, self._prepare(part, sent), _joined(totals, part), due)
            totals, before = _with_part(totals, part, joined), part.indices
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
        loop, most = self.plan.route_loop, max(self.round.num_routes)
        if loop == "unrolled":
            return functools.reduce(fold, range(most), totals)
        if loop == "all":
            return lax.fori_loop(0, most, lambda route, totals: fold(totals, route), totals)
        in_use = routes_in_use(self.round)
        if self.runs:  # all devices of a mesh enter a `ppermute` together, so all run the same routes
            needed = lax.psum(in_use, self.runs) > 0

            def if_in_use(totals: list[Array], route: Array) -> list[Array]:
                return [*map(functools.partial(jnp.where, in_use[route]), fold(totals, route), totals)]

            typed = [jnp.where(in_use[0], total, total) for total in totals]
            return for_first(needed.sum(), jnp.argsort(~needed, stable=True), if_in_use, typed)
        if loop == "single":
            return fold(totals, in_use.argmax())
        routes = in_use.argmax()[None] if most == 1 else jnp.argsort(~in_use, stable=True)[:most]
        return for_first(in_use.sum(), routes, fold, totals)


def _of_part(arrays: list[Array], part: Part) -> list[Array]:
    return [arrays[i] for i in part.indices]


def _joined(totals: list[Array], part: Part) -> list[Array]:
    return part.totals.join(_of_part(totals, part))


def _with_part(totals: list[Array], part: Part, joined: list[Array]) -> list[Array]:
    """Splits a part's joined totals, and puts them back among all totals."""
    new = dict(zip(part.indices, part.totals.split(joined), strict=True))
    return [new.get(i, total) for i, total in enumerate(totals)]
