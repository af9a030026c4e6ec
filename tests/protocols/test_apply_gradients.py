"""`apply_gradients` gives the results of `update`, and its silent steps cost no more than bare ones."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax.protocols import _outer
from gossip_jax.spec import _optimizer
from tests.support import cases, hlo

W = 4
MOMENTUM = optax.sgd(0.1, momentum=0.9, nesterov=True)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("variant", cases.variants("elastic_gossip", "diloco"))
@pytest.mark.every_platform
def test_apply_gradients_equals_update(variant, rng, monkeypatch):
    monkeypatch.setattr(_optimizer, "_MIN_SPLIT_SIZE", 0)
    # With weight decay before the momentum, the state depends on the parameters.
    optimizer = cases.optimizer_of(variant, optax.chain(optax.add_decayed_weights(0.1), MOMENTUM), W)
    params = {"bias": np.ones((W, 3), "f"), "kernel": np.ones((W, 2, 3), "f")}
    grads = {name: rng.normal(size=(W, 6, *p.shape[1:])).astype("f") for name, p in params.items()}
    run = functools.partial(cases.train, optimizer, gj.place(W, "vmap"), params, grads)
    tolerance = 0.01 if "wire" in variant else 1e-5
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=tolerance), run(), run(apply=False))


@pytest.mark.parametrize(
    ("variant", "apply"),
    [
        ("diloco", False),
        *cases.in_turn(
            ["diloco", "local_sgd", "diloco, compressed", "noloco", "sparse_loco"], [True, False]
        ),
    ],
)
@pytest.mark.slow
@pytest.mark.every_platform
def test_synchronising_in_parts_gives_the_same_result(variant, apply, rng, monkeypatch):
    params = {"a": np.ones((W, 3), "f"), "b": np.ones((W, 2, 3), "f")}
    grads = {name: rng.normal(size=(W, 4, *p.shape[1:])).astype("f") for name, p in params.items()}
    optimizer = cases.optimizer_of(variant, optax.sgd(0.1), W)
    run = functools.partial(cases.train, optimizer, gj.place(W, "pmap"), params, grads, apply)
    at_once = run()
    monkeypatch.setattr(_outer, "_MIN_PART_BYTES", 1)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), run(), at_once)


@pytest.mark.parametrize(
    ("name", "local", "replicas"),
    [
        ("diloco", optax.set_to_zero(), 0.5),
        ("local_sgd", optax.set_to_zero(), 0.5),
        ("elastic_gossip", optax.sgd(0.1, 0.9), 2.1),  # the updates, and the peer's replica
    ],
)
@pytest.mark.slow_but_one
def test_communicating_needs_little_temporary_memory(name, local, replicas):
    optimizer, place = cases.optimizer_of(name, local, W), gj.place(W, "pmap")
    params = [jax.ShapeDtypeStruct((1024, 1024), jnp.float32)] * 6
    sharding = jax.NamedSharding(place.mesh, jax.P("workers"))
    stacked = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((W, *leaf.shape), leaf.dtype, sharding=sharding),
        (params, jax.eval_shape(optimizer.init, params)),
    )

    def step(params, state):
        return gj.apply_gradients(optimizer, jax.tree.map(jnp.sin, params), state, params)

    memory = place.map(step, donate_argnums=(0, 1)).lower(*stacked).compile().memory_analysis()
    assert memory.temp_size_in_bytes < replicas * gj.traffic.num_bytes(params)


def test_any_optax_optimizer_can_be_applied():
    optimizer = optax.chain(optax.sgd(0.5))
    params, _ = gj.apply_gradients(optimizer, jnp.ones(2), optimizer.init(jnp.zeros(2)), jnp.zeros(2))
    assert params.tolist() == [-0.5, -0.5]


def test_a_step_may_widen_the_state(monkeypatch):
    monkeypatch.setattr(_optimizer, "_MIN_SPLIT_SIZE", 0)
    optimizer = cases.optimizer_of("elastic_gossip", MOMENTUM, W)

    def step(params):
        return gj.apply_gradients(optimizer, jnp.ones(3), optimizer.init(params), params)

    with jax.numpy_dtype_promotion("standard"):
        params, state = jax.eval_shape(gj.place(W, "vmap").map(step), jnp.ones((W, 3), jnp.bfloat16))
    assert (params.dtype, optax.tree.get(state, "trace").dtype) == (jnp.bfloat16, jnp.float32)


@pytest.mark.parametrize("apply", [True, False])
@pytest.mark.parametrize("backend", cases.BACKENDS)
@pytest.mark.slow
@pytest.mark.every_platform
def test_periodic_averaging_has_a_reverse_mode_derivative(backend, apply):
    optimizer = gj.decentralise(optax.sgd(1.0), gj.local_sgd(1, wire_dtype="bfloat16"))

    def step(params):
        if apply:
            return gj.apply_gradients(optimizer, params / 2, optimizer.init(params), params)[0]
        return params + optimizer.update(params / 2, optimizer.init(params), params)[0]

    mapped = gj.place(W, backend).map(step)
    assert jax.grad(lambda params: mapped(params)[0])(jnp.arange(4.0)).tolist() == [1 / 8] * W


def compile_step(optimizer, backend, apply=True):
    def step(params, state, x):
        grads = jax.grad(lambda p: jnp.mean((jnp.tanh(x @ p[0]) @ p[1]) ** 2))(params)
        if apply:
            return gj.apply_gradients(optimizer, grads, state, params)
        updates, state = optimizer.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    place, params = gj.place(W, backend), [jnp.zeros((257, 257))] * 2
    arguments = place.replicate((params, optimizer.init(params), jnp.zeros((2, 257))))
    return place.map(step, donate_argnums=(0, 1)).lower(*arguments).compile()


def silent_passes(compiled):
    """Counts the parameter-sized arrays that a step writes outside the branches that communicate."""
    computations, entry = hlo.computations(compiled.as_text())

    def passes(name):
        total = 0
        for instruction in computations[name]:
            if instruction.opcode in ("copy", "fusion", "dot"):
                total += bool(re.match(r"f32\[(\d,)?257,257\]", instruction.shape))
            elif instruction.opcode in ("conditional", "while", "call"):
                called = hlo.called(computations, instruction)
                counts = [passes(one) for one in called if not communicates(one)]
                total += max(counts, default=0)
        return total

    def communicates(name):
        instructions = hlo.reached(computations, name, stop_at="")
        return any(
            re.search(r"ppermute|psum|all_gather|exchange|/gather", i.line) for i in instructions
        )

    return passes(entry)


@functools.cache
def bare_passes(backend):
    return silent_passes(compile_step(MOMENTUM, backend))


# The other protocols change their own state at every step, so they have no step that is only local.
SOMETIMES_LOCAL = ["diloco", "elastic_gossip", "local_sgd", "streaming_diloco", "sparse_loco", "slowmo"]
SOMETIMES_LOCAL += ["noloco", "post_local_sgd", "elastic_averaging", "gossip_pga", "dpsgd", "choco"]


@pytest.mark.parametrize(
    ("name", "looped_size"),
    [
        *cases.in_turn(SOMETIMES_LOCAL, [0]),
        *cases.in_turn(["elastic_gossip", "gosgd", "choco"], [2**30]),
    ],
)
@pytest.mark.slow
def test_a_silent_step_writes_no_more_arrays_than_the_bare_optimizer(name, looped_size, monkeypatch):
    monkeypatch.setattr(_optimizer, "_MIN_LOOPED_SIZE", looped_size)
    optimizer = cases.optimizer_of(name, MOMENTUM, W)
    assert 4 <= silent_passes(compile_step(optimizer, "pmap")) <= bare_passes("pmap")


@pytest.mark.slow
def test_through_update_a_silent_step_also_writes_the_updates():
    optimizer = cases.optimizer_of("diloco", MOMENTUM, W)
    assert silent_passes(compile_step(optimizer, "pmap", apply=False)) == bare_passes("pmap") + 2


@pytest.mark.parametrize("apply", [True, False])
@pytest.mark.slow
def test_a_silent_step_of_diloco_does_not_copy_the_outer_state_under_vmap(apply):
    def copies(optimizer):
        program = compile_step(optimizer, "vmap", apply).as_text()
        found = hlo.unconditional(program)
        return sum(i.opcode == "copy" and "257,257" in i.shape for i in found)

    assert copies(cases.optimizer_of("diloco", MOMENTUM, W)) <= copies(MOMENTUM)


def test_an_update_that_was_replaced_is_the_one_that_runs():
    optimizer = gj.decentralise(optax.sgd(0.1), gj.local_sgd(2))
    replaced = optimizer._replace(update=lambda grads, state, params: (2 * grads, state))
    assert gj.apply_gradients(replaced, jnp.ones(()), (), jnp.ones(()))[0] == 3
