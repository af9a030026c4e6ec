"""What users pickled with earlier releases still loads."""

import io
from pathlib import Path

import pytest

import gossip_jax as gj


def test_schedules_and_rounds_pickled_by_version_0_2_0_load():
    with Path(__file__).with_name("schedules_0_2_0.pickle").open("rb") as file:
        schedules, round = gj.migration.Unpickler(file).load()
    ring, of = gj.graphs.ring(4), gj.schedules
    expected = [gj.uniform_peers(4, 0.5), gj.pairing(4, 0.5), gj.pairing(4, 0.5, among="compiled")]
    expected += [of.static(ring), of.round_robin(ring), of.random_turn(ring, 0.5)]
    for found, new in zip(schedules, [*expected, of.bernoulli(ring, [0.5, 0.5])], strict=True):
        assert (type(found), vars(found)) == (type(new), vars(new))
    assert round.inactive.tolist() == [True, False, False, False]
    assert gj.mixing_matrix(round)[0].tolist() == [1, 0, 0, 0]


@pytest.mark.parametrize("module", ["health", "_legacy", "_compat._legacy"])
def test_a_state_with_its_first_non_finite_step_loads(module):
    stored = b"\x80\x02cgossip_jax.%s\nWatched\nK\x07K\x03\x86\x81." % module.encode()  # Watched(7, 3)
    found = gj.migration.Unpickler(io.BytesIO(stored)).load()
    assert (type(found), found) == (gj.health.Tracked, (7, 3))
