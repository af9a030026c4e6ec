"""Weighted sums between the workers of one device, at a cost that grows with their contacts.

The replicas of a device are the rows of one array. A loop takes a chunk of edges at a time, reads only
their rows, and adds to the receivers' totals in place. It ends after the last contact, so it needs no
buffer that a round could overflow.

An edge leads from a source row to a receiver row, and is a contact if its weight is not 0. R is the
number of rows.
"""

import functools
import math
from collections.abc import Callable
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import Float, Int32

from gossip_jax._base import axis
from gossip_jax.exchange._conditional import in_any_run
from gossip_jax.schedules.contacts import degrees

_CPU_CHUNK_BYTES = 2**16  # larger rows are fastest one at a time
_CHUNKS = 8  # a chunk holds at most an eighth of the replicas, which bounds temporary memory
_FUSED_RANKS = 2  # on accelerators, this many contacts of each receiver are added without a loop
_MIN_HUB_DEGREE = 8  # a receiver with no more contacts than this never gets chunks of its own
_LAST = np.iinfo(np.int32).max  # a key that sorts an edge after all contacts

Receivers = Literal["in_order", "distinct", "equal"]
"""What is known about the receivers of a chunk: nothing, that all differ, or that there is one."""

Term = Callable[[Array, Array, Array], Array]
"""Maps `(mine, theirs, weight)` to what one edge adds to a leaf of its receiver; 0 if `weight` is 0."""


class Contacts(NamedTuple):
    """N edges between the rows of a device. An edge of weight 0 is no contact."""

    route: Int32[Array, " N"]  # a receiver's terms are added in the order of their routes
    receiver: Int32[Array, " N"]
    source: Int32[Array, " N"]
    weight: Float[Array, " N"]


def add_terms(
    totals: list[Array], stacks: list[Array], contacts: Contacts, term: Term, max_degree: int
) -> list[Array]:
    """Adds the term of each contact to its receiver's row of the totals.

    Args:
      totals: the accumulator of each leaf, [R, ...], in float32 or wider.
      stacks: the values of each leaf, [R, ...].
      contacts: the edges.
      term: what an edge adds.
      max_degree: the most contacts that a receiver can have.
    """

    def all_at_once(totals: list[Array], stacks: list[Array], contacts: Contacts) -> list[Array]:
        return _add_chunk(totals, stacks, contacts, term, "in_order")

    @jax.custom_jvp
    def in_chunks(totals: list[Array], stacks: list[Array], contacts: Contacts) -> list[Array]:
        if axis.is_on_cpu():
            return _add_in_order(totals, stacks, contacts, term)
        return _add_without_collisions(totals, stacks, contacts, term, max_degree)

    # The derivative is that of `all_at_once`, since a while loop has none in reverse mode.
    in_chunks.defjvp(functools.partial(jax.jvp, all_at_once))
    return in_chunks(totals, stacks, contacts)


def _add_in_order(
    totals: list[Array], stacks: list[Array], contacts: Contacts, term: Term
) -> list[Array]:
    """Implements `add_terms` for CPUs, where a scatter adds its rows one after the other."""
    num_rows = len(stacks[0])
    row_bytes = sum(stack.size * stack.dtype.itemsize for stack in stacks) // num_rows
    rows_that_fit = _CPU_CHUNK_BYTES // max(row_bytes, 1)
    chunk_size = max(1, min(rows_that_fit, num_rows))
    contacts = _by_receiver(contacts)
    num_contacts = (contacts.weight != 0).sum()
    add = functools.partial(_add_chunk, stacks=stacks, term=term, receivers="in_order")
    segment = jnp.zeros_like(contacts.route)  # any contacts may share a chunk
    return _for_chunks(add, totals, contacts, segment, 0, num_contacts, chunk_size)


def _add_without_collisions(
    totals: list[Array], stacks: list[Array], contacts: Contacts, term: Term, max_degree: int
) -> list[Array]:
    """Implements `add_terms` for accelerators, where a scatter adds to one row in any order.

    For the sums to be repeatable, no chunk scatters twice to a row: it holds contacts of one *rank*,
    such as the third contacts of their receivers. That would take a chunk for each contact of a *hub*,
    a receiver with many contacts. So each hub gets separate chunks, whose terms are summed by a
    reduction. On a GPU each iteration of a loop waits for the host, so the lowest ranks are added
    without a loop, in a single pass over all rows.
    """
    num_rows = len(stacks[0])
    contacts = _by_receiver(contacts)
    degree = degrees(contacts.receiver, contacts.weight != 0, num_rows)
    receiver_starts = jnp.cumsum(degree, dtype=jnp.int32) - degree
    for rank in range(min(max_degree, _FUSED_RANKS)):
        positions = receiver_starts + rank
        # A receiver without a contact of this rank reads its own row, with weight 0.
        source = jnp.where(
            rank < degree, contacts.source[positions], jnp.arange(num_rows, dtype=jnp.int32)
        )
        weight = jnp.where(rank < degree, contacts.weight[positions], 0)
        totals = _add_to_every_row(totals, stacks, source, weight, term)
    if max_degree <= _FUSED_RANKS:
        return totals

    chunk_size = max(2, math.ceil(num_rows / _CHUNKS))
    hub_degree = max(_MIN_HUB_DEGREE, chunk_size // 2)
    ranks = jnp.arange(len(contacts.route), dtype=jnp.int32) - receiver_starts[contacts.receiver]
    is_pending = (contacts.weight != 0) & (ranks >= _FUSED_RANKS)
    # Sort the pending contacts into segments: first one for each rank, and then one for each hub. The
    # ranks of other receivers are below `hub_degree`, so the hubs' segments are numbered from there.
    is_to_hub = degree[contacts.receiver] > hub_degree
    segment = jnp.where(is_to_hub, hub_degree + contacts.receiver, ranks)
    segment = jnp.where(is_pending, segment, _LAST)
    segment, *fields = lax.sort((segment, *contacts), num_keys=1)
    contacts = Contacts(*fields)
    hubs_start = (segment < hub_degree).sum()
    add = functools.partial(_add_chunk, stacks=stacks, term=term, receivers="distinct")
    totals = _for_chunks(add, totals, contacts, segment, 0, hubs_start, chunk_size)
    if max_degree <= hub_degree:
        return totals
    add = functools.partial(_add_chunk, stacks=stacks, term=term, receivers="equal")
    return _for_chunks(add, totals, contacts, segment, hubs_start, is_pending.sum(), chunk_size)


def _by_receiver(contacts: Contacts) -> Contacts:
    """Sorts the contacts by receiver and then by route. The edges of weight 0 come last."""
    receiver = jnp.where(contacts.weight != 0, contacts.receiver, _LAST)
    _, *fields = lax.sort((receiver, *contacts), num_keys=2)  # the route is the first field
    return Contacts(*fields)


def _add_to_every_row(
    totals: list[Array], stacks: list[Array], source: Array, weight: Array, term: Term
) -> list[Array]:
    """Adds one term to each row. `source` and `weight`, both [R], describe each row's edge."""

    @axis.per_leaf
    def add(total: Array, stack: Array, source: Array, weight: Array) -> Array:
        return total + jax.vmap(term)(stack, _rows(stack, source), weight).astype(total.dtype)

    return [add(total, stack, source, weight) for total, stack in zip(totals, stacks, strict=True)]


def _for_chunks(
    add: Callable[..., list[Array]],
    totals: list[Array],
    contacts: Contacts,
    segment: Int32[Array, " N"],
    start: Array | int,
    stop: Array,
    chunk_size: int,
) -> list[Array]:
    """Applies `totals = add(totals, contacts=chunk)` for the edges from `start` to before `stop`.

    `segment` labels the edges, in ascending order. A chunk holds the edges of only one segment, and is
    filled up to `chunk_size` with edges of weight 0.
    """
    stop = stop.astype(jnp.int32)

    def add_next(carry: tuple[Array, list[Array]]) -> tuple[Array, list[Array]]:
        first, totals = carry
        positions = first + jnp.arange(chunk_size, dtype=jnp.int32)
        is_in_chunk = (positions < stop) & (segment[positions] == segment[first])
        chunk = Contacts(*(field[positions] for field in contacts))
        chunk = chunk._replace(weight=jnp.where(is_in_chunk, chunk.weight, 0))
        return first + is_in_chunk.sum(dtype=jnp.int32), add(totals, contacts=chunk)

    carry = jnp.asarray(start, jnp.int32), totals
    # Under a `vmap` over runs, the loop ends when all are done. A finished run adds only weights of 0.
    _, totals = lax.while_loop(lambda carry: in_any_run(carry[0] < stop), add_next, carry)
    return totals


def _add_chunk(
    totals: list[Array], stacks: list[Array], contacts: Contacts, term: Term, receivers: Receivers
) -> list[Array]:
    """Adds the terms of some edges, given what is known about the receivers of their contacts."""
    # An edge of weight 0 scatters to a row past the end, which is dropped. These rows all differ, in
    # case the scatter is told that its rows are unique.
    skipped = len(stacks[0]) + jnp.arange(len(contacts.receiver), dtype=jnp.int32)
    rows = jnp.where(contacts.weight != 0, contacts.receiver, skipped)

    @axis.per_leaf
    def add(total: Array, stack: Array, contacts: Contacts, rows: Array) -> Array:
        mine = _rows(stack, contacts.receiver)
        theirs = _rows(stack, contacts.source)
        terms = jax.vmap(term)(mine, theirs, contacts.weight).astype(total.dtype)
        if receivers == "equal":  # the first edge is a contact, so `rows[:1]` is the one receiver
            return total.at[rows[:1]].add(terms.sum(axis=0, keepdims=True), mode="drop")
        return total.at[rows].add(terms, mode="drop", unique_indices=receivers == "distinct")

    return [add(total, stack, contacts, rows) for total, stack in zip(totals, stacks, strict=True)]


def _rows(stack: Array, indices: Array) -> Array:
    return stack.at[indices].get(mode="promise_in_bounds", wrap_negative_indices=False)
