"""Exchanges conserve the sum over workers, for any moving rate, graph and weights."""

import functools
from typing import Any

import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.exchange import mix
from tests.support.cases import (
    BACKENDS,
    communicate,
    in_turn,
    telling_peers,
)


@functools.cache
def elastic_move(backend: Any) -> gj.Mapped:
    """For six workers. The moving rate is an argument, so it is compiled once."""

    def move(theta, round, alpha):
        return theta + gj.elastic_gossip(alpha).update(0 * theta, (), theta, round=round)[0]

    return gj.place(6, backend).map(move, (0, None, None))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("alpha", [1e-3, 0.5, 0.95, 1.0])
@pytest.mark.parametrize("backend", BACKENDS)
def test_elastic_gossip_conserves_the_sum_for_any_moving_rate(alpha, backend, rng):
    theta = rng.uniform(-1, 1, (6, 40)).astype(np.float32)
    for peer in telling_peers(rng, 6):
        moved = np.asarray(elastic_move(backend)(theta, gj.Round(peer), alpha), np.float64)
        np.testing.assert_allclose(moved.sum(axis=0), theta.sum(axis=0, dtype=float), rtol=0, atol=1e-5)
        assert (moved != theta).any() == (peer >= 0).any()


def test_the_sum_is_conserved_with_more_routes_than_workers(rng):
    """Here two contacts take four routes, and there are three workers."""
    few = gj.graphs.torus(3, 3).subgraph([0, 1, 3])
    theta = rng.uniform(-1, 1, (3, 40)).astype(np.float32)
    move = communicate(gj.elastic_gossip(0.25), gj.place(3, "vmap"))
    moved = move(theta, 0 * theta, gj.Round([1, -1, 0], graph=few))
    np.testing.assert_allclose(moved.sum(axis=0), theta.sum(axis=0), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_mix_adds_the_weighted_differences_for_any_weights(rng):
    """The primitive behind the protocols, against one line of NumPy; also on directed routes."""
    graphs = gj.graphs.complete(2), gj.graphs.complete(5), gj.graphs.exponential(5)
    for graph, backend in in_turn(graphs, BACKENDS[::-1]):
        num_routes, num_workers = graph.sources.shape
        weights = rng.uniform(-1, 1, graph.sources.shape).astype(np.float32)
        weights *= rng.random(weights.shape) < 0.7
        used = rng.random(num_routes) < 0.7
        used[0] = True
        theta, updates = rng.uniform(-1, 1, (2, num_workers, 7)).astype(np.float32)
        round = gj.Round.of_routes(graph, used)
        mixed = gj.place(num_workers, backend).map(
            lambda u, theta, round, w: mix(u, theta, round, w, "workers"), (0, 0, None, None)
        )
        away = theta[graph.sources] - theta  # [E, W, 7]
        want = updates + (np.where(used[:, None], weights, 0)[..., None] * away).sum(axis=0)
        found = mixed(updates, theta, round, weights)
        # Ten terms of up to 2, each rounded.
        np.testing.assert_allclose(found, want, rtol=0, atol=4e-6)
