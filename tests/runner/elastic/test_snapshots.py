"""In-memory snapshots."""

import numpy as np
import pytest

from gossip_jax.runner.elastic import snapshots
from gossip_jax.runner.elastic.snapshots import SnapshotStore


def test_the_last_two_are_kept_and_one_is_complete_while_the_other_is_written(monkeypatch):
    store = SnapshotStore()
    assert store.epochs() == []
    for epoch in range(4):
        arrays = [np.full((2, 3), epoch, np.float32), np.array([True, False]), np.zeros((2, 0))]
        store.write(epoch, {"epoch": epoch}, arrays)
    assert sorted(store.epochs()) == [2, 3]
    into = [np.empty((2, 3), np.float32), np.empty(2, bool), np.empty((2, 0))]
    assert store.read(2, into) == {"epoch": 2}
    assert into[0].tolist() == [[2.0] * 3] * 2
    assert into[1].tolist() == [True, False]
    store.write(3, {"resumed from": 3}, into)
    assert store.epochs() == [3]
    assert store.read(3, into) == {"resumed from": 3}
    store.write(4, {}, into)
    store.discard_after(3)
    assert store.epochs() == [3]

    def killed(array: np.ndarray) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(snapshots, "_as_bytes", killed)
    for epoch in (3, 4):  # also while the same epoch is written again
        with pytest.raises(KeyboardInterrupt):
            store.write(epoch, {}, [np.zeros(3)])
        assert store.epochs() == [3]
