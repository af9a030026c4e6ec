"""Program size and memory: one exchange per route and message, and few copies of a replica."""

import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import AbstractMesh, AxisType
from jax.sharding import PartitionSpec as P

import gossip_jax as gj
from gossip_jax.exchange._transport import plan_hops
from tests.support.cases import AXES
from tests.support.hlo import AS_IN_USE, collectives, computations

KEY = gj.keys.run_key(0)
LARGE = (200, 300)  # of a leaf: 240 kB, too large to be packed
PARTS = 3  # leaves of that size; each is sent separately
MESSAGES = PARTS + 1  # and the small ones together

DRAWS = {
    "a ring, all at once": lambda w: gj.schedules.static(gj.graphs.ring(w)),
    "a ring, now and then": lambda w: gj.schedules.static(gj.graphs.ring(w), period=2),
    "a one-peer exponential graph": lambda w: gj.schedules.round_robin(gj.graphs.exponential(w)),
    "pairing": lambda w: gj.pairing(w, 0.5, routes="matchings", among="compiled"),
    "peers over matchings": lambda w: gj.uniform_peers(w, 0.5, routes="matchings"),
}


def update(params: Any, updates: Any, round: gj.Round) -> Any:
    protocol = gj.dpsgd()
    updates, _ = protocol.update(updates, protocol.init(params), params, round=round)
    return jax.tree.map(jnp.add, params, updates)


def tree(num_workers: int) -> Any:
    """Three leaves that are sent separately, and three that are packed together."""
    large = {
        f"large {i}": jax.ShapeDtypeStruct((num_workers, *LARGE), jnp.float32) for i in range(PARTS)
    }
    return large | {
        f"small {i}": jax.ShapeDtypeStruct((num_workers, 3 + i), jnp.float32) for i in range(3)
    }


@pytest.mark.parametrize("name", DRAWS)
@pytest.mark.slow
def test_a_compiled_program_has_each_route_once_for_each_message(name):
    draw = DRAWS[name](8)
    placed: Any = gj.place(8, "pmap").map(update, AXES)
    program = placed.lower(tree(8), tree(8), draw(KEY, 1)).compile().as_text()
    sent = [i for part in computations(program)[0].values() for i in collectives(part)]
    sent = [i for i in sent if not i.opcode.endswith("-done")]
    assert {i.opcode.removesuffix("-start") for i in sent} == {"collective-permute"}
    assert len(sent) == MESSAGES * draw.graph.num_routes


@pytest.mark.parametrize(
    ("name", "routes"), [("peers over matchings", 15), ("pairing", 15), ("a ring, all at once", 2)]
)
@pytest.mark.slow
def test_sixteen_workers_compile_to_one_exchange_per_route(name, routes):
    """Lowered for sixteen abstract devices."""
    mesh = AbstractMesh((16,), ("workers",), axis_types=(AxisType.Auto,))
    draw = gj.pairing(16, 1.0) if name == "pairing" else DRAWS[name](16)
    assert draw.graph.num_routes == routes

    def block(params, updates, round):
        params, updates = jax.tree.map(lambda leaf: leaf[0], (params, updates))
        return jax.tree.map(lambda leaf: leaf[None], update(params, updates, round))

    specs = {"in_specs": (P("workers"), P("workers"), P()), "out_specs": P("workers")}
    mapped = jax.jit(jax.shard_map(block, mesh=mesh, check_vma=False, **specs))
    lowered = mapped.trace(tree(16), tree(16), draw(KEY, 1)).lower(lowering_platforms=("cpu",))
    permutes = lowered.as_text().count("stablehlo.collective_permute")
    assert permutes == MESSAGES * routes


@pytest.mark.slow
def test_many_workers_on_few_devices_compile_to_one_exchange_per_device_permutation():
    """Not one for each route and each worker of a device."""
    found = []
    for num_workers in (16, 64):
        draw = gj.uniform_peers(num_workers, 0.5)
        permutations = plan_hops(draw.graph, 4).permutations
        placed: Any = gj.place(num_workers, devices=jax.devices()[:4]).map(update, AXES)
        lowered = placed.lower(tree(num_workers), tree(num_workers), draw(KEY, 1)).as_text()
        permutes = lowered.count("stablehlo.collective_permute")
        assert permutes == MESSAGES * sum(map(bool, permutations))
        found.append(permutes)
    assert max(found) <= MESSAGES * math.factorial(4)


@pytest.mark.slow
def test_program_size_under_vmap_is_independent_of_the_number_of_workers():
    """Under vmap the graph is data, and a source is looked up by its index."""
    few, many = (num_operations(number) for number in (4, 64))
    assert few == many


def num_operations(num_workers: int) -> int:
    """The size of an exchange under vmap, without constants: JAX 0.12.1 makes large ones arguments."""
    round = gj.uniform_peers(num_workers, 0.5, routes="matchings")(KEY, 1)
    placed = gj.place(num_workers, "vmap").map(update, AXES)
    lowered = placed.lower(tree(num_workers), tree(num_workers), round).as_text()
    return len(re.findall(r"= (?:call|stablehlo\.(?!constant|broadcast_in_dim))", lowered))


def traced_step(protocol: Any, *schedule: Any, num_leaves: int) -> Any:
    """A step of four workers under vmap, traced. Its gradient is the sine of the parameters."""
    optimizer = gj.decentralise(optax.sgd(0.1, momentum=0.9), protocol, *schedule)

    def step(params, state):
        return gj.apply_gradients(optimizer, jax.tree.map(jnp.sin, params), state, params)

    params = [jax.ShapeDtypeStruct((4, *LARGE), jnp.float32)] * num_leaves
    state = jax.eval_shape(jax.vmap(optimizer.init), params)
    return jax.jit(jax.vmap(step, axis_name="workers")).trace(params, state)


def test_a_mean_under_vmap_computes_each_gradient_once():
    """Not again for each worker that receives the mean, and for each array that depends on it."""
    program = traced_step(gj.all_reduce(), num_leaves=1).lower().compile().as_text()
    assert program.count(" sine(") == 1


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [gj.elastic_gossip(0.5), gj.noloco(1)], ids=["gossip", "noloco"])
def test_the_arithmetic_of_an_exchange_under_vmap_is_traced_once_for_a_shape(protocol):
    few, many = (
        traced_step(protocol, gj.pairing(4, 0.5), num_leaves=number).lower().as_text()
        for number in (2, 4)
    )
    for operation in ("stablehlo.abs", "stablehlo.gather", "stablehlo.is_finite"):
        assert many.count(operation) == few.count(operation), operation


def replicas_held(protocol: Any, round: gj.Round, num_leaves: int = 4, width: int = 256) -> float:
    """The memory of a training step on one device, in replicas, with its state donated."""
    optimizer = optax.chain(optax.sgd(0.1), protocol)

    def step(params, state, batch, round):
        def loss(params):
            hidden = batch
            for kernel in params:
                hidden = jnp.tanh(hidden @ kernel)
            return jnp.mean(hidden**2)

        updates, state = optimizer.update(jax.grad(loss)(params), state, params, round=round)
        return optax.apply_updates(params, updates), state

    place = gj.place(4, "pmap", devices=jax.devices()[:4])
    params = [jnp.zeros((4, width, width)) for _ in range(num_leaves)]
    placed: Any = place.map(step, (0, 0, 0, None), donate_argnums=(0,))
    lowered = placed.lower(params, jax.vmap(optimizer.init)(params), jnp.zeros((4, 8, width)), round)
    compiled = lowered.compile(compiler_options=AS_IN_USE)
    memory = compiled.memory_analysis()
    sizes = memory.argument_size_in_bytes + memory.output_size_in_bytes + memory.temp_size_in_bytes
    return (sizes - memory.alias_size_in_bytes) / (num_leaves * width * width * 4)


@pytest.mark.slow
def test_an_exchange_needs_under_one_and_a_half_replicas_of_memory_in_any_wire_dtype():
    """Guards against temporary copies of the whole replica."""
    round = gj.Round([-1] * 4)
    without = replicas_held(gj.no_communication(), round)
    gossip, narrow = (
        replicas_held(gj.elastic_gossip(0.5, wire_dtype=wire), round) for wire in (None, "bfloat16")
    )
    print(f"replicas: {without:.2f} without, {gossip:.2f} with gossip, {narrow:.2f} in bfloat16")
    assert gossip - without <= 1.5, (without, gossip)
    assert narrow <= gossip, (narrow, gossip)
