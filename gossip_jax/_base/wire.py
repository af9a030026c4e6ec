"""The wire format of a replica: the dtype in which it is sent."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax._base import _finite


def at_least_float32(array: Array) -> Array:
    """Converts a narrow floating-point array to float32; wider ones are returned unchanged."""
    if not hasattr(array, "dtype"):  # a Python number
        array = jnp.asarray(array)
    # jnp.promote_types would refuse bfloat16 if jax_numpy_dtype_promotion is strict.
    return array if array.dtype.itemsize >= 4 else array.astype(jnp.float32)


def round_to(array: Array, dtype: np.dtype | None) -> Array:
    """Rounds an array to the precision of `dtype`, without converting it. None means no rounding.

    Finite values beyond the range of `dtype` become its largest value. The derivative is that of the
    identity (straight-through).
    """
    if dtype is None or dtype == array.dtype:
        return array
    # A cast there and back would not do: XLA may remove it (xla_allow_excess_precision).
    wire = jnp.finfo(dtype)
    original = jnp.finfo(array.dtype)
    # The largest value that both dtypes hold. The maximum of one may round to infinity in the other.
    mantissa_bits = min(wire.nmant, original.nmant)
    exponent = min(wire.maxexp, original.maxexp) - 1
    largest = (2 - 2.0**-mantissa_bits) * 2.0**exponent
    clipped = lax.stop_gradient(_finite.clip_if(jnp.isfinite(array), array, largest))
    rounded = lax.reduce_precision(clipped, wire.nexp, wire.nmant)
    if wire.nexp < original.nexp:  # reduce_precision flushes the wire dtype's subnormals to zero
        smallest_subnormal = float(wire.tiny) * 2.0**-wire.nmant
        is_subnormal = jnp.abs(clipped) < float(wire.tiny)
        rounded = jnp.where(
            is_subnormal, jnp.round(clipped / smallest_subnormal) * smallest_subnormal, rounded
        )
    return _straight_through(array, rounded)


def rounding_error(array: Array, dtype: np.dtype) -> Array:
    """Returns what `round_to` removes, in float32 or wider.

    The error is 0 for values beyond the range of `dtype`, and for masks (`-inf` or `finfo.min`).
    """
    wide = _finite.without_masks(at_least_float32(array))
    error = wide - _finite.without_masks(at_least_float32(round_to(array, dtype)))
    return jnp.where(jnp.abs(wide) <= float(jnp.finfo(dtype).max), error, 0)


def subtract_self(arrived: Array, weight: Array, own: Array, dtype: np.dtype | None) -> Array:
    """Turns a weighted sum of the neighbours' values into a sum of differences from this worker's.

    The result is `arrived - weight * own`, where `arrived` is an `exchange.weighted_neighbour_sum`,
    `weight` is the sum of its weights, and `own` is this worker's value.

    `own` is first rounded to the wire `dtype`, so that rounding does not count as a difference. Its
    masks (`-inf` or `finfo.min`) count as 0.
    """
    own = _finite.without_masks(at_least_float32(round_to(own, dtype)))
    return arrived - weight.astype(own.dtype) * own


@jax.custom_jvp
def _straight_through(array: Array, rounded: Array) -> Array:
    """Returns `rounded`, with the derivative of `array`."""
    return rounded


@_straight_through.defjvp
def _(primals: tuple[Array, Array], tangents: tuple[Array, Array]) -> tuple[Array, Array]:
    return _straight_through(*primals), tangents[0]


def encode(array: Array, dtype: np.dtype | None, as_integers: bool) -> Array:
    """Converts an array, already rounded by `round_to`, to the message that is sent.

    Args:
      array: the values to send.
      dtype: the wire dtype, or None for the array's own.
      as_integers: whether to send the raw bits of every dtype. Narrow floats are always sent as bits,
        because XLA would widen them to float32 on CPU. For wider ones a bitcast costs a copy there.
    """
    array = array.astype(dtype or array.dtype)
    if array.dtype.itemsize >= 4 and not as_integers:
        return array
    return lax.bitcast_convert_type(array, f"uint{8 * array.dtype.itemsize}")


def decode(message: Array, dtype: np.dtype | None, original: np.dtype) -> Array:
    """Inverts `encode`: converts a message in the wire `dtype` to an array of the `original` dtype."""
    dtype = np.dtype(dtype or original)
    if message.dtype != dtype:  # it was sent as raw bits
        message = lax.bitcast_convert_type(message, dtype)
    return message.astype(original)
