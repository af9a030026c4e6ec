"""The plain functions equal the protocols, under every transformation of JAX, and stand alone."""

import collections
import functools
import re
import shutil
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import gossip_jax as gj
from gossip_jax import functional
from gossip_jax.functional import (
    draw_pairing,
    draw_peers,
    easgd_exchange,
    elastic_exchange,
    elastic_update,
    mean_gradient,
    pull_exchange,
    push_exchange,
)
from tests.support import hlo

PARTNER, ACTIVE = np.array([3, 4, 2, 0, 1]), np.array([True, False, False, True, False])  # 0 with 3
AUTO = jax.sharding.AxisType.Auto
RULES = {
    "elastic": lambda params, partner, active: elastic_exchange(params, partner, active, 0.3),
    "pull": pull_exchange,
    "push": push_exchange,
    "easgd": lambda params, _, active: easgd_exchange(params, zeros(params), active.any(), 0.1)[0],
}


def zeros(tree):
    return jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), tree)


def vmap(function, in_axes=0):
    return jax.jit(jax.vmap(function, in_axes, axis_name="workers"))


def pmap(function, in_axes=0):
    return jax.pmap(function, "workers", in_axes=in_axes)


def shard_map(function, in_axes):
    """On five devices, with checks of which values vary between them."""

    def on_device(*blocks):
        rows = [one if axis is None else one[0] for one, axis in zip(blocks, in_axes, strict=True)]
        return function(*rows)[None]

    mesh = jax.sharding.Mesh(jax.devices()[:5], ("workers",))
    specs = tuple(jax.P() if axis is None else jax.P("workers") for axis in in_axes)
    return jax.jit(jax.shard_map(on_device, mesh=mesh, in_specs=specs, out_specs=jax.P("workers")))


def draws(draw, count, *arguments):
    keys = jax.random.split(jax.random.key(0), count)
    return jax.device_get(jax.jit(jax.vmap(lambda key: draw(key, *arguments)))(keys))


@pytest.mark.parametrize("size", [5, 1, 2, 4, 9])
@pytest.mark.slow_but_one
def test_on_equal_rounds_each_function_equals_its_protocol(size, rng):
    def plain(params, center, partner, active, step):
        moved, new_center = easgd_exchange(params, center, step % 2 == 0, 0.1)
        exchanged = [RULES[name](params, partner, active) for name in ("elastic", "pull", "push")]
        return [*exchanged, moved, new_center, mean_gradient(params)]

    def protocols(params, center, partner, active, step):
        round = gj.Round(jnp.where(active, partner, -1), step)

        def run(protocol, state=None):
            updates, state = protocol.update(zeros(params), state, params, round=round)
            return optax.apply_updates(params, updates), state

        pairwise = gj.elastic_gossip(0.3), gj.gossiping_sgd("pull"), gj.gossiping_sgd("push")
        moved, state = run(gj.elastic_averaging(0.1, period=2), gj.ElasticAveragingState(center))
        mean, _ = gj.all_reduce().update(params, None)
        return [*(run(protocol)[0] for protocol in pairwise), moved, state.center, mean]

    axes = 0, None, None, None, None
    ours, theirs = (pmap if size <= 8 else vmap)(plain, axes), vmap(protocols, axes)
    for draw in (draw_pairing, draw_peers):
        for step, round in enumerate(zip(*draws(draw, 25, size, 0.4), strict=True), 1):
            params = {"w": rng.uniform(-1, 1, (size, 2, 3)).astype("f4")}
            center = {"w": rng.uniform(-1, 1, (2, 3)).astype("f4")}
            found, expected = (
                jax.device_get(one(params, center, *round, step)) for one in (ours, theirs)
            )
            jax.tree.map(
                functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-6), found, expected
            )
            np.testing.assert_allclose(found[0]["w"].sum(0), params["w"].sum(0), rtol=0, atol=2e-6)


@pytest.mark.parametrize(
    ("size", "draw", "schedule"),
    [(5, draw_pairing, gj.pairing), (4, draw_pairing, gj.pairing), (3, draw_peers, gj.uniform_peers)],
)
@pytest.mark.slow
def test_a_draw_has_the_distribution_of_its_schedule(size, draw, schedule):
    def frequencies(peers):
        def contacts(peer):
            return frozenset(frozenset((i, k)) for i, k in enumerate(peer) if k >= 0)

        return collections.Counter(map(contacts, peers.tolist()))

    partner, active = draws(draw, 20_000, size, 0.3)
    ours = frequencies(np.where(active, partner, -1))
    theirs = frequencies(draws(lambda key: schedule(size, 0.3)(key, 1).peer, 20_000))
    assert ours.keys() == theirs.keys()
    assert all(abs(ours[one] - theirs[one]) < 4 * (ours[one] + theirs[one]) ** 0.5 for one in ours)


@pytest.mark.parametrize("size", [5, 1, 2])
@pytest.mark.slow
def test_partners_are_mutual_and_only_an_odd_worker_is_left_out(size):
    partner, active = draws(lambda key: draw_pairing(key, size, jax.random.uniform(key)), 100)
    is_alone = partner == np.arange(size)
    assert (np.take_along_axis(partner, partner, 1) == np.arange(size)).all()
    assert (np.take_along_axis(active, partner, 1) == active).all()
    assert (is_alone.sum(axis=1) == size % 2).all()
    assert not active[is_alone].any()


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32])
@pytest.mark.parametrize("mapped", [shard_map, pmap, vmap])
@pytest.mark.slow
def test_a_pair_applies_elastic_update_and_the_others_keep_their_bits_beside_nan(mapped, dtype):
    params = np.array([[1, 2], [np.nan, 5], [-0.0, -np.inf], [5, -6], [-0.0, 1e-40]]).astype(dtype)
    found = np.asarray(mapped(elastic_exchange, (0, None, None, None))(params, PARTNER, ACTIVE, 0.25))
    assert found.dtype == dtype
    assert found[~ACTIVE].tobytes() == params[~ACTIVE].tobytes()
    assert found[ACTIVE].tolist() == [[2, 0], [4, -4]]
    assert elastic_update(params[0], params[3], 0.25).tolist() == [2, 0]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.slow_but_one
def test_shard_map_accepts_parameters_that_start_replicated(rule):
    found = shard_map(RULES[rule], (None, None, None))(np.float32([0.1]), PARTNER, ACTIVE)
    np.testing.assert_array_equal(
        found, vmap(RULES[rule], (0, None, None))(np.float32([[0.1]] * 5), PARTNER, ACTIVE)
    )
    assert rule == "easgd" or (np.asarray(found) == np.float32(0.1)).all()


@pytest.mark.parametrize("mapped", [vmap, pmap, shard_map])
@pytest.mark.slow
def test_derivatives_through_a_scan_equal_those_of_the_formula(mapped, rng):
    rounds = draws(draw_pairing, 3, 5, 0.5)

    def after_rounds(exchange, params, alpha):
        return lax.scan(lambda x, round: (exchange(x, *round, alpha), None), params, rounds)[0]

    def formula(x, partner, active, alpha):
        return jnp.where(active[:, None], x + alpha * (x[partner] - x), x)

    def derivatives(function):
        return jax.grad(lambda *given: (function(*given) ** 3).sum(), (0, 1))(params, jnp.float32(0.3))

    params = rng.normal(size=(5, 2)).astype("f4")
    found = derivatives(mapped(functools.partial(after_rounds, elastic_exchange), (0, None)))
    expected = derivatives(jax.jit(functools.partial(after_rounds, formula)))
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), found, expected)


@pytest.mark.slow
def test_derivatives_with_several_peers_are_the_same_under_vmap_and_pmap(rng):
    def derivatives(mapped):
        exchange = mapped(elastic_exchange, (0, None, None, None))

        def loss(x, alpha):
            return (exchange(x, partner, active, alpha)[:4] ** 3).sum()

        return jax.grad(loss, (0, 1))(params, jnp.float32(0.3))

    partner, active = np.array([1, 0, 1, 1, 0]), np.arange(5) < 4
    params = rng.normal(size=(5, 2)).astype("f4")
    params[4] = np.nan  # of a worker without a contact
    (by_params, by_alpha), expected = derivatives(vmap), derivatives(pmap)
    np.testing.assert_allclose(by_params, expected[0], atol=1e-5)
    assert np.isfinite(expected[1])
    np.testing.assert_allclose(by_alpha, expected[1], atol=1e-5)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.slow
def test_a_round_runs_only_the_collectives_that_one_of_its_runs_needs(rule, collectives_run):
    params = np.ones((5, 2), "f4")
    program = pmap(RULES[rule], (0, None, None)).lower(params, PARTNER, ACTIVE).compile().as_text()
    assert not hlo.collectives(hlo.unconditional(program))
    assert all(len(side_by_side) == 1 for side_by_side in hlo.holders(program))
    two_runs, silent = jax.vmap(RULES[rule], (0, None, 0)), np.zeros(5, bool)
    exchange = pmap(two_runs, (0, None, None))
    assert collectives_run(exchange, params, PARTNER, np.stack([silent, silent])) == 0
    assert collectives_run(exchange, params, PARTNER, np.stack([silent, ACTIVE])) == 5


@pytest.mark.parametrize("check_vma", [True, False])
def test_a_further_mesh_axis_costs_a_collective_only_if_the_round_may_differ_along_it(check_vma):
    mesh = jax.sharding.AbstractMesh((2, 5), ("data", "workers"), (AUTO, AUTO))
    specs = {
        "in_specs": (jax.P("data", "workers"), jax.P(), jax.P()),
        "out_specs": jax.P("data", "workers"),
    }
    exchange = jax.shard_map(RULES["elastic"], mesh=mesh, check_vma=check_vma, **specs)
    assert (
        "psum" in str(jax.make_jaxpr(exchange)(np.ones((2, 5), "f4"), PARTNER, ACTIVE))
    ) != check_vma


def test_the_number_of_ppermutes_is_the_number_of_devices():
    for size in (2, 7, 32):
        mesh, spec = jax.sharding.AbstractMesh((size,), ("workers",), (AUTO,)), jax.P("workers")
        exchange = jax.shard_map(
            RULES["elastic"], mesh=mesh, in_specs=(spec, jax.P(), jax.P()), out_specs=spec
        )
        program = jax.make_jaxpr(exchange)(np.ones(size, "f4"), np.arange(size), np.ones(size, bool))
        assert str(program).count("ppermute") == size


@pytest.mark.slow
def test_under_vmap_the_program_does_not_grow_with_the_workers_and_draws_one_round():
    def program(size):
        def step(params, count):
            key = jax.random.fold_in(jax.random.key(0), count)
            return elastic_exchange(params, *draw_pairing(key, size, 0.5), 0.5)

        return vmap(step).lower(np.ones((size, 3), "f4"), np.zeros(size, "i4")).as_text()

    few, many = program(16), program(256)
    assert few.count("\n") == many.count("\n")
    assert "tensor<256xui32>" in many  # the random bits
    assert "256x256xui32" not in many


@pytest.mark.slow
def test_a_draw_for_another_axis_keeps_each_workers_key():
    keys = jax.random.split(jax.random.key(0), 5)
    partner, _ = vmap(lambda key: draw_peers(key, 5, 0.5, "chips"))(keys)
    np.testing.assert_array_equal(partner, draws(draw_peers, 5, 5, 0.5)[0])


@pytest.mark.parametrize("sets_mesh", [True, False])
def test_under_vmap_sharded_workers_have_a_mean_but_no_exchange(sets_mesh):
    mesh = jax.make_mesh((5,), ("data",))
    params = jax.device_put(
        np.float32([[0], [1], [2], [3], [4]]), jax.NamedSharding(mesh, jax.P("data"))
    )
    with jax.set_mesh(mesh if sets_mesh else None):
        assert vmap(mean_gradient)(params).tolist() == [[2]] * 5
        with pytest.raises(ValueError, match="shard_map"):
            vmap(lambda own: pull_exchange(own, PARTNER, ACTIVE))(params)


def test_gradients_that_shard_map_has_summed_are_refused():
    def step(params, batch):
        grads = {"w": jax.grad(lambda w: w * batch)(params), "frozen": jnp.zeros(())}
        return mean_gradient(grads)["w"]

    batches = np.arange(5, dtype="f4")
    assert shard_map(step, (0, 0))(np.ones(5, "f4"), batches).tolist() == [2] * 5
    with pytest.raises(ValueError, match="its own parameters"):
        shard_map(lambda w, batch: mean_gradient(jax.grad(lambda w: w * batch)(w)), (None, 0))(
            1.0, batches
        )


def test_the_mean_on_a_single_device_is_known_to_be_replicated():
    mesh = jax.sharding.Mesh(jax.devices()[:1], ("workers",))
    for spec in (jax.P(), jax.P("workers")):
        mean = jax.shard_map(mean_gradient, mesh=mesh, in_specs=spec, out_specs=jax.P())
        assert jax.jit(mean)(np.float32([3])).tolist() == [3]


def test_16_bit_gradients_are_summed_without_overflow():
    mean = vmap(mean_gradient)(np.float16([60_000, 60_000]))
    assert (mean.dtype, mean.tolist()) == (np.float16, [60_000, 60_000])


X, COUNT = np.ones(3, "f4"), {"count": np.int32(1)}


@pytest.mark.parametrize(
    ("function", "arguments", "error", "message"),
    [
        (
            elastic_exchange,
            (COUNT, PARTNER, ACTIVE, 0.5),
            TypeError,
            "params['count'] must hold floating",
        ),
        (elastic_exchange, (X, PARTNER[:4], ACTIVE, 0.5), ValueError, "partner must have shape (5,)"),
        (elastic_exchange, (X, PARTNER, True, 0.5), ValueError, "active must have shape (5,); got ()"),
        (elastic_exchange, (X, ACTIVE, PARTNER, 0.5), TypeError, "partner must hold integer values"),
        (
            elastic_exchange,
            (X, PARTNER + 1, ACTIVE, 0.5),
            ValueError,
            "partner must hold workers from 0",
        ),
        (elastic_exchange, (X, PARTNER, ACTIVE, X), ValueError, "alpha must be one number from 0 to 1"),
        (elastic_exchange, (X, PARTNER, ACTIVE, 0.5, "i"), ValueError, "no worker axis named 'i'"),
        (elastic_update, (X, X[:1], 0.5), ValueError, "peer_params must have shape (3,); got (1,)"),
        (elastic_update, (X, X, np.nan), ValueError, "alpha must be one number from 0 to 1; got nan"),
        (easgd_exchange, (X, X, ACTIVE, 0.1), ValueError, "active must have shape (); got (5,)"),
        (easgd_exchange, (X, X[None], True, 0.1), ValueError, "center must have shape (3,)"),
        (mean_gradient, (COUNT,), TypeError, "grads['count'] must hold floating values; got int32"),
        (mean_gradient, (X, "i"), ValueError, "no worker axis named 'i'"),
        (
            draw_pairing,
            (np.uint32([0, 0]), 4, 32),
            ValueError,
            "p must be one number from 0 to 1; got 32",
        ),
        (draw_peers, (np.uint32([0, 0]), 0, 0.5), ValueError, "num_workers must be at least 1; got 0"),
    ],
)
def test_a_wrong_argument_is_named(function, arguments, error, message):
    with pytest.raises(error, match=re.escape(message)):
        jax.make_jaxpr(lambda: function(*arguments), axis_env=[("workers", 5)])()


@pytest.mark.slow
def test_a_copy_of_the_file_runs_its_example_with_only_jax(tmp_path):
    shutil.copy(functional.__file__, tmp_path)
    script = (
        "import doctest, sys, jax; before = set(sys.modules); import functional; "
        "assert doctest.testmod(functional) == (0, 3); "
        "print(*{name.split('.')[0] for name in set(sys.modules) - before} - sys.stdlib_module_names)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, cwd=tmp_path)
    assert {"functional"} <= set(done.stdout.split()) <= {"functional", "jax", "jaxlib"}, done.stderr
