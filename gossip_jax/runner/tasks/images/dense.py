"""The product of a dense layer, with gradients that are faster on CPU."""

from typing import Any

import jax
from jax import Array, lax

_LARGE = 2**19  # entries of a kernel: smaller ones stay in a core's cache


def multiply(x: Array, kernel: Array, *_: Any, **__: Any) -> Array:
    """As `jax.lax.dot_general` for `flax.linen.Dense`, at the default precision.

    On CPU, a product of few rows with a large matrix is faster if that matrix is the left factor. JAX
    has the kernel on the right in the gradient of the inputs; here it is on the left. The product
    itself is left as it is: its faster forms round otherwise, and recorded runs would not repeat.

    Args:
      x: inputs [B, channels].
      kernel: [channels, features].
    """
    if jax.default_backend() == "cpu" and kernel.size >= _LARGE:
        return _multiply(x, kernel)
    return x @ kernel


@jax.custom_vjp
def _multiply(x: Array, kernel: Array) -> Array:
    return x @ kernel


def _forward(x: Array, kernel: Array) -> tuple[Array, Any]:
    return x @ kernel, (x, kernel)


def _backward(kept: Any, out: Array) -> tuple[Array, Array]:
    x, kernel = kept
    # Without the barrier XLA swaps the factors back, to spare the transpose.
    to_inputs = lax.optimization_barrier(_contract(kernel, out, axis=1)).T
    return to_inputs, _contract(x, out, axis=0)


def _contract(left: Array, right: Array, axis: int) -> Array:
    return lax.dot_general(left, right, (((axis,), (axis,)), ((), ())))


_multiply.defvjp(_forward, _backward)
