"""The speed of coding a replica for `wire_bits`, compared with a plain copy of it."""

import functools
import statistics
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

import gossip_jax as gj
from experiments.bench.arrays import Shapes
from experiments.bench.timing import in_turn
from gossip_jax import exchange

_BITS = (3, 4, 8)


class Coding(NamedTuple):
    """An exchange between two workers on one device, so without a transfer."""

    model: str
    bits: int
    megabytes_per_second: float  # of float32 parameters: grouped, coded and decoded
    copy_megabytes_per_second: float
    relative_error: float  # of the estimated difference


def measure(model: str, shapes: Shapes, repeats: int) -> list[Coding]:
    """Times the coding of normal parameters, which differ from the peer's by a hundredth."""
    rng, workers = np.random.default_rng(0), gj.place(2, "vmap")
    own = [rng.standard_normal(shape, np.float32) for shape in shapes]
    differences = [rng.standard_normal(shape, np.float32) / 100 for shape in shapes]
    params = workers.scatter([np.stack([a, a + b]) for a, b in zip(own, differences, strict=True)])
    cases = {0: functools.partial(jax.jit(lambda params: [*map(jnp.copy, params)]), params)}
    for bits in _BITS:
        mapped = workers.map(functools.partial(_differences, bits), (0, None))
        cases[bits] = functools.partial(mapped, params, gj.Round([1, -1]))
    seconds, megabytes = in_turn("coding", cases, repeats), gj.traffic.num_bytes(params) / 1e6
    rate = {bits: megabytes / statistics.median(times) for bits, times in seconds.items()}

    def error(bits: int) -> float:
        estimate = np.concatenate([leaf[0] for leaf in jax.device_get(cases[bits]())], axis=None)
        exact = np.concatenate(differences, axis=None)
        return float(np.linalg.norm(estimate - exact) / np.linalg.norm(exact))

    return [Coding(model, bits, rate[bits], rate[0], error(bits)) for bits in _BITS]


def _differences(bits: int, params: list[Array], round: gj.Round) -> list[Array]:
    zeros = [*map(jnp.zeros_like, params)]
    return exchange.mix(zeros, params, round, jnp.ones(1), "workers", wire_bits=bits)
