"""What a user would write instead of each protocol, for one array.

A rule maps the parameters x, the local update u, two arrays of its own, a and b, and a random partner k
to the new x, a and b. It runs on the axis "workers", and communicates at every step.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import Array, lax

FRACTION = 1 / 32  # of an array's entries, which top-k keeps
BETA = 0.4  # the moving rate of EASGD, times the number of workers

Result = tuple[Array, Array, Array]
Rule = Callable[..., Result]


def alone(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """No communication."""
    return x + u, a, b


def mean_update(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """All-reduce SGD."""
    return x + lax.pmean(u, "workers"), a, b


def mean(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """Local SGD."""
    return lax.pmean(x + u, "workers"), a, b


def pair(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """Gossip with one partner."""
    return (x + _of(k, x)) / 2 + u, a, b


def corrected_pair(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """The same with a correction for drift, in b."""
    pull = (_of(k, x) - x) / 2
    b = b + pull / 8
    return x + u + pull + b, a, b


def rounded_pair(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """The same in 15 levels. Unlike `wire_bits`, it neither rotates nor packs them."""
    scale = jnp.abs(x).max() / 7
    levels = jnp.round(x / scale).astype(jnp.int8)
    theirs = _of(k, levels).astype(x.dtype) * _of(k, scale)
    return x + (theirs - levels.astype(x.dtype) * scale) / 2 + u, a, b


def ring(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """D-PSGD."""
    return _mixed(x) + u, a, b


def center(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """EASGD, with the centre a."""
    pull = BETA / lax.axis_size("workers") * (x - a)
    return x - pull + u, a + lax.psum(pull, "workers"), b


def outer(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """DiLoCo, with the outer parameters a and their momentum b."""
    gradient = lax.pmean(a - x - u, "workers")
    b = 0.9 * b + gradient
    a = a - 0.7 * (0.9 * b + gradient)
    return a, a, b


def outer_pair(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """NoLoCo, with the outer parameters a and their momentum b."""
    change = x + u - a
    b = 0.5 * b + 0.35 * (change + _of(k, change)) + 0.35 * (_of(k, a) - a)
    return a + b, a + b, b


def sparse_outer(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """SparseLoCo, with the outer parameters a and the error b."""
    b = 0.95 * b + a - x - u
    sent = _top_k(b)
    a = a - lax.pmean(sent, "workers")
    return a, a, b - sent


def quasi_global(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """Quasi-global momentum, which is a."""
    new = _mixed(x + u + 0.9 * a)
    return new, 0.9 * a + 0.1 * (new - x), b


def tracking(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """Gradient tracking, with the correction a."""
    tracked = u + a
    return _mixed(x + tracked), _mixed(tracked) - u, b


def diffusion(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """Exact diffusion, with the previous step's x + u in a."""
    corrected = 2 * x + u - a
    return (corrected + _mixed(corrected)) / 2, x + u, b


def choco(x: Array, u: Array, a: Array, b: Array, k: Array) -> Result:
    """CHOCO-SGD, with the public copy a and the mixed public copies b."""
    sent = _top_k(x + u - a)
    a, b = a + sent, b + _mixed(sent)
    return x + u + 0.1 * (b - a), a, b


def partner(count: Array) -> Array:
    """Draws a step's pairs, and returns this worker's partner."""
    key = jax.random.fold_in(jax.random.key(0), count)
    order = jax.random.permutation(key, lax.axis_size("workers"))
    return order[jnp.argmax(order == lax.axis_index("workers")) ^ 1]


def _of(k: Array, x: Array) -> Array:
    return lax.all_gather(x, "workers")[k]


def _mixed(x: Array) -> Array:
    workers = lax.axis_size("workers")
    right = [(i, (i + 1) % workers) for i in range(workers)]
    left = [(k, i) for i, k in right]
    return (x + lax.ppermute(x, "workers", left) + lax.ppermute(x, "workers", right)) / 3


def _top_k(x: Array) -> Array:
    flat = x.ravel()
    _, kept = lax.top_k(jnp.abs(flat), max(int(FRACTION * x.size), 1))
    return jnp.zeros_like(flat).at[kept].set(flat[kept]).reshape(x.shape)
