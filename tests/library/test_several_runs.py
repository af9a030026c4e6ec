"""The optax form beside further axes, such as one of seeds, and with values of each worker's own."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax.runner.trainer.tracing.traces import equations
from tests.support import hlo

W, LARGE = 4, 2**16  # from this size on, silent steps are compiled separately
BOTH = jax.P("runs", "workers")


def steps(optimizer, params, count=4):
    def step(carry, _):
        params, state = carry
        return gj.apply_gradients(optimizer, 0.5 * params, state, params), None

    return jax.lax.scan(step, (params, optimizer.init(params)), length=count)[0][0]


def on_mesh(function, check_vma):
    def on_device(params, setting):
        return function(params[0, 0], setting[0])[None, None]

    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, W)), ("runs", "workers"))
    specs = {"in_specs": (BOTH, jax.P("runs")), "out_specs": BOTH}
    return jax.jit(jax.shard_map(on_device, mesh=mesh, check_vma=check_vma, **specs))


@pytest.mark.parametrize(
    ("protocol", "size"),
    [
        (gj.elastic_gossip(0.25), 3),
        (gj.elastic_gossip(0.25), LARGE),
        (gj.gosgd(), 3),
        (gj.noloco(2), 3),
    ],
    ids=["elastic_gossip", "large", "gosgd", "noloco"],
)
@pytest.mark.every_platform
@pytest.mark.slow
def test_runs_on_a_mesh_axis_may_each_have_their_own_p(protocol, size, rng):
    def train(params, p):
        return steps(gj.decentralise(optax.sgd(0.1), protocol, gj.pairing(W, p)), params)

    params, p = rng.normal(size=(2, W, size)).astype("f4"), np.float32([0.1, 0.9])
    expected = jax.jit(jax.vmap(jax.vmap(train, (0, None), axis_name="workers")))(params, p)
    np.testing.assert_allclose(on_mesh(train, check_vma=False)(params, p), expected, atol=1e-5)


@pytest.mark.slow
def test_with_a_constant_key_a_further_mesh_axis_costs_no_collective():
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.25), gj.pairing(W, 0.1))

    def step(params, count):
        state = optimizer.init(params)._replace(count=count)
        return gj.apply_gradients(optimizer, params, state, params)[0]

    lowered = on_mesh(step, check_vma=False).lower(np.ones((2, W), "f4"), np.zeros(2, "i4"))
    assert not hlo.collectives(hlo.unconditional(lowered.compile().as_text()))


@pytest.mark.slow
def test_under_a_vmap_over_runs_only_the_routes_that_one_of_them_uses_are_run(collectives_run):
    def exchange(params, peer):
        return gj.elastic_gossip(0.25).update(0 * params, (), params, round=gj.Round(peer))[0]

    mapped, params = jax.pmap(jax.vmap(exchange), "workers", in_axes=(0, None)), np.ones((W, 2), "f4")
    silent, one_pair = [-1] * W, [1, 0, -1, -1]
    assert collectives_run(mapped, params, np.array([silent, silent])) == 0
    assert collectives_run(mapped, params, np.array([one_pair, one_pair])) == W


@pytest.mark.slow
def test_runs_under_vmap_equal_separate_runs_if_silent_steps_are_compiled_separately(rng):
    def train(params, key):
        protocol, schedule = gj.elastic_gossip(0.25), gj.pairing(W, 0.2)
        return steps(gj.decentralise(optax.sgd(0.1), protocol, schedule, key), params, count=8)

    one_run = jax.jit(jax.vmap(train, (0, None), axis_name="workers"))
    params, keys = rng.normal(size=(2, W, LARGE)).astype("f4"), jax.random.split(jax.random.key(0))
    expected = [*map(one_run, params, keys)]
    np.testing.assert_allclose(jax.jit(jax.vmap(one_run))(params, keys), expected, atol=1e-6)


@pytest.mark.parametrize("platform", ["cpu", "gpu", "tpu"])
def test_runs_under_vmap_share_the_condition_of_each_loop(platform, monkeypatch, rng):
    """Otherwise JAX transposes the whole state into and out of the loop."""
    monkeypatch.setattr(axis, "_platform", lambda: platform)

    def run(params, key):
        optimizer = gj.decentralise(
            optax.sgd(0.1, 0.9), gj.elastic_gossip(0.3), gj.uniform_peers(W, 0.3), key
        )
        return steps(optimizer, params, count=8)

    params = rng.normal(size=(W, 3, 4 * LARGE)).astype("f")
    keys = jax.random.split(jax.random.key(0), 3)
    together = jax.jit(jax.vmap(jax.vmap(run), (0, None), axis_name="workers"))
    found = [one for one, _ in equations(together.trace(params, keys).jaxpr.jaxpr)]
    loops = [one.params["cond_jaxpr"] for one in found if one.primitive.name == "while"]
    assert {loop.out_avals[0].shape for loop in loops} == {()}
    alone = jax.jit(jax.vmap(run, (0, None), axis_name="workers"))
    expected = np.stack([alone(params[:, index], keys[index]) for index in range(3)], axis=1)
    np.testing.assert_allclose(together(params, keys), expected, atol=1e-6)


def with_key(name, key):
    compressor, ring = gj.compression.random_k(0.5), gj.schedules.static(gj.graphs.ring(W))
    return {
        "rounds": lambda: (gj.elastic_gossip(0.25), gj.pairing(W, 0.5), key),
        "choco": lambda: (gj.choco(compressor, 0.5, key=key), ring),
        "diloco": lambda: (gj.diloco(period=2, compressor=compressor, key=key),),
    }[name]()


@pytest.mark.parametrize(("name", "size"), [("rounds", LARGE), ("choco", 8), ("diloco", 8)])
@pytest.mark.slow
def test_under_vmap_workers_with_keys_of_their_own_follow_that_of_the_first(name, size, rng):
    def train(params, key):
        return steps(gj.decentralise(optax.sgd(0.1), *with_key(name, key)), params)

    params, keys = rng.normal(size=(W, size)).astype("f4"), jax.random.split(jax.random.key(0), W)
    found = jax.jit(jax.vmap(train, axis_name="workers"))(params, keys)
    expected = jax.jit(jax.vmap(train, (0, None), axis_name="workers"))(params, keys[0])
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize("size", [3, LARGE])
@pytest.mark.parametrize("protocol", [gj.elastic_gossip(0.25), gj.all_reduce(), gj.local_sgd(2)])
def test_under_vmap_workers_on_an_explicit_mesh_axis_are_refused(protocol, size):
    optimizer = gj.decentralise(optax.sgd(0.1), protocol, gj.pairing(W, 0.5))

    def step(params):
        return gj.apply_gradients(optimizer, params, optimizer.init(params), params)

    with jax.set_mesh(jax.make_mesh((2,), ("data",))), pytest.raises(ValueError, match="stacked"):
        jax.jit(jax.vmap(step, axis_name="workers"))(jax.device_put(jnp.ones((W, size)), jax.P("data")))
