"""The cost of compiling and running an update, AdamW and a protocol, for a model with many arrays."""

import statistics
import time
from typing import Literal, NamedTuple

import jax
import numpy as np
import optax

import gossip_jax as gj
from experiments.bench.arrays import Shapes
from gossip_jax.compression import quantise, quantise_std, top_k

Name = Literal["pmean", "pairing", "peers", "dpsgd", "diloco", "4-bit", "choco", "sparse"]


class Update(NamedTuple):
    """Times are CPU time; those of steps are for each worker."""

    model: str
    name: Name
    compile_seconds: float  # with tracing
    odd_step_ms: float
    even_step_ms: float


def optimizer_of(name: Name, num_workers: int) -> optax.GradientTransformation:
    """AdamW with a protocol. Those that have a period communicate at even steps."""
    adamw = optax.adamw(1e-3)
    if name == "pmean":
        return optax.chain(optax.stateless(lambda grads, _: jax.lax.pmean(grads, "workers")), adamw)
    pairs, ring = (
        gj.pairing(num_workers, 1.0, period=2),
        gj.schedules.static(gj.graphs.ring(num_workers)),
    )
    protocol, schedule = {
        "pairing": (gj.elastic_gossip(0.5), pairs),
        "peers": (gj.elastic_gossip(0.5), gj.uniform_peers(num_workers, 1 / 8)),
        "dpsgd": (gj.dpsgd(), ring),
        "diloco": (gj.diloco(period=2), None),
        "4-bit": (gj.elastic_gossip(0.5, wire_bits=4), pairs),
        "choco": (gj.choco(quantise(4), 0.5), ring),
        "sparse": (gj.sparse_loco(top_k(1 / 32, tile=64, values=quantise_std(2)), 2), None),
    }[name]
    return gj.decentralise(adamw, protocol, schedule)


def measure(model: str, shapes: Shapes, name: Name, num_workers: int, repeats: int) -> Update:
    """Compiles the update under `jax.pmap`, and times `repeats` pairs of steps after a first one."""
    optimizer, rng = optimizer_of(name, num_workers), np.random.default_rng(0)
    params = [np.stack([rng.standard_normal(shape, np.float32)] * num_workers) for shape in shapes]
    grads = [rng.standard_normal(leaf.shape, np.float32) for leaf in params]
    place = jax.pmap(lambda params, grads: (params, optimizer.init(params), grads))
    params, state, grads = jax.block_until_ready(place(params, grads))
    step = jax.pmap(
        lambda p, s, g: gj.apply_gradients(optimizer, g, s, p), "workers", donate_argnums=(0, 1)
    )
    start = time.process_time()
    compiled = step.lower(params, state, grads).compile()
    seconds, times = time.process_time() - start, []
    for _ in range(2 * repeats + 2):
        start = time.process_time()
        params, state = jax.block_until_ready(compiled(params, state, grads))
        times.append((time.process_time() - start) * 1e3 / num_workers)
    return Update(model, name, seconds, statistics.median(times[2::2]), statistics.median(times[3::2]))
