"""Invariants of the protocols, and their behaviour in edge cases."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import compression, graphs
from gossip_jax._training import absence
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._pushing import PushState
from gossip_jax.spec import WIRE_DTYPE
from tests.support.cases import (
    TRAJECTORIES,
    UPDATES,
    as_matrices,
    constant_rate,
    drawn,
    joined,
    name_of,
    of_type,
    peers,
    ring,
    run,
    updates_of,
    values,
)


@pytest.mark.parametrize("name", ["gradient_tracking", "exact_diffusion", "exact_diffusion, D²"])
@pytest.mark.slow_but_one
def test_corrections_sum_to_zero(name, rng):
    (case,) = [case for case in TRAJECTORIES if case.name == name]
    start, gradients = values(rng, 5)
    _, state = run(case.make(), drawn(case.draw(5)), start, gradients)
    (kind,) = {
        type(node)
        for node in jax.tree.leaves(state, is_leaf=lambda node: hasattr(node, "correction"))
        if hasattr(node, "correction")
    }
    correction = joined(of_type(state, kind).correction)
    assert np.abs(correction).max() > 0.1
    np.testing.assert_allclose(correction.sum(axis=0), 0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("make", [gj.gradient_tracking, gj.exact_diffusion])
def test_corrections_sum_to_zero_with_bfloat16_parameters(make, rng):
    """Rounded to bfloat16, they would drift away, and the parameters with them."""
    many = gj.place(4, "vmap").map(updates_of(gj.decentralise(optax.sgd(0.01), make())), (0, 0, None))
    gradients = jnp.asarray(rng.normal(size=(4, 500, 9)), jnp.bfloat16)
    _, state = many(jnp.zeros((4, 9), jnp.bfloat16), gradients, drawn(ring(4), 500))
    (correction,) = [leaf for leaf in jax.tree.leaves(state) if leaf.shape == (4, 9)]
    np.testing.assert_allclose(np.asarray(correction, np.float64).sum(axis=0), 0, atol=1e-5)


@pytest.mark.slow
def test_random_sparsification_is_independent_of_the_threefry_setting(rng):
    start, rounds = rng.normal(size=(4, 13)), drawn(ring(4), 2)
    found = []
    for is_partitionable in (True, False):
        with jax.threefry_partitionable(is_partitionable):
            protocol = gj.choco(compression.random_k(0.5), 0.5)
            found.append(run(protocol, rounds, start, np.zeros((2, 4, 13)))[0])
    np.testing.assert_array_equal(*found)
    moved = found[0] != start.astype(np.float32)
    assert (moved[1] & ~moved[0]).any(), "at each update others"


@pytest.mark.slow
def test_choco_pulls_towards_the_neighbours_public_copies(rng):
    start, gradients = values(rng, 5)
    rounds = drawn(ring(5))
    _, state = run(gj.choco(compression.top_k(0.3), 0.3), rounds, start, gradients)
    found = of_type(state, gj.protocols.choco.ChocoState)
    public = joined(found.public)
    mixing = as_matrices(rounds).mixing[0]
    np.testing.assert_allclose(joined(found.pull), mixing @ public - public, atol=1e-5)


@pytest.mark.parametrize(
    "case", [case for case in TRAJECTORIES if SPECS[case.protocol].follows_learning_rate], ids=name_of
)
@pytest.mark.slow
def test_an_initial_learning_rate_of_zero_is_harmless(case, rng):
    """test_finite_values.py gives updates of zero to the protocols that do not know the rate."""

    def warm_up(count):
        return jnp.where(count < 5, 0.0, 0.1)

    start, gradients = values(rng, 4)
    protocol, local = case.make(), optax.sgd(warm_up, momentum=0.9)
    if case.protocol == "corrected_gossip":  # which must be told
        protocol = gj.corrected_gossip(**protocol.origin[1] | {"learning_rate": warm_up})
    found, state = run(protocol, drawn(case.draw(4)), start, gradients, local=local)
    assert np.isfinite(found).all()
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state))
    assert np.abs(found[-1] - start).max() > 0.01
    np.testing.assert_allclose(found[3], start, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (gj.exact_diffusion, peers),
        (gj.exact_diffusion, lambda w: gj.schedules.static(graphs.ring(w), period=2)),
        (gj.exact_diffusion, lambda w: gj.schedules.round_robin(graphs.hypercube(w))),
        (lambda: gj.choco(compression.sign(), 0.3), peers),
        (
            lambda: gj.choco(compression.sign(), 0.3),
            lambda w: gj.schedules.random_turn(graphs.ring(w), 0.5),
        ),
    ],
)
def test_protocols_for_static_graphs_refuse_time_varying_ones(make, draw, rng):
    start, gradients = values(rng, 4)
    with pytest.raises(ValueError, match=r"one and the same graph.*schedules\.static\(graph\)"):
        run(make(), drawn(draw(4)), start, gradients)


def test_unsuitable_mixing_weights_are_refused(rng):
    start, gradients = values(rng, 4)
    with pytest.raises(ValueError, match=r"eigenvalue of -1/3 or below.*-0\.3333; use weights='half'"):
        run(gj.exact_diffusion("whole"), drawn(ring(4)), start, gradients)
    directed = gj.schedules.static(graphs.exponential(4))
    with pytest.raises(ValueError, match="are not symmetric; use an undirected graph"):
        run(gj.exact_diffusion(), drawn(directed), start, gradients)
    uneven = gj.schedules.static(gj.Graph("uneven", [[1, 2, 3, 0]], [[0.1, 0.2, 0.3, 0.4]]))
    with pytest.raises(
        ValueError, match="must not change the sum of all workers' parameters, and on uneven it does"
    ):
        run(gj.gradient_tracking(), drawn(uneven), start, gradients)
    away = drawn(directed).replace(inactive=jnp.zeros((UPDATES, 4), bool))
    with pytest.raises(ValueError, match="it does while a worker is missing"):
        run(gj.gradient_tracking(), away, start, gradients)


@pytest.mark.slow
def test_gradient_tracking_conserves_the_sum_under_worker_dropout(rng):
    apart, absent = rng.normal(size=(4, 13)), rng.random((UPDATES, 4)) < 0.3
    rounds = absence.mask_workers(drawn(ring(4)), absent)
    mixed, _ = run(gj.gradient_tracking(), rounds, apart, np.zeros((UPDATES, 4, 13)))
    np.testing.assert_allclose(mixed.sum(axis=1), [apart.sum(axis=0)] * UPDATES, rtol=0, atol=1e-5)
    assert np.abs(mixed[-1] - apart).max() > 0.1


def test_protocols_that_cannot_be_delayed_are_refused():
    for protocol in (gj.dpsgd("atc"), gj.all_reduce(), optax.sgd(0.1)):
        with pytest.raises(ValueError, match="protocol must be push_sum, gosgd"):
            gj.delayed(protocol)


def test_protocols_that_wrap_the_optimizer_refuse_to_be_chained():
    for protocol in (gj.post_local_sgd(3, 2), gj.gradient_tracking("gradients")):
        with pytest.raises(ValueError, match="cannot be chained with an optimizer"):
            protocol.update({}, protocol.init({}), {}, round=None)


@pytest.mark.slow
def test_push_sum_converges_to_the_mean_of_the_active_workers(rng):
    """Inactive workers neither send nor receive, so no mass is lost to them."""
    start, rounds = rng.normal(size=(5, 13)), drawn(gj.schedules.static(graphs.exponential(5)), 40)
    away = np.zeros((40, 5), bool)
    away[:, 3] = True
    absent = gj.absence.mask_workers(rounds, away)
    found, state = run(gj.push_sum(), absent, start, np.zeros((40, 5, 13)))
    np.testing.assert_array_equal(found[-1][3], start.astype(np.float32)[3])
    there = [0, 1, 2, 4]
    wanted = np.broadcast_to(start[there].mean(axis=0), (4, 13))
    np.testing.assert_allclose(found[-1][there], wanted, atol=1e-5)
    weight = of_type(state, PushState).weight
    assert weight[3] == 1
    assert np.abs(weight[there] - 1).max() > 0.01


@pytest.mark.slow
@pytest.mark.parametrize("late", [lambda protocol: protocol, gj.delayed])
def test_a_gosgd_worker_with_zero_weight_trains_alone(late, rng):
    """Until another worker picks it: then it adopts the replica that it receives."""
    peers = np.tile([1, 2, 1, -1], (400, 1))  # worker 0 always sends, and never receives
    peers[-2:] = [[-1, 0, -1, -1], [-1] * 4]
    start, updates = rng.normal(size=(4, 13)), np.zeros((400, 4, 13))
    found, _ = run(late(gj.gosgd()), gj.Round(peers, np.arange(1, 401)), start, updates)
    np.testing.assert_allclose(found[-3][0], start[0], rtol=1e-6)
    np.testing.assert_allclose(found[-1][0], found[-1][1], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("make", [gj.push_sum, gj.gosgd])
def test_mass_is_conserved_if_a_pair_occurs_in_several_turns(make, rng):
    """Base graphs have such pairs, unless W is a power of two."""
    start, rounds = rng.normal(size=(5, 13)), drawn(gj.schedules.round_robin(graphs.base_k(5)), 8)
    found, state = run(make(), rounds, start, np.zeros((8, 5, 13)))
    weight = of_type(state, PushState).weight
    np.testing.assert_allclose(weight.sum(), 5, rtol=1e-6)
    np.testing.assert_allclose(weight @ found[-1], start.sum(axis=0), rtol=0, atol=1e-5)


def test_a_pair_that_occurs_in_several_turns_averages_in_each(rng):
    graph, start = graphs.base_k(3), rng.normal(size=(3, 13))
    found, _ = run(
        gj.elastic_gossip(0.5), drawn(gj.schedules.round_robin(graph), 3), start, np.zeros((3, 3, 13))
    )
    for route, (before, after) in enumerate(zip([start, *found], found, strict=False)):
        for pair in graph.pairs(route):
            np.testing.assert_allclose(after[[*pair]], [before[[*pair]].mean(axis=0)] * 2, atol=1e-6)


@pytest.mark.slow
def test_the_last_two_workers_of_a_ring_both_move(rng):
    """Each receives from the other on a separate route."""
    start, rounds = rng.normal(size=(2, 13)), drawn(gj.schedules.round_robin(graphs.ring(3)), 1)
    rounds = gj.absence.restrict_to(rounds, [0, 1])
    found, _ = run(gj.elastic_gossip(0.5), rounds, start, np.zeros((1, 2, 13)))
    np.testing.assert_allclose(found[-1], [start.mean(axis=0)] * 2, atol=1e-6)


@pytest.mark.parametrize("name", [n for n, spec in SPECS.items() if WIRE_DTYPE in spec.options])
@pytest.mark.slow
def test_messages_are_rounded_to_the_wire_dtype(name, rng):
    spec, start, grads = SPECS[name], rng.normal(size=(4, 13)), 5 * rng.normal(size=(1, 4, 13))
    options = {
        option.name: option.default_for(4) for option in spec.options if option.name != "delayed"
    }
    options |= dict.fromkeys({"period", "fragments"} & options.keys(), 1) | constant_rate(spec)
    rounds = drawn(gj.pairing(4, 1.0) if spec.rounds == "peers" else ring(4), 1)
    whole, half = (
        run((spec.make or spec.factory)(**options | {"wire_dtype": wire}), rounds, start, grads)[0]
        for wire in (None, "bfloat16")
    )
    assert 1e-4 < np.abs(half - whole).max() < 0.02


@pytest.mark.parametrize("make", [gj.elastic_gossip, gj.push_sum])
@pytest.mark.slow
def test_delayed_rounded_messages_do_not_cancel_small_updates(make, rng):
    """400 updates, each a thousandth of bfloat16's resolution."""
    settings = {"alpha": 0.5} if make is gj.elastic_gossip else {}
    rounds, gradients = drawn(gj.pairing(2, 1.0), 400), np.full((400, 2, 13), -1e-4)
    whole, half = (
        run(gj.delayed(make(**settings, wire_dtype=wire)), rounds, np.ones((2, 13)), gradients, sgd)[0]
        for wire in (None, "bfloat16")
        for sgd in [optax.sgd(1.0)]
    )
    assert whole[-1].min() > 1.02
    assert (half != whole).any()
    np.testing.assert_allclose(half[-1], whole[-1], rtol=0, atol=2**-8)


@pytest.mark.parametrize(
    "make",
    [
        lambda: gj.diloco(period=1),
        lambda: gj.streaming_diloco(period=1, fragments=1),
        lambda: gj.noloco(period=1),
        lambda: gj.sparse_loco(compression.top_k(1.0), period=1),
    ],
    ids=["diloco", "streaming_diloco", "noloco", "sparse_loco"],
)
@pytest.mark.slow
def test_outer_parameters_accumulate_steps_below_bfloat16_resolution(make):
    """One of four workers moves by one unit in the last place."""
    optimizer = gj.decentralise(optax.sgd(1.0), make())
    many = gj.place(4, "vmap").map(updates_of(optimizer), in_axes=(0, 0, None))
    rounds, ends = drawn(gj.pairing(4, 1.0), 100), []
    for dtype in (jnp.float32, jnp.bfloat16):
        gradients = jnp.zeros((4, 100, 1), dtype).at[0].set(-(2**-7))
        found, _ = many(jnp.ones((4, 1), dtype), gradients, rounds)
        ends.append(np.asarray(found[:, -1], np.float32).mean())
    assert ends[0] > 1.1
    assert ends[1] == pytest.approx(ends[0], rel=0.03)


@pytest.mark.slow
def test_slowly_changing_state_has_more_precision_than_bfloat16():
    """The momentum of constant gradients, u / (1 - β), and a centre close to its workers."""
    momentum = optax.chain(optax.sgd(1.0), gj.quasi_global_momentum(beta=0.9, learning_rate=1.0))
    centre = gj.elastic_averaging(0.05, period=4, phase="staggered")

    def train(optimizer, started, params, gradient):
        def step(carry, number):
            params, state = carry
            round = ring(4)(gj.keys.run_key(0), number)
            updates, state = optimizer.update(gradient, state, params, round=round)
            return (optax.apply_updates(params, updates), state), None

        start = params, optimizer.init(started)
        return jax.lax.scan(step, start, jnp.arange(1, 801))[0][1]

    one, other = jnp.full((4, 1), 1.0, jnp.bfloat16), jnp.full((4, 1), 1.0625, jnp.bfloat16)
    for optimizer, started, gradient, expected in (
        (momentum, other, -1e-3 * one, 0.01),
        (centre, one, 0 * one, 1.0625),
    ):
        state = jax.jit(jax.vmap(functools.partial(train, optimizer), axis_name="workers"))(
            started, other, gradient
        )
        np.testing.assert_allclose(jax.tree.leaves(state)[0], expected, rtol=0.01)


@pytest.mark.slow
def test_all_random_draws_are_independent_of_the_threefry_setting():
    key = gj.keys.run_key(1)
    chain = graphs.chain(4)
    for draw in (
        gj.uniform_peers(4, 0.5),
        gj.pairing(4, 0.5),
        gj.schedules.random_turn(chain, 0.5),
        gj.schedules.bernoulli(chain, [0.3, 0.6]),
    ):
        rounds = [jax.vmap(lambda step, draw=draw: draw(key, step))(jnp.arange(1, 30))]
        with jax.threefry_partitionable(False):
            rounds.append(jax.vmap(lambda step, draw=draw: draw(key, step))(jnp.arange(1, 30)))
        for one, other in zip(*map(jax.tree.leaves, rounds), strict=True):
            np.testing.assert_array_equal(one, other)
    absent = gj.absence.draw_absences(key, 1, 30, 4, 0.5)
    with jax.threefry_partitionable(False):
        np.testing.assert_array_equal(absent, gj.absence.draw_absences(key, 1, 30, 4, 0.5))


@pytest.mark.parametrize("make", [gj.push_sum, gj.gosgd, lambda: gj.elastic_gossip(0.3)])
@pytest.mark.slow
def test_delayed_mixing_leaves_equal_bfloat16_replicas_unchanged(make, rng):
    optimizer = gj.decentralise(optax.sgd(0.1), gj.delayed(make()), gj.uniform_peers(4, p=0.5))
    start = jnp.broadcast_to(jnp.asarray(rng.uniform(1, 2, 50), jnp.bfloat16), (4, 50))

    def train(params):
        def step(carry, _):
            params, state = carry
            updates, state = optimizer.update(jnp.zeros_like(params), state, params)
            return (optax.apply_updates(params, updates), state), None

        return jax.lax.scan(step, (params, optimizer.init(params)), None, 100)[0][0]

    found = jax.jit(jax.vmap(train, axis_name="workers"))(start)
    np.testing.assert_array_equal(found, start)
