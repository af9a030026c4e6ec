"""Every protocol follows the thesis's table of updates, for every backend, W and dtype."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from tests.support import invariants, oracles, toy
from tests.support.cases import (
    AXES,
    BACKENDS,
    CASES,
    ONE_OF_EACH_KIND,
    Case,
    in_turn,
    name_of,
    named,
    random_peers,
    telling_peers,
)

# A worker adds up at most eight terms, each of one product and of values up to 2: that many roundings.
ROUNDINGS = 16

F32, BF16 = np.dtype(np.float32), np.dtype(jnp.bfloat16)


def random_tree(rng: np.random.Generator, num_workers: int, dtypes: tuple[np.dtype, ...]) -> Any:
    """Stacked parameters with leaves of every rank, nested, and with empty parts."""
    shapes = {
        "layers": [{"kernel": (3, 2)}, {"bias": (5,), "none": None}],
        "scale": (),
        "no_leaves": {},
    }
    leaves, structure = jax.tree.flatten(shapes, is_leaf=lambda leaf: isinstance(leaf, tuple))
    values = [
        rng.uniform(-1, 1, (num_workers, *shape)).astype(dtypes[i % len(dtypes)])
        for i, shape in enumerate(leaves)
    ]
    return jax.tree.unflatten(structure, values)


def assert_matches(case: Case, actual: Any, peer, step: int, params: Any, updates: Any, center: Any):
    """Compares parameters and centre, leaf by leaf, with the oracle in float64."""
    new_params, state = actual
    new_center = jax.tree.leaves(state)
    for i, (new, theta, u, c) in enumerate(
        zip(*map(jax.tree.leaves, (new_params, params, updates, center)), strict=True)
    ):
        assert new.dtype == theta.dtype, "an update must keep the dtype of its parameter"
        want, want_center = case.oracle(
            peer, step, theta.astype(np.float64), u.astype(np.float64), c[0].astype(np.float64)
        )
        limit = ROUNDINGS * float(jnp.finfo(theta.dtype).eps)
        np.testing.assert_allclose(new.astype(np.float64), want, rtol=0, atol=limit)
        if new_center:
            assert new_center[i].dtype == np.promote_types(c.dtype, np.float32)
            every = np.broadcast_to(want_center, c.shape)
            np.testing.assert_allclose(new_center[i].astype(np.float64), every, rtol=0, atol=limit)


def check(case: Case, backend: Any, num_workers: int, dtypes: Any, rng: Any, updates_dtype=None) -> Any:
    """Compares a protocol with its oracle, and returns the compiled update."""
    placement = gj.place(num_workers, backend)
    mapped = placement.map(case.one_update(), in_axes=AXES)

    def update(carry, updates, round):
        return jax.device_get(mapped(*placement.scatter((carry, updates)), round))

    for step, peer in enumerate(telling_peers(rng, num_workers), start=1):
        params, updates, center = (random_tree(rng, num_workers, dtypes) for _ in range(3))
        if updates_dtype is not None:
            updates = jax.tree.map(lambda leaf: leaf.astype(updates_dtype), updates)
        center = jax.tree.map(lambda leaf: np.broadcast_to(leaf[:1], leaf.shape), center)
        actual = update((params, case.state(center)), updates, gj.Round(peer, step))
        assert_matches(case, actual, peer, step, params, updates, center)
    return update


def on_the_first_leaf(case: Case, update: Any, tree: Any) -> Any:
    """Lets the program for a tree update a plain array [W, size], in place of its first leaf."""
    (first, *rest), structure = jax.tree.flatten(tree)

    def as_tree(array):
        return structure.unflatten([np.reshape(array, first.shape), *rest])

    def flat_update(carry, updates, round):
        params, state = carry
        center = next(iter(jax.tree.leaves(state)), params)
        found = update((as_tree(params), case.state(as_tree(center))), as_tree(updates), round)
        (params,), centers = (
            [x.reshape(len(x), -1) for x in jax.tree.leaves(one)[:1]] for one in found
        )
        return params, centers

    return flat_update


GRID = [
    *in_turn(CASES, ["vmap"], [5]),
    *in_turn(CASES, ["pmap"], [3, 2, 7, 4, 8]),
    *in_turn(named("elastic_gossip", "elastic_averaging"), ["vmap"], [8, 2]),
]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("case", "backend", "num_workers"), GRID, ids=name_of)
@pytest.mark.every_platform
def test_an_update_matches_the_reference_and_keeps_its_invariants(case, backend, num_workers, rng):
    update = check(case, backend, num_workers, (F32, BF16), rng)
    update = on_the_first_leaf(case, update, random_tree(rng, num_workers, (F32, BF16)))
    for invariant in invariants.of(case):
        invariant(case, update, num_workers, np.random.default_rng(0))


@pytest.mark.parametrize(("case", "backend"), in_turn(CASES, BACKENDS), ids=name_of)
@pytest.mark.slow_but_one
def test_updates_may_have_another_dtype_than_the_parameters(case, backend, rng):
    check(case, backend, 3, (BF16,), rng, updates_dtype=F32)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_parameters_without_leaves_pass_through(case):
    update = gj.place(3, "vmap").map(case.one_update(), in_axes=AXES)
    assert update(({}, case.state({})), {}, gj.Round([1, -1, 0], step=2))[0] == {}


# Products with powers of two are exact, so it does not matter which of them XLA fuses with a sum.
SGD = optax.sgd(0.125, momentum=0.5, nesterov=True)


def trained_alone(optimizer: Any, backend: Any) -> np.ndarray:
    """The parameters of a single worker after some steps."""
    rng = np.random.default_rng(0)
    params = rng.normal(size=(1, 5)).astype(np.float32)
    grads = rng.normal(size=(1, 6, 5)).astype(np.float32)
    rounds = gj.Round(np.full((6, 1), -1), np.arange(1, 7))
    mapped = gj.place(1, backend).map(toy.scan_updates(optimizer), (0, 0, None))
    return np.asarray(mapped(params, grads, rounds))


@functools.cache
def trained_by_sgd(backend: Any) -> np.ndarray:
    return trained_alone(optax.with_extra_args_support(SGD), backend)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_one_worker_is_exactly_plain_sgd(case, backend):
    np.testing.assert_array_equal(trained_alone(case.chain(SGD), backend), trained_by_sgd(backend))


@pytest.mark.parametrize(("case", "backend"), in_turn(ONE_OF_EACH_KIND, BACKENDS[::-1]), ids=name_of)
@pytest.mark.slow_but_one
@pytest.mark.every_platform
def test_an_update_runs_inside_scan_and_cond(case, backend, rng):
    """Every second step of a scan is skipped, by a predicate that all workers share."""
    num_workers, num_updates = 4, 6
    update = case.one_update()

    def run(carry, updates, rounds):
        def step(carry, inputs):
            updates, round = inputs
            due = round.step % 2 == 0
            return jax.lax.cond(due, lambda c: update(c, updates, round), lambda c: c, carry), None

        return jax.lax.scan(step, carry, (updates, rounds))[0]

    peers = np.stack([random_peers(rng, num_workers) for _ in range(num_updates)])
    params, center = rng.uniform(-1, 1, (2, num_workers, 3)).astype(np.float32)
    center[:] = center[0]
    updates = rng.uniform(-1, 1, (num_updates, num_workers, 3)).astype(np.float32)
    mapped = gj.place(num_workers, backend).map(run, in_axes=AXES)
    rounds = gj.Round(peers, np.arange(1, num_updates + 1))
    actual, _ = mapped((params, case.state(center)), updates.swapaxes(0, 1), rounds)

    want, want_center = params.astype(np.float64), center[0].astype(np.float64)
    for step in range(2, num_updates + 1, 2):
        want, want_center = case.oracle(peers[step - 1], step, want, updates[step - 1], want_center)
    # Three updates add up to 1 each, so the values and their rounding errors are larger.
    np.testing.assert_allclose(actual, want, rtol=0, atol=1e-5)


def test_the_reference_agrees_with_worked_examples():
    """The oracle against numbers worked out by hand from the thesis's table."""
    theta = np.array([[0.0], [4.0], [8.0]])
    still, peer = np.zeros((3, 1)), np.array([2, 2, -1])  # 0 and 1 both pick 2
    examples = {
        "elastic": (oracles.elastic_gossip(0.5), [4.0, 6.0, 2.0]),  # 8 - ½ 8 - ½ 4
        "pull": (oracles.gossiping_sgd_pull, [4.0, 6.0, 8.0]),
        "push": (oracles.gossiping_sgd_push, [0.0, 4.0, 4.0]),  # the mean of all three
        "easgd": (oracles.elastic_averaging(0.5, 1), [0.5, 2.5, 4.5]),  # centre 1
        "all_reduce": (oracles.all_reduce, [0.0, 4.0, 8.0]),
    }
    for name, (update, want) in examples.items():
        new, center = update(peer, 1, theta, still, np.ones(1))
        assert new.ravel().tolist() == want, name
        assert center.tolist() == ([5.5] if name == "easgd" else [1.0])  # 1 + ½ (-1 + 3 + 7)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_nan_spreads_to_the_picked_worker_by_push_but_not_by_pull(backend):
    """Gossiping SGD is one-way, although each contact sends a replica in both directions."""
    params = jnp.array([[jnp.nan], [1.0], [2.0]])
    round = gj.Round([1, -1, -1])  # the non-finite worker 0 picks 1

    def infected(variant):
        protocol = gj.gossiping_sgd(variant)
        place = gj.place(3, backend)
        move = place.map(
            lambda theta, round: theta + protocol.update(0 * theta, (), theta, round=round)[0],
            (0, None),
        )
        return np.isnan(np.asarray(move(params, round))).ravel().tolist()

    assert infected("pull") == [True, False, False]
    assert infected("push") == [True, True, False]
