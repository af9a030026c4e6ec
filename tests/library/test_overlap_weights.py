"""`overlap.exchange` with workers that count unequally."""

import jax
import numpy as np
import optax
import pytest

import gossip_jax as gj

MASKS = [-np.inf, np.finfo(np.float32).min, 0]


def exchanged(protocol, replicas, weights, devices=1):
    count = len(weights)
    round = gj.pairing(count, p=1.0)(gj.keys.run_key(0), 1)

    def exchange(params, weights):
        return gj.overlap.exchange(protocol, params, protocol.init(params), round, weights)[0]

    workers = gj.place(count, devices=jax.devices()[:devices])
    return np.asarray(workers.map(exchange, (0, None))(np.float32(replicas), np.float32(weights)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "weights", "devices"),
    [("bfloat16", (4, 1), 1), ("float16", (7, 3, 1), 3), ("bfloat16", (9, 5, 4, 3, 2, 1), 2)],
)
def test_narrow_local_sgd_takes_the_weighted_mean_and_keeps_equal_entries(dtype, weights, devices, rng):
    equal = np.tile(np.float32([*rng.normal(size=5000), *MASKS]), (len(weights), 1))
    different = rng.uniform(-1, 1, (len(weights), 100))
    found = exchanged(
        gj.local_sgd(1, wire_dtype=dtype), np.hstack([different, equal]), weights, devices
    )
    np.testing.assert_array_equal(found[:, 100:], equal)
    precision = 2**-8 if dtype == "bfloat16" else 2**-11
    for replica in found[:, :100]:
        np.testing.assert_allclose(replica, np.average(different, 0, weights), atol=3 * precision)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "protocol",
    [
        gj.diloco(optax.sgd(0.7, momentum=0.9), 1, wire_dtype="bfloat16"),
        gj.sparse_loco(gj.compression.top_k(0.25), 1),
        gj.elastic_gossip(0.5, wire_dtype="bfloat16"),
        gj.elastic_gossip(0.5, wire_bits=4),
    ],
)
def test_other_lossy_messages_leave_equal_replicas_as_they_are(protocol, rng):
    equal = np.tile(rng.normal(size=256).astype(np.float32), (2, 1))
    np.testing.assert_array_equal(exchanged(protocol, equal, (4, 1)), equal)


@pytest.mark.parametrize("weight", [0, -1, np.inf, np.nan])
def test_a_weight_that_is_not_positive_is_refused_also_under_jit(weight):
    def exchange(params):
        return gj.overlap.exchange(
            gj.local_sgd(1), params, (), gj.rounds.silent_round(2, 1), [1, weight]
        )

    with pytest.raises(ValueError, match=f"weights must be positive and finite; got .1.0, {weight}"):
        gj.place(2, "vmap").map(exchange)(np.zeros(2))


@pytest.mark.parametrize("protocol", [gj.gossiping_sgd(), gj.push_sum(), gj.dpsgd()])
def test_other_protocols_refuse_weights(protocol):
    with pytest.raises(ValueError, match="weights need elastic_gossip"):
        exchanged(protocol, np.zeros((2, 1)), (4, 1))
