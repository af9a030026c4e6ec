"""Kills, freezes and cut links among three workers on three hosts. Runs as a driver on host 0."""

import itertools
import os
import signal
import time
from collections.abc import Iterator, Sequence
from typing import Any

from experiments.asynchronous.padded import STEP_SECONDS, PaddedWorker
from experiments.links import namespaces
from gossip_jax.asynchronous import RayGroup

_FAULTS = ("SIGKILL", "SIGSTOP", "link down")
_TIMEOUT, _FAULT_SECONDS, _RECOVERY_SECONDS = 4.0, 7.0, 120.0
_OPTIONS = {"p": 1 / 32, "timeout": _TIMEOUT}


def inject(hosts: Sequence[str], count: int) -> Iterator[dict[str, Any]]:
    """Yields a result for each of `count` faults, which hit hosts 1 and 2 in turn, and one at the end.

    A fault lasts longer than the timeout. Then a new worker replaces a killed one, or the victim is
    continued or reconnected. The next fault waits until that worker has completed an exchange.
    """
    import ray

    group = RayGroup("faults")
    workers: list[Any] = [None] * len(hosts)

    def start(host: int, fetch: bool) -> dict[str, Any]:
        workers[host] = ray.remote(PaddedWorker).options(resources={f"host{host}": 1}).remote()
        return ray.get(workers[host].start.remote(group, STEP_SECONDS, fetch, **_OPTIONS))

    pids = [start(host, fetch=False)["pid"] for host in range(len(hosts))]
    for _, fault, victim in zip(range(count), itertools.cycle(_FAULTS), itertools.cycle((1, 2))):
        result: dict[str, Any] = {"fault": fault, "host": victim}
        began = time.time()
        if fault == "link down":
            namespaces.set_link(hosts[victim], is_up=False)
        else:
            os.kill(pids[victim], signal.Signals[fault])
        time.sleep(_FAULT_SECONDS)
        if fault == "SIGKILL":
            joined = start(victim, fetch=True)
            pids[victim] = joined["pid"]
            result |= {"join_seconds": joined["seconds"], "fetched": bool(joined["fetched"])}
        elif fault == "SIGSTOP":
            os.kill(pids[victim], signal.SIGCONT)
        else:
            namespaces.set_link(hosts[victim], is_up=True)
        ended = time.time()
        while not ray.get(workers[victim].count.remote("apply", ended), timeout=_RECOVERY_SECONDS):
            if time.time() > ended + _RECOVERY_SECONDS:
                raise TimeoutError(f"the worker on host {victim} did not exchange again after {fault}")
            time.sleep(0.5)
        now, survivors = time.time(), workers[:victim] + workers[victim + 1 :]
        steps = ray.get([worker.intervals.remote(began, now) for worker in survivors])
        yield result | {
            "longest_step_seconds": max(float(intervals.max()) for intervals in steps),
            "failures": ray.get([worker.count.remote("failure", began) for worker in survivors]),
            "recovery_seconds": now - ended,
        }
    yield {"finished": ray.get([worker.stop.remote() for worker in workers], timeout=_RECOVERY_SECONDS)}
