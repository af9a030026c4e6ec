"""Workers that share a device exchange along their contacts, with the results of the NumPy oracles."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import gossip_jax as gj
from gossip_jax._base import axis
from tests.support import cases, oracles

STEPS, SIZE = 2, 5
SEEDED = settings(derandomize=True, deadline=None, database=None, max_examples=12)


def elastic(x, gradients, rounds):
    def step(x, u, t, mixing, receives):
        contact = receives | receives.T
        return x + u + 0.05 * (contact @ x - contact.sum(axis=1, keepdims=True) * x)

    return oracles.stepwise(step)(x, gradients, rounds)


def pushed(x, u, t, mixing, receives):
    return (x + receives @ x) / (1 + receives.sum(axis=1, keepdims=True)) + u


PROTOCOLS = {
    "elastic_gossip": (lambda: gj.elastic_gossip(0.05), elastic),
    "dpsgd": (gj.dpsgd, oracles.stepwise(lambda x, u, t, mixing, _: mixing @ x + u)),
    "dpsgd, atc": (lambda: gj.dpsgd("atc"), oracles.dpsgd_atc),
    "dpsgd, delayed": (lambda: gj.delayed(gj.dpsgd()), oracles.late_mixing),
    "gossiping_sgd": (lambda: gj.gossiping_sgd("push"), oracles.stepwise(pushed)),
    "gosgd": (gj.gosgd, oracles.gosgd),
    "push_sum, delayed": (lambda: gj.delayed(gj.push_sum()), oracles.overlap_push_sum),
    "gradient_tracking": (gj.gradient_tracking, oracles.gradient_tracking_of_updates),
}


def random_graph(num_workers, density, parts=1):
    """Its last worker has no edge if there are several parts."""
    rng = np.random.default_rng(0)
    pairs = [(i, k) for i in range(num_workers - (parts > 1)) for k in range(i) if (i - k) % parts == 0]
    return gj.graphs.from_edges(num_workers, [pair for pair in pairs if rng.random() < density])


GRAPHS = {
    "peers": lambda count: gj.graphs.complete(count, "matchings"),
    "star": gj.graphs.star,
    "sparse": lambda count: random_graph(count, 0.3, parts=2),
    "dense": lambda count: random_graph(count, 0.6),
    "some routes": lambda count: random_graph(count, 0.15),
}


class Layout(NamedTuple):
    """What is compiled. Rounds and values are drawn for it."""

    protocol: str
    graph: str
    num_workers: int
    num_devices: int
    platform: str


def layouts():
    """Draws the layouts. A graph meets each placement and platform in turn."""
    rng = np.random.default_rng(0)
    placements = [(1, "cpu"), (1, "gpu"), (2, "cpu"), (2, "tpu")]
    pairs = [(graph, *placement) for graph in GRAPHS for placement in placements]
    names = rng.permutation(np.resize(list(PROTOCOLS), len(pairs)))
    for name, (graph, num_devices, platform) in zip(names, pairs, strict=True):
        num_workers = int(rng.choice([6, 12] if num_devices > 1 else [13, 20]))
        yield Layout(str(name), graph, num_workers, num_devices, platform)


@functools.cache
def trained(layout):
    """Maps parameters [W, n], gradients [W, T, n] and rounds to the parameters [W, T, n]."""
    optimizer = gj.decentralise(cases.local_optimizer(), PROTOCOLS[layout.protocol][0]())
    backend = "vmap" if layout.num_devices == 1 else "shard_map"
    place = gj.place(layout.num_workers, backend, devices=jax.devices()[: layout.num_devices])
    return place.map(lambda *arguments: cases.updates_of(optimizer)(*arguments)[0], (0, 0, None))


def rounds_of(layout, rng, all_contact_one):
    graph = GRAPHS[layout.graph](layout.num_workers)
    steps = np.arange(1, STEPS + 1)
    if layout.graph == "some routes":
        return gj.Round.of_routes(graph, rng.random((STEPS, graph.num_routes)) < 0.6, steps)
    if layout.graph != "peers":
        return gj.rounds.all_routes(graph, steps)
    peers = np.stack([cases.random_peers(rng, layout.num_workers, rng.random()) for _ in steps])
    if all_contact_one:
        hub = rng.integers(layout.num_workers)
        peers[0] = np.where(np.arange(layout.num_workers) == hub, -1, hub)
    return gj.Round(peers, steps, graph)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("layout", list(layouts()), ids=lambda layout: "-".join(map(str, layout)))
def test_any_round_gives_the_result_of_the_oracle(layout, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: layout.platform)
    oracle = PROTOCOLS[layout.protocol][1]

    def run(start, gradients, rounds):
        by_worker = gradients.swapaxes(0, 1).astype("f")
        return np.asarray(trained(layout)(start.astype("f"), by_worker, rounds)).swapaxes(0, 1)

    @SEEDED
    @given(seed=st.integers(0, 2**32 - 1), all_contact_one=st.booleans())
    def check(seed, all_contact_one):
        rng = np.random.default_rng(seed)
        rounds = rounds_of(layout, rng, all_contact_one)
        matrices = cases.as_matrices(rounds)
        start = rng.normal(size=(layout.num_workers, SIZE))
        gradients = rng.normal(size=(STEPS, *start.shape))
        healthy = run(start, gradients, rounds)
        np.testing.assert_allclose(healthy, oracle(start, gradients, matrices), rtol=1e-5, atol=2e-5)

        contact = matrices.receives[0] | matrices.receives[0].T
        is_idle = ~contact.any(axis=1)
        unmoved = run(start, 0 * gradients, rounds)[0]
        np.testing.assert_array_equal(unmoved[is_idle], start[is_idle].astype("f"))
        if "delayed" not in layout.protocol:
            equal = np.broadcast_to(start[:1].astype("f"), gradients.shape)
            np.testing.assert_array_equal(run(equal[0], 0 * gradients, rounds), equal)

        diverged = rng.integers(layout.num_workers)
        start[diverged, 0] = np.nan
        is_reached = np.zeros(start.shape, bool)
        is_reached[:, 0] = contact[diverged] | (np.arange(layout.num_workers) == diverged)
        after = run(start, gradients, rounds)[0]
        np.testing.assert_allclose(after[~is_reached], healthy[0][~is_reached], rtol=0, atol=2e-6)
        if "delayed" not in layout.protocol:
            assert np.isnan(after[matrices.receives[0][:, diverged], 0]).all()

    check()


def exchanged(protocol, params, round):
    """One exchange of stacked parameters, without local updates."""

    def of_worker(params):
        zeros = optax.tree.zeros_like(params)
        updates, _ = protocol.update(zeros, protocol.init(params), params, round=round)
        return optax.apply_updates(params, updates)

    return jax.vmap(of_worker, axis_name="workers")(params)


@pytest.mark.slow
@pytest.mark.every_platform
@pytest.mark.parametrize("graph", ["peers", "star", "dense"])
def test_the_derivative_at_equal_replicas_is_the_mixing_matrix(graph, rng):
    rounds = rounds_of(Layout("dpsgd", graph, 12, 1, ""), rng, all_contact_one=True)
    round = jax.tree.map(lambda leaf: leaf[0], rounds)
    jacobian = jax.jit(jax.jacrev(lambda params: exchanged(gj.dpsgd(), params, round)))(jnp.ones(12))
    np.testing.assert_allclose(jacobian, cases.as_matrices(rounds).mixing[0], atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["cpu", "gpu"])
@pytest.mark.parametrize("runs_are_inner", [False, True])
def test_runs_under_vmap_follow_their_own_rounds(platform, runs_are_inner, monkeypatch, rng):
    monkeypatch.setattr(axis, "_platform", lambda: platform)
    peers = np.stack(cases.telling_peers(rng, 12))
    params = rng.normal(size=(len(peers), 12, SIZE)).astype("f")

    def step(params, round):
        return params + gj.elastic_gossip(0.05).update(0 * params, (), params, round=round)[0]

    over_workers = functools.partial(jax.vmap, axis_name="workers")
    if runs_are_inner:
        mapped = over_workers(jax.vmap(step), (1, None), 1)
    else:
        mapped = jax.vmap(over_workers(step, (0, None)))
    results = jax.jit(mapped)(params, gj.Round(peers))
    for result, own, peer in zip(results, params, peers, strict=True):
        wanted, _ = oracles.elastic_gossip(0.05)(peer, 1, own, np.zeros_like(own), None)
        np.testing.assert_allclose(result, wanted, rtol=0, atol=2e-6)


@pytest.mark.slow
def test_a_product_keeps_masks_and_the_precision_of_those_far_from_a_large_replica(rng):
    round = gj.rounds.all_routes(GRAPHS["dense"](12), 1)
    matrix = np.asarray(gj.mixing_matrix(round), np.float64)
    masks = np.tile(np.float32([-np.inf, np.finfo("f").min]), (12, 1))
    values = rng.normal(size=(12, SIZE)).astype("f")
    values[0] = 1e30
    mixed = jax.jit(functools.partial(exchanged, gj.dpsgd()))((masks, values), round)
    np.testing.assert_array_equal(mixed[0], masks)
    assert (matrix[:, 0] == 0).any()
    np.testing.assert_allclose(mixed[1], matrix @ values, rtol=1e-5, atol=2e-6)


@pytest.mark.slow
def test_separate_groups_of_equal_replicas_stay_bit_exact(rng):
    round = gj.rounds.all_routes(random_graph(21, 1.0, parts=2), 1)
    params = np.resize(rng.normal(size=(2, SIZE)).astype("f"), (21, SIZE))
    np.testing.assert_array_equal(
        jax.jit(functools.partial(exchanged, gj.dpsgd()))(params, round), params
    )


@pytest.mark.slow
def test_each_worker_moves_at_its_own_rate():
    def step(params, alpha):
        round = gj.Round([1, -1, -1])
        return params + gj.elastic_gossip(alpha).update(0 * params, (), params, round=round)[0]

    moved = jax.jit(jax.vmap(step, axis_name="workers"))(
        jnp.array([0.0, 8, 5]), jnp.array([0.5, 0.25, 1])
    )
    assert moved.tolist() == [4, 6, 5]
