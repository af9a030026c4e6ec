"""Many workers on one device: every interface, beside plain JAX on stacked replicas."""

import functools
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax
from jaxtyping import PyTree

import gossip_jax as gj
from experiments.bench.interfaces import by_hand, library, model
from experiments.bench.interfaces.by_hand import Rule
from experiments.bench.interfaces.ratios import Interface, Timing
from gossip_jax import runner

Settings = Mapping[str, str | float]

_BATCH = 4  # examples of a worker in a step
_STEPS = 16  # between two validations
_TABLE_SEEDS = 8
_EVERY_STEP = {"period": 1}
_IN_PAIRS = {"peers": "pairing", "p": 1.0}
_ON_A_RING = {"graph": "ring"}

_SETTINGS: dict[str, Settings] = {
    "no_communication": {},
    "all_reduce": {},
    "elastic_gossip": _IN_PAIRS,
    "corrected_gossip": _IN_PAIRS,
    "gossiping_sgd": {"p": 1.0},
    "elastic_averaging": _EVERY_STEP,
    "dpsgd": _ON_A_RING,
    "push_sum": _ON_A_RING,
    "gosgd": {"p": 1.0},
    "local_sgd": _EVERY_STEP,
    "post_local_sgd": _EVERY_STEP | {"start": 1},
    "gossip_pga": _ON_A_RING,
    "slowmo": _EVERY_STEP,
    "diloco": _EVERY_STEP,
    "streaming_diloco": _EVERY_STEP | {"fragments": 1},
    "noloco": _EVERY_STEP,
    "sparse_loco": _EVERY_STEP,
    "quasi_global_momentum": _ON_A_RING,
    "gradient_tracking": _ON_A_RING,
    "exact_diffusion": _ON_A_RING,
    "choco": _ON_A_RING | {"fraction": by_hand.FRACTION},
}
"""The trainer's settings for each protocol. All communicate at every step."""

_CONVOLUTIONAL_CASES = ("all_reduce", "elastic_gossip")


class Network(NamedTuple):
    """A model of a regression."""

    name: str
    init: Callable[[Array], PyTree]
    loss: Callable[[PyTree, PyTree], Array]
    example: tuple[int, ...]  # the shape of an input


class Seconds(NamedTuple):
    """The time before the first step, and that of a step with its share of the validations."""

    start: float
    step: float


def _init_cnn(key: Array) -> PyTree:
    first, second = jax.random.split(key)
    return [jax.random.normal(first, (8, 3, 3, 3)) / 5, jax.random.normal(second, (16, 8, 3, 3)) / 8]


def _loss_of_cnn(kernels: PyTree, batch: PyTree) -> Array:
    images, targets = batch
    for kernel in kernels:
        images = jax.nn.relu(lax.conv(images, kernel, (2, 2), "SAME"))
    return jnp.mean(jnp.square(images.mean(axis=(1, 2, 3)) - targets))


MLP = Network("MLP", functools.partial(model.init, "small"), model.loss, (32,))
CNN = Network("CNN", _init_cnn, _loss_of_cnn, (3, 16, 16))


def measure(
    count: int, interfaces: Sequence[Interface], protocols: Sequence[str], repeats: int
) -> Iterator[Timing]:
    """Times the chosen interfaces with so many workers on one device."""
    workers = gj.place(count, "vmap")
    if "functions" in interfaces:
        yield from library.functions("medium", workers, repeats)
    if "optax" in interfaces:
        yield from library.transformations("medium", workers, repeats, protocols)
    if "runner" in interfaces:
        yield from _trainer(count, protocols, repeats)
        for _ in range(repeats):
            yield _table(count)


def _trainer(count: int, protocols: Sequence[str], repeats: int) -> Iterator[Timing]:
    """Times `runner.train` with each protocol, and with a convolutional model for two of them."""
    cases = library.protocols(count)
    plain = functools.cache(functools.partial(_plain, count=count, repeats=repeats))
    for network, names in ((MLP, _SETTINGS), (CNN, _CONVOLUTIONAL_CASES)):
        for name in names:
            if name not in protocols:
                continue
            ours = _ours(network, {"protocol": name, **_SETTINGS[name]}, count, repeats)
            theirs = plain(network, cases[name].rule)
            yield Timing("runner", f"{network.name}, {name}, start", "", ours.start, theirs.start)
            yield Timing("runner", f"{network.name}, {name}, step", "", ours.step, theirs.step)


def _table(count: int) -> Timing:
    """Times a table of Elastic Gossip as it trains by default, beside one run at a time."""
    settings = _sizes(count, intervals=4) | {"protocol": "elastic_gossip", "p": 1 / 8}
    table = {"title": "Many workers", "settings": settings, "rows": {"gossip": {}}}
    seconds = []
    for runs_at_once in ("auto", 1):
        jax.clear_caches()
        with tempfile.TemporaryDirectory() as out:
            began = time.perf_counter()
            runner.table(
                table,
                _task(MLP, count),
                seeds=_TABLE_SEEDS,
                runs_at_once=runs_at_once,
                backend="vmap",
                cache=False,
                out=out,
                quiet=True,
            )
            seconds.append(time.perf_counter() - began)
    return Timing("runner", "table, beside one run at a time", "", *seconds)


def _sizes(count: int, intervals: int) -> dict[str, str | float]:
    return {
        "workers": count,
        "batch_size": _BATCH * count,
        "steps": intervals * _STEPS,
        "eval_every": _STEPS,
        "learning_rate": library.LEARNING_RATE,
        "momentum": library.MOMENTUM,
    }


def _examples(network: Network, number: int) -> model.Examples:
    inputs = np.random.default_rng(0).standard_normal((number, *network.example), np.float32)
    return inputs, np.sin(inputs).reshape(number, -1).mean(axis=1)


def _task(network: Network, count: int) -> runner.Task:
    held_out = _examples(network, 32)
    data = runner.Dataset(_examples(network, count * _BATCH * _STEPS), held_out, validation=held_out)
    return runner.Task(data=data, init=network.init, loss=network.loss)


def _ours(network: Network, settings: Settings, count: int, repeats: int) -> Seconds:
    task = _task(network, count)
    marks = [time.perf_counter()]
    with tempfile.TemporaryDirectory() as out:
        options = {"backend": "vmap", "checkpoint_every": 0, "cache": False, "out": out}
        config = runner.Config(**_sizes(count, 1 + repeats), **settings, **options)
        runner.train(task, config, quiet=True, callback=lambda _: marks.append(time.perf_counter()))
    return _seconds(marks)


def _plain(network: Network, rule: Rule, count: int, repeats: int) -> Seconds:
    """Times a loop that launches each step, and scores the workers and their mean as a run does."""
    inputs, targets = _examples(network, count * _BATCH * _STEPS)
    batches = zip(np.split(inputs, _STEPS), np.split(targets, _STEPS), strict=True)
    batches = jax.device_put(list(batches))
    held_out = _examples(network, 32)
    marks = [time.perf_counter()]
    leaves, structure = jax.tree.flatten(network.init(jax.random.key(0)))

    def loss(leaves: list[Array], batch: PyTree) -> Array:
        return network.loss(structure.unflatten(leaves), batch)

    loop = _one_model(loss) if rule is by_hand.mean_update else _stacked(loss, rule, count)
    carry = loop.init(leaves)
    step = jax.jit(loop.step, donate_argnums=0)
    validate = jax.jit(loop.validate)
    for _ in range(1 + repeats):
        for batch in batches:
            carry = step(carry, batch)
        jax.block_until_ready(validate(carry[0], held_out))
        marks.append(time.perf_counter())
    return _seconds(marks)


class _Loop(NamedTuple):
    """The functions of a plain training loop. Its carry is the parameters and the optimizer's state."""

    init: Callable[[list[Array]], PyTree]
    step: Callable[[PyTree, PyTree], PyTree]
    validate: Callable[[list[Array], PyTree], PyTree]


def _one_model(loss: Callable[[list[Array], PyTree], Array]) -> _Loop:
    """Returns All-reduce as a researcher would simulate it: one model, on the whole batch."""

    def step(carry: PyTree, batch: PyTree) -> PyTree:
        params, state = carry
        updates, state = library.SGD.update(jax.grad(loss)(params, batch), state)
        return optax.apply_updates(params, updates), state

    return _Loop(lambda params: (params, library.SGD.init(params)), step, loss)


def _stacked(loss: Callable[[list[Array], PyTree], Array], rule: Rule, count: int) -> _Loop:
    """Returns a loop that maps a rule of `by_hand` over stacked replicas."""
    init_state, apply_rule = library.plain_training(rule)

    def init(params: list[Array]) -> PyTree:
        return jax.tree.map(lambda leaf: jnp.stack([leaf] * count), (params, init_state(params)))

    def of_worker(carry: PyTree, batch: PyTree) -> PyTree:
        params, state = carry
        return apply_rule(jax.grad(loss)(params, batch), state, params)

    def step(carry: PyTree, batch: PyTree) -> PyTree:
        batches = jax.tree.map(lambda leaf: leaf.reshape(count, _BATCH, *leaf.shape[1:]), batch)
        return jax.vmap(of_worker, axis_name="workers")(carry, batches)

    def validate(params: list[Array], examples: PyTree) -> PyTree:
        mean = [leaf.mean(axis=0) for leaf in params]
        distance = sum(
            jnp.square(leaf - center).sum() for leaf, center in zip(params, mean, strict=True)
        )
        return jax.vmap(loss, (0, None))(params, examples), loss(mean, examples), distance

    return _Loop(init, step, validate)


def _seconds(marks: Sequence[float]) -> Seconds:
    """Returns the times of a run, given the clock at its start and after each validation."""
    first, *later = np.diff(marks).tolist()
    interval = statistics.median(later)
    return Seconds(start=first - interval, step=interval / _STEPS)
