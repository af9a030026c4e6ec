"""The direction of routes and their hops between devices, which a swap of two cannot test."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax.exchange import _transport
from gossip_jax.exchange._transport import plan_hops
from gossip_jax.schedules.rounds import all_routes
from tests.support.cases import PLACEMENTS, placement


def shift(num_workers: int, by: int) -> gj.Graph:
    """Each worker receives from the one `by` places before it."""
    sources = (np.arange(num_workers) - by) % num_workers
    return gj.Graph(f"shift({num_workers}, {by})", [sources], np.ones((1, num_workers)))


def received(tree: Any, round: gj.Round, place: gj.Placement) -> Any:
    """The message that each worker receives on the last active route, or NaN if there is none."""

    def theirs(tree: Any, round: gj.Round) -> Any:
        nothing = jax.tree.map(lambda leaf: jnp.full_like(leaf, jnp.nan), tree)
        return exchange.receive(
            tree, round, "workers", lambda total, mine, theirs, route: theirs, nothing
        )

    return jax.device_get(place.map(theirs, (0, None))(tree, round))


def check_shift(num_workers: int, by: int, place: gj.Placement, rng: np.random.Generator) -> None:
    tree = {
        "large": rng.normal(size=(num_workers, 200, 201)).astype(np.float32),
        "small": rng.normal(size=(num_workers, 3)).astype(np.float32),
        "narrow": rng.normal(size=(num_workers, 5)).astype(jnp.bfloat16),
    }
    graph = shift(num_workers, by)
    known = all_routes(graph, 1)
    chosen = gj.Round.of_routes(graph, np.array([True]))
    for round in (known, chosen):  # without a conditional, and with one
        for name, leaf in received(tree, round, place).items():
            np.testing.assert_array_equal(leaf, np.roll(tree[name], by, axis=0), err_msg=name)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("by", [1, 2])
@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_three_workers_receive_from_the_one_before(backend, by, rng):
    check_shift(3, by, gj.place(3, backend), rng)


@pytest.mark.parametrize(
    ("num_workers", "num_devices", "by"), [(4, 2, 1), (6, 3, 1), (6, 2, 2), (6, 3, 5)]
)
@pytest.mark.slow
def test_workers_that_share_devices_receive_from_the_one_before(num_workers, num_devices, by, rng):
    place = gj.place(num_workers, devices=jax.devices()[:num_devices])
    assert place.workers_per_device == num_workers // num_devices
    check_shift(num_workers, by, place, rng)


@pytest.mark.slow
def test_three_workers_receive_from_the_one_before_over_gloo(rng, monkeypatch):
    """The path of several processes, forced in one: test_backends_agree.py has real ones."""
    monkeypatch.setattr(_transport, "_has_several_processes", lambda: True)
    check_shift(3, 1, gj.place(3, "pmap"), rng)
    check_shift(6, 1, gj.place(6, devices=jax.devices()[:3]), rng)


@pytest.mark.parametrize("where", PLACEMENTS)
@pytest.mark.slow_but_one
def test_messages_are_delivered_in_route_order(where, rng):
    """Combines messages as the digits of a number, which shows their order; for all routes or some."""
    graph = gj.graphs.exponential(4)
    own = 1.0 + np.arange(4, dtype=np.float32)[:, None]

    def digits(theta: Any, round: gj.Round) -> Any:
        def append(total, mine, theirs, route):
            return 10 * total + theirs

        return exchange.receive(theta, round, "workers", append, jnp.zeros_like(theta))

    run = placement(where, 4).map(digits, (0, None))
    for used in ([True, True], [False, True], [True, False], [False, False]):
        for round in (
            gj.Round.of_routes(graph, np.array(used)),
            gj.Round.of_routes(graph, np.array(used), num_routes=range(sum(used), sum(used) + 1)),
        ):
            want = np.zeros_like(own)
            for e in np.flatnonzero(used):
                want = 10 * want + own[graph.sources[e]]
            np.testing.assert_array_equal(run(own, round), want)


@pytest.mark.parametrize(
    ("graph", "num_devices"),
    [
        (gj.graphs.complete(8, "matchings"), 4),
        (gj.graphs.exponential(8), 2),
        (gj.graphs.base_k(6, k=2), 3),
        (gj.graphs.star(6), 2),
        (shift(9, 4), 3),
        (shift(4, 1), 1),
    ],
    ids=str,
)
def test_a_route_delivers_every_message_in_the_fewest_hops(graph, num_devices):
    """Simulated in NumPy: local messages are not sent, and a device sends and receives once a hop."""
    num_replicas = graph.num_workers // num_devices
    device = np.arange(graph.num_workers) // num_replicas
    found = plan_hops(graph, num_devices)
    for route, sources in enumerate(graph.sources):
        held = device * num_replicas + found.local[route]
        is_remote = device[sources] != device
        permutations = [found.permutations[number] for number in found.hops[route]]
        for hop, permutation in enumerate(permutations):
            senders, receivers = zip(*permutation, strict=True) if permutation else ((), ())
            assert len(set(senders)) == len(senders)
            assert len(set(receivers)) == len(receivers)
            into = np.flatnonzero(found.hop_of[route] == hop)
            assert sorted(device[into]) == sorted(receivers)
            assert is_remote[into].all(), "what is on a device is not sent"
            sender_to = {receiver: sender for sender, receiver in permutation}
            for worker in into:
                sender = sender_to[device[worker]]
                held[worker] = sender * num_replicas + found.sent[route, hop, sender]
        np.testing.assert_array_equal(held, sources)
        busiest = max(np.bincount(device[sources[is_remote]], minlength=1))
        assert sum(map(bool, permutations)) == busiest, "as few hops as there can be"
    assert len({*found.permutations}) == len(found.permutations), "each is compiled once"
