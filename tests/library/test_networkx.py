"""A networkx graph keeps its directions and weights, or is refused."""

import networkx as nx
import numpy as np
import pytest

import gossip_jax as gj


def matrix_of(graph):
    return gj.graphs.measures.mixing_matrices(gj.graphs.from_edges(len(graph), graph), False)[0]


@pytest.mark.parametrize("seed", range(3))
def test_a_worker_averages_over_its_predecessors(seed):
    graph = nx.gnp_random_graph(7, 0.4, seed, directed=True)
    adjacent = nx.to_numpy_array(graph).T + np.eye(7)
    np.testing.assert_allclose(matrix_of(graph), adjacent / adjacent.sum(axis=1, keepdims=True))


@pytest.mark.parametrize("kind", [nx.Graph, nx.DiGraph])
def test_weights_are_kept(kind):
    graph = kind()
    graph.add_weighted_edges_from([(0, 1, 0.1), (1, 2, 0.2), (2, 0, 0.3)])
    np.testing.assert_allclose(matrix_of(graph) * (1 - np.eye(3)), nx.to_numpy_array(graph).T)


@pytest.mark.parametrize("weight", [0.8, -0.1, None, float("nan"), "far"])
def test_weights_that_cannot_mix_are_refused(weight):
    with pytest.raises(ValueError, match="weights must"):
        matrix_of(nx.Graph([(0, 1, {"weight": 0.5}), (1, 2, {"weight": weight})]))
