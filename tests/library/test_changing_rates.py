"""p and α as optax schedules, a function as the schedule, and the consensus distance in a step."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax.protocols import SPECS

KEY, STEPS, START = gj.keys.schedule_key(0), np.arange(1, 13, dtype=np.int32), np.arange(4.0) ** 2


def stacked(draw):
    return jax.jit(jax.vmap(draw, (None, 0)))(KEY, STEPS)


def trained(protocol, draw=None):
    optimizer = gj.decentralise(optax.sgd(0.5), protocol, draw)

    def worker(params):
        def step(carry, _):
            return gj.apply_gradients(optimizer, 0 * params, *carry)[::-1], None

        return jax.lax.scan(step, (optimizer.init(0 * params), params), length=len(STEPS))[0][1]

    return jax.vmap(worker, axis_name="workers")(START.astype(np.float32))


def in_turn(p):
    return gj.schedules.random_turn(gj.graphs.ring(4), p)


@pytest.mark.parametrize(
    "make",
    [
        lambda p: gj.uniform_peers(4, p),
        pytest.param(lambda p: gj.pairing(4, p), marks=pytest.mark.slow),
        pytest.param(in_turn, marks=pytest.mark.slow),
    ],
)
def test_a_schedule_of_p_counts_from_0_and_keeps_the_rounds_of_its_values(make):
    found = gj.in_contact(stacked(make(lambda count: jnp.where(count < 6, 0.3, 1.0))))
    np.testing.assert_array_equal(found[:6], gj.in_contact(stacked(make(0.3)))[:6])
    np.testing.assert_array_equal(found[6:], gj.in_contact(stacked(make(1.0)))[6:])
    with pytest.raises(ValueError, match="p changes with the step"):
        make(optax.constant_schedule(0.5)).route_probability()


@pytest.mark.slow
def test_a_falling_alpha_equals_numpy():
    def alpha(count):
        return 0.25 / (1 + jnp.asarray(count, float))

    x, y, center, draw = START, START, 0.0, gj.pairing(4, 0.5)
    for count, contact in enumerate(np.asarray(gj.in_contact(stacked(draw)), float)):
        rate = float(alpha(count))
        x = x - rate * (contact.sum(axis=1) * x - contact @ x)
        y, center = y - rate * (y - center), center + rate * (y - center).sum()
    np.testing.assert_allclose(trained(gj.elastic_gossip(alpha), draw), x, rtol=1e-5)
    np.testing.assert_allclose(trained(gj.elastic_averaging(alpha)), y, rtol=1e-5)


@pytest.mark.slow
def test_a_function_is_a_schedule_and_its_rounds_get_their_steps():
    draw, protocol = gj.pairing(4, 0.5), gj.elastic_gossip(optax.linear_schedule(0.5, 0.1, 12))
    with jax.numpy_dtype_promotion("standard"):
        own = trained(protocol, lambda key, t: gj.Round(draw(key, t).peer))
        np.testing.assert_allclose(own, trained(protocol, draw), rtol=1e-6)
    with pytest.raises(TypeError, match=r"must return one gossip_jax\.Round"):
        trained(protocol, lambda key, t: draw(key, t).peer)
    with pytest.raises(TypeError, match="draw must be"):
        trained(protocol, gj.pairing)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_the_consensus_distance_inside_a_step_is_that_of_the_stacked_replicas(backend, rng):
    params = {"w": rng.normal(size=(4, 3, 3)), "b": START, "mask": np.full((4, 3), -np.inf)}
    params = jax.tree.map(np.float32, params)
    found = gj.place(4, backend).map(gj.metrics.consensus_distance)(params)
    np.testing.assert_allclose(found, np.full(4, gj.metrics.consensus_distance(params)), rtol=1e-6)


@pytest.mark.slow
def test_every_protocol_is_counted_by_the_call_that_made_it():
    rounds, params = stacked(gj.schedules.static(gj.graphs.ring(4))), [np.zeros((8, 8), "f")] * 4
    made = []
    for spec in SPECS.values():
        options = {one.name: one.default_for(4) for one in spec.options}
        options |= {"period": 4} if spec.has("period") else {}
        made.append((spec.build(**options), spec.count(rounds, params, **options)))
    made.append(
        (
            gj.sparse_loco(period=4),
            SPECS["sparse_loco"].count(
                rounds, params, period=4, compressor=gj.compression.top_k(1 / 32, chunk=4096)
            ),
        )
    )
    for protocol, expected in made:
        name, arguments = protocol.origin
        found = SPECS[name].count(rounds, params, **arguments)
        assert (found.exchanges, *found.bytes_sent) == (expected.exchanges, *expected.bytes_sent), name
