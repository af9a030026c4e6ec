"""Peer schedules draw rounds from their documented distributions.

The statistical tests use fixed keys, so they are deterministic. With random keys, each of the thirty or
so would fail with probability `ERROR`.
"""

import collections
import functools
import itertools
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import stats

import gossip_jax as gj

ERROR = 1e-6
SAMPLES = 60_000
Distribution = dict[tuple[int, ...], float]  # the probability of each round, as its peers

WEIGHTS = np.array([[9, 1, 2, 0], [3, 9, 3, 3], [0, 1, 9, 0], [5, 0, 5, 9.0]])  # diagonal: ignored


@functools.cache
def sample(draw: gj.CommunicationSchedule, num_rounds: int = SAMPLES, seed: int = 0) -> np.ndarray:
    """The peers of the first rounds of a run, [num_rounds, W]."""
    steps = jnp.arange(1, num_rounds + 1)
    return np.asarray(jax.jit(jax.vmap(draw, (None, 0)))(gj.keys.run_key(seed), steps).peer)


def assert_drawn_from(distribution: Distribution, peers: np.ndarray) -> None:
    """Pearson's chi-square test of whole rounds: each worker's distribution, and independence."""
    counts = Counter(map(tuple, peers.tolist()))
    assert sum(distribution.values()) == pytest.approx(1)
    assert counts.keys() <= {round for round, probability in distribution.items() if probability > 0}
    rounds = [round for round, probability in distribution.items() if probability > 0]
    expected = np.array([distribution[round] for round in rounds]) * len(peers)
    assert expected.min() > 5, "too few samples for the chi-square test"
    if len(rounds) > 1:
        assert stats.chisquare([counts[round] for round in rounds], expected).pvalue > ERROR


def uniform_peers_distribution(
    num_workers: int, p: float, weights: np.ndarray | None = None
) -> Distribution:
    weights = np.ones((num_workers, num_workers)) if weights is None else weights
    weights = weights * (1 - np.eye(num_workers))
    choices = [
        {-1: 1 - p} | {k: p * row[k] / row.sum() for k in range(num_workers) if k != i}
        for i, row in enumerate(weights)
    ]
    return {
        peers: float(np.prod([choice[k] for choice, k in zip(choices, peers, strict=True)]))
        for peers in itertools.product(*choices)
    }


def matchings_of(workers: tuple[int, ...]) -> list[dict[int, int]]:
    """All perfect matchings of the workers; for an odd number, all that leave one out."""
    if len(workers) % 2:
        return [m for one in workers for m in matchings_of(tuple(w for w in workers if w != one))]
    if not workers:
        return [{}]
    first, *others = workers
    return [
        {first: other, other: first} | rest
        for other in others
        for rest in matchings_of(tuple(w for w in others if w != other))
    ]


def pairing_distribution(num_workers: int, p: float) -> Distribution:
    distribution: Distribution = collections.defaultdict(float)
    matchings = matchings_of(tuple(range(num_workers)))
    for matching, coins in itertools.product(matchings, itertools.product([0, 1], repeat=num_workers)):
        peers = tuple(matching.get(i, -1) if coins[i] else -1 for i in range(num_workers))
        distribution[peers] += float(np.prod([p if coin else 1 - p for coin in coins])) / len(matchings)
    return distribution


@pytest.mark.parametrize(("num_workers", "p"), [(2, 0.3), (3, 1.0), (4, 0.3)])
@pytest.mark.slow_but_one
def test_uniform_peers_has_the_documented_distribution(num_workers, p):
    assert_drawn_from(
        uniform_peers_distribution(num_workers, p), sample(gj.uniform_peers(num_workers, p))
    )


@pytest.mark.slow
@pytest.mark.parametrize("p", [0.6, 1.0])
def test_weighted_peers_are_drawn_in_proportion_and_those_of_weight_zero_never(p):
    assert_drawn_from(
        uniform_peers_distribution(4, p, WEIGHTS), sample(gj.uniform_peers(4, p, 1, WEIGHTS))
    )


@pytest.mark.parametrize(("num_workers", "p"), [(2, 0.5), (3, 1.0), (4, 1.0), (5, 0.5), (6, 0.5)])
@pytest.mark.slow_but_one
def test_pairing_has_the_documented_distribution(num_workers, p):
    assert_drawn_from(pairing_distribution(num_workers, p), sample(gj.pairing(num_workers, p)))


@pytest.mark.parametrize(("num_workers", "count"), [(7, 105), (8, 105)])
@pytest.mark.slow
def test_pairing_draws_every_perfect_matching_equally_often(num_workers, count):
    seen = Counter(map(tuple, sample(gj.pairing(num_workers, p=1.0)).tolist()))
    assert len(seen) == count  # (W - 1)!! for an even W, and W!! for an odd one
    assert stats.chisquare(list(seen.values())).pvalue > ERROR
    assert np.asarray(gj.in_contact(gj.Round([*seen]))).sum(axis=2).max() == 1


@pytest.mark.parametrize("num_workers", [5, 8])
@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
@pytest.mark.slow
def test_workers_initiate_with_probability_p_and_pick_peers_uniformly(make_schedule, num_workers):
    """For a W too large to test the distribution of whole rounds."""
    p = 1 / 32
    peers = sample(make_schedule(num_workers, p))
    takes_part = (
        (num_workers - 1) / num_workers if make_schedule is gj.pairing and num_workers % 2 else 1
    )
    for worker, picks in enumerate(peers.T):
        active = int((picks >= 0).sum())
        assert stats.binomtest(active, SAMPLES, p * takes_part).pvalue > ERROR
        counts = np.bincount(picks[picks >= 0], minlength=num_workers)
        assert counts[worker] == 0
        assert stats.chisquare(np.delete(counts, worker)).pvalue > ERROR


@pytest.mark.slow
@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
def test_consecutive_rounds_and_runs_of_other_seeds_are_independent(make_schedule):
    peers = sample(make_schedule(3, p=0.5))
    for other in (np.roll(peers, 1, axis=0), sample(make_schedule(3, p=0.5), seed=1)):
        picks = Counter(zip(peers[:, 0].tolist(), other[:, 0].tolist(), strict=True))  # of worker 0
        table = np.array([[picks[one, two] for two in (-1, 1, 2)] for one in (-1, 1, 2)])
        expected = np.outer(table.sum(axis=1), table.sum(axis=0)) / table.sum()
        # (3 - 1)² degrees of freedom: four less than the cells, once the total is given.
        assert stats.chisquare(table.ravel(), expected.ravel(), ddof=4).pvalue > ERROR


@pytest.mark.slow
@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
def test_contacts_happen_only_at_multiples_of_the_period(make_schedule):
    peers = sample(make_schedule(4, p=1.0, period=3), num_rounds=9)
    assert (peers >= 0).all(axis=1).tolist() == [False, False, True] * 3
    assert (peers[[0, 1, 3, 4]] == -1).all()


@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
@pytest.mark.slow
def test_p_of_zero_is_silent_and_so_is_one_worker(make_schedule):
    assert (sample(make_schedule(5, p=0.0), 500) == -1).all()
    assert (sample(make_schedule(1, p=1.0), 500) == -1).all()


@pytest.mark.parametrize(
    "draw",
    [gj.uniform_peers(4, 0.5), gj.uniform_peers(4, 0.5, 2, WEIGHTS), gj.pairing(5, 0.5)],
    ids=["uniform", "weighted", "pairing"],
)
@pytest.mark.slow
def test_a_schedule_gives_the_same_bits_eagerly_jitted_and_vmapped(draw):
    key, steps = gj.keys.run_key(7), range(1, 9)
    eager = [draw(key, step) for step in steps]
    jitted = [jax.jit(draw)(key, step) for step in steps]
    together = jax.vmap(draw, (None, 0))(key, jnp.arange(1, 9))
    for i in range(8):
        for other in (jitted[i], jax.tree.map(lambda leaf, i=i: leaf[i], together)):
            np.testing.assert_array_equal(other.peer, eager[i].peer)
            assert other.peer.dtype == other.step.dtype == jnp.int32
            assert other.step == eager[i].step == i + 1


@pytest.mark.parametrize("num_workers", [1, 2, 3, 4])
@pytest.mark.parametrize("p", [0.0, 0.3, 1.0])
def test_contact_probability_matches_the_distribution(num_workers, p):
    draws: list[tuple[gj.CommunicationSchedule, Distribution]] = [
        (gj.uniform_peers(num_workers, p), uniform_peers_distribution(num_workers, p)),
        (gj.pairing(num_workers, p), pairing_distribution(num_workers, p)),
    ]
    if num_workers == 4:
        distribution = uniform_peers_distribution(4, p, WEIGHTS)
        draws.append((gj.uniform_peers(4, p, weights=WEIGHTS), distribution))
    for draw, distribution in draws:
        want = np.zeros((num_workers, num_workers))
        for peers, probability in distribution.items():
            for i, k in {(min(i, k), max(i, k)) for i, k in enumerate(peers) if k >= 0}:
                want[[i, k], [k, i]] += probability
        np.testing.assert_allclose(draw.contact_probability(), want, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1e308, 5e-324])
def test_only_the_ratios_of_weights_matter(scale):
    weights = np.array([[0, 1, 1], [1, 1, 0], [1, 1, 1]], float)
    scaled, plain = (gj.uniform_peers(3, 1.0, weights=one) for one in (scale * weights, weights))
    np.testing.assert_array_equal(scaled.contact_probability(), plain.contact_probability())
    np.testing.assert_array_equal(sample(scaled, 8), sample(plain, 8))


def test_drawn_peers_match_golden_values():
    """Golden values, drawn with jax 0.10.2: a change breaks the reproduction of every run before it."""
    golden = {
        "uniform": (gj.uniform_peers(4, 0.5), GOLDEN_UNIFORM),
        "weighted": (gj.uniform_peers(4, 0.5, weights=WEIGHTS), GOLDEN_WEIGHTED),
        "pairing": (gj.pairing(5, 0.5), GOLDEN_PAIRING),
    }
    for name, (draw, want) in golden.items():
        assert sample(draw, 4).tolist() == want, name


GOLDEN_UNIFORM = [[-1, 2, 3, 2], [1, 3, 0, 1], [-1, -1, 1, -1], [-1, 0, 1, 2]]
GOLDEN_WEIGHTED = [[-1, 3, 1, 0], [2, 2, 1, 2], [-1, -1, 1, -1], [-1, 3, 1, 0]]
GOLDEN_PAIRING = [[-1, 2, 1, 4, 3], [4, 3, -1, 1, 0], [-1, -1, 4, -1, -1], [-1, -1, 0, 4, 3]]


@pytest.mark.slow
@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
def test_draws_are_the_same_with_64_bit_types_enabled(make_schedule):
    draw = make_schedule(5, p=0.5)
    rounds = [np.asarray(draw(gj.keys.run_key(0), step).peer) for step in range(1, 9)]
    with jax.enable_x64(True):
        wide = [np.asarray(draw(gj.keys.run_key(0), step).peer) for step in range(1, 9)]
    np.testing.assert_array_equal(wide, rounds)


def test_a_non_integer_step_is_refused():
    with pytest.raises(TypeError, match="step must hold integers"):
        gj.uniform_peers(4, p=0.5)(gj.keys.run_key(0), 1.5)
