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


@pytest.mark.parametrize(
    ("protocol", "schedule"),
    [
        (gj.dpsgd(), gj.pairing(100, 1.0)),
        (gj.elastic_gossip(0.5), gj.uniform_peers(100, 1.0)),
        (gj.gossiping_sgd("push"), gj.uniform_peers(100, 0.5)),
        (gj.gosgd(), gj.uniform_peers(100, 0.5)),
        (gj.dpsgd(), gj.schedules.static(gj.graphs.star(100))),
        (gj.push_sum(), gj.schedules.static(gj.graphs.star(100))),
    ],
    ids=["pairing", "elastic_gossip", "gossiping_sgd", "gosgd", "star", "push_sum"],
)
def test_a_step_computes_no_array_over_all_pairs(protocol, schedule):
    def sizes(jaxpr):
        for equation in jaxpr.eqns:
            if equation.primitive.name not in ("device_put", "stage"):  # of constant tables
                yield from (math.prod(result.aval.shape) for result in equation.outvars)
            for inner in jaxprs_in_params(equation.params):
                yield from sizes(inner)

    optimizer = gj.decentralise(optax.sgd(0.1), protocol, schedule)
    step = jax.vmap(lambda p: optimizer.update(p, optimizer.init(p), p), axis_name="workers")
    assert max(sizes(jax.make_jaxpr(step)(np.ones(100, "f")).jaxpr)) <= 400


@pytest.mark.parametrize("schedule", [gj.uniform_peers, gj.pairing])
def test_only_contacts_between_devices_put_a_route_in_use(schedule):
    draw, byte = schedule(6, 0.3, routes="matchings"), np.zeros(1, np.uint8)
    within = gj.Round([1, -1, -1, -1, -1, -1], graph=draw.graph)
    assert not gj.traffic.point_to_point(within, byte, num_devices=2).bytes_sent.any()
    drawn = gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, 4000)
    counted = gj.traffic.point_to_point(drawn, byte, num_devices=2)
    expected = gj.traffic.expected_point_to_point(draw, byte, 4000, num_devices=2)
    np.testing.assert_allclose(counted.bytes_sent, expected.bytes_sent, rtol=0.05)
