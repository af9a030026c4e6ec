"""The README's training loop: `decentralise` and `workers.map`, with one call for each step."""

import functools
import statistics
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import gossip_jax as gj
from experiments.bench import floor, steps
from experiments.bench.timing import in_turn, ratio
from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.presets import at_frequency

_SCALING_FREQUENCY = 1 / 8  # of communication, for the protocols that have a period or a probability
_SGD = optax.sgd(1e-3, momentum=0.9, nesterov=True)


class Overhead(NamedTuple):
    """A protocol's step, compared with a step of the local optimizer alone."""

    workers: int
    backend: str
    protocol: str
    is_silent: bool  # whether no timed step communicated; some protocols cannot avoid it
    bare_milliseconds: float  # median
    update_ratio: float  # with optimizer.update and optax.apply_updates; median over repeats
    apply_ratio: float  # with gj.apply_gradients
    temporary_replicas: float  # temporary memory per worker with gj.apply_gradients


class Scaling(NamedTuple):
    """The cost of a step of all workers."""

    workers: int
    backend: str
    devices: int
    protocol: str
    milliseconds: float  # median over repeats of the mean over steps
    compile_seconds: float
    memory_bytes: int  # on all devices, as the compiler reports it


class _Loop:
    """A compiled step of an MLP, with its state."""

    def __init__(self, optimizer: Any, workers: gj.Placement, width: int, uses_update: bool = False):
        def step(params: Any, state: Any, batch: Any) -> Any:
            grads = jax.grad(_loss)(params, *batch)
            if not uses_update:
                return gj.apply_gradients(optimizer, grads, state, params)
            updates, state = optimizer.update(grads, state, params)
            return optax.apply_updates(params, updates), state

        key, size = gj.keys.run_key(0), workers.num_workers * steps.BATCH
        params, _ = floor.init(key, steps.NUM_INPUTS, width, steps.CLASSES)
        self._state = workers.replicate((params, optimizer.init(params)))
        inputs = jax.random.normal(key, (size, steps.NUM_INPUTS))
        self._batch = workers.split((inputs, jnp.arange(size) % steps.CLASSES))
        before = time.perf_counter()
        self._step = workers.map(step, donate_argnums=(0, 1)).lower(*self._state, self._batch).compile()
        self.compile_seconds = time.perf_counter() - before

    @property
    def memory(self) -> Any:
        """The compiler's memory analysis, for one device."""
        return self._step.memory_analysis()

    def run(self, num_steps: int) -> Any:
        """Runs some steps, and returns the state."""
        for _ in range(num_steps):
            self._state = self._step(*self._state, self._batch)
            if jax.default_backend() == "cpu":  # CPU devices can hang if the loop runs far ahead
                jax.block_until_ready(self._state)
        return self._state


def overhead(
    protocols: Sequence[str], workers: gj.Placement, width: int, num_steps: int, repeats: int
) -> list[Overhead]:
    """Times each protocol, set to communicate as rarely as it can, in turns with the bare optimizer.

    Args:
      protocols: their names.
      workers: the placement.
      width: the width of the hidden layers.
      num_steps: the steps in one timing.
      repeats: the number of timings.
    """
    bare, rows = _Loop(_SGD, workers, width, uses_update=True), []
    replica = gj.traffic.num_bytes(steps.params(width))
    for name in protocols:
        config = _configured(name, workers, frequency=2**-20)
        loops = {
            "bare": bare,
            "update": _Loop(_optimizer(config), workers, width, uses_update=True),
            "apply": _Loop(_optimizer(config), workers, width),
        }
        cases = {key: functools.partial(one.run, num_steps) for key, one in loops.items()}
        seconds = in_turn(f"overhead of {name}", cases, repeats)
        # The first turn is a warm-up, and is not timed.
        timed = gj.training.draw_rounds(
            config.draw, gj.keys.run_key(0), num_steps + 1, num_steps * repeats
        )
        sent = config.spec.count(timed, steps.params(width), **config.protocol_options)
        rows.append(
            Overhead(
                workers.num_workers,
                workers.backend,
                name,
                sent.busiest == 0,
                statistics.median(seconds["bare"]) / num_steps * 1e3,
                ratio(seconds["update"], seconds["bare"]),
                ratio(seconds["apply"], seconds["bare"]),
                loops["apply"].memory.temp_size_in_bytes / workers.workers_per_device / replica,
            )
        )
    return rows


def scaling(protocol: str, workers: gj.Placement, width: int, num_steps: int, repeats: int) -> Scaling:
    """Times a protocol that communicates once in eight steps, if it can skip steps. See `overhead`."""
    loop = _Loop(_optimizer(_configured(protocol, workers, _SCALING_FREQUENCY)), workers, width)
    name = f"{protocol} with {workers.num_workers} workers"
    seconds = in_turn(name, {protocol: lambda: loop.run(num_steps)}, repeats)[protocol]
    return Scaling(
        workers.num_workers,
        workers.backend,
        len(workers.devices),
        protocol,
        statistics.median(seconds) / num_steps * 1e3,
        loop.compile_seconds,
        steps.total_bytes(loop.memory) * len(workers.devices),
    )


def _configured(protocol: str, workers: gj.Placement, frequency: float) -> Resolved:
    """The command line's defaults for a protocol, at a frequency of communication."""
    settings = at_frequency(protocol, frequency)
    if gj.protocols.SPECS[protocol].has("start"):  # skip post-local SGD's all-reduce phase
        settings["start"] = 1
    return resolve(Config(workers=workers.num_workers, batch_size=workers.num_workers, **settings))


def _optimizer(config: Resolved) -> Any:
    protocol = config.spec.build(**config.protocol_options)
    return gj.decentralise(_SGD, protocol, config.draw if config.spec.needs_schedule else None)


def _loss(params: Any, inputs: jax.Array, labels: jax.Array) -> jax.Array:
    for number, layer in enumerate(params):
        inputs = (jax.nn.relu(inputs) if number else inputs) @ layer["kernel"] + layer["bias"][None]
    return optax.softmax_cross_entropy_with_integer_labels(inputs, labels).mean()
