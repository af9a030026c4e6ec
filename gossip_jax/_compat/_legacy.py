"""Names of earlier versions that have no exact replacement. `_deprecated` serves them."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax import axis, checks, traffic
from gossip_jax._util import _groups
from gossip_jax.graphs.complete import matchings
from gossip_jax.rounds import Round, in_contact
from gossip_jax.schedules import CommunicationSchedule


class Watched(NamedTuple):
    """`health.Tracked`, with the old name of its second field."""

    state: Any
    sick_from: Array


def counted_pairwise(rounds: Round, params: Any, wire_dtype: Any = None) -> traffic.Traffic:
    """Counts one replica in each direction for every pair of workers in contact.

    This is the traffic on the network if each pair has a route of its own, which is the default for up
    to 8 workers. `traffic.point_to_point` is right for any graph.
    """
    contact = np.asarray(in_contact(rounds)).reshape(-1, rounds.num_workers, rounds.num_workers)
    return _pairwise(contact.sum(axis=0, dtype=np.int64), params, wire_dtype)


def expected_pairwise(
    draw: CommunicationSchedule, params: Any, num_updates: int, wire_dtype: Any = None
) -> traffic.Traffic:
    """The expectation of `counted_pairwise` over steps 1 to `num_updates`."""
    return _pairwise(draw.contact_probability() * (num_updates // draw.period), params, wire_dtype)


def _pairwise(contacts: np.ndarray, params: Any, wire_dtype: Any) -> traffic.Traffic:
    replica = float(traffic.num_bytes(params, wire_dtype))
    return traffic.Traffic(contacts.sum().item() / 2, contacts.sum(axis=1) * replica)


def axis_size(axis_name: str) -> int:
    """The number of workers on the axis; ValueError if the axis is not bound."""
    return axis.bound(axis_name).size


def probability(owner: str, name: str, value: Any) -> Any:
    """Checks that a value is in [0, 1]."""
    return checks.in_range(owner, name, value, "[0, 1]")


def moving_rate(owner: str, name: str, value: Any) -> Any:
    """Checks that a value is in (0, 1]."""
    return checks.in_range(owner, name, value, "(0, 1]")


def floating_dtype(owner: str, name: str, value: Any) -> np.dtype | None:
    """Checks that a value is a floating-point dtype or None."""
    try:
        if value is None or jnp.issubdtype(jnp.dtype(value), jnp.floating):
            return None if value is None else jnp.dtype(value)
    except TypeError:
        pass
    raise ValueError(f"{owner}: {name} must be a floating-point dtype or None; got {value!r}")


def is_known_silent(round: Round) -> bool:
    """Whether the round is known at compile time to have no contact."""
    return round.is_silent


def known_to_talk(round: Round) -> Round:
    """The same round, marked at compile time as having a contact."""
    return round.replace(num_routes=round.num_routes[1:]) if 0 in round.num_routes[:-1] else round


def is_known_to_talk(round: Round) -> bool:
    """Whether the round is known at compile time to have a contact."""
    return 0 not in round.num_routes


def pairs(partner: np.ndarray) -> list[tuple[int, int]]:
    """The pairs of a matching, given as each worker's partner: int [W]."""
    return [(one, other) for one, other in enumerate(partner.tolist()) if one < other]


def exchanges(num_workers: int) -> tuple[np.ndarray, np.ndarray]:
    """All matchings and then their single pairs, as partners [E, W] and matching indices [E]."""
    workers, whole = np.arange(num_workers), matchings(num_workers)
    singles = [
        (np.where(np.isin(workers, pair), row, workers), index)
        for index, row in enumerate(whole)
        for pair in pairs(row)
        if num_workers > 3  # otherwise a matching is a single pair
    ]
    partner, matching = zip(*itertools.chain(zip(whole, itertools.count()), singles), strict=True)
    return np.stack(partner), np.array(matching)


def used(contact: Array) -> Array:
    """Which of the `exchanges` cover a contact matrix, preferring whole matchings: bool [E]."""
    partner, matching = exchanges(contact.shape[0])
    workers = np.broadcast_to(np.arange(contact.shape[0]), partner.shape)
    is_in_contact = (contact[workers, partner] | (partner == workers)).all(axis=1)
    return is_in_contact & ((matching == np.arange(len(matching))) | ~is_in_contact[matching])


def chunks(leaves: Sequence[Array], small: int, min_bytes: int | None = None) -> list[list[int]]:
    """Groups the indices of leaves into parts of an eighth of all bytes, or at least `min_bytes`.

    Leaves of up to `small` bytes come first.
    """
    sizes = [leaf.size * leaf.dtype.itemsize for leaf in leaves]
    filled = target = _groups.part_bytes(leaves, min_bytes or 0)
    found: list[list[int]] = []
    for index in sorted(range(len(leaves)), key=lambda index: sizes[index] > small):
        if filled >= target:
            found.append([])
            filled = 0
        found[-1].append(index)
        filled += sizes[index]
    return found


def pack(
    leaves: Sequence[Array], small: int
) -> tuple[list[Array], Callable[[Sequence[Array]], list[Array]]]:
    """Returns messages, which leaves of up to `small` bytes share, and a function that unpacks them."""
    groups = _groups.Groups.vectors(leaves, [_groups.kind_of(leaf, small) for leaf in leaves])
    return groups.join(leaves), groups.split


def rounded(array: Array, dtype: np.dtype | None) -> Array:
    """Rounds an array to the precision of `dtype`, keeping its own dtype."""
    if dtype is None:
        return array
    return lax.reduce_precision(array, jnp.finfo(dtype).nexp, jnp.finfo(dtype).nmant)


def bits(array: Array) -> Array:
    """Reinterprets an array as unsigned integers of the same width."""
    return lax.bitcast_convert_type(array, f"uint{8 * array.dtype.itemsize}")


def from_bits(array: Array, dtype: np.dtype) -> Array:
    """The inverse of `bits`."""
    return array if array.dtype == dtype else lax.bitcast_convert_type(array, dtype)
