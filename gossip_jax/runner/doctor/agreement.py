"""Trains a few steps across devices, and compares the replicas with those of one device and of NumPy.

NumPy's result also finds a fault that all placements share.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

import gossip_jax as gj

PROTOCOLS = ("elastic_gossip", "all_reduce", "diloco")
TOLERANCE = 1e-5  # of parameters of about 1

_STEPS = 6
_SMALL, _LARGE = 7, 33_000  # parameters in two leaves: small leaves are packed, large ones sent alone
_LEARNING_RATE, _OUTER_RATE, _ALPHA, _P, _PERIOD = 0.25, 0.75, 0.25, 0.5, 3


class Differences(NamedTuple):
    """The largest difference of a parameter of this process's workers; NaN if one is NaN."""

    from_one_device: float
    from_numpy: float


def compare(protocol: str, devices: Sequence[Any]) -> Differences:
    """Checks a protocol with a worker on each device, or two on a single one. All processes call it."""
    num_workers = max(len(devices), 2)
    targets = np.random.default_rng(0).uniform(-1, 1, (num_workers, _SMALL + _LARGE)).astype(np.float32)
    across = _train(protocol, gj.place(num_workers, devices=devices), targets)
    alone = _train(protocol, gj.place(num_workers, "vmap", devices=jax.local_devices()), targets)

    def difference(expected: np.ndarray) -> float:
        shards = across.addressable_shards  # not gathered: that would trust the collectives
        return float(np.max([np.abs(np.asarray(one.data) - expected[one.index]) for one in shards]))

    return Differences(difference(np.asarray(alone)), difference(_train_in_numpy(protocol, targets)))


def _train(protocol: str, placement: gj.Placement, targets: np.ndarray) -> Array:
    """Returns the parameters [W, n] of workers that each start at 0 and descend to their own target."""
    local = optax.sgd(_LEARNING_RATE)
    if protocol == "elastic_gossip":
        schedule = gj.uniform_peers(placement.num_workers, _P)
        optimizer = gj.decentralise(local, gj.elastic_gossip(_ALPHA), schedule)
    elif protocol == "diloco":
        optimizer = gj.decentralise(local, gj.diloco(optax.sgd(_OUTER_RATE), _PERIOD))
    else:
        optimizer = gj.decentralise(local, gj.all_reduce())

    def train(target: Array) -> Array:
        leaves = [target[:_SMALL], target[_SMALL:]]

        def step(_: Array, carry: tuple[list[Array], optax.OptState]) -> Any:
            params, state = carry
            grads = jax.tree.map(jnp.subtract, params, leaves)
            return gj.apply_gradients(optimizer, grads, state, params)

        params = jax.tree.map(jnp.zeros_like, leaves)
        return jnp.concatenate(jax.lax.fori_loop(0, _STEPS, step, (params, optimizer.init(params)))[0])

    return jax.block_until_ready(placement.map(train)(placement.scatter(targets)))


def _train_in_numpy(protocol: str, targets: np.ndarray) -> np.ndarray:
    num_workers = len(targets)
    params, outer = np.zeros(targets.shape), np.zeros(targets.shape)
    for step in range(1, _STEPS + 1):
        grads = params - targets
        if protocol == "all_reduce":
            grads = grads.mean(axis=0)
        if protocol == "elastic_gossip":
            peers = np.asarray(gj.uniform_peers(num_workers, _P)(gj.keys.run_key(0), step).peer)
            selected = peers[:, None] == np.arange(num_workers)
            contact = (selected | selected.T).astype(float)
            params = params - _ALPHA * (np.diag(contact.sum(axis=1)) - contact) @ params
        params = params - _LEARNING_RATE * grads
        if protocol == "diloco" and step % _PERIOD == 0:
            params = outer = outer - _OUTER_RATE * (outer - params).mean(axis=0)
    return params
