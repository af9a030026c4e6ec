"""Compositions that would push replicas apart are refused, and their correct neighbours are not."""

import jax
import jax.numpy as jnp
import optax
import pytest

import gossip_jax as gj

RING = gj.schedules.static(gj.graphs.ring(4))
GOSSIP, SGD = gj.dpsgd(), optax.sgd(0.1)


def trace(optimizer, dtype=jnp.float32):
    def step(params):
        return optimizer.update(params, optimizer.init(params), params, round=RING(key, 1))

    key, params = gj.keys.run_key(0), {name: jnp.ones((4, 2), dtype) for name in "ab"}
    with jax.numpy_dtype_promotion("standard"):  # optax mixes types
        jax.eval_shape(jax.vmap(step, axis_name="workers"), params)


def joined(local=SGD, protocol=GOSSIP):
    return gj.decentralise(local, protocol, RING)


WRONG = {
    "by hand": optax.chain(optax.clip(1.0), GOSSIP, optax.adam(0.1)),
    "masked": optax.chain(optax.masked(GOSSIP, {"a": True, "b": False}), SGD),
    "schedule": optax.chain(joined(optax.sgd(1.0)), optax.scale_by_schedule(lambda _: 0.1)),
    "injected": optax.chain(joined(optax.identity()), optax.inject_hyperparams(optax.sgd)(0.1)),
    "periodic": optax.chain(joined(optax.trace(0.9), gj.local_sgd(2)), optax.scale(-0.1)),
    "tracking": optax.chain(joined(optax.identity(), gj.gradient_tracking()), SGD),
    "function": joined(SGD, lambda local: optax.chain(GOSSIP, optax.clip(1.0), local)),
}
RIGHT = {
    "only an exchange": joined(optax.identity()),
    "rate first": optax.chain(SGD, joined(optax.identity()), optax.zero_nans()),
    "mean gradient": optax.chain(joined(optax.identity(), gj.all_reduce()), SGD),
    "outer optimizer": joined(joined(), gj.diloco(period=2)),
    "other leaves": joined(
        SGD,
        lambda local: optax.partition({0: optax.chain(SGD, GOSSIP), 1: local}, {"a": 0, "b": 1}),
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_a_learning_rate_after_an_exchange_is_refused(name):
    with pytest.raises(ValueError, match="push the replicas apart"):
        trace(WRONG[name])


@pytest.mark.parametrize("name", RIGHT)
def test_a_correct_order_is_accepted(name):
    trace(RIGHT[name])


def with_master_weights(inner):
    def init(params):
        master = optax.tree.cast(params, jnp.float32)
        return master, inner.init(master)

    def update(grads, state, params, **_):
        updates, inner_state = inner.update(optax.tree.cast(grads, jnp.float32), state[1], state[0])
        master = optax.apply_updates(state[0], updates)
        moves = jax.tree.map(lambda new, old: new.astype(old.dtype) - old, master, params)
        return moves, (master, inner_state)

    return optax.GradientTransformationExtraArgs(init, update)


@pytest.mark.slow
def test_master_weights_are_refused_inside_a_protocol_that_exchanges_parameters():
    with pytest.raises(ValueError, match="master weights"):
        trace(joined(with_master_weights(SGD)), jnp.bfloat16)
    trace(joined(with_master_weights(SGD), gj.all_reduce()), jnp.bfloat16)
    trace(with_master_weights(joined()), jnp.bfloat16)
    trace(joined(optax.adamw(1.0, weight_decay=1.0)), jnp.bfloat16)
