"""Names of earlier releases keep working, without warnings."""

import dataclasses
import importlib
import operator
import pickle
import pkgutil
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import checks, exchange, matchings, rounds, wire
from gossip_jax._compat import _deprecated


@pytest.mark.parametrize("owner", _deprecated.OLD_NAMES)
def test_every_old_name_resolves(owner):
    module, _, cls = owner.partition(":")
    holder = pkgutil.resolve_name(owner) if cls else importlib.import_module(module)
    for old, new in _deprecated.OLD_NAMES[owner].items():
        if ":" in new:
            assert getattr(holder, old) is pkgutil.resolve_name(new)
        elif not isinstance(getattr(holder, old), property):
            assert getattr(holder, old) == operator.attrgetter(new)(holder)
    with pytest.raises(AttributeError, match="misspelt"):
        holder.misspelt  # noqa: B018


def test_pairwise_traffic_counts_the_pairs_in_contact():
    params = jnp.zeros(10)
    stacked = gj.Round([[1, 0, 0, -1], [-1, -1, 3, -1]], [1, 2])
    found = gj.traffic.counted_pairwise(stacked, params, wire_dtype="bfloat16")
    assert (found.exchanges, found.bytes_sent.tolist()) == (3, [40, 20, 40, 20])
    found = gj.traffic.expected_pairwise(gj.pairing(16, 1.0, period=2), params, 10)
    assert found.exchanges == pytest.approx(5 * 8)
    np.testing.assert_allclose(found.bytes_sent, 5 * 40)


def test_axis_size_counts_all_workers_with_several_on_a_device():
    workers = gj.place(4, devices=jax.devices()[:2])
    assert workers.map(lambda _: exchange.axis_size("workers"))(jnp.zeros(4)).tolist() == [4] * 4


def test_dataclasses_replace_works_on_a_round():
    round = dataclasses.replace(gj.Round([1, -1], 3), peer=[-1, 0])
    assert (round.peer.tolist(), int(round.step)) == ([-1, 0], 3)


def test_helpers_of_the_first_release():
    assert rounds.is_known_silent(rounds.silence(3, 1))
    assert not rounds.is_known_to_talk(gj.Round([1, 0]))
    assert rounds.is_known_to_talk(rounds.known_to_talk(gj.Round([1, 0])))
    assert [len(matchings.exchanges(size)[0]) for size in (2, 3, 4, 5)] == [1, 3, 9, 15]
    used = matchings.used(gj.in_contact(gj.Round([3, 2, -1, -1])))
    assert matchings.exchanges(4)[0][np.asarray(used)].tolist() == [[3, 2, 1, 0]]
    assert wire.from_bits(wire.bits(wire.rounded(jnp.float32(1.001), "bfloat16")), "float32") == 1
    assert checks.probability("f", "p", 0) == 0
    assert checks.floating_dtype("f", "dtype", "bfloat16") == jnp.bfloat16
    for check, value in ((checks.moving_rate, 0), (checks.floating_dtype, "int8")):
        with pytest.raises(ValueError, match="f: x must be"):
            check("f", "x", value)


def test_old_names_of_fields_and_members():
    graph, absent = gj.graphs.ring(3), jnp.array([True, False, False])
    round = gj.every(graph)(gj.keys.run_key(0), 1).replace(away=absent)
    assert round.away is round.inactive is absent
    assert graph.carries is graph.first_route_mask
    assert graph.among(workers=[0, 1]) == graph.subgraph([0, 1])
    step = gj.health.watching(lambda state, batch, round, key: (state / 0, state))
    watched, _ = step(gj.health.Watched(jnp.ones(()), sick_from=jnp.int32(0)), None, round, None)
    assert watched.sick_from == 1


@pytest.mark.parametrize("module", [owner for owner in _deprecated.OLD_NAMES if ":" not in owner])
def test_a_star_import_has_the_old_and_the_new_names(module):
    imported = {}
    exec(f"from {module} import *", imported)
    for old, new in _deprecated.OLD_NAMES[module].items():
        assert (old in imported) != old.startswith("_")
        assert not new.isidentifier() or new in imported


def test_schedules_and_rounds_pickled_by_version_0_2_0_load():
    schedules, round = pickle.loads(Path(__file__).with_name("schedules_0_2_0.pickle").read_bytes())
    ring = gj.graphs.ring(4)
    expected = [gj.uniform_peers(4, 0.5), gj.pairing(4, 0.5), gj.pairing(4, 0.5, among="compiled")]
    expected += [gj.every(ring), gj.in_turn(ring), gj.at_random(ring, 0.5)]
    for found, new in zip(schedules, [*expected, gj.independently(ring, [0.5, 0.5])], strict=True):
        assert (type(found), vars(found)) == (type(new), vars(new))
    assert round.inactive.tolist() == [True, False, False, False]
    assert gj.mixing_matrix(round)[0].tolist() == [1, 0, 0, 0]
