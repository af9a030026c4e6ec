"""Random keys. A run derives its streams of keys here, from (seed, purpose, step, worker)."""

import enum
import operator

import jax
import jax.numpy as jnp
from jax import Array
from jax.core import Tracer
from jax.typing import ArrayLike
from jaxtyping import Integer, Key

from gossip_jax._base._mesh import as_constant

# The upper 32 bits of every `schedule_key`. In `jax.random.key(seed)`, they are 0.
_SCHEDULES = 0x676F7373


class Purpose(enum.IntEnum):
    """The use of a key. Runs are reproducible only if these numbers stay: append, never renumber."""

    ROUNDS = 0
    INITIALISE = 1
    SHUFFLE = 2
    MODEL = 3  # dropout and any other randomness in the loss
    SPLIT = 4
    ABSENCE = 5
    COMPRESSION = 6
    SHARDS = 7
    SAMPLE = 8
    PARTICIPATION = 9
    SKETCH = 10


def run_key(seed: int | Integer[Array, ""]) -> Key[Array, ""]:
    """The root key of a run. It has the same bits on every backend and version of JAX.

    It equals `jax.random.key(seed)` under JAX's default settings, but no setting changes it. The seed
    may be traced, as under a `jax.vmap` over seeds.
    """
    low_bits = seed if isinstance(seed, Tracer) else operator.index(seed) & 0xFFFF_FFFF
    data = jnp.array([0, low_bits], jnp.uint32)
    return jax.random.wrap_key_data(data, impl="threefry2x32")


def schedule_key(seed: int | Integer[Array, ""]) -> Key[Array, ""]:
    """A key for the rounds of your own loop, which is unrelated to `jax.random.key` of any seed.

    Your loop may split `jax.random.key(seed)`, or fold steps and workers into it, without reusing the
    numbers that decide who communicates. The seed may be traced.
    """
    data = jax.random.key_data(run_key(seed)).at[0].set(_SCHEDULES)
    return jax.random.wrap_key_data(data, impl="threefry2x32")


def pinned(key: Key[Array, ""]) -> Key[Array, ""]:
    """Converts any key to a threefry key. Other generators give different values under `jax.vmap`."""
    data = jax.random.key_data(as_constant(key))
    # A threefry key has two 32-bit words. Of a longer key, such as rbg's, the first two are used.
    return jax.random.wrap_key_data(data[..., :2], impl="threefry2x32")


def derive(key: Key[Array, ""], purpose: Purpose, *indices: ArrayLike) -> Key[Array, ""]:
    """Folds a purpose into a key, and then each index (such as an epoch, a step or a worker)."""
    # `as_constant` changes no value. It lets a function under `jax.shard_map` close over the key.
    key = jax.random.fold_in(as_constant(key), int(purpose))
    for index in indices:
        key = jax.random.fold_in(key, index)
    return key


def for_compression(step: ArrayLike, key: Key[Array, ""] | None = None) -> Key[Array, ""]:
    """The key with which all workers compress a step's messages. `key` defaults to `run_key(0)`."""
    with jax.threefry_partitionable(True):  # the same key whatever the user's setting is
        return derive(run_key(0) if key is None else key, Purpose.COMPRESSION, step)
