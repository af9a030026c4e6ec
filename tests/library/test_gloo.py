"""Across CPU processes, replicas are swapped by an all-reduce over each pair.

That path is forced here in one process; test_backends_agree.py runs it in several.
"""

import itertools
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.cluster import transport
from gossip_jax.exchange import _transport
from tests.support.cases import AXES, PAIRWISE, in_turn, name_of, possible_exchanges, telling_peers
from tests.support.hlo import collectives, computations


@pytest.fixture
def over_gloo(monkeypatch):
    monkeypatch.setattr(_transport, "_has_several_processes", lambda: True)


def moved(case, num_workers, params, updates, peers):
    update = gj.place(num_workers, "pmap").map(case.one_update(), AXES)
    state = case.state(params)
    return [jax.device_get(update((params, state), updates, gj.Round(peer))[0]) for peer in peers]


@pytest.mark.parametrize(("case", "num_workers"), in_turn(PAIRWISE[:3], [5, 2, 4]), ids=name_of)
@pytest.mark.slow
def test_a_pairwise_sum_swaps_replicas_bit_exactly(case, num_workers, rng, request):
    """Including values that a floating-point sum would change: inf, NaN, very different magnitudes."""
    params = {
        "large": rng.normal(size=(num_workers, 200, 201)).astype(np.float32),
        "small": rng.normal(size=(num_workers, 7)).astype(jnp.bfloat16),
        "odd": np.tile(np.array([np.inf, -np.inf, np.nan, 1e38, -0.0], np.float32), (num_workers, 1)),
    }
    params["odd"][0] = 1e-30
    updates = jax.tree.map(np.ones_like, params)
    peers = telling_peers(rng, num_workers)
    want = moved(case, num_workers, params, updates, peers)
    request.getfixturevalue("over_gloo")
    got = moved(case, num_workers, params, updates, peers)
    jax.tree.map(np.testing.assert_array_equal, got, want)


@pytest.mark.parametrize("num_workers", [4, 5])
def test_each_sum_is_an_integer_sum_over_one_pair_or_matching(over_gloo, num_workers):
    move: Any = gj.place(num_workers, "pmap").map(PAIRWISE[0].one_update(), AXES)
    replicas = jnp.zeros((num_workers, 200, 201))
    arguments = (replicas, ()), replicas, gj.Round([-1] * num_workers)
    program = move.lower(*arguments).compile().as_text()
    seen = set()
    for instruction in (i for part in computations(program)[0].values() for i in collectives(part)):
        assert instruction.opcode.startswith("all-reduce")
        assert instruction.shape.startswith("u32[200,201]")
        listed = re.search(r"replica_groups=\{((?:\{[\d,]+\},?)+)\}", instruction.line)
        assert listed
        groups = [tuple(map(int, group.split(","))) for group in re.findall(r"\{([\d,]+)\}", listed[1])]
        assert sorted(itertools.chain(*groups)) == list(range(num_workers))
        seen.add(frozenset(group for group in groups if len(group) > 1))
    assert seen == possible_exchanges(num_workers)


@pytest.mark.parametrize("num_devices", [1, 4, 5])
@pytest.mark.parametrize("has_pairs", [True, False])
def test_warm_up_connects_all_devices_and_the_pairs_in_use(num_devices, has_pairs, monkeypatch):
    devices, psum, summed_groups = jax.devices()[:num_devices], jax.lax.psum, list[list[int]]()

    def sum_of(x, axis_name, axis_index_groups=None):
        summed_groups.extend(axis_index_groups or [list(range(num_devices))])
        return psum(x, axis_name, axis_index_groups=axis_index_groups)

    monkeypatch.setattr(jax, "devices", lambda: devices)
    monkeypatch.setattr(jax.lax, "psum", sum_of)
    transport.compile_warm_up(jax.devices(), has_pairs)()
    everyone = list(range(num_devices))
    assert summed_groups[0] == everyone
    every_two = set(map(frozenset, itertools.combinations(everyone, 2))) if has_pairs else set()
    assert {frozenset(group) for group in summed_groups[1:] if len(group) > 1} == every_two
