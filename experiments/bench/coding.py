"""The speed of coding a replica for `wire_bits`, compared with a plain copy of it."""

import functools
import statistics
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from experiments.bench.timing import in_turn
from gossip_jax.exchange import _lattice

_BITS = (3, 4, 8)


class Coding(NamedTuple):
    """One side's work in an exchange, without the transfer."""

    bits: int
    megabytes_per_second: float  # of float32 parameters, coded and decoded
    copy_megabytes_per_second: float
    relative_error: float  # of the estimated difference


def measure(size: int, repeats: int) -> list[Coding]:
    """Times the coding of `size` normal parameters, which differ from the peer's by a hundredth."""
    own, difference = jax.random.normal(jax.random.key(0), (2, size)) * jnp.array([[1], [0.01]])
    noise = _lattice.draw_noise(jax.random.key(1))
    blocks = [_lattice.rotate(leaf, noise) for leaf in (own, own + difference)]
    probes = [_lattice.probe(one, noise) for one in blocks]
    cases = {0: functools.partial(jax.jit(jnp.copy), own)}
    for bits in _BITS:
        codes = _lattice.encode(blocks[1], _lattice.step_size(probes[1], probes[0], bits), noise, bits)
        cases[bits] = functools.partial(_one_side, own, noise, probes[1], codes, bits)
    seconds = in_turn("coding", cases, repeats)
    rate = {bits: own.nbytes / 1e6 / statistics.median(times) for bits, times in seconds.items()}

    def error(bits: int) -> float:
        _, estimate = cases[bits]()
        return float(jnp.linalg.norm(estimate - difference) / jnp.linalg.norm(difference))

    return [Coding(bits, rate[bits], rate[0], error(bits)) for bits in _BITS]


@functools.partial(jax.jit, static_argnames="bits")
def _one_side(
    leaf: Array, noise: _lattice.Noise, their_probes: Array, their_codes: Array, bits: int
) -> tuple[Array, Array]:
    blocks = _lattice.rotate(leaf, noise)
    step = _lattice.step_size(_lattice.probe(blocks, noise), their_probes, bits)
    codes = _lattice.encode(blocks, step, noise, bits)
    return codes, _lattice.unrotate(_lattice.decode(codes, their_codes, step, bits), noise, leaf.shape)
