"""The library in a user's own loop: plain functions, optax transformations and asynchronous peers."""

import functools
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from experiments.bench.interfaces import by_hand
from experiments.bench.interfaces.by_hand import Rule
from experiments.bench.interfaces.ratios import Interface, Timing
from gossip_jax import asynchronous, functional

WORKERS = 4
SHAPES: dict[str, list[tuple[int, ...]]] = {
    "small": [(64, 32), (32,)],
    "medium": [(96, 128), (128,)] * 2,  # for many workers
    "large": [(256, 512), (512,)] * 4,
}
LEARNING_RATE = 0.01
MOMENTUM = 0.9
SGD = optax.sgd(LEARNING_RATE, MOMENTUM)
_SECONDS, _FEWEST = 0.02, 5  # for which steps are timed
_PEER_STEPS, _PEER_P = 160, 1 / 8

# A function of the parameters that returns a state, and (grads, state, params) -> (params, state).
Training = tuple[Callable[[PyTree], PyTree], Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]]]


def functions(size: str, workers: gj.Placement, repeats: int) -> Iterator[Timing]:
    """Times SGD with each rule of `gossip_jax.functional`, including its draw."""

    def gossip(draw: Callable, exchange: Callable) -> Callable:
        return lambda x, center, key: (exchange(x, *draw(key, workers.num_workers, 1.0)), center)

    def training(exchange: Callable) -> Training:
        def step(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
            sgd, center, count = state
            updates, sgd = SGD.update(grads, sgd)
            params, center = exchange(params, center, jax.random.fold_in(jax.random.key(0), count))
            return optax.apply_updates(params, updates), (sgd, center, count + 1)

        return lambda params: (SGD.init(params), params, np.int32(0)), step

    def all_reduce(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
        updates, state = SGD.update(functional.mean_gradient(grads), state)
        return optax.apply_updates(params, updates), state

    def easgd(params: PyTree, center: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        return functional.easgd_exchange(params, center, True, by_hand.BETA / workers.num_workers)

    elastic = functools.partial(functional.elastic_exchange, alpha=0.5)
    exchanges = {
        "elastic_exchange": (gossip(functional.draw_pairing, elastic), by_hand.pair),
        "pull_exchange": (gossip(functional.draw_peers, functional.pull_exchange), by_hand.pair),
        "push_exchange": (gossip(functional.draw_peers, functional.push_exchange), by_hand.pair),
        "easgd_exchange": (easgd, by_hand.center),
    }
    cases = {name: (training(exchange), rule) for name, (exchange, rule) in exchanges.items()}
    cases["mean_gradient"] = (SGD.init, all_reduce), by_hand.mean_update
    return _compare("functions", cases, size, workers, repeats)


class Case(NamedTuple):
    """A protocol with its schedule, and its plain counterpart."""

    protocol: gj.Protocol
    schedule: gj.CommunicationSchedule | None
    rule: Rule


def protocols(count: int = WORKERS) -> dict[str, Case]:
    """Returns each protocol's cases for so many workers. Only a silent case skips any step."""
    pairs = gj.pairing(count, 1.0)
    peers = gj.uniform_peers(count, 1.0)
    ring = gj.schedules.static(gj.graphs.ring(count))
    top_k = gj.compression.top_k(by_hand.FRACTION)
    cases = {
        "no_communication": (gj.no_communication(), None, by_hand.alone),
        "all_reduce": (gj.all_reduce(), None, by_hand.mean_update),
        "elastic_gossip": (gj.elastic_gossip(0.5), pairs, by_hand.pair),
        "elastic_gossip, silent": (gj.elastic_gossip(0.5), gj.pairing(count, 1e-9), by_hand.alone),
        "elastic_gossip, 4 bits": (gj.elastic_gossip(0.5, wire_bits=4), pairs, by_hand.rounded_pair),
        "corrected_gossip": (
            gj.corrected_gossip(0.5, 0.125, learning_rate=1.0),
            pairs,
            by_hand.corrected_pair,
        ),
        "gossiping_sgd": (gj.gossiping_sgd(), peers, by_hand.pair),
        "elastic_averaging": (gj.elastic_averaging(by_hand.BETA / count, 1), None, by_hand.center),
        "dpsgd": (gj.dpsgd(), ring, by_hand.ring),
        "push_sum": (gj.push_sum(), ring, by_hand.ring),
        "gosgd": (gj.gosgd(), peers, by_hand.pair),
        "local_sgd": (gj.local_sgd(1), None, by_hand.mean),
        "post_local_sgd": (gj.post_local_sgd(1, 1), None, by_hand.mean),
        "gossip_pga": (gj.gossip_pga(16), ring, by_hand.ring),
        "slowmo": (gj.slowmo(period=1, learning_rate=1.0), None, by_hand.outer),
        "diloco": (gj.diloco(period=1), None, by_hand.outer),
        "streaming_diloco": (gj.streaming_diloco(period=1, fragments=1), None, by_hand.outer),
        "noloco": (gj.noloco(period=1), pairs, by_hand.outer_pair),
        "sparse_loco": (gj.sparse_loco(top_k, period=1), None, by_hand.sparse_outer),
        "quasi_global_momentum": (
            gj.quasi_global_momentum(learning_rate=1.0),
            ring,
            by_hand.quasi_global,
        ),
        "gradient_tracking": (gj.gradient_tracking(), ring, by_hand.tracking),
        "exact_diffusion": (gj.exact_diffusion(), ring, by_hand.diffusion),
        "choco": (gj.choco(top_k, 0.1), ring, by_hand.choco),
    }
    return {name: Case(*parts) for name, parts in cases.items()}


def transformations(
    size: str, workers: gj.Placement, repeats: int, names: Sequence[str]
) -> Iterator[Timing]:
    """Times `gj.apply_gradients` with SGD and each of the named protocols."""
    cases = {}
    for case, (protocol, schedule, rule) in protocols(workers.num_workers).items():
        if case.partition(",")[0] in names:
            optimizer = gj.decentralise(SGD, protocol, schedule)
            cases[case] = (optimizer.init, functools.partial(gj.apply_gradients, optimizer)), rule
    return _compare("optax", cases, size, workers, repeats)


def _compare(
    interface: Interface,
    cases: Mapping[str, tuple[Training, Rule]],
    size: str,
    workers: gj.Placement,
    repeats: int,
) -> Iterator[Timing]:
    """Compiles each case and its counterpart once, and lets them take turns at some steps."""
    _Loop(
        plain_training(by_hand.pair), "small", workers
    )  # what JAX does once in a process is not counted
    counterpart = functools.cache(lambda rule: _Loop(plain_training(rule), size, workers))
    for name, (training, rule) in cases.items():
        plain, ours = counterpart(rule), _Loop(training, size, workers)
        if not name.endswith("silent"):  # its counterpart compiles no exchange
            yield Timing(interface, f"{name}, start", size, ours.start, plain.start)
        for _ in range(repeats):
            yield Timing(interface, f"{name}, step", size, ours.step(), plain.step())


def plain_training(rule: Rule) -> Training:
    """Returns SGD with a rule of `by_hand`, for parameters that are a list of arrays."""

    def step(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
        sgd, a, b, count = state
        updates, sgd = SGD.update(grads, sgd)
        leaves = jax.tree.leaves(updates)
        each = map(functools.partial(rule, k=by_hand.partner(count)), params, leaves, a, b)
        params, a, b = map(list, zip(*each, strict=True))
        return params, (sgd, a, b, count + 1)

    return lambda params: (SGD.init(params), params, params, np.int32(0)), step


class _Loop:
    """A compiled step of all workers, with its state. `start` is the seconds to trace and compile."""

    def __init__(self, training: Training, size: str, workers: gj.Placement):
        (init, step), params = training, _noise(size)
        self._params, self._state = workers.replicate((params, init(params)))
        self._grads = workers.scatter(_noise(size, workers.num_workers))
        # XLA gives donated arguments to the results in order, so they must be in the same order.
        mapped = workers.map(lambda x, state, grads: step(grads, state, x), donate_argnums=(0, 1))
        before = time.perf_counter()
        self._step = mapped.lower(self._params, self._state, self._grads).compile()
        self.start = time.perf_counter() - before

    def step(self) -> float:
        """Returns the median seconds of a step."""
        times = list[float]()
        while len(times) < _FEWEST or sum(times) < _SECONDS:
            before = time.perf_counter()
            result = self._step(self._params, self._state, self._grads)
            self._params, self._state = jax.block_until_ready(result)
            times.append(time.perf_counter() - before)
        return statistics.median(times)


def peers(size: str) -> Timing:
    """Times two threads that gossip. The plain ones average with the other's latest replica."""
    group, latest, ready = asynchronous.LocalGroup(), [_noise(size)] * 2, threading.Barrier(2)
    descend = jax.jit(lambda params: [x - 0.01 * jnp.sin(x) for x in params])
    average = jax.jit(lambda own, other: [(x + y) / 2 for x, y in zip(own, other, strict=True)])

    def loop(exchange: Callable[[list[Array]], list[Array]]) -> tuple[list[Array], float]:
        params = jax.block_until_ready(descend(_noise(size)))
        ready.wait()
        before = time.perf_counter()
        for _ in range(_PEER_STEPS):
            params = exchange(descend(params))
        return jax.block_until_ready(params), (time.perf_counter() - before) / _PEER_STEPS

    def ours(worker: int) -> float:
        peer = group.join(_noise(size), p=_PEER_P, seed=0)
        params, seconds = loop(peer.exchange)
        peer.leave(params)
        return seconds

    def plain(worker: int) -> float:
        contacts = iter(
            np.random.default_rng(worker).random(_PEER_STEPS) < 2 * _PEER_P
        )  # either side's

        def exchange(params: list[Array]) -> list[Array]:
            latest[worker] = jax.block_until_ready(params)
            return average(params, latest[1 - worker]) if next(contacts) else params

        return loop(exchange)[1]

    jax.block_until_ready(average(*map(descend, latest)))
    with ThreadPoolExecutor(2) as threads:
        return Timing("peers", "step", size, *(max(threads.map(f, range(2))) for f in (ours, plain)))


def _noise(size: str, *leading: int) -> list[np.ndarray]:
    random = np.random.default_rng(0)
    return [random.standard_normal((*leading, *shape), np.float32) for shape in SHAPES[size]]
