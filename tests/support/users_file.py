"""Typical user code: type checkers read it, and `test_types` runs it.

`assert_type` fails in a checker if a value's type is unknown.
"""

from typing import Any, assert_type

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossip_jax as gj

# Communication schedules, with numbers, lists and arrays.
draw: gj.CommunicationSchedule = gj.uniform_peers(num_workers=4, p=0.5)
weighted: gj.CommunicationSchedule = gj.uniform_peers(
    3, p=0.5, weights=[[0, 1, 1], [1, 0, 3], [1, 1, 0]]
)
matched: gj.CommunicationSchedule = gj.pairing(4, p=1.0, among="all")
ring: gj.Graph = gj.graphs.ring(4)
one_peer: gj.CommunicationSchedule = gj.schedules.round_robin(gj.graphs.exponential(4))
all_at_once: gj.CommunicationSchedule = gj.schedules.static(ring)
some: gj.CommunicationSchedule = gj.schedules.random_turn(ring, p=0.25)
chosen: gj.CommunicationSchedule = gj.schedules.bernoulli(gj.graphs.chain(4), [0.5, 1.0])
own: gj.Graph = gj.Graph("own", sources=[[1, 0, 2], [0, 2, 1]], weights=np.full((2, 3), 0.25))
edges: gj.Graph = gj.graphs.from_edges(4, [(0, 1), (1, 2), (2, 3)])
graph, probabilities, norm = gj.graphs.matcha(gj.graphs.chain(4), 0.5)
assert_type(graph, gj.Graph)
assert_type(norm, float)
gap: float = gj.graphs.spectral_gap(ring)
needed: int | None = gj.graphs.rounds_to_consensus(ring)
sources: np.ndarray = ring.sources

# Rounds.
round = draw(gj.keys.run_key(0), 1)
assert_type(round, gj.Round)
assert_type(gj.in_contact(round), jax.Array)
assert_type(gj.Round([1, -1]).num_workers, int)
assert_type(round.peer, jax.Array)
assert_type(gj.mixing_matrix(round), jax.Array)
of_routes = gj.Round.of_routes(gj.graphs.chain(3), [True, False], step=3)
assert_type(of_routes.routes, jax.Array)
stacked_rounds = gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, 5)
assert_type(stacked_rounds, gj.Round)
absent = gj.absence.draw_absences(gj.keys.run_key(0), 1, 5, 4, 0.1)
assert_type(absent, jax.Array)
assert_type(gj.absence.mask_workers(gj.Round([1, 0]), [True, False]), gj.Round)
program: str = gj.training.draw_rounds.lower(draw, gj.keys.run_key(0), 1, 5).as_text()
counted: gj.traffic.Traffic = gj.traffic.point_to_point(stacked_rounds, jnp.zeros(3))
assert_type(counted.bytes_sent, np.ndarray)

# Optimizers.
optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5), draw, gj.keys.run_key(0))
explicit = optax.chain(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5))
late = gj.delayed(gj.push_sum())
outer = gj.decentralise(optax.adamw(1e-3), gj.diloco(optax.sgd(0.7), period=50), draw)
sparse = gj.choco(gj.compression.top_k(0.1), gamma=0.2)


def step(params: jax.Array, state: optax.OptState) -> tuple[jax.Array, optax.OptState]:
    updates, state = optimizer.update(params, state, params)
    return params + jnp.asarray(updates), state


# Workers on devices.
placement = gj.place(num_workers=4, backend="vmap")
assert_type(placement, gj.Placement)
mapped = placement.map(step, in_axes=(0, 0))
params = placement.replicate(jnp.ones(3))
state = jax.vmap(optimizer.init)(params)
text: str = mapped.lower(params, state).as_text()
assert_type(mapped, gj.Mapped)
params, state = mapped(params, state)

# Metrics, and an epoch.
assert_type(gj.metrics.consensus_distance(params), jax.Array)
assert_type(gj.health.finite_workers({"params": jnp.zeros((4, 3))}), jax.Array)
mean: Any = gj.metrics.mean_replica(params)


def loss(params: Any, model_state: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, Any]:
    del key
    return jnp.mean((batch - params) ** 2), model_state


epoch = gj.training.train_epoch(loss, explicit, batch_size=2)
worker = gj.training.init_worker(jnp.zeros(3), None, explicit)
assert_type(worker, gj.training.WorkerState)
