"""The group's mean replica, on a LocalGroup."""

import threading
import time

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.asynchronous import LocalGroup, layout


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(layout, "CHUNK_BYTES", 50)


def replica(value, dtype=jnp.float32):
    return {"w": jnp.arange(30, dtype=dtype) + value, "count": 7}


def mean_while_stepping(asker, params, others):
    """Returns the asker's mean, while this thread steps the `others`: pairs of peer and replica."""
    result = []
    for peer, theirs in others:
        peer.exchange(theirs)
    thread = threading.Thread(target=lambda: result.append(asker.mean(params)))
    thread.start()
    while thread.is_alive():
        for peer, theirs in others:
            assert peer.exchange(theirs) is theirs
        time.sleep(0.001)
    return result[0]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_one_worker_takes_the_exact_mean_while_the_others_train(dtype):
    group, replicas = LocalGroup(), [replica(value, dtype) for value in (0, 3, 9)]
    peers = [group.join(params, p=0, wire_dtype="float16") for params in replicas]
    for _ in range(2):
        mean = mean_while_stepping(peers[1], replicas[1], [*zip(peers, replicas, strict=True)][::2])
        np.testing.assert_array_equal(mean["w"], replica(4, dtype)["w"], strict=True)
        assert mean["count"] == 7
    for peer in peers:
        peer.close()


def test_unusable_members_are_left_out_by_name(caplog):
    group = LocalGroup()
    replicas = {
        "good": replica(2),
        "nan": replica(np.nan),
        "huge": replica(1e12),
        "other": jnp.zeros(2),
    }
    others = [
        (group.join(params, p=0, name=name, step=10**9), params) for name, params in replicas.items()
    ]
    others.append((group.join(replica(70), p=0, name="behind"), replica(70)))
    with group.join(replica(0), p=0, step=10**9) as asker, group.join(replica(50), name="new"):
        mean = mean_while_stepping(asker, replica(0), others)
    np.testing.assert_array_equal(mean["w"], replica(1)["w"])
    left_out = {r.args[1]: r.args[2] for r in caplog.records if "left out" in r.message}
    assert left_out == {
        "nan": "non-finite",
        "huge": "diverged",
        "other": "incompatible",
        "new": "inactive",
        "behind": "stale",
    }
    for peer, _ in others:
        peer.close()


@pytest.mark.parametrize("is_final", [False, True])
def test_a_member_that_hangs_is_left_out_after_the_timeout(is_final, caplog):
    group, own = LocalGroup(), replica(0)
    with group.join(own, p=0, timeout=0.05) as asker, group.join(replica(2), p=0) as hung:
        hung.exchange(replica(2))
        mean = asker.leave(own, mean=True) if is_final else asker.mean(own)
    np.testing.assert_array_equal(mean["w"], own["w"])
    assert "peer-1 is left out of the mean (timeout)" in caplog.text


@pytest.mark.slow
def test_workers_that_finish_at_different_times_leave_with_the_same_mean():
    group, joined, steps = LocalGroup(), threading.Barrier(3), (3, 30, 90)

    def work(worker):
        params = replica(worker)
        peer = group.join(params, p=0.5)
        joined.wait()
        for _ in range(steps[worker]):
            params = peer.exchange(params | {"w": params["w"] + 1})
            time.sleep(0.001)
        return np.asarray(peer.leave(params, mean=True)["w"])

    means = group.run(work, workers=3)
    np.testing.assert_allclose(means[0], replica(1 + sum(steps) / 3)["w"], rtol=1e-5)
    np.testing.assert_array_equal(means, [means[0]] * 3)
