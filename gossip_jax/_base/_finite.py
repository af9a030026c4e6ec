"""Arithmetic for exchanges that creates no non-finite values.

Parameters may hold *masks*: frozen entries of `-inf` or `finfo.min`, as in an attention mask. In plain
arithmetic, `-inf - -inf` is NaN, the sum of two `finfo.min` is infinite, and float16 overflows at
65,504. These functions give the same bits as plain arithmetic for ordinary values, and pass on NaN from
a diverged worker.

They run for every leaf, so they avoid `jnp.where`, `jnp.clip` and `jnp.isinf`: each is a call in
the lowered program, and XLA is slow to propagate shardings through many calls.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import DTypeLike
from jaxtyping import Bool

from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import per_leaf

_MASK_RATIO = 2.0**-28
"""A magnitude above this fraction of the dtype's maximum counts as a mask: 1.3e30 in float32."""


@per_leaf
def difference(a: Array, b: Array) -> Array:
    """Returns `a - b`, which is 0 for equal infinities and saturates instead of overflowing."""
    plain = a - b
    largest = np.array(jnp.finfo(plain.dtype).max, plain.dtype)
    are_finite = lax.is_finite(a) & lax.is_finite(b)
    return lax.select(are_finite, lax.clamp(-largest, plain, largest), _zero_if(a == b, plain))


@per_leaf
def scaled_difference(weight: Array, a: Array, b: Array) -> Array:
    """Returns `weight * (a - b)` without overflow in the subtraction. Equal infinities give 0."""
    doubled_weight = 2 * weight.astype(a.dtype)
    # Equal finite values are not replaced by 0, because the derivative of their difference is not 0.
    are_equal_infinities = (jnp.abs(a) == jnp.inf) & (a == b)
    return doubled_weight * _zero_if(are_equal_infinities, 0.5 * a - 0.5 * b)


def cast(array: Array, dtype: DTypeLike) -> Array:
    """Converts to a floating-point dtype; finite values beyond its range become its largest value."""
    largest = float(jnp.finfo(dtype).max)
    if largest < float(jnp.finfo(array.dtype).max):
        array = clip_if(jnp.isfinite(array), array, largest)
    return array.astype(dtype)


def without_masks(array: Array) -> Array:
    """Replaces masks such as `-inf` and `finfo.min` by 0, so that weighted sums cannot overflow."""
    return _zero_if(jnp.abs(array) > _MASK_RATIO * float(jnp.finfo(array.dtype).max), array)


def weighted(array: Array, weights: Array) -> Array:
    """Multiplies an array by a weight, or each row by that row's weight. Masks stay as they are."""
    # The product is computed as array + (weight - 1) * array, with the masks left out of the last term.
    excess = jnp.expand_dims(weights - 1, range(weights.ndim, array.ndim))
    return array + excess.astype(array.dtype) * without_masks(array)


def summand_scale(count: int) -> float:
    """Returns a power of two by which `count` values can be scaled exactly, so that their sum fits."""
    return 2.0 ** -(count - 1).bit_length()  # the exponent is -ceil(log2(count))


def mean_from_scaled_sum(total: Array, count: int) -> Array:
    """Returns the mean of `count` values, given their sum after scaling by `summand_scale(count)`."""
    divisor = count * summand_scale(count)
    if divisor == 1:
        return total
    # Rounding can take the mean of several `finfo.min` just past that value, or just short of it.
    # So a mean within rounding error of the largest magnitude is set to exactly that magnitude.
    info = jnp.finfo(total.dtype)
    mean = total / divisor
    num_roundings = min(count, 16) if info.bits >= 32 else 1
    relative_error = float(info.eps) * num_roundings
    is_extreme = jnp.isfinite(total) & (jnp.abs(mean) >= float(info.max) * (1 - relative_error))
    return lax.select(is_extreme, jnp.sign(total) * float(info.max), mean)


def clip_if(condition: Array, array: Array, largest: float) -> Array:
    """Limits the magnitude of the entries for which `condition` holds."""
    return lax.select(condition, jnp.minimum(largest, jnp.maximum(-largest, array)), array)


def _zero_if(condition: Array, array: Array) -> Array:
    return lax.select(condition, lax.full_like(array, 0), array)


def is_finite(state: PyTree) -> Bool[Array, ""]:
    """Whether one worker's state has no NaN or infinite value."""
    finite = [
        jnp.isfinite(leaf).all()
        for leaf in jax.tree.leaves(state)
        if jnp.issubdtype(leaf.dtype, jnp.inexact)
    ]
    return jnp.stack(finite).all() if finite else jnp.bool_(True)
