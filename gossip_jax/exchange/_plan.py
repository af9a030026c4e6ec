"""Plans an exchange: which arrays travel together, which are coded, and in what order.

A plan is a static value. It depends only on the arrays' types, on what is known of the round at compile
time, and on the platform. `_fold.py` carries it out.
"""

import dataclasses
from collections.abc import Hashable, Sequence
from typing import Literal

from jax import Array

from gossip_jax._base import _groups, axis
from gossip_jax._base._groups import Groups
from gossip_jax._base._mesh import inner_axes
from gossip_jax._base.axis import Axis
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._transport import uses_gloo
from gossip_jax.schedules.rounds import Round

_MAX_UNROLLED_ROUTES = 4  # of routes within one device that are always in use

RouteLoop = Literal["unrolled", "all", "single", "in_use"]
"""How routes are visited: all of them, unrolled or in a loop; the only one in use; or those in use."""


@dataclasses.dataclass(frozen=True)
class Part:
    """Leaves that are sent together, and are combined before the next part is sent."""

    indices: list[int]  # of its leaves in the replica
    messages: Groups  # how the leaves are joined for sending
    totals: Groups  # how their accumulators are joined for combining
    coded: list[int]  # the messages that are sent in `wire_bits`

    @property
    def makes_copies(self) -> bool:
        """Whether its messages take memory of their own."""
        return bool(self.coded) or len(self.messages.indices) < len(self.indices)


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
    part_bytes = _groups.part_bytes(leaves, _groups.MAX_BYTES if uses_gloo() else 0)
    indices = [list(range(len(leaves)))]
    if crosses_devices and (uses_all_routes or _keeps_conditionals_in_order()):
        indices = _groups.parts(leaves, part_bytes)
    grouping = _Grouping(part_bytes, crosses_devices, uses_all_routes, has_wire_bits, is_elementwise)
    return Plan(
        parts=[grouping.part(one, leaves, totals) for one in indices],
        route_loop=_route_loop(max(round.num_routes), uses_all_routes, crosses_devices),
        loops_once=len(indices) > 1 and not uses_all_routes,  # on a GPU, each loop waits for the host
        checks_vma=bool(axis.varying_over(leaves)),
        skips_idle=_skips_idle(round, workers),
    )


@dataclasses.dataclass(frozen=True)
class _Grouping:
    """The rules for joining arrays. Those of one kind are joined, and kind None stays alone."""

    part_bytes: float
    crosses_devices: bool
    uses_all_routes: bool
    has_wire_bits: bool
    is_elementwise: bool

    def part(self, indices: list[int], leaves: Sequence[Array], totals: Sequence[Array]) -> Part:
        sent = [leaves[i] for i in indices]
        lengths = [_lattice.padded_size(leaf) if self.is_coded(leaf) else leaf.size for leaf in sent]
        messages = Groups.vectors(sent, [self.kind_of_message(leaf) for leaf in sent], lengths)
        joined = messages.of_one_kind([self.kind_of_total(leaves[i], totals[i]) for i in indices])
        coded = [i for i, group in enumerate(messages.indices) if self.is_coded(sent[group[0]])]
        return Part(indices, messages, joined, coded)

    def is_coded(self, leaf: Array) -> bool:
        return self.has_wire_bits and _lattice.is_coded(leaf)

    def kind_of_message(self, leaf: Array) -> Hashable | None:
        is_coded = self.is_coded(leaf)
        if not (self.crosses_devices or is_coded):  # a look-up needs no copy
            return None
        largest = _groups.MIN_BYTES if _transfer_is_copy() and not is_coded else self.part_bytes
        kind = _groups.kind_of(leaf, largest)
        return kind and (kind, is_coded)

    def kind_of_total(self, leaf: Array, total: Array) -> Hashable | None:
        """Joined totals need less code, but no longer change in place, or fuse with the optimizer."""
        if not self.is_elementwise or total.shape != leaf.shape:
            return None
        if self.is_coded(leaf):
            return _groups.kind_of(total) if _transfer_is_copy() else None
        return None if self.uses_all_routes else _groups.kind_of(total, _groups.MIN_BYTES)


def _route_loop(max_routes: int, uses_all_routes: bool, crosses_devices: bool) -> RouteLoop:
    if uses_all_routes:
        return "unrolled" if crosses_devices or max_routes <= _MAX_UNROLLED_ROUTES else "all"
    # A look-up within a device stays in a loop: fused with the update, it would copy parameters.
    return "single" if max_routes == 1 and crosses_devices else "in_use"


def _skips_idle(round: Round, workers: Axis) -> bool:
    """Whether routes leave some devices out, and a conditional that skips their work would pay."""
    # Under FSDP the work has collectives, and on a GPU a conditional waits for the host.
    is_busy = round.graph.receives.all() or workers.replicas
    return not is_busy and not inner_axes() and axis.is_on_cpu()


def _transfer_is_copy() -> bool:
    """Between the CPU devices of one process a transfer is a copy, which joining would double."""
    return axis.is_on_cpu() and not uses_gloo()


def _keeps_conditionals_in_order() -> bool:
    """Whether XLA finishes one conditional before it starts the next.

    On CPU it does not if the operands are large. Devices that are in different conditionals then read
    past the end of each other's messages, or deadlock.
    """
    return not axis.is_on_cpu()
