"""XLA on CPU orders collectives, but not conditionals and loops that contain several of them.

If two of those are independent, one device may run the first while another runs the second. They then
read past the end of each other's buffers, or deadlock.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._base import _buckets
from gossip_jax.exchange import _fold
from tests.support.cases import AXES, name_of, named
from tests.support.hlo import holders

W = 4


@pytest.mark.parametrize("case", named("elastic_gossip", "dpsgd_atc", "elastic_averaging"), ids=name_of)
@pytest.mark.slow_but_one
def test_no_two_conditionals_with_collectives_can_run_concurrently(case):
    """Whatever the number of leaves, small and large."""
    replicas = {name: jnp.zeros((W, 200, 201)) for name in "abc"} | {"small": jnp.zeros((W, 3))}
    arguments = (replicas, case.state(replicas)), replicas, gj.Round([-1] * W)
    program = gj.place(W, "pmap").map(case.one_update(), AXES).lower(*arguments).compile().as_text()
    found = holders(program or "")
    assert found, "the checker must see the conditionals that there are"
    assert all(len(side_by_side) == 1 for side_by_side in found)


@pytest.mark.slow
def test_no_two_loops_with_collectives_can_run_concurrently():
    """All workers send to the other device, in eight hops; each part of a replica could get a loop."""
    halves = gj.Graph("halves", [np.arange(16) ^ 8], np.full((1, 16), 0.5))
    replicas = {name: jnp.zeros((16, 200, 201)) for name in "abc"}

    def mixed(params: Any, round: gj.Round) -> Any:
        protocol = gj.dpsgd()
        return protocol.update(params, protocol.init(params), params, round=round)[0]

    place = gj.place(16, devices=jax.devices()[:2])
    round = gj.schedules.static(halves)(gj.keys.run_key(0), 1)
    program = place.map(mixed, (0, None)).lower(replicas, round).compile().as_text() or ""
    assert program.count(" collective-permute(") == 8 * len(replicas)
    assert all(len(side_by_side) == 1 for side_by_side in holders(program))


@pytest.mark.parametrize("case", named("elastic_gossip", "dpsgd_atc"), ids=name_of)
@pytest.mark.slow
def test_sending_a_replica_in_parts_equals_sending_it_whole(case, monkeypatch, rng):
    """As on a GPU or TPU. Leaves are small here, so that a CPU does keep the order."""
    values = {name: rng.normal(size=(W, 2, 3)).astype(np.float32) for name in "abcd"}
    arguments = (values, case.state(values)), values, gj.Round([1, -1, 3, -1])

    def update() -> jax.stages.Compiled:
        return gj.place(W, "pmap").map(case.one_update(), AXES).lower(*arguments).compile()

    at_once = update()
    monkeypatch.setattr(_fold, "_keeps_conditionals_in_order", lambda: True)
    monkeypatch.setattr(_buckets, "MIN_BYTES", 0)
    in_parts = update()
    assert max(map(len, holders(in_parts.as_text() or ""))) == 4
    jax.tree.map(np.testing.assert_array_equal, in_parts(*arguments), at_once(*arguments))
