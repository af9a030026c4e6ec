"""A compiled loop that skips the iterations that a batch does not need."""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import Array, lax


def sparse_loop[Carry](
    count: int, body: Callable[[Array, Carry], Carry], start: Carry, is_needed: Array | None
) -> Carry:
    """Runs the needed iterations of `lax.fori_loop(0, count, body, start)`. It is not differentiable.

    Args:
      count: the number of iterations.
      body: maps an index and the carry to the next carry.
      start: the first carry.
      is_needed: bool [count], or None for all. An iteration that is not needed may still run, and
        must then leave the result as it is.
    """
    # FSDP skips nothing: the body then holds collectives, which all workers must run equally often.
    if is_needed is None or count == 1 or is_partitioned():
        return lax.fori_loop(0, count, body, start)
    is_needed = jnp.asarray(_in_any_replica(is_needed))
    order = jnp.argsort(~is_needed)  # the needed iterations come first
    return lax.fori_loop(0, is_needed.sum(), lambda index, carry: body(order[index], carry), start)


def is_partitioned() -> bool:
    """Whether XLA divides the function that is being traced among devices, as with FSDP."""
    return bool(jax.sharding.get_abstract_mesh().auto_axes)


@jax.custom_batching.custom_vmap
def _in_any_replica(flags: Array) -> Array:
    """Returns the flags as they are or, under `vmap`, their union over the replicas.

    The union gives all replicas the same number of iterations. A loop whose length differed between
    them would copy its whole carry in every iteration.
    """
    return flags


@_in_any_replica.def_vmap
def _union(axis_size: int, is_batched: Sequence[bool], flags: Array) -> tuple[Array, bool]:
    """Returns the union over the mapped axis, and False to tell `vmap` that it has no such axis."""
    return _in_any_replica(flags.any(axis=0)), False
