"""A protocol whose state follows the learning rate must be told that rate."""

import functools

import jax
import jax.numpy as jnp
import optax
import pytest

import gossip_jax as gj
from gossip_jax.protocols import SPECS

FACTORIES = {
    "corrected_gossip": functools.partial(gj.corrected_gossip, 0.5, 0.125),
    "quasi_global_momentum": gj.quasi_global_momentum,
    "slowmo": functools.partial(gj.slowmo, 2),
}
FORMS = {
    "alone": lambda protocol: protocol,
    "masked": lambda protocol: lambda local: optax.chain(local, optax.masked(protocol, True)),
    "chained": lambda protocol: lambda local: optax.chain(local, gj.dpsgd(), protocol),
}


def test_these_are_all_such_protocols():
    assert FACTORIES.keys() == {name for name, spec in SPECS.items() if spec.follows_learning_rate}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", FACTORIES)
def test_it_is_refused_without_the_rate_however_it_is_wrapped(name, form):
    def init(**rate):
        local, protocol = optax.sgd(optax.constant_schedule(0.1)), FACTORIES[name](**rate)
        return jax.eval_shape(gj.decentralise(local, FORMS[form](protocol)).init, jnp.zeros(2))

    init(learning_rate=0.1)
    init(learning_rate=optax.constant_schedule(0.1))
    with pytest.raises(ValueError, match=f"{name}: .* Pass its schedule as learning_rate="):
        init()


def test_an_injected_rate_is_refused_because_it_would_pass_for_a_constant():
    rate, params = optax.linear_schedule(0.1, 0.0, 10), jnp.zeros(2)
    with jax.numpy_dtype_promotion("standard"), pytest.raises(ValueError, match="static_args"):
        optax.inject_hyperparams(gj.quasi_global_momentum)(learning_rate=rate).init(params)
    optax.inject_hyperparams(gj.quasi_global_momentum, "learning_rate")(learning_rate=rate).init(params)
