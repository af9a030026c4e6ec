"""The in-memory snapshot."""

import numpy as np
import pytest

from gossip_jax.runner.util import packing
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import SnapshotStore


@pytest.fixture
def store():
    made = SnapshotStore()
    yield made
    made.close()


def test_a_snapshot_takes_the_place_of_the_last(store):
    assert store.position is None
    for step in range(3):
        arrays = {"odd": np.array([True]), "x": np.full((2, 3), step, "f"), "none": np.zeros((2, 0))}
        store.write(Position(0, step), {"step": step}, arrays.items())
        assert (store.position, store.metadata()) == ((0, step), {"step": step})
        np.testing.assert_equal(store.arrays(), arrays)
    store.replace_metadata({"resumed": True})
    assert (store.position, store.metadata()) == ((0, 2), {"resumed": True})
    np.testing.assert_equal(store.arrays(), arrays)


def test_a_kill_leaves_a_complete_snapshot_or_none(store, monkeypatch):
    store.write(Position(1), {"old": 1}, [("x", np.ones(3))])
    write = store._write_at

    def killed(start, content):
        write(start, content[:5])
        raise KeyboardInterrupt

    monkeypatch.setattr(store, "_write_at", killed)
    with pytest.raises(KeyboardInterrupt):
        store.replace_metadata({"new": 1})
    assert (store.metadata(), store.arrays()["x"].tolist()) == ({"old": 1}, [1, 1, 1])
    with pytest.raises(KeyboardInterrupt):
        store.write(Position(2), {}, [("x", np.zeros(3))])
    assert store.position is None


@pytest.mark.parametrize("length", [1, 4, 7, 28, 100])
def test_arrays_are_sent_in_equal_pieces(length):
    arrays = {"a": np.arange(3.0), "none": np.zeros(0), "b": np.arange(4, dtype="u1")}
    *whole, last = packing.pieces(arrays, length)
    assert {*map(len, whole)} <= {length}
    assert 0 < len(last) <= length
    np.testing.assert_equal(
        packing.split(np.concatenate([*whole, last]), packing.layout(arrays)), arrays
    )
