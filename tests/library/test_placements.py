"""Several workers on a device, a worker sharded over devices, and the messages that result."""

import re
import types
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._training import workers
from gossip_jax.schedules import rounds, traffic
from tests.support.cases import AXES, CASES, ONE_OF_EACH_KIND, communicate, name_of
from tests.support.hlo import collectives, computations


def values(rng: np.random.Generator, num_workers: int) -> Any:
    shapes = {"large": (200, 201), "small": (3, 4)}
    return {
        name: rng.uniform(-1, 1, (num_workers, *shape)).astype(np.float32)
        for name, shape in shapes.items()
    }


def sent(program: str) -> list[Any]:
    """The collectives of a compiled program, each once."""
    everything = [i for part in computations(program)[0].values() for i in collectives(part)]
    return [i for i in everything if not i.opcode.endswith("-done")]


@pytest.mark.parametrize("case", ONE_OF_EACH_KIND, ids=name_of)
@pytest.mark.slow
def test_eight_workers_on_four_devices_match_one_device(case, rng):
    params, updates, center = (values(rng, 8) for _ in range(3))
    center = jax.tree.map(lambda leaf: np.broadcast_to(leaf[:1], leaf.shape), center)
    draw = gj.uniform_peers(8, 0.7)
    results = []
    for place in (gj.place(8, "vmap"), gj.place(8, devices=jax.devices()[:4])):
        update = place.map(case.one_update(), AXES)
        carry = params, case.state(center)
        for step in (1, 2):
            carry = update(carry, updates, draw(gj.keys.run_key(1), step))
        results.append(jax.device_get(carry))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-6), *results)


@pytest.mark.slow
def test_only_workers_on_different_devices_send_replicas():
    """Checked in the compiled program, so that the counted bytes are right."""
    case, place = CASES[0], gj.place(8, devices=jax.devices()[:4])
    replicas = jnp.zeros((8, 200, 201))
    for pair, num_bytes in (((0, 1), 0), ((6, 7), 0), ((1, 2), 200 * 201 * 4), ((0, 7), 200 * 201 * 4)):
        edge = gj.graphs.from_edges(8, [pair])
        update = place.map(case.one_update(), AXES)
        arguments = (replicas, case.state(replicas)), replicas
        peer = np.full(8, -1)
        peer[pair[0]] = pair[1]
        round = gj.Round(peer, graph=edge)
        found = sent(update.lower(*arguments, round).compile().as_text() or "")
        devices = {pair[0] // 2, pair[1] // 2}
        pairs = [re.findall(r"\{(\d+),(\d+)\}", i.line.split("source_target_pairs=")[1]) for i in found]
        over = [{frozenset(map(int, ends)) for ends in of} for of in pairs]
        assert over == ([{frozenset(devices)}] if num_bytes else [])
        assert all(i.shape.startswith("f32[200,201]") for i in found)
        counted = traffic.point_to_point(round, replicas[0], num_devices=4)
        want = np.where(np.isin(np.arange(8), pair), num_bytes, 0)
        np.testing.assert_array_equal(counted.bytes_sent, want)
        assert counted.exchanges == 1


@pytest.mark.slow
def test_expected_traffic_with_several_workers_per_device_is_the_mean_count():
    draw, key = gj.schedules.round_robin(gj.graphs.exponential(8)), gj.keys.run_key(0)
    params = jnp.zeros(5)
    period = jax.vmap(draw, (None, 0))(key, jnp.arange(1, 4))
    counted = traffic.point_to_point(period, params, num_devices=4)
    expected = traffic.expected_point_to_point(draw, params, 3, num_devices=4)
    np.testing.assert_allclose(counted.bytes_sent, expected.bytes_sent)
    # The hop of 1 leaves a device for the lower of its two only; those of 2 and 4 for both.
    np.testing.assert_array_equal(counted.bytes_sent, [60, 40] * 4)
    assert counted.bytes_sent.sum() < traffic.point_to_point(period, params).bytes_sent.sum()


def test_idle_devices_give_a_warning_unless_devices_are_given():
    with pytest.warns(
        gj.IdleDevicesWarning, match="6 workers can be divided among 6 of 8 devices, so 2"
    ):
        gj.place(6)
    with pytest.warns(gj.IdleDevicesWarning, match="11 workers can be divided among 1 of 8 devices"):
        gj.place(11)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gj.place(8)
        gj.place(16)
        gj.place(6, devices=jax.devices())
        gj.place(6, "vmap")


@pytest.mark.parametrize(("backend", "devices"), [("vmap", 8), ("pmap", 8), ("shard_map", 2)])
def test_replicate_and_split_put_values_on_the_workers_devices(backend, devices):
    place = gj.place(4, backend, devices=jax.devices()[:devices])
    tree = {"w": np.arange(6.0, dtype=np.float32).reshape(2, 3), "n": jnp.int32(3)}
    stacked = place.replicate(tree)
    for name, leaf in stacked.items():
        np.testing.assert_array_equal(leaf, np.stack([tree[name]] * 4))
        assert leaf.dtype == np.asarray(tree[name]).dtype
        assert leaf.sharding.device_set == set(place.devices)
    batch = {"x": np.arange(24.0).reshape(8, 3), "y": np.arange(8)}
    parts = place.split(batch)
    np.testing.assert_array_equal(parts["x"], batch["x"].reshape(4, 2, 3))
    np.testing.assert_array_equal(parts["y"], batch["y"].reshape(4, 2))
    for wrong in (np.zeros(6), np.zeros(())):
        with pytest.raises(ValueError, match=r"must be a multiple of 4; got an array of shape"):
            place.split(wrong)


def test_each_device_makes_the_copies_of_its_own_workers(monkeypatch):
    """All copies may not fit on one device."""
    put, shapes = workers.Placement._put, []

    def noted(self, tree, spec):
        shapes.extend(leaf.shape for leaf in jax.tree.leaves(tree))
        return put(self, tree, spec)

    monkeypatch.setattr(workers.Placement, "_put", noted)
    found = gj.place(8, devices=jax.devices()[:4]).replicate(jnp.arange(3.0))
    assert shapes == [(3,)]
    assert {shard.data.shape for shard in found.addressable_shards} == {(2, 3)}


def test_replicas_of_an_array_sharded_over_another_mesh_are_unsharded():
    """Such as a model that was loaded as FSDP."""
    other = jax.make_mesh((2,), ("data",), axis_types=(AxisType.Auto,))
    leaf = jax.device_put(jnp.arange(6.0), NamedSharding(other, PartitionSpec("data")))
    np.testing.assert_array_equal(gj.place(4).replicate(leaf), [np.arange(6.0)] * 4)


@pytest.mark.parametrize(
    ("num_workers", "devices", "used"), [(10, 2, 1), (8, 2, 2), (4, 8, 2), (12, 4, 3)]
)
def test_all_processes_get_the_same_number_of_workers(num_workers, devices, used, monkeypatch):
    every = [types.SimpleNamespace(process_index=i // devices) for i in range(2 * devices)]
    monkeypatch.setattr(workers.jax, "devices", lambda: every)
    monkeypatch.setattr(workers.jax, "process_count", lambda: 2)
    found = [device.process_index for device in workers._default_devices(num_workers)]
    assert found == [0] * used + [1] * used


@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_a_worker_without_neighbours_is_unchanged(backend):
    """The hub of a star is lost, so no worker can send."""
    round = gj.absence.restrict_to(
        gj.schedules.static(gj.graphs.star(4))(gj.keys.run_key(0), 1), [1, 2, 3]
    )
    theta = np.arange(3.0, dtype=np.float32)
    place = gj.place(3, backend, devices=jax.devices()[:3])
    np.testing.assert_array_equal(communicate(gj.dpsgd(), place)(theta, 0 * theta, round), theta)


@pytest.mark.parametrize(("dtype", "value"), [(jnp.bfloat16, 1.0), (jnp.float16, 30000.0)])
def test_the_mean_of_many_equal_values_on_one_device_is_that_value(dtype, value):
    """Summed in their own dtype, they would stop growing or overflow."""
    reduce = gj.place(512, "vmap").map(
        lambda gradient: gj.all_reduce().update(gradient, optax.EmptyState())[0]
    )
    assert (np.asarray(reduce(jnp.full((512, 2), value, dtype)), np.float32) == value).all()


def test_the_mean_of_many_workers_on_one_device_is_accurate():
    """Added one by one to a large sum, each value would lose precision."""
    given = np.full((512, 2), 1.9, np.float32)
    found = gj.place(512, "vmap").map(lambda own: exchange.mean(own, "workers"))(given)
    np.testing.assert_allclose(found, given, rtol=2**-22)


@pytest.mark.usefixtures("optimised")
def test_the_weighted_mean_of_many_workers_is_right_and_needs_no_copy_of_them(rng):
    given, weights = rng.normal(size=(101, 4096)), rng.uniform(0.1, 2, 101)
    arguments = given.astype(np.float32), weights.astype(np.float32)
    mean = gj.place(101, "vmap").map(
        lambda own, weights: exchange.mean(own, "workers", weights=weights), (0, None), 0
    )
    compiled = mean.lower(*arguments).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < arguments[0].nbytes / 4
    np.testing.assert_allclose(compiled(*arguments)[-1], np.average(given, 0, weights), atol=1e-6)


def test_the_mean_of_many_workers_keeps_an_explicit_sharding(rng):
    given = rng.normal(size=(84, 2)).astype(np.float32)
    mean = jax.jit(jax.vmap(lambda own: exchange.mean(own, "workers"), axis_name="workers"))
    with jax.set_mesh(jax.make_mesh((2,), ("inner",), (AxisType.Explicit,))):
        found = mean(jax.device_put(given, PartitionSpec(None, "inner")))
    np.testing.assert_allclose(np.asarray(found)[0], given.mean(axis=0), atol=1e-6)


def step_of(optimizer: Any) -> Any:
    def step(params, state, batch, round):
        def loss(params):
            return jnp.mean((jnp.tanh(batch @ params["in"]) @ params["out"]) ** 2)

        updates, state = optimizer.update(jax.grad(loss)(params), state, params, round=round)
        return optax.apply_updates(params, updates), state

    return step


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=str)
@pytest.mark.slow
def test_fsdp_workers_match_unsharded_ones_and_send_only_shards(kind, rng):
    """4 workers x 2 devices: each device sends its half to its own partner, and gathers no replica."""
    mesh = jax.make_mesh((4, 2), ("workers", "data"), axis_types=(kind,) * 2)
    place = gj.place(mesh=mesh)
    assert (place.num_workers, place.backend, place.workers_per_device) == (4, "shard_map", 1)
    params = {
        "in": rng.uniform(-0.2, 0.2, (64, 256)).astype(np.float32),
        "out": rng.uniform(-0.2, 0.2, (256, 192)).astype(np.float32),
    }
    batches = rng.normal(size=(3, 4, 16, 64)).astype(np.float32)
    drawn = [gj.Round([1, -1, 3, -1], 1), gj.Round([-1] * 4, 2), gj.Round([2, -1, -1, 0], 3)]
    optimizer = optax.chain(optax.sgd(0.1, momentum=0.9), gj.elastic_gossip(0.5))
    divided = {"in": PartitionSpec("data"), "out": PartitionSpec(None, "data")}
    sharded = {
        name: jax.device_put(params[name], NamedSharding(mesh, divided[name])) for name in params
    }
    results = []
    for where, start in ((gj.place(4, "vmap"), params), (place, sharded)):
        replicas = where.replicate(start)
        run, state = where.map(step_of(optimizer), (0, 0, 0, None)), jax.vmap(optimizer.init)(replicas)
        for batch, round in zip(batches, drawn, strict=True):
            replicas, state = run(replicas, state, where.scatter(batch), round)
        results.append(jax.device_get(replicas))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-6), *results)
    assert replicas["in"].sharding.spec == PartitionSpec("workers", "data")
    program = run.lower(replicas, state, place.scatter(batches[0]), drawn[0]).compile().as_text() or ""
    permuted = [i for i in sent(program) if i.opcode.startswith("collective-permute")]
    shards = {re.sub(r"\{.*", "", i.shape) for i in permuted}
    assert shards == {"f32[32,256]", "f32[256,96]"}, "half of a replica each"
    gathered = [i.line for i in sent(program) if i.opcode.startswith("all-gather")]
    assert not gathered, "what arrives stays divided"
    assert len(permuted) == 2 * 6, "each of two parts once for each pair"


def test_scatter_keeps_the_sharding_within_a_worker():
    mesh = jax.make_mesh((2, 2), ("workers", "data"), axis_types=(AxisType.Auto,) * 2)
    place, theta = gj.place(mesh=mesh), np.ones((2, 3, 4))
    divided = jax.device_put(theta, NamedSharding(mesh, PartitionSpec(None, None, "data")))
    found = place.scatter({"divided": divided, "whole": theta})
    assert found["divided"].sharding.spec == PartitionSpec("workers", None, "data")
    assert found["whole"].sharding.spec == PartitionSpec("workers")


@pytest.mark.slow
def test_a_mesh_can_have_several_workers_a_device():
    mesh = jax.make_mesh((2, 2), ("data", "workers"), axis_types=(AxisType.Auto,) * 2)
    place = gj.place(4, mesh=mesh)
    assert place.workers_per_device == 2
    theta = np.arange(12.0, dtype=np.float32).reshape(4, 3)
    round = gj.Round([3, -1, -1, -1])
    move = communicate(gj.elastic_gossip(0.5), place)
    found = move(place.scatter(theta), place.scatter(0 * theta), round)
    want = theta.copy()
    want[[0, 3]] = theta[[0, 3]].mean(axis=0)
    np.testing.assert_allclose(found, want, rtol=0, atol=1e-6)
    mean = place.map(lambda x: jax.lax.pmean(x, place.axes))(theta)
    np.testing.assert_allclose(mean, [theta.mean(axis=0)] * 4, rtol=1e-6)
    with pytest.raises(NameError, match="workers"):  # of this name there would be a part of them
        place.map(lambda x: jax.lax.pmean(x, "workers"))(theta)


@pytest.mark.parametrize(("num_workers", "width"), [(1, 2), (2, 2), (1, 1)])
def test_a_single_row_of_a_mesh_can_hold_all_workers(num_workers, width):
    """As when a multi-host program is tried on one host. XLA cannot take a mean over such an axis."""
    mesh = jax.make_mesh((1, width), ("workers", "data"), axis_types=(AxisType.Auto,) * 2)
    place, theta = gj.place(num_workers, mesh=mesh), np.arange(3.0 * num_workers).reshape(-1, 3)

    def of_all(x: Any) -> Any:
        return exchange.mean(x, "workers"), exchange.all_gather(x, "workers")

    mean, gathered = place.map(of_all)(place.scatter(theta))
    np.testing.assert_array_equal(mean, [theta.mean(axis=0)] * num_workers)
    np.testing.assert_array_equal(gathered, [theta] * num_workers)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("num_workers", [2, 4])
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_results_do_not_depend_on_jax_set_mesh(kind, num_workers):
    mesh = jax.make_mesh((2, 2), ("workers", "data"), axis_types=(kind,) * 2)
    place, theta = gj.place(num_workers, mesh=mesh), np.arange(3.0 * num_workers).reshape(-1, 3)
    with jax.set_mesh(mesh):
        mean = place.map(lambda x: jax.lax.pmean(x, place.axes))(place.scatter(theta))
        equal = place.replicate(jnp.arange(3.0))
        assert float(gj.metrics.consensus_distance(mean)) < 1e-5
        assert np.asarray(gj.health.finite_workers(mean)).all()
        np.testing.assert_array_equal(gj.metrics.mean_replica(equal), np.arange(3.0))
    np.testing.assert_allclose(mean, [theta.mean(axis=0)] * num_workers, rtol=1e-6)
    np.testing.assert_array_equal(equal, [np.arange(3.0)] * num_workers)


def test_a_mean_over_a_single_device_is_typed_as_replicated():
    """As when a data-parallel step is tried on one device, with replicated results."""
    mesh = jax.make_mesh((1,), ("workers",), axis_types=(AxisType.Auto,))

    def mean(x: Any) -> Any:
        return exchange.mean(x, "workers")

    mapped = jax.shard_map(
        mean, mesh=mesh, in_specs=PartitionSpec("workers"), out_specs=PartitionSpec()
    )
    np.testing.assert_array_equal(jax.jit(mapped)(jnp.arange(3.0)), np.arange(3.0))


def test_a_mesh_that_cannot_hold_the_workers_is_refused():
    mesh = jax.make_mesh((2,), ("workers",), axis_types=(AxisType.Auto,))
    other = jax.make_mesh((2,), ("data",), axis_types=(AxisType.Auto,))
    wrong = {
        "the mesh must have an axis 'workers'": {"mesh": other},
        "there must be a multiple of 2; got 3": {"mesh": mesh, "num_workers": 3},
        "with a mesh, leave out devices": {"mesh": mesh, "devices": jax.devices()},
        "got the backend 'pmap'": {"mesh": mesh, "backend": "pmap"},
        "num_workers must be a whole number": {},
    }
    for message, arguments in wrong.items():
        with pytest.raises(ValueError, match=message):
            gj.place(**arguments)


@pytest.mark.slow
def test_worker_index_is_right_in_every_placement():
    for place in (
        gj.place(8, "vmap"),
        gj.place(8, "pmap"),
        gj.place(8, devices=jax.devices()[:4]),
        gj.place(8, devices=jax.devices()[:2]),
    ):
        numbers = place.map(lambda x: gj.worker_index() + 0 * x)(jnp.zeros(8, jnp.int32))
        np.testing.assert_array_equal(numbers, np.arange(8))
        total = place.map(lambda x, place=place: jax.lax.psum(x, place.axes))(jnp.arange(8))
        np.testing.assert_array_equal(total, np.full(8, 28))
    with pytest.raises(ValueError, match="no worker axis named 'workers' here"):
        gj.worker_index()


def test_a_silent_round_with_several_workers_per_device_compiles_to_no_communication():
    case = next(case for case in CASES if case.name == "elastic_gossip")
    update = case.one_update()
    place = gj.place(8, devices=jax.devices()[:4])
    replicas = jnp.zeros((8, 7))
    silent = place.map(lambda c, u, step: update(c, u, rounds.silent_round(8, step)), AXES)
    program = silent.lower((replicas, case.state(replicas)), replicas, jnp.int32(1)).compile().as_text()
    assert sent(program or "") == []
