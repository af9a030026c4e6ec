"""The bytes that contacts need, beside those that the transport sends."""

import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._training.absence import mask_workers
from gossip_jax.protocols import SPECS
from gossip_jax.schedules.rounds import initiated, routes_in_use

BYTE, KEY = np.zeros(1, np.uint8), gj.keys.run_key(0)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "schedule",
    [gj.uniform_peers(11, 0.3), gj.pairing(11, 0.3), gj.schedules.static(gj.graphs.exponential(11), 2)],
)
def test_counts_equal_those_of_the_matrix_of_contacts(schedule):
    absent = np.random.default_rng(0).random((20, 11)) < 0.2
    rounds = mask_workers(gj.training.draw_rounds(schedule, KEY, 1, 20), absent)
    found, contacts = gj.traffic.point_to_point(rounds, BYTE), np.asarray(gj.in_contact(rounds))
    receives = np.asarray(initiated(rounds)) if rounds.peer is None else contacts
    assert found.exchanges == contacts.sum() / 2
    np.testing.assert_array_equal(found.bytes_needed, receives.sum(axis=(0, 1)))
    sent = np.asarray(routes_in_use(rounds)).sum(axis=0) @ rounds.graph.receives
    np.testing.assert_array_equal(found.bytes_sent, sent)


@pytest.mark.parametrize(("variant", "needed"), [("pull", [0, 2, 0]), ("push", [1, 0, 1])])
def test_a_one_way_contact_needs_one_message(variant, needed):
    found = SPECS["gossiping_sgd"].count(gj.Round([1, -1, 1]), BYTE, variant=variant)
    assert found.bytes_needed.tolist() == needed


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "schedule", [gj.pairing(16, 1 / 32), gj.uniform_peers(9, 0.1), gj.pairing(16, 1)]
)
def test_up_to_16_workers_send_only_what_their_contacts_need(schedule):
    found = gj.traffic.point_to_point(gj.training.draw_rounds(schedule, KEY, 1, 200), BYTE)
    np.testing.assert_array_equal(found.bytes_sent, found.bytes_needed)


def test_a_whole_matching_stays_one_exchange():
    assert max(gj.pairing(16, 1)(KEY, 1).num_routes) == 1
