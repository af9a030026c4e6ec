"""Communication creates no non-finite values: not from masks, and not by overflow in narrow dtypes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import exchange
from tests.support import cases

DTYPES = ("float32", "bfloat16", "float16")


def assert_masks_survive(variant, place, apply):
    num_workers = place.num_workers

    def mask(dtype):
        info = jnp.finfo(dtype)
        return np.tile(np.array([0, -np.inf, info.min, info.max], info.dtype), (num_workers, 1))

    params = {dtype: mask(dtype) for dtype in DTYPES}
    grads = jax.tree.map(lambda p: np.zeros((num_workers, 5, 4), p.dtype), params)
    optimizer = cases.optimizer_of(variant, optax.set_to_zero(), num_workers)
    trained, state = cases.train(optimizer, place, params, grads, apply)
    for dtype in DTYPES:
        np.testing.assert_array_equal(trained[dtype].astype("f"), params[dtype].astype("f"), dtype)
    assert not any(np.isnan(leaf.astype("f")).any() for leaf in jax.tree.leaves(state))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("variant", cases.variants("local_sgd", "elastic_gossip, delayed"))
def test_frozen_masks_stay_unchanged(variant):
    assert_masks_survive(variant, gj.place(3, "vmap"), apply=False)


@pytest.mark.parametrize(
    ("variant", "where", "num_workers"),
    [
        ("local_sgd", "two a device", 6),
        ("elastic_averaging", "pmap", 3),
        ("local_sgd, bfloat16 wire", "pmap", 3),
        ("local_sgd, bfloat16 wire", "two a device", 6),
    ],
)
@pytest.mark.slow
def test_frozen_masks_stay_unchanged_across_devices(variant, where, num_workers):
    assert_masks_survive(variant, cases.placement(where, num_workers), apply=True)


@pytest.mark.parametrize(
    ("where", "num_workers"), [("pmap", 3), ("pmap", 4), ("vmap", 4), ("vmap", 35), ("two a device", 6)]
)
@pytest.mark.slow_but_one
def test_a_mean_neither_overflows_nor_underflows(where, num_workers):
    def values(dtype):
        info = jnp.finfo(dtype)
        tiny = info.smallest_subnormal if dtype == "float16" else 1e-30
        return np.tile(
            np.array([info.max, info.min, 0.75 * float(info.max), tiny], info.dtype), (num_workers, 1)
        )

    tree = {dtype: values(dtype) for dtype in DTYPES}
    means = cases.placement(where, num_workers).map(lambda x: exchange.mean(x, "workers"))(tree)
    for dtype in DTYPES:
        actual, expected = np.asarray(means[dtype], np.float64), tree[dtype].astype(np.float64)
        np.testing.assert_allclose(
            actual, expected, rtol=2 * float(jnp.finfo(dtype).eps), err_msg=dtype
        )


@pytest.mark.parametrize(
    ("protocol", "backend"),
    cases.in_turn([gj.elastic_gossip(0.5), gj.push_sum(), gj.local_sgd(1)], cases.BACKENDS),
)
@pytest.mark.slow_but_one
def test_opposite_extremes_average_to_zero(protocol, backend):
    params = {d: np.array([[jnp.finfo(d).max], [jnp.finfo(d).min]], jnp.dtype(d)) for d in DTYPES}
    grads = jax.tree.map(lambda p: np.zeros((2, 1, 1), p.dtype), params)
    optimizer = gj.decentralise(optax.set_to_zero(), protocol, gj.schedules.static(gj.graphs.ring(2)))
    trained, _ = cases.train(optimizer, gj.place(2, backend), params, grads, apply=False)
    assert [leaf.astype("f").tolist() for leaf in trained.values()] == [[[0], [0]]] * 3


@pytest.mark.parametrize("apply", [True, False])
@pytest.mark.slow_but_one
def test_an_outer_step_saturates_at_the_range_of_float16(apply):
    optimizer = gj.decentralise(optax.sgd(1.0), gj.diloco(optax.sgd(4.0), period=1))
    params, grads = np.full(2, 60000, np.float16), np.full((2, 1), -4000, np.float16)
    assert cases.train(optimizer, gj.place(2, "vmap"), params, grads, apply)[0].tolist() == [65504] * 2
