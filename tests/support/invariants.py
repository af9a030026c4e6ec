"""Invariants of a protocol's step. They share `update`, a mapped `Case.one_update` on [W, SIZE]."""

import jax
import numpy as np

import gossip_jax as gj
from tests.support.cases import random_peers, telling_peers

SIZE = 6


def of(case):
    """The checks that a protocol must pass with two workers or more."""
    yield a_nonfinite_replica_affects_only_its_receivers
    if case.conserves_sum:
        yield the_sum_over_workers_is_conserved
    if case.pairwise:
        yield a_worker_without_contacts_gets_exactly_its_local_update
        yield updates_are_permutation_equivariant


def a_nonfinite_replica_affects_only_its_receivers(case, update, num_workers, rng):
    """The receivers are read from the reference, which adds only the terms that are exchanged."""
    healthy, updates = rng.uniform(-1, 1, (2, num_workers, SIZE)).astype(np.float32)
    center = np.zeros_like(healthy)
    spared = infected = 0
    rounds = telling_peers(rng, num_workers) + [random_peers(rng, num_workers, 0.2) for _ in range(4)]
    for step, peer in enumerate(rounds, start=case.period):
        round, diverged = gj.Round(peer, step), int(rng.integers(num_workers))
        well = np.asarray(update((healthy, case.state(center)), updates, round)[0])
        for nonfinite in (np.nan, np.inf):
            params, u = healthy.copy(), updates.copy()
            params[diverged] = u[diverged] = nonfinite
            actual, state = update((params, case.state(center)), u, round)
            actual = np.asarray(actual)
            with np.errstate(invalid="ignore"):
                want, want_center = case.oracle(
                    peer, step, params.astype(float), u.astype(float), center[0]
                )
            taken = ~np.isfinite(want).all(axis=1)
            assert taken[diverged]
            # A replica that is all NaN or infinite must not become finite again.
            assert not np.isfinite(actual[taken]).any()
            np.testing.assert_array_equal(actual[~taken], well[~taken])
            for held in jax.tree.leaves(state):  # EASGD's centre, which every worker holds
                assert (np.isfinite(held) == np.isfinite(want_center)).all()
            spared, infected = spared + (~taken).sum(), infected + taken.sum() - 1
    if case.pairwise:
        assert infected, "no round of this test spreads anything"
        assert spared, "no round of this test spares anybody"


def the_sum_over_workers_is_conserved(case, update, num_workers, rng):
    """The sum of the parameters and any centre changes only by the local updates."""
    params, updates, center = rng.uniform(-1, 1, (3, num_workers, SIZE)).astype(np.float32)
    center[:] = center[0]

    def total(params, state):
        centers = [np.asarray(leaf, np.float64)[0] for leaf in jax.tree.leaves(state)]
        return np.asarray(params, np.float64).sum(axis=0) + sum(centers)

    for step, peer in enumerate(telling_peers(rng, num_workers), start=1):
        state = case.state(center)
        before = total(params, state) + updates.sum(axis=0, dtype=np.float64)
        after = total(*update((params, state), updates, gj.Round(peer, step)))
        # W workers' float32 roundings of values up to 4.
        np.testing.assert_allclose(after, before, rtol=0, atol=num_workers * 4e-6)


def a_worker_without_contacts_gets_exactly_its_local_update(case, update, num_workers, rng):
    params, updates = rng.normal(size=(2, num_workers, SIZE)).astype(np.float32)
    idle_seen = 0
    for _ in range(10):
        peer = random_peers(rng, num_workers, p=0.3)
        idle = [i for i in range(num_workers) if peer[i] == -1 and i not in peer]
        actual, _ = update((params, case.state(params)), updates, gj.Round(peer))
        np.testing.assert_array_equal(np.asarray(actual)[idle], (params + updates)[idle])
        idle_seen += len(idle)
    assert idle_seen


def updates_are_permutation_equivariant(case, update, num_workers, rng):
    """Permuting the workers in the round and in the stack permutes the resulting replicas."""
    params, updates = rng.uniform(-1, 1, (2, num_workers, SIZE)).astype(np.float32)
    for peer in telling_peers(rng, num_workers):
        new_name = rng.permutation(num_workers)
        renamed_peer = np.empty_like(peer)
        renamed_peer[new_name] = np.where(peer >= 0, new_name[peer], -1)
        renamed, renamed_updates = np.empty_like(params), np.empty_like(params)
        renamed[new_name], renamed_updates[new_name] = params, updates
        state = case.state(params)
        plain, _ = update((params, state), updates, gj.Round(peer))
        other, _ = update((renamed, state), renamed_updates, gj.Round(renamed_peer))
        # Peers are summed in a different order, so results are equal up to rounding.
        np.testing.assert_allclose(np.asarray(other)[new_name], plain, rtol=0, atol=2e-6)
