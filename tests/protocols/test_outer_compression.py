"""Narrow and compressed messages in local SGD, DiLoCo and streaming DiLoCo."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from tests.support import cases

W = 4


def rounded(values, dtype):
    return np.asarray(values, "f").astype(jnp.dtype(dtype)).astype("f")


@pytest.mark.parametrize("where", cases.PLACEMENTS[::-1])
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.slow
def test_diloco_averages_rounded_outer_gradients(where, dtype, rng):
    grads = rng.normal(size=(W, 1, 7)).astype("f")
    optimizer = gj.decentralise(optax.sgd(1.0), gj.diloco(optax.sgd(1.0), 1, wire_dtype=dtype))
    actual, _ = cases.train(optimizer, cases.placement(where, W), np.zeros((W, 7), "f"), grads)
    sent = rounded(grads[:, 0], dtype)
    if where == "two a device":  # each device averages its own workers first
        sent = rounded(sent.reshape(2, 2, 7).mean(axis=1), dtype)
    np.testing.assert_array_equal(actual, np.tile(-rounded(sent.mean(axis=0), dtype), (W, 1)))


def test_local_sgd_keeps_progress_below_the_wire_precision():
    optimizer = gj.decentralise(optax.sgd(2.0**-12), gj.local_sgd(1, wire_dtype="bfloat16"))
    params, grads = np.array([1, 1, 3, 3], "f"), np.ones((W, 3), "f")
    actual, _ = cases.train(optimizer, gj.place(W, "vmap"), params, grads)
    assert actual.tolist() == [2 - 3 * 2.0**-12] * W


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("workers", "devices", "dtype", "weights"),
    [
        (5, 5, "bfloat16", None),
        (5, 1, "float16", None),
        (6, 3, "float16", None),
        (6, 3, "bfloat16", (4, 1, 2, 3, 1, 1)),
    ],
)
def test_a_narrow_wire_conserves_the_mean_replica_of_local_sgd(workers, devices, dtype, weights, rng):
    """The replicas differ by a few steps at a rate of 1e-5, by their size, or not at all."""
    spread = np.repeat([1e-4, 1, 0], 67)
    params = np.float32(
        rng.uniform(0.5, 1, spread.size) + spread * rng.normal(size=(workers, spread.size))
    )
    protocol, round = gj.local_sgd(1, wire_dtype=dtype), gj.rounds.silent_round(workers, 1)
    place = gj.place(workers, "vmap" if devices == 1 else "shard_map", devices=jax.devices()[:devices])
    found = place.map(lambda x: gj.overlap.exchange(protocol, x, protocol.init(x), round, weights)[0])(
        params
    )
    before, after = (np.average(np.asarray(one, float), 0, weights) for one in (params, found))
    np.testing.assert_allclose(after, before, rtol=0, atol=3e-7)
    assert np.ptp(found, axis=0).max() < 0.1
    np.testing.assert_array_equal(found[:, spread == 0], params[:, spread == 0])


@pytest.mark.slow
def test_with_a_narrow_wire_an_inactive_worker_gets_the_mean_and_keeps_a_mask():
    params = np.float32([[1, -np.inf] * 4, [np.nan, -np.inf] * 4, [2, -np.inf] * 4])
    protocol = gj.local_sgd(1, wire_dtype="bfloat16")
    round = gj.rounds.silent_round(3, 1).replace(inactive=jnp.array([False, True, False]))
    step = gj.place(3, "pmap").map(lambda x: gj.overlap.exchange(protocol, x, (), round)[0])
    np.testing.assert_array_equal(step(params), [[1.5, -np.inf] * 4] * 3)


@pytest.mark.parametrize(
    ("make", "backend"),
    [(gj.diloco, "vmap"), (functools.partial(gj.streaming_diloco, fragments=1), "pmap")],
)
@pytest.mark.slow
def test_error_feedback_sends_later_what_compression_left_out(make, backend, rng):
    grads = rng.normal(size=(W, 4, 8)).astype("f")
    protocol = make(optax.sgd(1.0), 1, compressor=gj.compression.top_k(0.25))
    optimizer = gj.decentralise(optax.sgd(1.0), protocol)
    actual, state = cases.train(optimizer, gj.place(W, backend), np.zeros((W, 8), "f"), grads)
    expected, error = np.zeros(8), np.zeros((W, 8))
    for grad in grads.swapaxes(0, 1):
        error += grad
        sent = np.where(np.abs(error) >= np.sort(np.abs(error))[:, -2:-1], error, 0)
        expected, error = expected - sent.mean(axis=0), error - sent
    np.testing.assert_allclose(actual[0], expected, atol=1e-5)
    np.testing.assert_array_equal(actual, np.tile(actual[0], (W, 1)))
    np.testing.assert_allclose(optax.tree.get(state, "error"), error, atol=1e-5)


@pytest.mark.parametrize("name", ["diloco", "streaming_diloco"])
def test_options_without_effect_are_refused(name):
    with pytest.raises(ValueError, match="bits has no effect without a compressor"):
        cases.optimizer_of(name, optax.sgd(0.1), W, bits=2)
    with pytest.raises(ValueError, match="wire_dtype has no effect"):
        cases.optimizer_of(name, optax.sgd(0.1), W, compressor="sign", wire_dtype="float16")


@pytest.mark.slow
def test_a_narrow_mean_works_with_sharded_replicas():
    mesh = jax.make_mesh((2, 2), ("workers", "data"), axis_types=(jax.sharding.AxisType.Auto,) * 2)
    optimizer = gj.decentralise(optax.sgd(1.0), gj.diloco(optax.sgd(1.0), 1, wire_dtype="float16"))
    params = jax.device_put(np.zeros((2, 4), "f"), jax.NamedSharding(mesh, jax.P("workers", "data")))
    grads = np.array([[[60000] * 4], [[40000] * 4]], "f")
    actual, _ = cases.train(optimizer, gj.place(mesh=mesh), params, grads)
    np.testing.assert_allclose(actual, -50000, rtol=1e-3)
