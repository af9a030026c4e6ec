"""`Placement.map` names arguments and results that it cannot use, in every backend."""

import jax.numpy as jnp
import numpy as np
import pytest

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
