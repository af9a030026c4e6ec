"""Accuracy counts every example, and the consensus distance follows its formula."""

import equinox
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType

from gossip_jax._training import metrics


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 3, 10, 22, 23, 24, 500])
def test_every_example_is_scored_once_whatever_the_batch_size(batch_size, rng):
    inputs, kernel = rng.normal(size=(23, 4)), rng.normal(size=(4, 3))
    inputs, kernel = jnp.asarray(inputs, jnp.float32), jnp.asarray(kernel, jnp.float32)
    labels = rng.integers(0, 3, 23)
    # The last example is correct, so scoring its copies in a padded batch would raise the accuracy.
    labels[-1] = np.argmax(inputs[-1] @ kernel)
    want = (np.argmax(inputs @ kernel, axis=1) == labels).sum()
    score = jax.jit(lambda x, y: metrics.num_correct(lambda x: x @ kernel, x, y, batch_size))
    assert score(inputs, jnp.asarray(labels, jnp.int32)) == want
    assert 0 < want < 23


@pytest.mark.slow
def test_labels_may_be_of_any_integer_type():
    """Datasets use uint8, which JAX's strict promotion would not compare with int32."""
    for dtype in (jnp.uint8, jnp.int16, jnp.int32):
        found = metrics.num_correct(lambda x: x, jnp.eye(3), jnp.array([0, 1, 1], dtype))
        assert found == 2


def test_none_of_no_examples_is_correct():
    count = metrics.num_correct(lambda x: x, np.zeros((0, 3), np.float32), np.zeros(0, np.int32))
    assert (count, count.dtype) == (0, jnp.int32)


def test_a_test_set_may_be_numpy_arrays():
    assert metrics.num_correct(lambda x: x, np.eye(3, dtype=np.float32), np.array([0, 1, 1])) == 2


@pytest.mark.parametrize("shape", [(3, 1), (2,), (6,)])
def test_inputs_and_labels_must_have_the_same_length(shape):
    with pytest.raises(ValueError, match=r"num_correct: labels must be integers \[3\], one for each"):
        metrics.num_correct(lambda x: x, jnp.eye(3), jnp.zeros(shape, int))


def test_a_diverged_replica_gets_no_example_right():
    """argmax of NaNs is 0, which would count all examples of class 0."""
    scores = jnp.array([[jnp.nan, jnp.nan], [2, 1], [1, jnp.nan]])
    assert metrics.num_correct(lambda x: x, scores, jnp.zeros(3, int)) == 1


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("num_workers", "dtype", "tolerance"),
    [(3, jnp.float32, 1e-6), (1, jnp.float32, 1e-6), (8, jnp.bfloat16, 2**-8)],
)
def test_mean_replica_and_consensus_distance_follow_their_formulas(num_workers, dtype, tolerance, rng):
    shapes = {"kernel": (4, 3), "blocks": [(5,), ()]}
    params = jax.tree.map(
        lambda shape: jnp.asarray(rng.normal(size=(num_workers, *shape)), dtype),
        shapes,
        is_leaf=lambda shape: isinstance(shape, tuple),
    )
    flat = np.concatenate(
        [np.asarray(leaf, np.float64).reshape(num_workers, -1) for leaf in jax.tree.leaves(params)],
        axis=1,
    )
    mean = metrics.mean_replica(params)
    flat_mean = np.concatenate([np.asarray(leaf, np.float64).ravel() for leaf in jax.tree.leaves(mean)])
    np.testing.assert_allclose(flat_mean, flat.mean(axis=0), rtol=tolerance, atol=tolerance)
    assert jax.tree.map(lambda leaf: leaf.dtype, mean) == jax.tree.map(lambda leaf: leaf.dtype, params)

    # The distance is from the mean in float32, also for bfloat16 replicas.
    want = np.sqrt(((flat - flat.mean(axis=0)) ** 2).sum(axis=1).mean())
    distance = metrics.consensus_distance(params)
    assert distance.dtype == jnp.float32
    np.testing.assert_allclose(distance, want, rtol=1e-5, atol=1e-6)


def test_the_distance_has_the_same_bits_for_numpy_arrays_jax_arrays_and_under_jit(rng):
    for _ in range(10):
        params = [rng.standard_normal((3, size), np.float32) for size in (5, 300, 17, 64)]
        expected = metrics.consensus_distance(jax.device_put(params))
        assert metrics.consensus_distance(params) == expected
        assert metrics.consensus_distance([*params[:2], *jax.device_put(params[2:])]) == expected
        assert jax.jit(metrics.consensus_distance)(params) == expected


def test_equal_replicas_have_consensus_distance_zero():
    params = {"kernel": jnp.ones((4, 3)), "none": {}}
    assert metrics.consensus_distance(params) == 0
    assert metrics.consensus_distance({}) == 0


@pytest.mark.slow_but_one
@pytest.mark.parametrize("kind", [None, AxisType.Auto, AxisType.Explicit], ids=str)
def test_only_floating_point_leaves_are_averaged(kind):
    params = {
        "kernel": jnp.array([[1.0], [3.0]]),
        "count": jnp.array([16777217, 5]),  # which float32 cannot hold
        "flag": jnp.array([True, False]),
        "key": jax.random.split(jax.random.key(0)),
        "none": None,
    }
    if kind is not None:  # sharded over two devices
        mesh = jax.make_mesh((2,), ("workers",), axis_types=(kind,))
        params = jax.device_put(params, jax.NamedSharding(mesh, jax.P("workers")))
    mean = metrics.mean_replica(params)
    assert mean["kernel"] == 2
    assert (mean["count"], mean["count"].dtype) == (16777217, jnp.int32)
    assert mean["flag"]
    assert mean["flag"].dtype == bool
    assert mean["key"] == jax.random.split(jax.random.key(0))[0]
    assert mean["none"] is None
    assert metrics.consensus_distance(params) == 1


@pytest.mark.slow
def test_a_module_with_static_fields_and_functions_has_a_mean_that_can_be_called():
    keys = jax.random.split(jax.random.key(0), 3)

    @equinox.filter_vmap
    def make(key):
        return equinox.nn.MLP(2, 1, width_size=4, depth=1, key=key)

    params = make(keys)
    mean = metrics.mean_replica(params)
    assert mean(jnp.ones(2)).shape == (1,)
    np.testing.assert_allclose(
        mean.layers[0].weight, params.layers[0].weight.mean(axis=0), rtol=0, atol=1e-6
    )
    assert metrics.consensus_distance(params) > 0.1


def test_consensus_distance_of_complex_replicas_counts_both_parts(rng):
    parts = rng.normal(size=(3, 5, 2)).astype(np.float32)
    whole = jnp.asarray(parts[..., 0] + 1j * parts[..., 1])
    np.testing.assert_allclose(metrics.mean_replica(whole), whole.mean(axis=0), rtol=1e-6)
    np.testing.assert_allclose(
        metrics.consensus_distance(whole), metrics.consensus_distance(jnp.asarray(parts)), rtol=1e-6
    )


@pytest.mark.parametrize("of", [metrics.mean_replica, metrics.consensus_distance])
def test_the_parameters_of_a_single_worker_are_refused(of):
    """As inside a mapped step, where the leading axis is not the workers'."""
    for params in ({"w": jnp.zeros((5, 3)), "b": jnp.zeros(3)}, {"scale": jnp.zeros(())}):
        with pytest.raises(ValueError, match="params must be those of all workers"):
            of(params)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("dtype", "num_workers"), [("float32", 3), ("float32", 4), ("bfloat16", 3)])
def test_a_frozen_mask_survives_the_mean_and_adds_no_distance(dtype, num_workers):
    mask = jnp.array([0, jnp.finfo(dtype).min, -jnp.inf], dtype)
    weights, masks = jnp.arange(num_workers, dtype=dtype), jnp.stack([mask] * num_workers)
    assert metrics.mean_replica(masks).tolist() == mask.tolist()
    assert metrics.consensus_distance((weights, masks)) == pytest.approx(np.arange(num_workers).std())
    for entry in (1, 2):  # which one worker does not share
        assert not jnp.isfinite(metrics.consensus_distance(masks.at[0, entry].set(0)))


def test_within_a_step_a_mean_that_only_broadcasts_is_refused():
    params = jnp.arange(6.0).reshape(2, 3)
    distance = jax.vmap(metrics.consensus_distance, (0, None), axis_name="workers")
    assert distance(params, params.mean(axis=0))[0] == pytest.approx(np.sqrt(6.75))
    with pytest.raises(ValueError, match="shapes of one replica"):
        distance(params, params)
