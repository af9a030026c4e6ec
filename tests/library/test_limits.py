"""Sizes past the limits are refused by name, and large valid sizes work."""

import itertools

import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import graphs
from gossip_jax._base import limits
from gossip_jax.graphs.complete import matchings

SIZED = [graphs.complete, graphs.ring, graphs.chain, graphs.star, graphs.hypercube, graphs.exponential]
SIZED += [graphs.base_k, matchings, gj.place, lambda size: graphs.torus(size, size)]
SIZED += [lambda size: gj.uniform_peers(size, 0.5), lambda size: gj.pairing(size, 0.5)]
SIZED += [lambda size: graphs.from_edges(size, []), lambda size: gj.rounds.silent_round(size, 1)]


@pytest.mark.parametrize("make", SIZED)
def test_too_many_workers_are_refused(make):
    for size in (limits.MAX_WORKERS + 1, 2**30):
        with pytest.raises(ValueError, match=f"must be at most {limits.MAX_WORKERS}; got"):
            make(size)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("make", "quantity"),
    [
        (lambda: gj.Round(np.full(20000, -1)), "num_workers"),
        (lambda: gj.Graph("mine", np.arange(20000)[None], 0), "number of workers"),
        (lambda: graphs.complete(323, "pairs"), "routes times workers"),
        (lambda: graphs.from_edges(4096, itertools.combinations(range(4096), 2)), "edges"),
        (lambda: graphs.spectral_gap(graphs.ring(1025)), "number of workers"),
        (lambda: graphs.rounds_to_consensus(graphs.complete(512), in_turn=True), "turns times"),
        (lambda: graphs.matcha(graphs.chain(257), 0.5), "number of workers"),
        (lambda: graphs.matcha(graphs.complete(100, "pairs"), 0.5), "routes times"),
    ],
)
def test_other_sizes_past_their_limits_are_refused(make, quantity):
    with pytest.raises(ValueError, match=f"(?=.*{quantity})(?=.*at most)"):
        make()


def test_a_large_graph_is_analysed_without_a_matrix_for_each_turn():
    graph = graphs.complete(600)  # its mixing matrices would take 1.7 GB
    assert graphs.measures.keeps_sum(graph, False, True)
    assert graphs.messages_per_worker(graph, in_turn=True) == 1
    contacts = gj.schedules.round_robin(graph).contact_probability()
    np.testing.assert_allclose(contacts, (1 - np.eye(600)) / 599)


def test_too_many_fragments_are_refused():
    with pytest.raises(ValueError, match=f"fragments must be at most {limits.MAX_FRAGMENTS}; got"):
        gj.streaming_diloco(period=10**9, fragments=10**9)
