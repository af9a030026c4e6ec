"""The matrix product of a dense layer, with a faster gradient on CPU."""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from gossip_jax._base.axis import is_on_cpu

_LARGE = 2**19  # kernel entries; a smaller kernel stays in the CPU's cache


def multiply(x: Array, kernel: Array, *_: Any, **__: Any) -> Array:
    """Replaces `jax.lax.dot_general` in `flax.linen.Dense`, at the default precision.

    On CPU, a product of few rows with a large matrix is faster if that matrix is the left factor. JAX
    puts the kernel on the right in the gradient of the inputs; this puts it on the left. In the forward
    product of a training step, it adds up a few slices of the kernel, which are read faster.

    Args:
      x: inputs [B, channels].
      kernel: [channels, features].
    """
    if is_on_cpu() and kernel.size >= _LARGE:
        return _multiply(x, kernel)
    return x @ kernel


# With a `custom_vjp`, each of the workers that share the kernel would form a separate gradient.
@jax.custom_jvp
def _multiply(x: Array, kernel: Array) -> Array:
    return x @ kernel


@_multiply.defjvp
def _(primals: tuple[Array, Array], tangents: tuple[Array, Array]) -> tuple[Array, Array]:
    x, kernel = primals
    d_x, d_kernel = tangents
    num_slices = math.gcd(len(kernel), 4)
    x_slices = x.reshape(len(x), num_slices, -1).swapaxes(0, 1)
    parts = x_slices @ kernel.reshape(num_slices, -1, kernel.shape[1])  # [num_slices, B, features]
    product = functools.reduce(jnp.add, jnp.unstack(parts))
    # In the backward pass, the barrier makes XLA compute the transposed gradient of the inputs.
    d_x = lax.optimization_barrier(d_x.T).T
    return product, d_x @ kernel + x @ d_kernel
