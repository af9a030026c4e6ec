"""`Placement.map` names arguments and results that it cannot use, in every backend."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossip_jax as gj
from tests.support.cases import BACKENDS

W = 4
ROWS = np.ones((W, 2), np.float32)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda mapped: mapped(ROWS), r"got 2 entries, \(0, None\), and 1 arguments"),
        (lambda mapped: mapped(ROWS, 1.0, 2.0), "and 3 arguments"),
        (lambda mapped: mapped(ROWS, b=1.0), "got b by keyword"),
        (lambda mapped: mapped({"x": ROWS[:3]}, 1.0), r"argument 0\['x'\] has shape \(3, 2\)"),
        (lambda mapped: mapped(1.0, 1.0), r"argument 0 has shape \(\)"),
        (
            lambda mapped: mapped.lower(ROWS[:3], 1.0),
            r"leading axis of 4.*argument 0 has shape \(3, 2\)",
        ),
    ],
)
def test_arguments_that_do_not_fit_are_named(backend, call, message):
    mapped = gj.place(W, backend).map(lambda a, b: (a, b), in_axes=(0, None))
    with pytest.raises(ValueError, match=f"^map: .*{message}"):
        call(mapped)


@pytest.mark.parametrize("backend", BACKENDS)
def test_all_arguments_are_stacked_by_default(backend):
    total = gj.place(W, backend).map(lambda a, b, c: a + b["b"] + c)
    np.testing.assert_array_equal(total(ROWS, {"b": ROWS}, ROWS), 3 * ROWS)
    shared = gj.place(W, backend).map(lambda a, b: a + b, in_axes=None)
    np.testing.assert_array_equal(shared(1.0, 2.0), [3.0] * W)


def test_a_leaf_that_is_not_an_array_is_named():
    workers = gj.place(W, "vmap")
    for place in (workers.replicate, workers.scatter, workers.share, workers.split):
        with pytest.raises(TypeError, match=r"only arrays.*\['f'\] is <.*equinox\.partition"):
            place({"x": ROWS, "f": jnp.tanh})


def test_arrays_of_other_libraries_can_be_placed():
    class Tensor:
        def __array__(self, dtype=None, copy=None):
            return np.asarray(ROWS, dtype)

    parts = gj.place(W, "vmap").split({"x": Tensor()})
    np.testing.assert_array_equal(parts["x"][:, 0], ROWS)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_result_that_is_no_array_is_named(backend):
    mapped = gj.place(W, backend).map(lambda a: {"loss": a, "name": "adam"})
    with pytest.raises(ValueError, match=r"result\['name'\] is 'adam', of type str"):
        mapped(ROWS)


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_functions_own_error_is_passed_on(backend):
    def function(a):
        raise ValueError("its own")

    with pytest.raises(ValueError, match=r"^its own"):
        gj.place(W, backend).map(function)(ROWS)


def model():
    return nnx.Linear(2, 1, rngs=nnx.Rngs(0))


def train(linear, x):
    grads = nnx.grad(lambda linear: jnp.mean(linear(x) ** 2))(linear)
    optimizer = nnx.Optimizer(linear, optax.sgd(0.1), wrt=nnx.Param)
    optimizer.update(linear, grads)


def replicas(backend):
    graph, state = nnx.split(model())
    return nnx.merge(graph, gj.place(W, backend).replicate(state))


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_module_that_is_an_argument_and_changes_is_refused(backend):
    def step(linear, x):
        train(linear, x)
        return jnp.mean(linear(x))

    with pytest.raises(ValueError, match=r"its argument of type Linear.*nnx\.split.*nnx\.vmap"):
        gj.place(W, backend).map(step, (0, 0))(replicas(backend), ROWS)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_module_that_is_closed_over_and_changes_is_refused(backend):
    linear = model()

    def step(x):
        train(linear, x)
        return jnp.mean(linear(x))

    with pytest.raises(ValueError, match=r"that it closes over.*nnx\.split.*nnx\.vmap"):
        gj.place(W, backend).map(step)(ROWS)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_module_may_be_read_returned_or_merged(backend):
    placement = gj.place(W, backend)
    read = placement.map(lambda linear, x: linear(x), (0, 0))(replicas(backend), ROWS)

    def returned(linear, x):
        train(linear, x)
        return linear

    graph, state = nnx.split(replicas(backend))

    def merged(state, x):
        linear = nnx.merge(graph, state)
        train(linear, x)
        return nnx.state(linear)

    one = placement.map(returned, (0, 0))(replicas(backend), ROWS)
    other = nnx.merge(graph, placement.map(merged, (0, 0))(state, ROWS))
    np.testing.assert_array_equal(one.kernel[...], other.kernel[...])
    assert np.abs(np.asarray(one.kernel[...]) - np.asarray(replicas(backend).kernel[...])).max() > 0.01
    assert read.shape == (W, 1)


def test_a_state_of_an_optimizer_that_changes_and_is_not_returned_is_refused():
    linear = model()
    graph, state = nnx.split((linear, nnx.Optimizer(linear, optax.sgd(0.1, 0.9), wrt=nnx.Param)))

    def step(state, x):
        linear, optimizer = nnx.merge(graph, state)
        optimizer.update(linear, nnx.grad(lambda linear: jnp.mean(linear(x) ** 2))(linear))
        return nnx.state(linear)

    placement = gj.place(W, "vmap")
    with pytest.raises(ValueError, match=r"changes its argument of type .* in place"):
        placement.map(step)(placement.replicate(state), ROWS)


def test_returning_a_value_derived_from_a_mutation_is_accepted():
    """Such as its mean over workers, or a copy with a sharding."""
    graph, state = nnx.split(model())

    def step(state, x):
        linear = nnx.merge(graph, state)
        train(linear, x)
        return jax.lax.pmean(nnx.state(linear), "workers")

    placement = gj.place(W, "vmap")
    new = placement.map(step)(placement.replicate(state), ROWS)
    assert jax.tree.leaves(new)[0].shape[0] == W


def test_a_lost_copy_from_another_model_is_refused():
    """Such as the update of a target network."""
    placement, (graph, state) = gj.place(W, "vmap"), nnx.split((model(), model()))

    def step(state, x):
        online, target = nnx.merge(graph, state)
        nnx.update(target, nnx.state(online))
        train(online, x)
        return nnx.state(online)

    with pytest.raises(ValueError, match="changes its argument of type"):
        placement.map(step)(placement.replicate(state), ROWS)


def test_evaluation_may_lose_the_dropout_counter():
    """nnx.merge shares the counter with the state it is given."""
    graph, state = nnx.split(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    place = gj.place(W, "vmap")
    drop = place.map(lambda state, x: nnx.merge(graph, state)(x), in_axes=(0, None))
    found = np.asarray(drop(place.replicate(state), jnp.ones(8)))
    assert {*found.ravel().tolist()} == {0.0, 2.0}
