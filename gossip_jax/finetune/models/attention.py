"""Causal grouped-query attention in memory that is linear in the length of the sequence.

Queries are [B, T, heads, head_dim]; keys and values are [B, T, key-value heads, head_dim]. B is the
batch size and T the length of a sequence. A *group* is the query heads that share one key-value head.
A long sequence is cut into *blocks* of `width` tokens. A token's *reach* is the number of earlier
tokens that it attends to.

References:
  Dao, FlashAttention-2, arXiv:2307.08691.
"""

import concurrent.futures
import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.ad_checkpoint import checkpoint_name

from gossip_jax._base.axis import is_on_cpu, is_on_gpu
from gossip_jax.finetune.models import skipping_loop

BLOCK = 512
"""The largest number of queries, and of keys, whose scores exist at one time."""

RESULT = "attention"
"""The `checkpoint_name` of the values that spare the backward pass a second forward pass."""

_MASKED = -1e30  # finite, so that a block without any visible key gives no NaN


def attend(
    query: Array,
    key: Array,
    value: Array,
    scale: float,
    window: int | None = None,
    positions: Array | None = None,
) -> Array:
    """Lets each token attend to itself and to those before it.

    Args:
      query: the queries.
      key: the keys.
      value: the values.
      scale: multiplies the scores.
      window: the largest number of tokens that one attends to, itself included. None for all.
      positions: int [B, T], each token's index in its packed example, which its attention does not
        leave. None if each sequence is one example.

    Returns:
      An array like `query`.
    """
    length = query.shape[1]
    if window is not None and window >= length:
        window = None
    block = _block_for(length)
    if length <= block:
        return dense(query, key, value, scale, window, positions)
    if positions is None and _can_use_cudnn(query, key, scale, window):
        return _cudnn(query, key, value, scale, window)
    return _blockwise(query, key, value, scale, window, positions, block)


def dense(
    query: Array,
    key: Array,
    value: Array,
    scale: float,
    window: int | None = None,
    positions: Array | None = None,
    start: Array | int = 0,
) -> Array:
    """Computes causal attention with all scores at once. `attend` describes the shared arguments.

    `start` is the index of the first query among the keys, which may come from a cache.
    """
    indices = start + jnp.arange(query.shape[1])[None]
    distance = indices[:, :, None] - jnp.arange(key.shape[1])[None, None]
    reach = _reach(indices if positions is None else positions, window)
    mask = (distance >= 0) & (distance <= reach[:, :, None])
    return jax.nn.dot_product_attention(query, key, value, mask=mask[:, None], scale=scale)


def rotate(x: Array, cos: Array, sin: Array) -> Array:
    """Rotates queries or keys [B, T, heads, head_dim]; feature i pairs with i + head_dim / 2."""
    first, second = jnp.split(x.astype(jnp.float32), 2, axis=-1)
    rotated = jnp.concatenate([first * cos - second * sin, second * cos + first * sin], axis=-1)
    return rotated.astype(x.dtype)


def _block_for(length: int) -> int:
    """Returns the block size for a sequence.

    On a CPU, smaller blocks are faster: they stay in the cache, and leave out more masked scores.
    """
    # `is_on_cpu` may create a backend, so it is not called for one token: a supervisor traces one token
    # for the shapes of the weights, and must create no backend.
    if length > 1 and is_on_cpu():
        return min(max(length // 8, 128), BLOCK)
    return BLOCK


def _reach(positions: Array, window: int | None) -> Array:
    """The number of earlier tokens that each token attends to."""
    return positions if window is None else jnp.minimum(positions, window - 1)


def _blockwise(
    query: Array,
    key: Array,
    value: Array,
    scale: float,
    window: int | None,
    positions: Array | None,
    block: int,
) -> Array:
    """Computes attention in equal blocks, for only those pairs of blocks that the mask leaves."""
    batch_size, length, heads, head_dim = query.shape
    key_heads = key.shape[2]
    num_blocks = math.ceil(length / block)
    width = math.ceil(length / num_blocks)
    blocks_back = num_blocks if window is None else math.ceil((window - 1) / width)
    pairs: list[tuple[int, int]] = []
    for query_block in range(num_blocks):
        for key_block in range(max(query_block - blocks_back, 0), query_block + 1):
            pairs.append((query_block, key_block))

    def blocks(x: Array) -> Array:
        """Cuts [B, T, groups · group size, F] into [num_blocks, B, groups, width · group size, F]."""
        x = jnp.pad(x, [(0, 0), (0, num_blocks * width - length), (0, 0), (0, 0)])
        x = x.reshape(batch_size, num_blocks, width, key_heads, -1, x.shape[-1])
        return x.transpose(1, 0, 3, 2, 4, 5).reshape(num_blocks, batch_size, key_heads, -1, x.shape[-1])

    reach = _reach(jnp.arange(length)[None] if positions is None else positions, window)
    reach = blocks(jnp.broadcast_to(reach[:, :, None, None], (*query.shape[:3], 1)))
    is_needed = None
    if positions is not None:
        # No query of a block reaches further back than its first one, so a pair is needed only if that
        # query reaches across the blocks in between.
        query_blocks, key_blocks = np.array(pairs, np.int32).T
        first_reach = positions[:, ::width].max(axis=0)
        is_needed = first_reach[query_blocks] > (query_blocks - key_blocks - 1) * width
    output = jnp.asarray(
        _flash(blocks(query), blocks(key), blocks(value), reach, is_needed, scale, tuple(pairs))
    )
    output = output.reshape(num_blocks, batch_size, key_heads, width, -1).transpose(1, 0, 3, 2, 4)
    return output.reshape(batch_size, num_blocks * width, heads, head_dim)[:, :length]


Pairs = tuple[tuple[int, int], ...]
"""Indices of a block of queries and a block of keys."""

Triple = tuple[Array, Array, Array]
Saved = tuple[tuple[Array, ...], Array | None]
"""The residuals of the forward pass, and `is_needed`."""


def _forward(
    query: Array,
    key: Array,
    value: Array,
    reach: Array,
    is_needed: Array | None,
    scale: float,
    pairs: Pairs,
) -> tuple[Array, Saved]:
    """Computes attention on blocks, and returns the output with what the backward pass needs.

    The backward pass recomputes the scores instead of storing them.

    Args:
      query: [blocks, B, groups, width · group size, head_dim]. The output has this shape too.
      key: [blocks, B, groups, width, head_dim].
      value: the values, shaped like `key`.
      reach: the reach of each query, int [blocks, B, groups, width · group size, 1].
      is_needed: bool [pairs], False for the pairs that may be skipped; or None for all pairs.
      scale: multiplies the scores.
      pairs: the pairs of blocks in which a query may attend to a key.
    """
    # The barrier makes the indices, and so the masks, seem to depend on the queries. The masks are
    # equal in all layers, so differentiation would otherwise move them out of the scan over layers, and
    # store those of all pairs.
    query, indices = lax.optimization_barrier((query, jnp.array(pairs)))

    def step(pair: Array, carry: Triple) -> Triple:
        """Adds one pair of blocks to the online softmax."""
        i, j = indices[pair]
        peaks, totals, weighted_sums = carry
        peak = peaks[i]
        total = totals[i]
        weighted = weighted_sums[i]
        scores = _scores(query[i], key[j], reach[i], i - j, scale)
        new_peak = jnp.maximum(peak, scores.max(axis=-1, keepdims=True))
        weights = jnp.exp(scores - new_peak)
        decay = jnp.exp(peak - new_peak)
        total = decay * total + weights.sum(axis=-1, keepdims=True)
        weighted = decay * weighted + _product("qk,kf->qf", weights.astype(value.dtype), value[j])
        return _put(peaks, i, new_peak), _put(totals, i, total), _put(weighted_sums, i, weighted)

    zeros = jnp.zeros_like(query, jnp.float32)
    # For each query: its largest score so far, the sum of its weights, and the weighted sum of values.
    start = zeros[..., :1] + _MASKED, zeros[..., :1], zeros
    peak, total, weighted = skipping_loop.sparse_loop(len(pairs), step, start, is_needed)
    output = checkpoint_name((weighted / total).astype(query.dtype), RESULT)
    log_total = checkpoint_name(peak + jnp.log(total), RESULT)
    return output, ((query, key, value, reach, output, log_total), is_needed)


def _backward(
    scale: float, pairs: Pairs, saved: Saved, d_output: Array
) -> tuple[Array, Array, Array, None, None]:
    """Returns the gradients of the blocks of queries, keys and values, one pair of blocks at a time.

    `reach` and `is_needed` get None.
    """
    (query, key, value, reach, output, log_total), is_needed = saved
    indices = jnp.array(pairs)
    # For each query, the mean of the weights' gradients under those weights.
    mean_d_weights = jnp.sum(
        d_output.astype(jnp.float32) * output.astype(jnp.float32), axis=-1, keepdims=True
    )
    # On CPU, a product that sums over the rows of both matrices takes three times as long. So the
    # gradients of the keys and values are accumulated in transposed form.
    query_t = query.mT
    d_output_t = d_output.mT

    def step(pair: Array, carry: Triple) -> Triple:
        i, j = indices[pair]
        d_query, d_key, d_value = carry
        weights = jnp.exp(_scores(query[i], key[j], reach[i], i - j, scale) - log_total[i])
        d_scores = scale * weights * (_product("qf,kf->qk", d_output[i], value[j]) - mean_d_weights[i])
        weights = weights.astype(query.dtype)
        d_scores = d_scores.astype(query.dtype)
        return (
            _put(d_query, i, d_query[i] + _product("qk,kf->qf", d_scores, key[j])),
            _put(d_key, j, d_key[j] + _product("fq,qk->fk", query_t[i], d_scores)),
            _put(d_value, j, d_value[j] + _product("fq,qk->fk", d_output_t[i], weights)),
        )

    start = jax.tree.map(lambda x: jnp.zeros_like(x, jnp.float32), (query, key.mT, value.mT))
    d_query, d_key, d_value = skipping_loop.sparse_loop(len(pairs), step, start, is_needed)
    return (
        d_query.astype(query.dtype),
        d_key.mT.astype(key.dtype),
        d_value.mT.astype(value.dtype),
        None,
        None,
    )


# `_forward` without its residuals. The static arguments are `scale` and `pairs`.
_flash = jax.custom_vjp(lambda *arguments: _forward(*arguments)[0], nondiff_argnums=(5, 6))
_flash.defvjp(_forward, _backward)


def _scores(query: Array, key: Array, reach: Array, blocks_back: Array, scale: float) -> Array:
    """Returns the masked scores of one pair of blocks, float32 [B, groups, width · group size, width].

    The block of keys lies `blocks_back` blocks before the block of queries.
    """
    rows = query.shape[2]
    width = key.shape[2]
    group_size = rows // width
    distance_in_block = jnp.arange(rows)[:, None] // group_size - jnp.arange(width)[None]
    distance = (blocks_back * width + distance_in_block)[None, None]
    scores = scale * _product("qf,kf->qk", query, key)
    return jnp.where((distance >= 0) & (distance <= reach), scores, _MASKED)


def _product(axes: str, left: Array, right: Array) -> Array:
    """Returns a matrix product for each sequence and group, summed in float32.

    `axes` gives the einsum of the last two axes, where q counts queries, k keys and f features.
    """
    batched = "bg" + axes.replace(",", ",bg").replace("->", "->bg")
    return jnp.einsum(batched, left, right, preferred_element_type=jnp.float32)


def _put(blocks: Array, index: Array, block: Array) -> Array:
    return lax.dynamic_update_index_in_dim(blocks, block, index, axis=0)


def _cudnn(query: Array, key: Array, value: Array, scale: float, window: int | None) -> Array:
    sizes = None if window is None else (window - 1, 0)  # the tokens before and after each query
    return jax.nn.dot_product_attention(
        query, key, value, scale=scale, is_causal=True, local_window_size=sizes, implementation="cudnn"
    )


def _can_use_cudnn(query: Array, key: Array, scale: float, window: int | None) -> bool:
    """Whether cuDNN's kernel may be used. It must first pass a trial on random inputs, in `agrees`."""
    # With FSDP, XLA would have to partition the kernel, which the trial does not cover.
    if not is_on_gpu() or query.dtype != jnp.bfloat16 or skipping_loop.is_partitioned():
        return False
    # The trial runs in another thread, so that it is not part of the program that this one traces.
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(agrees, _cudnn, query.shape, key.shape, scale, window).result()


@functools.cache
def agrees(
    kernel: Callable[[Array, Array, Array, float, int | None], Array],
    query_shape: tuple[int, ...],
    key_shape: tuple[int, ...],
    scale: float,
    window: int | None,
) -> bool:
    """Whether a kernel runs on this device, with the result and gradients of blockwise attention.

    The kernel is `(query, key, value, scale, window) -> output`.
    """

    @jax.jit
    def relative_errors(seed: Array) -> Array:
        shapes = query_shape, key_shape, key_shape, query_shape
        *inputs, d_output = (
            jax.random.normal(jax.random.fold_in(seed, number), shape, jnp.bfloat16)
            for number, shape in enumerate(shapes)
        )

        def results(function: Callable[..., Array]) -> list[Array]:
            output, backward = jax.vjp(lambda *arrays: function(*arrays, scale, window), *inputs)
            return [x.astype(jnp.float32).ravel() for x in (output, *backward(d_output))]

        reference = functools.partial(_blockwise, positions=None, block=BLOCK)
        compared = zip(results(kernel), results(reference), strict=True)
        return jnp.stack(
            [
                jnp.linalg.norm(actual - expected) / jnp.linalg.norm(expected)
                for actual, expected in compared
            ]
        )

    try:
        return bool(np.all(np.asarray(relative_errors(jax.random.key(0))) < 0.02))
    except Exception:  # JAX, XLA and cuDNN each have their own errors for what they do not support
        return False
