"""The thesis's MLP with four workers: gossip_jax in turns with PyTorch DDP and decent-dp.

All cases have the same layers, dropout, batch size and optimizer. A gossip_jax worker is a device of
this process, or a row of its arrays under vmap; a PyTorch worker is a process.
"""

import dataclasses
import functools
import statistics
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import gossip_jax as gj
from experiments.bench import floor, steps, torch_group
from experiments.bench.timing import in_turn, ratio
from experiments.bench.torch_worker import DDP, DECENT_DP
from gossip_jax.runner.config import Resolved

NUM_WORKERS = 4
_P = 1 / 32
_PROTOCOLS = {"elastic_gossip": "Elastic Gossip, p = 1/32", "all_reduce": "All-reduce"}
_TORCH_PROTOCOLS = {DDP: "All-reduce", DECENT_DP: "one-peer ring"}


class Speed(NamedTuple):
    """The speed of one library with one protocol."""

    program: str
    protocol: str
    backend: str
    steps_per_second: float  # median over repeats
    speedups: dict[str, float]  # over each PyTorch library; median over repeats


def check_platform() -> None:
    """Raises ValueError unless JAX runs on the CPU, as the PyTorch workers do."""
    if jax.default_backend() != "cpu":
        raise ValueError("--sections peers compares the libraries on CPUs: set JAX_PLATFORMS=cpu")


def measure(
    libraries: Sequence[str], backend: Any, width: int, num_steps: int, repeats: int
) -> list[Speed]:
    """Times gossip_jax, in the trainer and in the README's loop, and some PyTorch libraries.

    Args:
      libraries: those of `torch_group.installed`.
      backend: a backend of `gossip_jax.place`.
      width: the width of the hidden layers.
      num_steps: the steps in one timing.
      repeats: the number of timings.

    Raises:
      OSError: a PyTorch worker failed.
    """
    cases: dict[tuple[str, str, str], Callable[[], Any]] = {}
    dataset = steps.synthetic(NUM_WORKERS * num_steps * steps.BATCH)
    with torch_group.started(libraries, NUM_WORKERS, width, num_steps) as train:
        for name, label in _PROTOCOLS.items():
            config = steps.configured(name, NUM_WORKERS, backend, width)
            config = dataclasses.replace(config, p=_P) if config.depends_on_p else config
            cases["gossip_jax trainer", label, backend] = functools.partial(
                steps.protocol_program(config, dataset), steps.typical_rounds(config.draw, num_steps)
            )
            cases["gossip_jax loop", label, backend] = _loop(config, backend, width, num_steps)
        peers = {library: (library, _TORCH_PROTOCOLS[library], "gloo") for library in libraries}
        cases |= {case: functools.partial(train, library) for library, case in peers.items()}
        seconds = in_turn("peers", cases, repeats)
    return [
        Speed(
            *case,
            num_steps / statistics.median(times),
            {library: ratio(seconds[peer], times) for library, peer in peers.items()},
        )
        for case, times in seconds.items()
    ]


def _loop(config: Resolved, backend: Any, width: int, num_steps: int) -> Callable[[], Any]:
    """Returns a function that trains as the README does: one call a step, and plain matrix products."""
    workers = gj.place(NUM_WORKERS, backend, devices=jax.devices()[:NUM_WORKERS])
    optimizer = gj.decentralise(
        optax.sgd(floor.LEARNING_RATE, floor.MOMENTUM, nesterov=True),
        config.spec.build(**config.protocol_options),
        config.draw if config.spec.needs_schedule else None,
    )

    def step(params: Any, state: Any, count: jax.Array, batch: Any) -> Any:
        key = jax.random.fold_in(gj.keys.run_key(0), count)
        grads = jax.grad(floor.loss)(params, *batch, key, jnp.matmul)
        return *gj.apply_gradients(optimizer, grads, state, params), count + 1

    params, _ = floor.init(gj.keys.run_key(0), steps.NUM_INPUTS, width, steps.CLASSES)
    carry = workers.replicate((params, optimizer.init(params), jnp.zeros((), jnp.int32)))
    batch = workers.split(tuple(steps.synthetic(NUM_WORKERS * steps.BATCH - 1).train))
    mapped = workers.map(step, donate_argnums=(0, 1))

    def run() -> Any:
        nonlocal carry
        for _ in range(num_steps):
            # CPU devices can hang if the loop runs far ahead.
            carry = jax.block_until_ready(mapped(*carry, batch))
        return carry

    return run
