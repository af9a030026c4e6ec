"""Protocols and models on meshes with Explicit axes, the default of `jax.make_mesh`."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import gossip_jax as gj
from gossip_jax.protocols import SPECS
from tests.support.cases import constant_rate

SPEC_OF = {"w": P("data"), "v": P(None, "data"), "b": P()}  # FSDP
SHAPES = {"w": (8, 6), "v": (6, 8), "b": (3,)}
EVERY_STEP = {"period": 1, "global_period": 1, "fragments": 1, "start": 1, "alpha": 0.2}


def mesh_2x2():
    return jax.make_mesh((2, 2), ("workers", "data"))


def optimizer_of(name, num_workers):
    """The protocol with a key of the user's, created under whatever mesh is set."""
    spec, key = SPECS[name], jax.random.key(3)
    options = {o.name: EVERY_STEP.get(o.name, o.default_for(num_workers)) for o in spec.options}
    options.pop("delayed", None)
    options |= constant_rate(spec)
    protocol = (spec.make or spec.factory)(**options, **({"key": key} if spec.needs_key else {}))
    if spec.rounds in ("peers", "pairs"):
        schedule = gj.pairing(num_workers, 1.0)
    else:
        schedule = gj.schedules.static(gj.graphs.ring(num_workers))
    return gj.decentralise(optax.sgd(0.1, momentum=0.9), protocol, schedule, key)


def stacked_values(num_workers, seed):
    rng = np.random.default_rng(seed)
    return {k: rng.normal(size=(num_workers, *s)).astype(np.float32) for k, s in SHAPES.items()}


def sharded(tree, mesh):
    return {k: jax.device_put(tree[k], NamedSharding(mesh, P("workers", *SPEC_OF[k]))) for k in tree}


def expected_updates(name, num_workers):
    optimizer, params = optimizer_of(name, num_workers), stacked_values(num_workers, 0)
    first = gj.place(num_workers, "vmap").map(lambda g, p: optimizer.update(g, optimizer.init(p), p)[0])
    return jax.device_get(first(stacked_values(num_workers, 1), params))


def assert_close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-5), found, expected)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("name", SPECS)
def test_every_protocol_traces_on_explicit_axes_and_keeps_the_shardings(name):
    """With two workers on each row of the mesh. The next test has one."""
    mesh, num_workers = mesh_2x2(), 4
    with jax.set_mesh(mesh):
        optimizer = gj.stacked(optimizer_of(name, num_workers))
        params = sharded(stacked_values(num_workers, 0), mesh)
        updates, _ = jax.eval_shape(lambda p: optimizer.update(p, optimizer.init(p), p), params)
    for key, update in updates.items():
        assert update.sharding.spec == jax.typeof(params[key]).sharding.spec


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SPECS])
def test_place_and_stacked_give_the_updates_of_vmap(name):
    mesh, expected = mesh_2x2(), expected_updates(name, 2)
    with jax.set_mesh(mesh):
        optimizer, workers = optimizer_of(name, 2), gj.place(mesh=mesh)
        params, grads = (sharded(stacked_values(2, seed), mesh) for seed in (0, 1))
        state = gj.stacked(optimizer).init(params)
        # `map` would fall back on Auto axes, so `stacked` asks more of a protocol.
        mapped = [workers.map(optimizer.update)] * (name in ("elastic_gossip", "diloco", "choco"))
        for update in (gj.stacked(optimizer).update, *mapped):
            updates, _ = update(grads, state, params)
            assert_close(updates, expected)
            assert updates["w"].sharding.is_equivalent_to(params["w"].sharding, 3)


def with_out_sharding(w, x):
    return jnp.dot(x, jax.sharding.reshard(w, P()), out_sharding=P("data")).sum()


def with_constraint(w, x):
    return (jax.lax.with_sharding_constraint(x, P(None, "data")) @ w).sum()


@pytest.mark.slow_but_one
@pytest.mark.parametrize("model", [with_out_sharding, with_constraint])
@pytest.mark.parametrize("is_set", [True, False])
@pytest.mark.parametrize("num_workers", [2, 4])
def test_a_model_runs_whether_it_is_written_for_explicit_or_auto_axes(model, is_set, num_workers):
    mesh, x = mesh_2x2(), np.arange(32, dtype=np.float32).reshape(8, 4)
    workers = gj.place(num_workers, mesh=mesh)
    step = workers.map(lambda w, x: (w * 2, model(w, x)), donate_argnums=0)
    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        w = workers.replicate(jax.device_put(np.ones((4, 2), "f"), NamedSharding(mesh, P("data"))))
        for factor in (2, 4):
            w, losses = step(w, workers.split(x))
            assert float(losses.sum()) == factor * x.sum()  # results can be computed with
        assert w.addressable_data(0).shape == (num_workers // 2, 2, 2), "still FSDP"
        compiled = step.lower(w, workers.split(x)).compile()
        assert np.sum(jax.device_get(compiled(w, workers.split(x))[1])) == 8 * x.sum()


@pytest.mark.parametrize("model", [with_out_sharding, with_constraint])
@pytest.mark.parametrize("num_workers", [2, 4])
def test_a_mapped_function_runs_inside_jit_under_set_mesh(model, num_workers):
    mesh, x = mesh_2x2(), np.arange(32, dtype=np.float32).reshape(8, 4)
    with jax.set_mesh(mesh):
        workers = gj.place(num_workers, mesh=mesh)
        w = workers.replicate(jax.device_put(np.ones((4, 2), "f"), P("data")))
        total = jax.jit(lambda w, x: workers.map(model)(w, workers.split(x)).sum())(w, x)
    assert float(total) == 2 * x.sum()


def test_an_error_that_is_not_about_shardings_is_raised_after_one_trace():
    calls = []

    def failing(x):
        calls.append(x)
        raise KeyError("no such layer")

    with pytest.raises(KeyError, match="no such layer"):
        gj.place(mesh=mesh_2x2()).map(failing)(np.zeros(2))
    assert len(calls) == 1


def test_closing_over_an_array_of_the_set_mesh_is_explained():
    with jax.set_mesh(mesh := mesh_2x2()):
        weights = jnp.ones(2)
        with pytest.raises((NotImplementedError, ValueError), match="Pass the array as an argument"):
            gj.place(mesh=mesh).map(lambda x: x * weights)(np.zeros((2, 2), "f"))


VARIANTS = {
    "delayed": lambda: (gj.delayed(gj.push_sum()), gj.schedules.round_robin(gj.graphs.exponential(4))),
    "bfloat16": lambda: (gj.elastic_gossip(0.5, wire_dtype="bfloat16"), gj.uniform_peers(4, 0.5)),
    "weights": lambda: (gj.gosgd(), gj.uniform_peers(4, jnp.float32(0.5), weights=jnp.ones((4, 4)))),
    "bernoulli": lambda: (gj.dpsgd(), gj.schedules.bernoulli(gj.graphs.chain(4), jnp.full(2, 0.5))),
    "random_k": lambda: (gj.sparse_loco(gj.compression.random_k(0.5), key=jax.random.PRNGKey(1)),),
    "tiles": lambda: (gj.sparse_loco(gj.compression.top_k(0.5, tile=2), mean_over_senders=True),),
}


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("shape", [(2, 2), (4,)])
def test_protocol_options_and_schedules_lower_on_explicit_axes(variant, shape):
    mesh = jax.make_mesh(shape, ("workers", "data")[: len(shape)])
    with jax.set_mesh(mesh):
        optimizer, workers = (
            gj.decentralise(optax.sgd(0.1, momentum=0.9), *VARIANTS[variant]()),
            gj.place(4, mesh=mesh),
        )
        one = jax.device_put(np.ones((6, 8), "f"), P(None, *mesh.axis_names[1:]))
        params, state = workers.replicate((one, optimizer.init(one)))
        update = jax.jit(gj.stacked(optimizer).update) if shape[1:] else workers.map(optimizer.update)
        assert update.lower(params, state, params).out_info[0].shape == (4, 6, 8)


@pytest.mark.parametrize("shape", [(2,), (2, 2)])
def test_stacked_runs_eagerly_on_explicit_axes_without_set_mesh(shape):
    mesh = jax.make_mesh(shape, ("workers", "data")[: len(shape)])
    optimizer = gj.stacked(gj.decentralise(optax.sgd(1.0, momentum=0.9), gj.local_sgd(1)))
    grads = np.arange(4, dtype=np.float32).reshape(2, 2)
    grads = jax.device_put(grads, NamedSharding(mesh, P(*mesh.axis_names)))
    updates, _ = optimizer.update(grads, optimizer.init(grads), 0 * grads)
    assert_close(updates, np.array([[-1, -2]] * 2))
    assert jax.eval_shape(lambda: optimizer.init(grads))  # closed over while something else is traced


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_worker_index_works_under_set_mesh_with_several_sharded_workers_on_a_device(kind):
    mesh = jax.make_mesh((2, 2), ("workers", "data"), axis_types=(kind,) * 2)
    with jax.set_mesh(mesh):
        indices = gj.place(4, mesh=mesh).map(lambda x: x + gj.worker_index())(np.zeros(4, np.int32))
    assert indices.tolist() == [0, 1, 2, 3]
