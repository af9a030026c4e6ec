"""A user's protocol, compressor and graph, each equal to a built-in one."""

import optax

import gossip_jax as gj
from gossip_jax.mixing import graph_weights


def mixing(part=0.0):
    def update(updates, state, params=None, *, round=None, **_):
        return gj.exchange.mix(updates, params, round, part * graph_weights(round), "workers"), state

    return gj.Protocol(optax.init_empty_state, update)


def largest(fraction):
    return gj.compression.top_k(fraction)


def circle(workers):
    return [(one, (one + 1) % workers) for one in range(workers)]
