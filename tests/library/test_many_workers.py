"""A round of peers is applied without matrices over all pairs of workers, and with their results."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend.core import jaxprs_in_params

import gossip_jax as gj
from gossip_jax import mixing
from gossip_jax.schedules import rounds

GRAPHS = [gj.graphs.complete(67), gj.graphs.complete(5), gj.graphs.ring(6)]


@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph.name)
@pytest.mark.slow_but_one
def test_routes_and_weights_are_those_of_the_contact_matrix(graph, rng):
    count, workers = graph.num_workers, np.arange(graph.num_workers)

    @jax.jit  # under which peers are not checked
    def found(peer):
        round = gj.Round(peer, graph=graph)
        rows = jax.vmap(lambda route: mixing.graph_weights(round, route))(jnp.arange(graph.num_routes))
        return rounds.in_contact(round), rounds.routes_in_use(round), mixing.graph_weights(round), rows

    for peer in rng.integers(-2, count + 1, (20, count)):
        contact, routes, weights, rows = jax.device_get(found(peer))
        degree, is_used = contact.sum(axis=1), contact[workers, graph.sources] & graph.first_route_mask
        np.testing.assert_array_equal(routes, is_used.any(axis=1))
        np.testing.assert_allclose(weights, is_used / (1 + np.maximum(degree, degree[graph.sources])))
        np.testing.assert_array_equal(rows, weights)


@pytest.mark.parametrize("protocol", [gj.dpsgd(), gj.elastic_gossip(0.5)], ids=["dpsgd", "gossip"])
def test_a_step_with_pairing_computes_no_array_over_all_pairs(protocol):
    def sizes(jaxpr):
        for equation in jaxpr.eqns:
            if equation.primitive.name not in ("device_put", "stage"):  # of constant tables
                yield from (math.prod(result.aval.shape) for result in equation.outvars)
            for inner in jaxprs_in_params(equation.params):
                yield from sizes(inner)

    optimizer = gj.decentralise(optax.sgd(0.1), protocol, gj.pairing(100, 1.0))
    step = jax.vmap(lambda p: optimizer.update(p, optimizer.init(p), p), axis_name="workers")
    assert max(sizes(jax.make_jaxpr(step)(np.ones(100, "f")).jaxpr)) <= 400
