"""A driver and two actors go through exchanges, a freeze, a kill and a fetch. Run by test_ray.py."""

import os
import signal
import threading
import time

import jax.numpy as jnp
import numpy as np
import pytest
import ray

from gossip_jax import asynchronous

SIZE = 1_500_000  # two chunks


def wait_for(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Worker:
    """Gossips in a thread of its own, without local steps, so that the sum must be conserved."""

    def __init__(self, group, name, value, fetches=False):
        self.events, self.params = [], {"w": jnp.full(SIZE, value, jnp.float32)}
        self.group, self.name, self.fetches = group, name, fetches

    def start(self, p, timeout):
        self.peer = self.group.join(
            self.params,
            p,
            alpha=0.25,
            name=self.name,
            timeout=timeout,
            log=self.events.append,
            max_lag=np.inf,
        )
        if self.fetches:
            self.params = self.peer.fetch(self.params)
        self.stop, self.thread = threading.Event(), threading.Thread(target=self.loop, daemon=True)
        self.thread.start()
        return os.getpid()

    def loop(self):
        while not self.stop.wait(0.02):
            self.params = self.peer.exchange(self.params)

    def mean(self):
        return np.asarray(self.peer.mean(self.params)["w"])

    def leave(self, mean=False):
        self.stop.set()
        self.thread.join()
        self.params = self.peer.leave(self.params, mean=mean)
        return np.asarray(self.params["w"]), self.events

    def sees(self, name):
        return self.peer.stats.steps and name in self.peer.others

    def count(self, kind, since=0):
        return sum(event.kind == kind for event in self.events[since:])


def main():
    with pytest.raises(ConnectionError, match="no Ray cluster answers"):
        asynchronous.RayGroup(address="127.0.0.1:1")
    for address in ("local", "ray://127.0.0.1:1", "127.0.0.1"):
        with pytest.raises(ValueError, match="HOST:PORT"):
            asynchronous.RayGroup(address=address)
    assert not ray.is_initialized()

    group, remote = asynchronous.RayGroup("scenario"), ray.remote(Worker)
    here, there = Worker(group, "driver", 0), remote.remote(group, "actor", 8)
    newcomer = remote.remote(group, "newcomer", -1, fetches=True)
    pid = ray.get(there.start.remote(0.2, 120))
    here.start(0.2, 120)
    with pytest.raises(ValueError, match="already has"):
        group.join(here.params, name="actor")
    wait_for(lambda: here.count("apply") >= 3)
    (mine, _), (theirs, events) = here.leave(), ray.get(there.leave.remote())
    np.testing.assert_allclose(mine + theirs, 8, rtol=1e-6)
    assert mine.min() >= 3
    init = lambda name: {"w": jnp.full(SIZE, 8.0 * (name == "actor"), jnp.float32)}  # noqa: E731
    replayed = asynchronous.replay(here.events + events, init, lambda name, i, params: params, 0.25)
    np.testing.assert_array_equal(replayed["driver"]["w"], mine)
    print("exchanged and replayed")

    ray.get(there.start.remote(0, 120))  # the names are free again
    here.start(0, 120)
    wait_for(lambda: here.sees("actor") and ray.get(there.sees.remote("driver")))
    np.testing.assert_allclose(ray.get(there.mean.remote()), 4, rtol=1e-6)
    theirs = there.leave.remote(mean=True)
    mine, _ = here.leave(mean=True)
    np.testing.assert_allclose(mine, 4, rtol=1e-6)
    np.testing.assert_array_equal(ray.get(theirs)[0], mine)
    print("took the mean")

    ray.get(there.start.remote(0, 120))
    os.kill(pid, signal.SIGSTOP)
    since = len(here.events)
    here.start(1, timeout=2)
    wait_for(lambda: here.count("failure", since))
    steps = here.peer.stats.steps
    wait_for(lambda: here.peer.stats.steps > steps + 130)  # longer than the timeout
    assert here.count("failure", since) == 1
    os.kill(pid, signal.SIGCONT)
    wait_for(lambda: here.count("apply", since))
    print("avoided a frozen peer until it answered")

    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: not here.peer.others)
    here.leave()
    here.start(0, 120)
    wait_for(lambda: here.peer.stats.steps)
    ray.get(newcomer.start.remote(0, 120))
    np.testing.assert_array_equal(ray.get(newcomer.leave.remote())[0], here.leave()[0])
    print("lost a killed peer and served a newcomer")


if __name__ == "__main__":
    main()
