"""A batch norm that is fast on CPU."""

import math

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.nn.initializers import Initializer

from gossip_jax._base.axis import is_on_cpu

_MOMENTUM, _EPSILON = 0.9, 1e-5
_Arrays = tuple[Array, ...]


def normalise(x: Array, train: bool, scale_init: Initializer = nn.initializers.ones) -> Array:
    """Applies a new batch norm to the last axis. Call it inside a compact Flax module.

    Unlike in PyTorch, the running variance is not corrected by n / (n - 1).
    """
    if train and is_on_cpu():
        return BatchNorm(scale_init)(x)
    return nn.BatchNorm(
        use_running_average=not train, momentum=_MOMENTUM, epsilon=_EPSILON, scale_init=scale_init
    )(x)


class BatchNorm(nn.Module):
    """`flax.linen.BatchNorm` in training. The same name gives its variables the same paths.

    XLA's CPU backend does not vectorise a sum over leading axes. Here each such sum, also in the
    gradient, is a product with a vector of ones, which takes a seventh of the time.
    """

    scale_init: Initializer = nn.initializers.ones

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """Maps [..., channels] to the same shape, and updates the running statistics."""
        shape = x.shape[-1:]
        scale = self.param("scale", self.scale_init, shape)
        bias = self.param("bias", nn.initializers.zeros, shape)
        running_mean = self.variable("batch_stats", "mean", jnp.zeros, shape)
        running_var = self.variable("batch_stats", "var", jnp.ones, shape)
        rows, mean, var = _normalised(x.reshape(-1, *shape), scale, bias)
        if not self.is_initializing():
            for running, new in ((running_mean, mean), (running_var, var)):
                running.value = _MOMENTUM * running.value + (1 - _MOMENTUM) * lax.stop_gradient(new)
        return rows.reshape(x.shape)


def _column_means(rows: Array) -> Array:
    """Adds a few slices first, so that XLA need not write out the expression that gives the rows."""
    first, *others = jnp.unstack(rows.reshape(-1, math.gcd(len(rows), 8), rows.shape[1]), axis=1)
    return jnp.ones(len(first), rows.dtype) @ sum(others, first) / len(rows)


def _forward(rows: Array, scale: Array, bias: Array) -> tuple[_Arrays, _Arrays]:
    mean = _column_means(rows)
    var = jnp.maximum(_column_means(jnp.square(rows)) - jnp.square(mean), 0)
    factor = scale * lax.rsqrt(var + _EPSILON)
    return (rows * factor[None] + (bias - mean * factor)[None], mean, var), (rows, scale, mean, var)


def _backward(residuals: _Arrays, cotangents: _Arrays) -> _Arrays:
    (rows, scale, mean, var), cotangent = residuals, cotangents[0]
    inverse, centred = lax.rsqrt(var + _EPSILON), rows - mean[None]
    shift, slope = _column_means(cotangent), _column_means(cotangent * centred) * inverse
    of_rows = (scale * inverse)[None] * (cotangent - shift[None] - centred * (slope * inverse)[None])
    return of_rows, len(rows) * slope, len(rows) * shift


@jax.custom_vjp
def _normalised(rows: Array, scale: Array, bias: Array) -> _Arrays:
    """Returns the normalised rows; and their mean and variance, which have no gradient."""
    return _forward(rows, scale, bias)[0]


_normalised.defvjp(_forward, _backward)
