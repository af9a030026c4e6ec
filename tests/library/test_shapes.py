"""Results and attributes have the shapes that their annotations state."""

import dataclasses
from typing import get_type_hints

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import mixing
from gossip_jax._training import health
from gossip_jax.graphs.complete import matchings
from gossip_jax.graphs.matcha import Matcha
from gossip_jax.graphs.measures import mixing_matrix_of

KEY = gj.keys.run_key(0)
RING, CHAIN = gj.graphs.ring(5), gj.graphs.chain(4)
DRAW = gj.uniform_peers(5, p=0.5)
ROUND, ROUNDS = DRAW(KEY, 1), gj.training.draw_rounds(DRAW, KEY, 1, 3)
STATES = {"x": jnp.ones((5, 3)), "n": jnp.ones(5, int)}
CALLS = [
    (gj.in_contact, ROUND),
    (gj.in_contact, ROUNDS),
    (gj.initiated, ROUND),
    (gj.mixing_matrix, ROUND),
    (gj.mixing_matrix, ROUNDS),
    (mixing.graph_weights, ROUND),
    (gj.rounds.received, gj.schedules.static(RING)(KEY, 1)),
    (gj.absence.draw_absences, KEY, 1, 3, 5, 0.5),
    (health.finite_workers, STATES),
    (health.is_finite, {"x": jnp.ones(3)}),
    (gj.metrics.consensus_distance, STATES),
    (mixing_matrix_of, RING, RING.weights),
    (matchings, 5),
    (gj.keys.run_key, 3),
    (gj.keys.derive, KEY, gj.keys.Purpose.ROUNDS, 4),
]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("function", "arguments"), [(call[0], call[1:]) for call in CALLS])
def test_results_have_their_annotated_shapes(function, arguments):
    hint = get_type_hints(getattr(function, "__wrapped__", function))["return"]
    assert isinstance(function(*arguments), hint), hint
    # The check must be able to fail.
    assert not isinstance(np.zeros((1, 1, 1, 1), np.complex64), hint)


@pytest.mark.parametrize(
    "schedule", [DRAW, gj.pairing(5, 0.5), gj.schedules.static(RING), gj.schedules.round_robin(CHAIN)]
)
def test_schedule_probabilities_have_their_annotated_shapes(schedule):
    for method in (schedule.route_probability, schedule.contact_probability):
        assert isinstance(
            method(), get_type_hints(getattr(gj.CommunicationSchedule, method.__name__))["return"]
        )


@pytest.mark.parametrize("graph", [RING, CHAIN, gj.graphs.base_k(6), gj.graphs.complete(1)])
def test_graph_fields_have_their_annotated_shapes(graph):
    for name, hint in get_type_hints(gj.Graph).items():
        assert isinstance(getattr(graph, name), hint), name
    for name in ("first_route_mask", "inverse"):
        hint = get_type_hints(vars(gj.Graph)[name].func)["return"]
        assert isinstance(getattr(graph, name), hint), name


@pytest.mark.parametrize("rounds", [ROUND, ROUNDS])
def test_round_fields_have_their_annotated_shapes(rounds):
    hints = get_type_hints(gj.Round)
    held = [field.name for field in dataclasses.fields(gj.Round)]
    found = {name: getattr(rounds, name) for name in held if getattr(rounds, name) is not None}
    assert {"peer", "step", "graph"} <= found.keys()
    assert all(isinstance(value, hints[name]) for name, value in found.items())


@pytest.mark.slow
def test_matcha_results_have_their_annotated_shapes():
    hints, found = get_type_hints(Matcha), gj.graphs.matcha(CHAIN, 0.5)
    assert all(isinstance(value, hints[name]) for name, value in found._asdict().items())


def test_traffic_has_its_annotated_shapes():
    counted = gj.traffic.point_to_point(ROUNDS, jax.eval_shape(lambda: STATES))
    assert isinstance(counted.bytes_sent, get_type_hints(gj.traffic.Traffic)["bytes_sent"])
