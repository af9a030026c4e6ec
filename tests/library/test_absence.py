"""Worker dropout: an inactive worker's state is unchanged, and no worker communicates with it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training import absence, training
from gossip_jax.schedules.rounds import silent_round
from tests.support import toy
from tests.support.cases import BACKENDS, PAIRWISE, random_peers

NUM_WORKERS, KEY = 4, gj.keys.run_key(2)
ELASTIC = next(case for case in PAIRWISE if case.conserves_sum)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2, 5])
def test_masking_removes_exactly_the_contacts_of_inactive_workers(num_workers, rng):
    peers = np.stack([random_peers(rng, num_workers) for _ in range(20)])
    absent = rng.random((20, num_workers)) < 0.4
    left = absence.mask_workers(gj.Round(peers, np.arange(20)), absent)
    here = ~absent[:, :, None] & ~absent[:, None, :]
    np.testing.assert_array_equal(
        gj.initiated(left), np.asarray(gj.initiated(gj.Round(peers, np.arange(20)))) & here
    )
    np.testing.assert_array_equal(left.step, np.arange(20))
    for_all = absence.mask_workers(gj.Round(peers, np.arange(20)), absent[0])
    np.testing.assert_array_equal(for_all.peer[0], left.peer[0])
    one = absence.mask_workers(gj.Round(peers[0]), absent[0])
    np.testing.assert_array_equal(one.peer, left.peer[0])


@pytest.mark.parametrize("absent", [[2], [0, 1, 2, 3], [True] * 3])
def test_the_mask_must_be_one_boolean_for_each_worker(absent):
    """Indices would be read as flags, and mask the wrong workers."""
    with pytest.raises(ValueError, match=r"absent must be bool \[\.\.\., 4\], true for each worker"):
        absence.mask_workers(gj.Round([1, 0, 3, 2]), absent)


def test_masks_accumulate():
    one, other = np.eye(NUM_WORKERS, dtype=bool)[:2]
    round = gj.schedules.static(gj.graphs.ring(NUM_WORKERS))(KEY, 1)
    found = gj.mixing_matrix(absence.mask_workers(absence.mask_workers(round, one), other))
    np.testing.assert_array_equal(found, gj.mixing_matrix(absence.mask_workers(round, one | other)))


@pytest.mark.slow
def test_absences_are_drawn_at_their_rate_and_independently():
    rate, num_updates = 0.3, 20_000
    absent = np.asarray(absence.draw_absences(KEY, 1, num_updates, NUM_WORKERS, rate))
    deviation = (rate * (1 - rate) / num_updates) ** 0.5
    # Five standard deviations: one of the 4 + 6 estimates exceeds them with probability 1e-5.
    assert (abs(absent.mean(axis=0) - rate) < 5 * deviation).all()
    both = [(absent[:, i] & absent[:, k]).mean() for i in range(4) for k in range(i)]
    assert (abs(np.array(both) - rate**2) < 5 * (rate**2 * (1 - rate**2) / num_updates) ** 0.5).all()
    assert not np.asarray(absence.draw_absences(KEY, 1, 100, NUM_WORKERS, 0.0)).any()
    assert np.asarray(absence.draw_absences(KEY, 1, 100, NUM_WORKERS, 1.0)).all()
    with pytest.raises(ValueError, match=r"draw_absences: rate must be a number in \[0, 1\]; got 30"):
        absence.draw_absences(KEY, 1, 100, NUM_WORKERS, 30)


def test_all_workers_are_active_after_the_last_masked_step():
    def update(state, batch, round, key):
        return state + 1, jnp.float32(1)

    def one_worker(state, step):
        known = absence.skip_inactive(update, [[False, True]], first_step=5)
        return known(state, None, gj.Round([1, 0], step), KEY)[0]

    made = gj.place(2, "vmap").map(one_worker, (0, None))
    np.testing.assert_array_equal([made(jnp.zeros(2), step) for step in (5, 6)], [[1, 0], [1, 1]])


@pytest.mark.slow
def test_absences_are_independent_of_epoch_boundaries_and_rounds():
    whole = absence.draw_absences(KEY, 1, 10, NUM_WORKERS, 0.5)
    parts = [absence.draw_absences(KEY, first, 5, NUM_WORKERS, 0.5) for first in (1, 6)]
    np.testing.assert_array_equal(whole, np.concatenate(parts))
    coins = training.draw_rounds(gj.uniform_peers(NUM_WORKERS, 0.5), KEY, 1, 10).peer >= 0
    assert (np.asarray(whole) != coins).any()


def epoch(backend, optimizer, rounds, absent, loss=toy.loss, state=None):
    """An epoch of the toy run with inactive workers: the stacked state and losses."""
    placement = gj.place(NUM_WORKERS, backend)
    if state is None:
        first = jax.device_get(training.init_worker(toy.init_params(), {}, optimizer))
        state = toy.stack(first, NUM_WORKERS)

    def one_worker(state, shard, rounds, key, absent):
        def wrap(update):
            return absence.skip_inactive(update, absent, rounds.step[0])

        train = training.train_epoch(loss, optimizer, toy.BATCH_SIZE, wrap=wrap)
        return train(state, shard, rounds, key)

    run = placement.map(one_worker, (0, 0, None, None, None))
    return run(state, toy.shards(NUM_WORKERS), absence.mask_workers(rounds, absent), KEY, absent)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.slow
def test_an_inactive_workers_state_is_bit_identical(backend, rng):
    optimizer = ELASTIC.chain(optax.sgd(0.1, momentum=0.9))
    rounds = training.draw_rounds(gj.uniform_peers(NUM_WORKERS, 0.8), KEY, 1, toy.UPDATES)
    absent = np.zeros((toy.UPDATES, NUM_WORKERS), bool)
    absent[:, 2] = True
    first = jax.device_get(training.init_worker(toy.init_params(), {}, optimizer))
    start = jax.tree.map(
        lambda leaf: rng.normal(size=leaf.shape).astype(leaf.dtype), toy.stack(first, NUM_WORKERS)
    )
    after, losses = epoch(backend, optimizer, rounds, absent, state=start)
    for before, now in zip(jax.tree.leaves(start), jax.tree.leaves(after), strict=True):
        np.testing.assert_array_equal(now[2], before[2])
        assert all((np.asarray(now[i]) != before[i]).any() for i in (0, 1, 3))
    assert losses[2] == 0
    assert (np.asarray(losses)[[0, 1, 3]] > 0).all()


@pytest.mark.slow
def test_an_epoch_without_inactive_workers_equals_a_plain_epoch():
    optimizer = ELASTIC.chain(optax.sgd(0.1, momentum=0.9))
    rounds = training.draw_rounds(gj.uniform_peers(NUM_WORKERS, 0.5), KEY, 1, toy.UPDATES)
    found, _ = epoch("vmap", optimizer, rounds, np.zeros((toy.UPDATES, NUM_WORKERS), bool))
    first = jax.device_get(training.init_worker(toy.init_params(), {}, optimizer))
    plain = gj.place(NUM_WORKERS, "vmap").map(
        training.train_epoch(toy.loss, optimizer, toy.BATCH_SIZE), (0, 0, None, None)
    )
    want, _ = plain(toy.stack(first, NUM_WORKERS), toy.shards(NUM_WORKERS), rounds, KEY)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-6), found, want)


@pytest.mark.slow
def test_dropout_conserves_the_sum_over_workers(rng):
    """Without local updates, only Elastic Gossip's exchanges between active workers remain."""

    def no_loss(params, model_state, batch, key):
        return 0 * sum(jnp.sum(leaf) for leaf in jax.tree.leaves(params)), model_state

    optimizer = ELASTIC.chain(optax.sgd(0.1))
    rounds = training.draw_rounds(gj.pairing(NUM_WORKERS, 0.9), KEY, 1, toy.UPDATES)
    absent = absence.draw_absences(KEY, 1, toy.UPDATES, NUM_WORKERS, 0.3)
    assert np.asarray(absent).any()
    params = jax.tree.map(
        lambda leaf: rng.uniform(-1, 1, (NUM_WORKERS, *leaf.shape)).astype(np.float32),
        toy.init_params(),
    )
    state = training.WorkerState(params, jax.vmap(optimizer.init)(params), {})
    moved = jax.device_get(epoch("pmap", optimizer, rounds, absent, no_loss, state)[0].params)
    for name, before in params.items():
        assert (moved[name] != before).any()
        np.testing.assert_allclose(moved[name].sum(axis=0), before.sum(axis=0), rtol=0, atol=1e-5)


@pytest.mark.slow
def test_a_step_wrapper_sees_statically_silent_rounds():
    """Even for the smallest model; otherwise a straggler could never catch up."""
    told = []

    def wrap(update):
        def wrapped(state, batch, round, key):
            told.append(round.num_routes)
            return update(state, batch, round, key)

        return wrapped

    optimizer = ELASTIC.chain(optax.sgd(0.1))
    state = toy.stack(training.init_worker(toy.init_params(), {}, optimizer), NUM_WORKERS)
    rounds = training.draw_rounds(gj.uniform_peers(NUM_WORKERS, 0.1), KEY, 1, toy.UPDATES)
    train = training.train_epoch(toy.loss, optimizer, toy.BATCH_SIZE, wrap=wrap)
    mapped = gj.place(NUM_WORKERS, "pmap").map(train, (0, 0, None, None))
    mapped.lower(state, toy.shards(NUM_WORKERS), rounds, KEY)
    assert range(1) in told


@pytest.mark.slow
def test_an_inactive_worker_computes_nothing_in_a_silent_round():
    """So a straggler with its own device catches up."""
    computed, absent = [], np.array([[False, True, False, True]])

    def loss(params, model_state, batch, key):
        jax.debug.callback(lambda worker: computed.append(int(worker)), axis.worker_index())
        return toy.loss(params, model_state, batch, key)

    def one_worker(state, batch, key):
        silent = silent_round(NUM_WORKERS, 7)
        return absence.skip_inactive(training.train_update(loss, optimizer), absent, 7)(
            state, batch, silent, key
        )

    optimizer = ELASTIC.chain(optax.sgd(0.1, momentum=0.9))
    first = jax.device_get(training.init_worker(toy.init_params(), {}, optimizer))
    start = toy.stack(first, NUM_WORKERS)
    update = gj.place(NUM_WORKERS, "pmap").map(one_worker, (0, 0, None))
    after, losses = jax.device_get(update(start, toy.shards(NUM_WORKERS), KEY))
    jax.effects_barrier()
    assert sorted(computed) == [0, 2]
    assert [(after.params["out"][i] != first.params["out"]).any() for i in range(4)] == [1, 0, 1, 0]
    assert (losses > 0).tolist() == [True, False, True, False]
