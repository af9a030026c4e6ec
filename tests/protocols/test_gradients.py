"""An exchange is differentiable in forward and reverse mode, in every backend.

Elastic Gossip's exchange is linear, θ' = A θ with A = I - α L, so the derivative along v is A v, and
the gradient of c·θ' is Aᵀ c. With α = ¼ and small integers, all of it is exact in every dtype.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.exchange import _transport
from gossip_jax.schedules import rounds
from tests.support.cases import communicate, placement

ALPHA = 0.25
TYPES = {"wide": jnp.float32, "brain": jnp.bfloat16, "half": jnp.float16}
PEERS = {
    "one pair": [1, -1, -1, -1],
    "several exchanges, one after the other": [1, 2, -1, 0],
    "nobody": [-1, -1, -1, -1],
}


def matrix_of(peer: list[int]) -> np.ndarray:
    contact = np.asarray(gj.in_contact(gj.Round(peer)), np.float64)
    return np.eye(len(peer)) - ALPHA * (np.diag(contact.sum(axis=1)) - contact)


def of_types(array: np.ndarray) -> Any:
    return {name: jnp.asarray(array, dtype) for name, dtype in TYPES.items()}


@functools.partial(jax.jit, static_argnums=0)
def derivatives(move: Any, round: gj.Round, theta: Any, tangent: Any, cotangent: Any) -> Any:
    _, moved = jax.jvp(moving(move, round), (theta,), (tangent,))
    _, pull_back = jax.vjp(moving(move, round), theta)
    return moved, *pull_back(cotangent)


def check_derivatives(move: Any, round: gj.Round, matrix: np.ndarray, rng: np.random.Generator) -> None:
    """Checks the derivatives of a step that multiplies stacked trees [W, 3] by a matrix."""
    theta, tangent, cotangent = rng.integers(-4, 5, (3, len(matrix), 3)).astype(np.float64)
    moved, gradient = derivatives(move, round, *map(of_types, (theta, tangent, cotangent)))
    for name, dtype in TYPES.items():
        assert moved[name].dtype == gradient[name].dtype == dtype
        np.testing.assert_array_equal(np.asarray(moved[name], np.float64), matrix @ tangent, name)
        np.testing.assert_array_equal(
            np.asarray(gradient[name], np.float64), matrix.T @ cotangent, name
        )


def moving(move: Any, round: gj.Round) -> Any:
    return lambda theta: move(theta, jax.tree.map(jnp.zeros_like, theta), round)


@pytest.mark.parametrize(
    ("where", "wire_dtype"),
    [
        *((where, None) for where in ("pmap", "two a device, over gloo")),
        *((where, "bfloat16") for where in ("vmap", "over gloo")),
        ("two a device", "float16"),
    ],
)
@pytest.mark.slow
def test_derivatives_of_elastic_gossip_are_those_of_its_matrix(where, wire_dtype, rng, monkeypatch):
    if where.endswith("over gloo"):
        monkeypatch.setattr(_transport, "_has_several_processes", lambda: True)
        where = "two a device" if where.startswith("two") else "pmap"
    move = communicate(gj.elastic_gossip(ALPHA, wire_dtype=wire_dtype), placement(where, 4))
    for peer in PEERS.values():
        check_derivatives(move, gj.Round(peer), matrix_of(peer), rng)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["vmap", "two a device", "over gloo"])
def test_gradients_flow_backwards_along_directed_routes(where, rng, monkeypatch):
    """D-PSGD with weights ½ and ¼, on static routes and on a dynamically selected one."""
    if where == "over gloo":
        monkeypatch.setattr(_transport, "_has_several_processes", lambda: True)
    workers = np.arange(4)
    sources = [(workers + 1) % 4, (workers + 2) % 4]
    graph = gj.Graph("quarters", sources, np.full((2, 4), 0.25))
    place = placement("pmap" if where == "over gloo" else where, 4)
    move = communicate(gj.dpsgd(wire_dtype="bfloat16"), place)
    for round in (rounds.all_routes(graph, 1), gj.schedules.round_robin(graph)(gj.keys.run_key(0), 1)):
        matrix = np.asarray(gj.mixing_matrix(round), np.float64)
        assert (matrix != matrix.T).any()
        check_derivatives(move, round, matrix, rng)


@pytest.mark.parametrize("name", ["diloco", "sparse_loco", "choco"])
def test_a_derivative_through_a_compressed_exchange_is_refused(name):
    lossless = {"compressor": gj.compression.identity()}
    protocol = gj.choco(**lossless, gamma=0.5) if name == "choco" else getattr(gj, name)(**lossless)
    move = moving(communicate(protocol, gj.place(4, "vmap")), rounds.all_routes(gj.graphs.ring(4), 1))
    theta = jnp.ones((4, 3))
    with pytest.raises(ValueError, match="no derivative"):
        jax.eval_shape(jax.grad(lambda theta: move(theta).sum()), theta)
    constant = jax.grad(lambda theta: (theta * move(jax.lax.stop_gradient(theta))).sum())
    assert jax.eval_shape(constant, theta).shape == theta.shape


@pytest.mark.parametrize(
    ("name", "arguments"),
    {
        "identity": (),
        "top_k": [0.5],
        "random_k": [0.5],
        "sign": (),
        "quantise": [4],
        "quantise_std": [2],
    }.items(),
)
def test_a_compressor_warns_that_its_derivative_is_zero(name, arguments):
    compressor, key = getattr(gj.compression, name)(*arguments), jax.random.key(0)

    def lossy(x):
        return compressor.decode(compressor.encode(x, key), x.shape, x.dtype, key).sum()

    with pytest.warns(UserWarning, match="derivative is zero"):
        jax.eval_shape(jax.grad(lossy), jnp.ones(4))
