"""A worker whose step is a sleep, so that a few cores can give many workers their own speed."""

import functools
import os
import threading
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.asynchronous import Event, Group

PARAMETERS = 2_913_290  # as many as the thesis's MLP has
STEP_SECONDS = 0.05


def initial_params(size: int = PARAMETERS) -> dict[str, jax.Array]:
    """Returns a replica of eight equal leaves and a counter of steps."""
    return {"steps": jnp.zeros(())} | {f"w{i}": jnp.full(size // 8, float(i)) for i in range(8)}


@functools.partial(jax.jit, donate_argnums=0)
def step(params: dict[str, jax.Array]) -> dict[str, jax.Array]:
    """Donates all leaves like a training step, but computes almost nothing."""
    return params | {"steps": params["steps"] + 1}


class PaddedWorker:
    """Trains in a thread between `start` and `stop`. It serves as a local object or as a Ray actor."""

    def __init__(self, size: int = PARAMETERS):
        """Compiles the step."""
        self._params = jax.block_until_ready(step(initial_params(size)))
        self._events: list[Event] = []
        self._step_times: list[float] = []

    def start(
        self, group: Group, seconds: float, fetch: bool = False, **options: Any
    ) -> dict[str, Any]:
        """Joins with `options` and starts steps of `seconds` each; returns after the first."""
        before = time.time()
        self._peer = group.join(self._params, log=self._events.append, **options)
        if fetch:
            self._params = self._peer.fetch(self._params)
        self._params = self._peer.exchange(step(self._params))
        self._stop, self._thread = (
            threading.Event(),
            threading.Thread(target=self._train, args=(seconds,)),
        )
        self._thread.start()
        return {
            "pid": os.getpid(),
            "seconds": time.time() - before,
            "fetched": self._peer.stats.fetches,
        }

    def stop(self) -> dict[str, int]:
        """Leaves the group and returns the peer's counters."""
        self._stop.set()
        self._thread.join()
        self._params = self._peer.leave(self._params)
        return vars(self._peer.stats)

    def intervals(self, start: float, end: float) -> np.ndarray:
        """Returns the duration of each step that overlaps a period of wall-clock time."""
        times = np.array([*self._step_times, *([time.time()] if self._step_times[-1] < end else [])])
        return np.diff(times)[(times[1:] > start) & (times[:-1] < end)]

    def count(self, kind: str, since: float) -> int:
        """Returns the number of events of a kind since a wall-clock time."""
        return sum(event.kind == kind and event.time >= since for event in self._events)

    def _train(self, seconds: float) -> None:
        while not self._stop.is_set():
            self._step_times.append(time.time())
            time.sleep(seconds)
            self._params = self._peer.exchange(jax.block_until_ready(step(self._params)))
