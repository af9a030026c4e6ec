"""Code shared by the protocols that send compressed messages.

A *message* is a compressed array, as n bytes. Under FSDP a worker has several devices, along the mesh's
*inner axes*. A *bucket* joins several leaves into one array, which is compressed as one message.
"""

import functools
import math
from typing import Any, Literal, get_args

import jax
import jax.numpy as jnp
from jax import Array, lax
from jaxtyping import UInt8

from gossip_jax import compression, exchange
from gossip_jax._base import axis
from gossip_jax._base._buckets import for_each_row
from gossip_jax._base._mesh import inner_axes, with_auto_axes
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName
from gossip_jax.compression import Compressor, _TopK
from gossip_jax.compression._bitpack import refusing_derivative
from gossip_jax.compression._bucketed import bucketed
from gossip_jax.spec import Option

CompressorName = Literal["top_k", "random_k", "sign", "quantise", "quantise_std", "identity"]

COMPRESSION = (
    Option("compressor", CompressorName, "How messages are compressed.", "top_k"),
    Option("fraction", float, "Fraction of the entries that top_k and random_k send.", 0.1),
    Option("bits", int, "Bits per entry: 2, 4 or 8 for quantise, 1 to 8 for quantise_std.", 4),
    Option("chunk", int, "Select top_k within chunks of this many entries, at most 65536."),
    Option("tile", int, "Select top_k within square tiles of this side, such as 64."),
    Option("value_bits", int, "Quantise the values that top_k selects to this many bits, 1 to 8."),
    Option(
        "pack_indices", bool, "Bit-pack top_k's indices; always on with a tile or value bits.", False
    ),
)


def check_compressor(owner: str, compressor: Any) -> None:
    """Raises TypeError unless `compressor` is a `Compressor`."""
    if not isinstance(compressor, Compressor):
        raise TypeError(
            f"{owner}: compressor must be one of gossip_jax.compression, such as top_k(0.1); got "
            f"{compressor!r}"
        )


def compression_options(options: dict[str, Any]) -> dict[str, Any]:
    """Selects the options of compressors from all options of a protocol."""
    return {option.name: options[option.name] for option in COMPRESSION if option.name in options}


def make_compressor(compressor: str | Compressor, **options: Any) -> Compressor:
    """Creates a compressor from the `COMPRESSION` options. A `Compressor` is returned unchanged."""
    return (
        compressor if isinstance(compressor, Compressor) else _compressor_by_name(compressor, **options)
    )


# Without the cache, each count of the traffic would create a new compressor, and trace it again.
@functools.lru_cache(typed=True)
def _compressor_by_name(
    compressor: str,
    fraction: float,
    bits: int,
    chunk: int | None = None,
    tile: int | None = None,
    value_bits: int | None = None,
    pack_indices: bool = False,
) -> Compressor:
    match compressor:
        case "top_k":
            if value_bits is not None and value_bits not in range(1, 9):
                raise ValueError(f"top_k: value_bits must be from 1 to 8; got {value_bits!r}")
            values = None if value_bits is None else compression.quantise_std(value_bits)
            packs = True if pack_indices else None  # None leaves the choice to `top_k`
            return compression.top_k(fraction, chunk, tile=tile, values=values, pack_indices=packs)
        case "random_k":
            return compression.random_k(fraction)
        case "quantise":
            return compression.quantise(bits)
        case "quantise_std":
            return compression.quantise_std(bits)
        case "sign":
            return compression.sign()
        case "identity":
            return compression.identity()
    raise ValueError(
        f"compressor must be one of {', '.join(get_args(CompressorName))}; got {compressor!r}"
    )


def encoded(compressor: Compressor, array: Array, key: Array) -> Array:
    """Returns an array's message. Under FSDP it is sharded, so that each device sends only its part."""
    message = compressor.encode(refusing_derivative(array), key)
    mesh = jax.sharding.get_abstract_mesh()
    num_shards = math.prod(mesh.shape[name] for name in inner_axes())
    return _sharded(jnp.pad(message, (0, -message.size % num_shards)))


def assembled(compressor: Compressor, messages: Array, like: Array) -> Array:
    """Undoes the sharding and padding of `encoded`, after one or several messages [..., n] arrived.

    `like` has the shape and dtype of the array that was encoded, which fix a message's true length.
    """
    if not inner_axes():
        return messages
    whole = lax.with_sharding_constraint(_sharded(messages), jax.P())
    return whole[..., : compressor.message(like).size]


def _sharded(messages: Array) -> Array:
    """Under FSDP, shards the last axis of the messages over the devices of a worker."""
    axes = inner_axes()
    if not axes:
        return messages
    leading_axes = [None] * (messages.ndim - 1)
    return lax.with_sharding_constraint(messages, jax.P(*leading_axes, axes))


def _all_gather(messages: Any, axis_name: AxisName) -> Any:
    """Maps each message [n] of a list to those of all workers, [W, n].

    Under FSDP each device gathers only its part of them, unless the step runs with `check_vma=True`.
    """
    gather = functools.partial(exchange.all_gather, axis_name=axis_name)
    axes = inner_axes()
    if not axes or axis.varying_over(messages):
        return gather(messages)
    # Left to itself, XLA would assemble the message on each device first, and send it from all of them.
    gather_parts = jax.shard_map(
        gather, in_specs=jax.P(axes), out_specs=jax.P(None, axes), axis_names=set(axes), check_vma=False
    )
    return gather_parts(messages)


def compressed_mean(
    compressor: Compressor,
    tree: PyTree,
    key: Array,
    axis_name: AxisName,
    *,
    over_senders: bool = False,
    scale: Any = 1.0,
) -> tuple[PyTree, PyTree]:
    """Averages a pytree over all workers by an all-gather of compressed messages.

    Args:
      compressor: compresses each leaf.
      tree: this worker's values, in float32 or wider.
      key: from `keys.for_compression`.
      axis_name: the worker axis.
      over_senders: divide each entry by the number of workers that sent it, instead of by W.
      scale: a factor for the mean.

    Returns:
      The mean of the decoded messages, equal on all workers; and this worker's residual, `tree` minus
      its own decoded message, for error feedback.
    """

    def average(tree: PyTree, key: Array, scale: Array | float) -> tuple[PyTree, PyTree]:
        leaves, structure = jax.tree.flatten(tree)
        buckets, compressors = bucketed(compressor, leaves)
        # Without a barrier, a GPU would compute and join the leaves in each kernel that reads them.
        arrays = [lax.optimization_barrier(array) for array in buckets.join(leaves)]
        sent = [encoded(codec, array, key) for codec, array in zip(compressors, arrays, strict=True)]
        gathered = _all_gather(sent, axis_name)

        means = []
        residuals = []
        for codec, received, array in zip(compressors, gathered, arrays, strict=True):
            messages = assembled(codec, received, array)
            worker = axis.worker_index(axis_name)
            total, num_senders, residual = _sum_decoded(
                codec, messages, worker, array, key, over_senders
            )
            divisor = len(messages) if num_senders is None else jnp.maximum(num_senders, 1)
            means.append((scale / divisor) * total)
            residuals.append(residual)
        return structure.unflatten(buckets.split(means)), structure.unflatten(buckets.split(residuals))

    # The key is equal on all workers, which this tells `jax.vmap`.
    key = axis.of_first_replica(key, axis.bound(axis_name))
    return with_auto_axes(average, (tree, key, scale), like=(tree, tree))


def _sum_decoded(
    compressor: Compressor,
    messages: UInt8[Array, "W n"],
    worker: Array,
    array: Array,
    key: Array,
    counts_senders: bool,
) -> tuple[Array, Array | None, Array]:
    """Decodes and adds all workers' messages. Message number `worker` is the one that encodes `array`.

    The messages are added in the workers' order, so that the sum is bit-exact on all workers.

    Returns:
      Their sum; the number of senders of each entry, if asked for and if the compressor has a mask; and
      what the worker's own message leaves out of `array`.
    """
    mask = compressor.mask if counts_senders else None
    decode_args = (array.shape, array.dtype, key)
    sparsifier = _TopK.of(compressor)
    if (
        sparsifier
        and 0 < array.size < 2**31
        # The entries of all messages are held at once, so they must not outnumber the array's.
        and sparsifier.fraction * len(messages) <= 1
        and not inner_axes()  # scattering into a flattened array would gather its shards
    ):
        entries = for_each_row(lambda message: sparsifier.entries(message, *decode_args), messages)
        return _sum_sparse(entries, worker, array, mask is not None)

    # A mask is 1 where a message has an entry, so the sum of the masks counts the senders.
    readers = [compressor.decode] if mask is None else [compressor.decode, mask]

    def add(sums: list[Array], message: Array) -> tuple[list[Array], None]:
        terms = [read(message, *decode_args).astype(array.dtype) for read in readers]
        return [jnp.add(total, term) for total, term in zip(sums, terms, strict=True)], None

    sums, _ = lax.scan(add, [jnp.zeros_like(array) for _ in readers], messages)
    residual = array - compressor.decode(messages[worker], *decode_args)
    num_senders = None if mask is None else sums[1]
    return sums[0], num_senders, residual


def _sum_sparse(
    entries: tuple[Array, Array], worker: Array, array: Array, counts_senders: bool
) -> tuple[Array, Array | None, Array]:
    """Implements `_sum_decoded` for top-k, without a dense copy of each message.

    `entries` holds the values of all messages and their positions, [W, n] each. The residual reads them
    too, so that this worker's message is decoded only once. An entry of a block's padding has a
    position past the array's end, and is dropped.
    """

    def scatter_sum(values: Array, positions: Array) -> Array:
        def add(total: Array, message: tuple[Array, Array]) -> tuple[Array, None]:
            message_values, message_positions = message
            return total.at[message_positions].add(message_values, mode="drop"), None

        # The messages are added one at a time, since an accelerator scatters in any order.
        total, _ = lax.scan(add, jnp.zeros_like(array).ravel(), (values, positions))
        return total.reshape(array.shape)

    values, positions = entries
    # The barriers keep a GPU from decoding again in each scatter.
    values = lax.optimization_barrier(values)
    positions = lax.optimization_barrier(positions)
    residual = array.ravel().at[positions[worker]].add(-values[worker], mode="drop")
    num_senders = scatter_sum(jnp.ones_like(values), positions) if counts_senders else None
    return scatter_sum(values, positions), num_senders, residual.reshape(array.shape)
