"""Small runs on a problem with two parameters, for the pictures."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossip_jax as gj
from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.presets import at_frequency

WORKERS = 8
UPDATES = 240
CURVATURE = np.array([1.0, 4.0], np.float32)
"""Each worker's loss is ½ Σ_d h_d (θ_d - a_d)², with these h and its own optimum a."""

_COMMUNICATES = 1 / 8  # fraction of steps that communicate, on protocol pages
# With the defaults, the picture would show only the initial all-reduce phase.
_CHANGED: dict[str, dict[str, Any]] = {"post_local_sgd": {"start": 20}, "choco": {"fraction": 0.5}}


def settings_of(protocol: str) -> Resolved:
    """Returns the settings with which a protocol is shown: W = 8, p or 1/τ of 1/8."""
    changed = _CHANGED.get(protocol, {})
    return resolve(Config(workers=WORKERS, **at_frequency(protocol, _COMMUNICATES), **changed))


@functools.cache
def replicas_of(protocol: str) -> np.ndarray:
    """Returns the replicas under a protocol with its default schedule: float [T + 1, W, 2]."""
    config = settings_of(protocol)
    # Under protocols that assume equal initial replicas, an initial spread would persist.
    start = 0 if config.spec.rounds == "none" or protocol == "noloco" else 1
    rate = {"learning_rate": 1.0} if config.spec.follows_learning_rate else {}
    return replicas(
        lambda local: config.spec.join(local, **config.protocol_options, **rate), config.draw, start
    )


def replicas(
    protocol: Any, draw: gj.CommunicationSchedule, spread: float = 1.0, updates: int = UPDATES
) -> np.ndarray:
    """Trains eight workers, each on a quadratic of its own, with noisy gradients.

    Args:
      protocol: as `gj.decentralise` takes it.
      draw: the communication schedule.
      spread: how far apart the replicas start; 0 has them start at one point.
      updates: T.

    Returns:
      float [T + 1, W, 2], the replicas before the first step and after each.
    """
    rng = np.random.default_rng(0)
    num_workers = draw.num_workers
    optima = (0.5 * rng.normal(size=(num_workers, 2))).astype(np.float32)
    optima -= optima.mean(axis=0)
    angles = 2 * np.pi * np.arange(num_workers) / num_workers
    circle = np.stack([np.cos(angles), np.sin(angles)], axis=1)
    start = np.array([-2.2, 1.4]) + spread * 0.9 * circle
    noise = rng.normal(size=(updates, num_workers, 2)).astype(np.float32)
    optimizer = gj.decentralise(optax.sgd(0.02), protocol, draw=draw)

    def train(params: Any, optimum: Any, noise: Any) -> Any:
        def step(carry: Any, noise: Any) -> Any:
            params, state = carry
            gradient = CURVATURE * (params - optimum) + noise
            moves, state = optimizer.update(gradient, state, params)
            params = optax.apply_updates(params, moves)
            return (params, state), params

        return jax.lax.scan(step, (params, optimizer.init(params)), noise)[1]

    trained = gj.place(num_workers, "vmap").map(train)
    start = start.astype(np.float32)
    moved = trained(jnp.array(start), jnp.array(optima), jnp.array(noise.swapaxes(0, 1)))
    return np.concatenate([start[None], np.asarray(moved).swapaxes(0, 1)])


def rounds_of(draw: gj.CommunicationSchedule, updates: int) -> np.ndarray:
    """Bool [T, W, W]: who received from whom at steps 1 to T, by receiver and sender."""
    key = gj.keys.run_key(0)
    matrices = [np.asarray(gj.mixing_matrix(draw(key, t))) for t in range(1, updates + 1)]
    return (np.array(matrices) != 0) & ~np.eye(draw.num_workers, dtype=bool)
