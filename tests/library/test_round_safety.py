"""Duplicated, missing and reordered rounds behave as docs/rounds.md says."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.schedules import traffic
from tests.support.cases import AXES, CASES, PAIRWISE, random_peers

NUM_WORKERS = 6
ELASTIC = next(case for case in PAIRWISE if case.conserves_sum)
ALPHA = 0.3  # of its row


@pytest.fixture
def theta(rng) -> np.ndarray:
    return rng.uniform(-1, 1, (NUM_WORKERS, 5)).astype(np.float32)


@functools.cache
def update_of(case):
    return gj.place(NUM_WORKERS, "vmap").map(case.one_update(), AXES)


def after(case, theta, *rounds, updates=None) -> np.ndarray:
    """The parameters after exchanges, without local updates by default."""
    update = update_of(case)
    state = case.state(np.zeros_like(theta))
    for round in rounds:
        theta, state = update((theta, state), 0 * theta if updates is None else updates, round)
    return np.asarray(theta)


def only(*contacts: tuple[int, int]) -> gj.Round:
    peer = np.full(NUM_WORKERS, -1)
    for one, other in contacts:
        peer[one] = other
    return gj.Round(peer)


def test_workers_that_pick_each_other_exchange_once(theta):
    mutual, one_sided, other_side = only((1, 4), (4, 1)), only((1, 4)), only((4, 1))
    once = after(ELASTIC, theta, one_sided)
    np.testing.assert_array_equal(after(ELASTIC, theta, mutual), once)
    np.testing.assert_array_equal(after(ELASTIC, theta, other_side), once)
    for round in (mutual, one_sided, other_side):
        assert traffic.point_to_point(round, theta[0]).exchanges == 1


def test_a_round_that_is_applied_twice_is_two_exchanges(theta):
    round = only((0, 3))
    difference = theta[0] - theta[3]
    for times in (1, 2, 3):
        moved = after(ELASTIC, theta, *[round] * times)
        want = (1 - 2 * ALPHA) ** times * difference
        np.testing.assert_allclose(moved[0] - moved[3], want, rtol=0, atol=1e-6)
        np.testing.assert_allclose(moved.sum(axis=0), theta.sum(axis=0), rtol=0, atol=1e-6)
        np.testing.assert_array_equal(moved[[1, 2, 4, 5]], theta[[1, 2, 4, 5]])


def test_a_repeated_exchange_at_half_rate_changes_nothing(theta):
    half = gj.elastic_gossip(alpha=0.5)
    move = gj.place(NUM_WORKERS, "vmap").map(
        lambda theta, round: theta + half.update(0 * theta, (), theta, round=round)[0], (0, None)
    )
    once = np.asarray(move(theta, only((2, 5))))
    # If the two replicas differ by a rounding error, the second exchange moves them by that much.
    np.testing.assert_allclose(move(once, only((2, 5))), once, rtol=0, atol=1e-7)


@pytest.mark.parametrize("case", PAIRWISE, ids=lambda case: case.name)
@pytest.mark.slow_but_one
def test_only_rounds_of_disjoint_workers_commute(case, theta):
    first, apart, touching = only((0, 1)), only((2, 3), (4, 5)), only((1, 2), (2, 1))
    np.testing.assert_array_equal(after(case, theta, first, apart), after(case, theta, apart, first))
    together = after(case, theta, only((0, 1), (2, 3), (4, 5)))
    np.testing.assert_array_equal(after(case, theta, first, apart), together)
    one_way, other_way = after(case, theta, first, touching), after(case, theta, touching, first)
    assert (one_way != other_way).any()


def test_the_sum_is_conserved_under_reordered_and_repeated_rounds(theta, rng):
    rounds = [gj.Round(random_peers(rng, NUM_WORKERS)) for _ in range(4)]
    for _ in range(5):
        order = rng.integers(0, len(rounds), 6)  # some are duplicated, some are missing
        moved = after(ELASTIC, theta, *(rounds[index] for index in order))
        size = np.abs(moved).max()  # α |K_i| may be above 1: replicas then grow
        np.testing.assert_allclose(moved.sum(axis=0), theta.sum(axis=0), rtol=0, atol=1e-5 * size)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("case", PAIRWISE, ids=lambda case: case.name)
def test_pairwise_protocols_ignore_the_step_of_a_round(case, theta):
    peer = [1, 0, 0, -1, 3, -1]
    moved = [after(case, theta, gj.Round(peer, step)) for step in (1, 7, 2**31 - 1)]
    for other in moved[1:]:
        np.testing.assert_array_equal(other, moved[0])


def test_the_centre_is_updated_whenever_the_period_divides_the_step(theta):
    case = next(case for case in CASES if case.name == "elastic_averaging")
    assert case.period == 2
    once, again = gj.Round([-1] * NUM_WORKERS, 2), gj.Round([-1] * NUM_WORKERS, 4)
    np.testing.assert_array_equal(after(case, theta, once, once), after(case, theta, again, once))
    assert (after(case, theta, once, once) != after(case, theta, once)).any()
    not_due = gj.Round([-1] * NUM_WORKERS, 3)
    np.testing.assert_array_equal(after(case, theta, not_due), theta)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("case", PAIRWISE, ids=lambda case: case.name)
def test_a_missing_round_leaves_only_the_local_update(case, theta, rng):
    updates = rng.normal(size=theta.shape).astype(np.float32)
    np.testing.assert_array_equal(after(case, theta, only(), updates=updates), theta + updates)


@pytest.mark.parametrize("case", PAIRWISE, ids=lambda case: case.name)
@pytest.mark.slow_but_one
def test_under_vmap_workers_with_rounds_of_their_own_follow_that_of_the_first(case, theta, rng):
    peers = np.stack([[1, 0, 1, -1, -1, 2], *(random_peers(rng, NUM_WORKERS) for _ in theta[1:])])
    stacked = gj.Round(peers, jnp.ones(NUM_WORKERS, jnp.int32))
    update = jax.jit(jax.vmap(case.one_update(), axis_name="workers"))
    moved, _ = update((theta, case.state(np.zeros_like(theta))), 0 * theta, stacked)
    np.testing.assert_allclose(moved, after(case, theta, gj.Round(peers[0])), rtol=0, atol=1e-6)
