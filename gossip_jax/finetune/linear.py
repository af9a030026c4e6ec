"""The matrix product of a linear layer, with a faster gradient of the weight on CPU."""

import jax
import jax.numpy as jnp
from jax import Array, lax

from gossip_jax._base.axis import is_on_cpu


def times_transpose(x: Array, weight: Array) -> Array:
    """From [N, in] and [out, in] to [N, out]."""
    # A supervisor traces one token for the shapes of the weights, and must create no backend.
    return (_on_cpu if len(x) > 1 and is_on_cpu() else _product)(x, weight)


def _product(x: Array, weight: Array) -> Array:
    return jnp.einsum("ni,oi->no", x, weight)


def _backward(inputs: tuple[Array, Array], d_output: Array) -> tuple[Array, Array]:
    # The weight's gradient sums over the rows of two matrices, so one must be transposed. The barriers
    # make that the narrower one, which for an adapter has only `rank` columns.
    x, weight = inputs
    if x.shape[1] < d_output.shape[1]:
        d_weight = lax.optimization_barrier(lax.optimization_barrier(x.T) @ d_output).T
    else:
        d_weight = lax.optimization_barrier(d_output.T) @ x
    return d_output @ weight, d_weight


_on_cpu = jax.custom_vjp(_product)
_on_cpu.defvjp(lambda *inputs: (_product(*inputs), inputs), _backward)
