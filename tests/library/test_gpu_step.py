"""The step that is traced for GPUs, where each conditional and loop waits for the host.

It is forced here on CPU devices. `make gpu-compile` checks what XLA's GPU compiler makes of it.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax._base import _buckets, axis
from gossip_jax.spec import _optimizer
from tests.support import cases

W = 4
LOCAL = optax.sgd(0.1, momentum=0.9)


@pytest.fixture
def as_for_gpus(monkeypatch):
    monkeypatch.setattr(_optimizer, "_MIN_SPLIT_SIZE", 0)
    return lambda: monkeypatch.setattr(axis, "_platform", lambda: "gpu")


def equations(jaxpr, primitives, branch):
    """The primitives of these names on the path that takes this branch of every conditional."""
    for equation in jaxpr.eqns:
        if equation.primitive.name in primitives:
            yield equation.primitive.name
        inner = [*equation.params.values()]
        if equation.primitive.name == "cond":
            inner = [equation.params["branches"][branch]]
        for one in (getattr(value, "jaxpr", value) for value in inner):
            if hasattr(one, "eqns"):
                yield from equations(one, primitives, branch)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("num_leaves", [1, 50])
def test_a_silent_step_has_one_conditional_and_an_exchange_few(num_leaves, as_for_gpus):
    as_for_gpus()
    optimizer = gj.decentralise(LOCAL, gj.elastic_gossip(0.5), gj.uniform_peers(W, 0.1))
    params = [jax.ShapeDtypeStruct((W, 1024, 1024), jnp.float32)] * num_leaves
    state = jax.eval_shape(jax.vmap(optimizer.init), params)
    step = gj.place(W, "pmap").map(functools.partial(gj.apply_gradients, optimizer))
    traced = jax.make_jaxpr(step)(params, state, params).jaxpr
    silent, active = ([*equations(traced, {"cond", "while", "scan"}, branch)] for branch in (0, -1))
    assert silent == ["cond"]
    assert "scan" not in active  # which would run its conditionals for unused routes too
    assert active.count("cond") == 1 + min(num_leaves, 8)


@pytest.mark.parametrize(
    ("variant", "placement"),
    [
        ("elastic_gossip", "pmap"),
        ("elastic_gossip", "vmap"),
        ("gosgd", "two a device"),
        ("elastic_averaging", "pmap"),
        ("choco", "pmap"),
    ],
)
@pytest.mark.slow
def test_the_step_for_gpus_gives_the_same_result(variant, placement, as_for_gpus, monkeypatch, rng):
    monkeypatch.setattr(_buckets, "MIN_BYTES", 0)  # a part for each leaf
    params = {"a": np.ones((W, 3), "f"), "b": np.ones((W, 2, 3), "f")}
    grads = {name: rng.normal(size=(W, 6, *p.shape[1:])).astype("f") for name, p in params.items()}
    optimizer, place = cases.optimizer_of(variant, LOCAL, W), cases.placement(placement, W)
    expected = cases.train(optimizer, place, params, grads)
    as_for_gpus()
    found = cases.train(optimizer, place, params, grads)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), found, expected)


@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
@pytest.mark.slow
def test_the_step_for_gpus_has_a_reverse_mode_derivative(mapping, as_for_gpus):
    as_for_gpus()
    optimizer = gj.decentralise(optax.sgd(1.0), gj.elastic_gossip(0.25))

    def step(params, round):
        return gj.apply_gradients(optimizer, params / 8, optimizer.init(params), params, round=round)[0]

    mapped = jax.vmap(step, (0, None), axis_name="workers")
    if mapping == "shard_map":  # with check_vma
        specs = {"in_specs": (jax.P("workers"), jax.P()), "out_specs": jax.P("workers")}
        mapped = jax.shard_map(step, mesh=gj.place(W, "pmap").mesh, **specs)
    gradient = jax.jit(jax.grad(lambda params, round: mapped(params, round) @ np.eye(W, dtype="f")[0]))
    assert gradient(jnp.arange(4.0), gj.Round([1, -1, 0, -1])).tolist() == [0.375, 0.25, 0.25, 0]
    assert gradient(jnp.arange(4.0), gj.Round([-1] * W)).tolist() == [0.875, 0, 0, 0]
