"""Step rates of four workers of which one is five times slower."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossip_jax as gj
from experiments.asynchronous.padded import STEP_SECONDS, PaddedWorker, initial_params
from gossip_jax.asynchronous import Group, LocalGroup, RayGroup

SECONDS_BY_WORKER = (STEP_SECONDS, STEP_SECONDS, STEP_SECONDS, 5 * STEP_SECONDS)
Call = Callable[..., Any]
"""`call(worker, method, *arguments)` calls a method of a local or a remote `PaddedWorker`."""


def on_threads(p: float, seconds: float, repeats: int) -> Iterator[dict[str, Any]]:
    """Yields the rates of asynchronous gossip on threads, and of two synchronous protocols."""

    def call(worker: PaddedWorker, method: str, *arguments: Any, **keywords: Any) -> Any:
        return getattr(worker, method)(*arguments, **keywords)

    workers = [PaddedWorker() for _ in SECONDS_BY_WORKER]
    protocols = {
        "synchronous Elastic Gossip": _synchronous(gj.elastic_gossip(0.5), gj.uniform_peers(4, p=p)),
        "All-reduce": _synchronous(gj.all_reduce(), None),
    }
    for _ in range(repeats):
        result = _asynchronous(LocalGroup(), workers, call, p, seconds)
        yield {"method": "asynchronous, threads"} | result
        for name, measure in protocols.items():
            rate = measure(seconds)
            yield {"method": name, "rate": rate, "share": rate / result["rate_alone"]}


def on_ray(p: float, seconds: float, repeats: int) -> Iterator[dict[str, Any]]:
    """Yields the rates of asynchronous gossip among four actors."""
    import ray

    def call(worker: Any, method: str, *arguments: Any, **keywords: Any) -> Any:
        return ray.get(getattr(worker, method).remote(*arguments, **keywords))

    group = RayGroup("rates")
    workers = [ray.remote(PaddedWorker).remote() for _ in SECONDS_BY_WORKER]
    for _ in range(repeats):
        yield {"method": "asynchronous, Ray"} | _asynchronous(group, workers, call, p, seconds)


def _asynchronous(group: Group, workers: Sequence[Any], call: Call, p: float, seconds: float) -> dict:
    """Measures the fast workers' steps per second without exchanges, and then with them."""
    rates, intervals, stats = [], [], []
    for probability in (0, p):
        for worker, padding in zip(workers, SECONDS_BY_WORKER, strict=True):
            call(worker, "start", group, padding, p=probability)
        time.sleep(2)  # until all have the complete list of members
        start = time.time()
        time.sleep(seconds)
        intervals = [call(worker, "intervals", start, start + seconds) for worker in workers[:-1]]
        rates.append(1 / float(np.concatenate(intervals).mean()))
        stats = [call(worker, "stop") for worker in workers]
    return {
        "rate": rates[1],
        "rate_alone": rates[0],
        "share": rates[1] / rates[0],
        "longest_step_seconds": float(np.concatenate(intervals).max()),
        "exchanges": [counters["exchanges"] for counters in stats],
    }


def _synchronous(protocol: optax.GradientTransformation, schedule: Any) -> Callable[[float], float]:
    """Returns `seconds -> steps per second`. The steps are one program, so only collectives wait."""
    placement = gj.place(len(SECONDS_BY_WORKER), backend="pmap")
    optimizer = gj.decentralise(optax.identity(), protocol, schedule)

    def sleep(padding: Any, _: Any) -> np.ndarray:
        time.sleep(float(padding))
        return np.zeros((), np.float32)

    def train(params: Any, padding: jax.Array, steps: jax.Array) -> Any:
        def step(_: Any, carry: Any) -> Any:
            params, state = carry
            zero = jax.pure_callback(
                sleep, jax.ShapeDtypeStruct((), jnp.float32), padding, params["steps"]
            )
            updates, state = optimizer.update(jax.tree.map(lambda x: x * zero, params), state, params)
            return optax.apply_updates(params, updates), state

        return jax.lax.fori_loop(0, steps, step, (params, optimizer.init(params)))[0]

    program = placement.map(train, in_axes=(0, 0, None))
    inputs = placement.replicate(initial_params()), placement.scatter(jnp.array(SECONDS_BY_WORKER))
    jax.block_until_ready(program(*inputs, 1))

    def measure(seconds: float) -> float:
        steps, before = round(seconds / max(SECONDS_BY_WORKER)), time.perf_counter()
        jax.block_until_ready(program(*inputs, steps))
        return steps / (time.perf_counter() - before)

    return measure
