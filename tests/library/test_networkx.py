"""A networkx graph or a matrix keeps its directions and weights, or is refused."""

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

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


@pytest.mark.parametrize(("kind", "simple"), [(nx.MultiGraph, nx.Graph), (nx.MultiDiGraph, nx.DiGraph)])
def test_parallel_edges_count_as_one_with_the_sum_of_their_weights(kind, simple):
    edges = [(0, 1), (1, 2), (2, 0), (0, 1)]
    for some in (edges[:3], edges, [*edges, (1, 1)]):
        assert gj.graphs.from_edges(3, kind(some)) == gj.graphs.from_edges(3, simple(some))
    graph = kind([(*edge, {"weight": 0.1}) for edge in edges])
    np.testing.assert_allclose(matrix_of(graph) * (1 - np.eye(3)), nx.to_numpy_array(graph).T)
    graph.add_edge(0, 1)
    with pytest.raises(ValueError, match="weights must be positive"):
        matrix_of(graph)


MIXING = np.array([[0.5, 0.5, 0], [0.1, 0.6, 0.3], [0.2, 0, 0.8]])


@pytest.mark.parametrize(
    "given",
    [MIXING, MIXING.tolist(), MIXING * (1 - np.eye(3)), sparse.csr_array(MIXING), nx.DiGraph(MIXING.T)],
    ids=["array", "lists", "no diagonal", "sparse", "networkx"],
)
def test_a_mixing_matrix_is_kept(given):
    graph = gj.graphs.from_edges(3, given)
    np.testing.assert_allclose(gj.graphs.measures.mixing_matrices(graph)[0], MIXING)


@pytest.mark.parametrize("given", [MIXING.T, MIXING / 2, nx.DiGraph(MIXING)])
def test_a_diagonal_that_does_not_fit_is_refused(given):
    with pytest.raises(ValueError, match="must add up to 1 with its own"):
        gj.graphs.from_edges(3, given)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("dtype", [int, float])
def test_arrays_of_edges_and_adjacency_matrices_give_the_graph_of_their_edges(count, dtype):
    chain = nx.path_graph(count)
    adjacent, right = nx.to_numpy_array(chain), gj.graphs.from_edges(count, [*chain.edges])
    for given in (np.argwhere(adjacent), adjacent, adjacent + np.eye(count)):
        assert gj.graphs.from_edges(count, given.astype(dtype)) == right


@pytest.mark.parametrize("count", [2, 3])
def test_the_identity_matrix_has_no_edges(count):
    assert gj.graphs.from_edges(count, np.eye(count)) == gj.graphs.from_edges(count, [])


def test_two_pairs_of_integers_are_edges_although_they_form_the_identity_matrix():
    assert gj.graphs.from_edges(2, [(1, 0), (0, 1)]) == gj.graphs.from_edges(2, [(0, 1)])
