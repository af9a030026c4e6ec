"""Adding up the compressed messages of all workers.

Messages are added in the workers' order, so that the sum is bit-exact on all of them.
"""

from collections.abc import Callable

import jax.numpy as jnp
from jax import Array, lax
from jaxtyping import UInt8

from gossip_jax._base._groups import for_each_row
from gossip_jax._base._mesh import inner_axes
from gossip_jax.compression import Compressor, _TopK


def sum_decoded(
    compressor: Compressor,
    messages: UInt8[Array, "W n"],
    worker: Array,
    array: Array,
    key: Array,
    counts_senders: bool,
) -> tuple[Array, Array | None, Array]:
    """Decodes all workers' messages, of which that of `worker` encodes `array`.

    Returns:
      Their sum; the number of senders of each entry, if asked for and if the compressor has a mask; and
      what the worker's own message leaves out of `array`.
    """
    mask, layout = compressor.mask if counts_senders else None, (array.shape, array.dtype, key)
    if (
        (sparse := _TopK.of(compressor))
        and 0 < array.size < 2**31
        and sparse.fraction * len(messages) <= 1  # all entries are held at once
        and not inner_axes()  # scattering into a flattened array would gather its shards
    ):
        return _sum_sparse(
            lambda message: sparse.entries(message, *layout), messages, worker, array, mask is not None
        )

    def add(sums: list[Array], message: Array) -> tuple[list[Array], None]:
        terms = [read(message, *layout).astype(array.dtype) for read in readers]
        return [*map(jnp.add, sums, terms)], None

    readers = [compressor.decode] if mask is None else [compressor.decode, mask]
    sums, _ = lax.scan(add, [jnp.zeros_like(array) for _ in readers], messages)
    return (
        sums[0],
        None if mask is None else sums[1],
        array - compressor.decode(messages[worker], *layout),
    )


def _sum_sparse(
    entries: Callable[[Array], tuple[Array, Array]],
    messages: Array,
    worker: Array,
    array: Array,
    counts_senders: bool,
) -> tuple[Array, Array | None, Array]:
    """`sum_decoded` without a dense copy of each message. Each is decoded once, even our own."""

    def added(values: Array, positions: Array) -> Array:
        def add(total: Array, message: tuple[Array, Array]) -> tuple[Array, None]:
            return total.at[message[1]].add(message[0], mode="drop"), None

        # One message at a time, since an accelerator scatters in any order.
        total, _ = lax.scan(add, jnp.zeros_like(array).ravel(), (values, positions))
        return total.reshape(array.shape)

    # The barriers keep a GPU from decoding again in each scatter.
    values, positions = map(lax.optimization_barrier, for_each_row(entries, messages))
    residual = array.ravel().at[positions[worker]].add(-values[worker], mode="drop")
    senders = added(jnp.ones_like(values), positions) if counts_senders else None
    return added(values, positions), senders, residual.reshape(array.shape)
