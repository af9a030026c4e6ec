"""One of several processes that train nothing, but meet: `test_keeper.py`.

Run as `python kept_process.py PROCESS PROCESSES PORT TIMEOUT ON_LOST WHAT`. Its programs meet for one
epoch after the other, each of which adds the numbers of the processes that are there to what is in
memory. As WHAT says, they "fail", "hang", are "late" or "break" after the fifth epoch, or "linger" at
their end; with "once", only in the first generation. With "until N" they go on until there are N of
them in a later one; with "deaf" before that, they only say so where SIGTERM comes.
"""

import os
import signal
import sys
import time

import numpy as np

from gossip_jax.runner.elastic.heartbeat import Lifeline
from gossip_jax.runner.elastic.supervisor import Address, Keeper

LAST, AT = 10, 5


def main(process: int, processes: int, port: int, timeout: float, on_lost: str, what: str) -> None:
    hello = {
        "process": process,
        "of": processes,
        "least": processes,
        "name": f"process {process} (PID {os.getpid()})",
        "settings": {"p": 0.25 if what == "differ" else 0.5},
        "proposes": f"that of {process}",
        "on_lost": on_lost,
        "peer_timeout": timeout,
        "join_timeout": 30,
    }
    keeper = Keeper(Address("localhost", port), b"secret", hello, lambda text: print(text, flush=True))
    try:
        generation = keeper.keep()
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    lifeline = Lifeline(generation.keeper)
    if what.startswith("deaf "):
        what = what.removeprefix("deaf ")
        said = f"generation {generation.number} is to stop"
        signal.signal(signal.SIGTERM, lambda *_: print(said, flush=True))
    lifeline.tell(how_to_go_on="")  # and that signals are heard
    state, first = np.zeros(1), generation.epoch or 0
    if generation.epoch is not None and process not in generation.new:
        generation.memory.read(generation.epoch, [state])
    if what.endswith("once"):
        what = what.removesuffix(" once") if generation.number == 1 else ""
    print(f"begins {first} {generation.processes} {generation.agreed} {os.getpid()}", flush=True)
    have_come = generation.number > 1 and what == f"until {len(generation.processes)}"
    last = sys.maxsize if what.startswith("until") and not have_come else max(first, LAST)
    for epoch in range(first, last):
        if epoch == AT:
            if what == "fail":
                lifeline.leave(failed="the disk is full")
                os._exit(7)
            if what == "break":
                os.abort()
            if what == "late":
                time.sleep(600)
        there = lifeline.meet(f"epoch {epoch + 1}", process, patience=timeout, is_boundary=True)
        if epoch == AT and what == "hang":
            time.sleep(600)
        time.sleep(0.1)
        lifeline.meet("the end of it", patience=timeout, limit=2 * timeout)
        state += sum(there)
        generation.memory.write(epoch + 1, {"epoch": epoch + 1}, [state])
    print(f"ends with {state[0]:g} after {last}", flush=True)
    lifeline.leave(left=0)
    if what == "linger":
        time.sleep(600)


if __name__ == "__main__":
    first, count, at, seconds, *how = sys.argv[1:]
    main(int(first), int(count), int(at), float(seconds), *how)
