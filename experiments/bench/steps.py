"""The trainer's step with each protocol, compared with the same step written by hand (the floor)."""

import dataclasses
import functools
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.stages import Compiled

import gossip_jax as gj
from experiments.bench import floor, limits
from experiments.bench.limits import Rates
from experiments.bench.timing import in_turn, ratio
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.presets import at_frequency
from gossip_jax.runner.tasks.data import Dataset, Examples, Images
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.setup import initial_progress, set_up
from gossip_jax.runner.util import xla
from gossip_jax.schedules import traffic

IMAGE, NUM_INPUTS, CLASSES = (28, 28, 1), 28 * 28, 10  # MNIST's
BATCH = 32  # per worker, as in the thesis with four workers
PROBABILITIES = (1.0, 1 / 8, 1 / 32, 0.0)
_CANDIDATES = 64  # sequences of rounds, of which the most typical is timed
_STEPS_BEFORE = 1000  # or more, which is in post_local_sgd's second phase


class Step(NamedTuple):
    """The cost of a step."""

    workers: int
    backend: str
    protocol: str  # or "floor"
    p: float | None  # the communication probability or 1 / τ, if the protocol has one
    milliseconds: float  # median
    ratio_to_floor: float  # median over repeats
    compile_seconds: float  # one program serves every p
    memory_bytes: int  # on all devices, as the compiler reports it
    arithmetic_milliseconds: float  # lower bound from the arithmetic
    memory_milliseconds: float  # lower bound from the memory traffic


class Rounds(NamedTuple):
    """What the rounds of a run are drawn from."""

    draw: gj.CommunicationSchedule
    seed: int


class Program:
    """The compiled programs of an epoch, its training state, and their compile time."""

    def __init__(
        self, compiled: Sequence[Compiled], state: Any, train: Callable[[Any, Any], Any], seconds: float
    ):
        """`train` maps a state and `Rounds` to a tuple that starts with the new state."""
        self.compiled, self.compile_seconds = compiled, seconds
        self._state, self._train = state, train

    @property
    def memory(self) -> int:
        """The bytes that the largest program needs on one device."""
        return max(total_bytes(one.memory_analysis()) for one in self.compiled)

    def __call__(self, rounds: Any = None) -> Any:
        """Trains for one epoch."""
        self._state, *rest = self._train(self._state, rounds)
        return self._state, rest


def total_bytes(sizes: Any) -> int:
    """The bytes of arguments, results and temporary values in a compiled program's memory analysis."""
    held = sizes.argument_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    return held + sizes.temp_size_in_bytes


def measure(
    protocols: Sequence[str],
    num_workers: int,
    backend: Any,
    width: int,
    updates: int,
    repeats: int,
    rates: Rates,
) -> list[Step]:
    """Times the floor and some protocols on one backend.

    Args:
      protocols: their names.
      num_workers: W.
      backend: a backend of `gossip_jax.place`.
      width: the width of the hidden layers.
      updates: the steps in an epoch.
      repeats: the timed epochs for each protocol and p.
      rates: the machine's rates.
    """
    dataset = synthetic(num_workers * updates * BATCH)
    programs = {"floor": floor_program(dataset, num_workers, backend, width)}
    cases: dict[tuple[str, float | None], Callable[[], Any]] = {("floor", None): programs["floor"]}
    for protocol in protocols:
        config = configured(protocol, num_workers, backend, width, updates)
        programs[protocol] = program = protocol_program(config, dataset)
        fixed = 1 / config["period"] if config["period"] > 1 else None
        draws: dict[float | None, gj.CommunicationSchedule] = {fixed: config.draw}
        if config["period"] == 1 and config.depends_on_p:
            draws = {p: dataclasses.replace(config, p=p).draw for p in PROBABILITIES}
        for p, draw in draws.items():
            rounds = typical_rounds(draw, updates)
            cases[protocol, p] = lambda program=program, rounds=rounds: program(rounds)
    seconds = in_turn("steps", cases, repeats)
    devices = 1 if backend == "vmap" else num_workers
    is_shared = devices == 1 or jax.devices()[0].platform == "cpu"  # CPU devices share one machine
    sizes = (NUM_INPUTS, width, width, width, CLASSES)
    limit = limits.limit(rates, num_workers if is_shared else 1, BATCH, sizes)
    return [
        Step(
            num_workers,
            backend,
            name,
            p,
            statistics.median(times) / updates * 1e3,
            ratio(times, seconds["floor", None]),
            programs[name].compile_seconds,
            programs[name].memory * devices,
            *limit,
        )
        for (name, p), times in seconds.items()
    ]


def configured(
    protocol: str, num_workers: int, backend: Any, width: int, updates: int = 32
) -> Resolved:
    """The thesis's MNIST settings, but with 32 examples per worker for any W.

    Periodic protocols synchronise once in `updates` steps.
    """
    return resolve(
        Config(
            workers=num_workers,
            backend=backend,
            width=width,
            batch_size=num_workers * BATCH,
            validation_examples=1,
            **at_frequency(protocol, 1 / updates),
        )
    )


def floor_program(
    dataset: Dataset,
    num_workers: int,
    backend: Any,
    width: int,
    options: dict[str, Any] | None = None,
) -> Program:
    """An epoch of the floor over the whole dataset. Default options: the trainer's compiler options."""
    placement, key = (
        gj.place(num_workers, backend, devices=jax.devices()[:num_workers]),
        keys.run_key(0),
    )
    train = Examples(dataset.train.image[:-1], dataset.train.label[:-1])
    shards = placement.scatter(
        jax.tree.map(lambda leaf: leaf.reshape(num_workers, -1, *leaf.shape[1:]), tuple(train))
    )
    init = placement.map(lambda key: floor.init(key, NUM_INPUTS, width, CLASSES), in_axes=(None,))
    state = init(key)
    epoch = floor.epoch(BATCH, len(train.label) // num_workers // BATCH)
    mapped = floor.on_all_workers(epoch, backend, num_workers)
    before = time.perf_counter()
    options = xla.compiler_options(placement.devices[0].platform) if options is None else options
    compiled = mapped.lower(state, shards, key).compile(compiler_options=options)
    seconds = time.perf_counter() - before
    return Program([compiled], state, lambda state, _: compiled(state, shards, key), seconds)


def protocol_program(config: Resolved, dataset: Dataset) -> Program:
    """An epoch with these settings, as `gossip-jax train` runs it."""
    setup = set_up(config, dataset)
    epoch = -(-_STEPS_BEFORE // setup.updates_per_epoch)
    start = initial_progress(setup)._replace(epoch=epoch)

    @functools.cache
    def loop(rounds: Rounds) -> Loop:
        return Loop([setup._replace(draw=rounds.draw, key=keys.run_key(rounds.seed))])

    def train(state: Any, rounds: Rounds) -> tuple[Any]:
        return (loop(rounds).train([start._replace(state=state)])[0].state,)

    before = time.perf_counter()
    compiled = Loop([setup]).prepare([start])[2].programs.values()
    return Program([*compiled], start.state, train, time.perf_counter() - before)


def params(width: int) -> Any:
    """The shapes and dtypes of a replica."""
    return jax.eval_shape(lambda key: floor.init(key, NUM_INPUTS, width, CLASSES)[0], keys.run_key(0))


def synthetic(num_examples: int) -> Dataset:
    """Noise in MNIST's shape, plus one validation example. The content does not affect the time."""
    rng = np.random.default_rng(0)

    def examples(number: int) -> Examples:
        image = rng.integers(0, 256, (number, *IMAGE)).astype(np.uint8)
        return Examples(image, rng.integers(0, CLASSES, number).astype(np.int32))

    return Images(
        examples(num_examples + 1),
        examples(1),
        num_validation=1,
        num_classes=CLASSES,
        white=255,
        mean=(floor.MEAN,),
        std=(floor.STD,),
    )


def typical_rounds(draw: gj.CommunicationSchedule, updates: int) -> Rounds:
    """Rounds whose number of exchanges is close to the expected one.

    Over a few steps, one random draw could be far from it.
    """
    expected = traffic.expected_point_to_point(draw, {}, updates).exchanges

    def distance(seed: int) -> float:
        first_step = -(-_STEPS_BEFORE // updates) * updates + 1
        rounds = training.draw_rounds(draw, keys.run_key(seed), first_step, updates)
        return abs(traffic.point_to_point(rounds, {}).exchanges - expected)

    return Rounds(draw, min(range(_CANDIDATES), key=distance))
