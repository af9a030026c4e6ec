"""Roofline bounds on a step's time, from its arithmetic and its memory traffic."""

import itertools
import statistics
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array, lax

from experiments.bench.timing import in_turn

_MATRIX = 2048  # rows and columns
_COPIED = 64 * 2**20  # bytes


class Rates(NamedTuple):
    """The measured rates of one device."""

    gigaflops: float  # 10^9 floating-point operations per second in a float32 matrix product
    gigabytes_per_second: float  # read and written by a copy


class Limit(NamedTuple):
    """Lower bounds on the time of a step."""

    arithmetic_milliseconds: float
    memory_milliseconds: float


def rates(repeats: int) -> Rates:
    """Measures the default device."""
    matrix = jnp.ones((_MATRIX, _MATRIX))
    memory = jnp.ones(_COPIED // 4)
    # Many in one dispatch, because on a GPU a dispatch takes as long as a product.
    products, copies = (1, 10) if jax.default_backend() == "cpu" else (200, 200)

    @jax.jit
    def multiply(matrix: Array) -> Array:
        return lax.fori_loop(0, products, lambda _, x: x @ matrix / _MATRIX, matrix)

    copy = jax.jit(copy_repeatedly, static_argnums=1)
    cases = {"product": lambda: multiply(matrix), "copy": lambda: copy(memory, copies)}
    usual = {
        name: statistics.median(times) for name, times in in_turn("machine", cases, repeats).items()
    }
    operations, moved = products * 2 * _MATRIX**3, copies * 2 * _COPIED
    return Rates(operations / usual["product"] / 1e9, moved / usual["copy"] / 1e9)


def copy_repeatedly(tree: Any, times: int) -> Any:
    """Copies every leaf several times.

    The first copy goes to freshly allocated memory, which is slower to write than a training loop's
    buffers.
    """

    def copy(t: Array, _: Any) -> Any:
        # Adding t keeps XLA from removing all copies but one.
        return jax.tree.map(lambda leaf: leaf + t.astype(leaf.dtype), tree)

    return lax.fori_loop(0, times, copy, tree)


def limit(rates: Rates, num_workers: int, batch: int, sizes: tuple[int, ...]) -> Limit:
    """The bounds for a step of an MLP with SGD and momentum.

    For each example, a weight takes 2 operations in the forward pass, 2 for its own gradient and,
    except in the first layer, 2 for the input's gradient. It is read in both passes (in one for the
    first layer). Its gradient, its momentum and the weight itself are each read and written once more.

    Args:
      rates: the machine's rates.
      num_workers: the workers that share the device.
      batch: the examples of one worker.
      sizes: the layer sizes, starting with the input.
    """
    layers = [fan_in * fan_out for fan_in, fan_out in itertools.pairwise(sizes)]
    operations = num_workers * batch * 2 * (3 * sum(layers) - layers[0])
    accessed = num_workers * 4 * (8 * sum(layers) - layers[0])
    return Limit(operations / rates.gigaflops / 1e6, accessed / rates.gigabytes_per_second / 1e6)
