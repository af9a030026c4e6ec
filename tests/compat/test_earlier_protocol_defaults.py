"""Runs that began before 0.9.0 keep the defaults of their protocol."""

import pytest

from gossip_jax.runner.config import Config, resolve, to_stored
from gossip_jax.runner.storage.migrations.settings import (
    from_stored,
    kept_defaults,
    upgrade,
)


@pytest.mark.parametrize(
    ("given", "stored", "earlier"),
    [
        ({"workers": 16}, {}, {"routes": "matchings"}),
        ({"protocol": "diloco"}, {"momentum": 0.99, "learning_rate": 0.001}, {}),
        ({"protocol": "gradient_tracking", "peers": "pairing"}, {"p": 1 / 32}, {}),
        (
            {"protocol": "quasi_global_momentum", "optimizer": "adamw"},
            {"optimizer_args": []},
            {"optimizer_args": ("b1=0.9",)},
        ),
    ],
)
def test_the_same_settings_continue_as_they_began(given, stored, earlier):
    config = resolve(Config(**given))
    old = to_stored(config) | stored
    del old["shuffle_intervals"]
    expected = stored | earlier
    assert resolve(from_stored(old)).select(expected) == expected
    assert config.replace(**kept_defaults(config, upgrade(old))).select(expected) == expected
