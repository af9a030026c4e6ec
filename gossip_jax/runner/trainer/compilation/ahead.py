"""Compiles a run's small programs in a second thread, while its state is initialised or read.

The thread calls the functions that the loop will call, and discards their results and their errors.
So it can only fill caches, and a run is the same without it.
"""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax

from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.data.order import Order
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.setup import RunSpec


@contextlib.contextmanager
def compiling(setup: RunSpec) -> Iterator[None]:
    """Compiles the programs that draw rounds, shuffle and score. The context's end waits for that."""
    # A run with large states or with frozen parameters compiles nothing ahead. Two large compilations
    # at once would raise the peak of memory, and delay a stop or an error.
    is_small = not setup.engine.is_large and setup.engine.program.frozen is None
    with ThreadPoolExecutor(1) as thread:
        if is_small and not setup.config.asynchrony.asynchronous:
            thread.submit(_compile, setup, setup.batches.order.copy(), jax.config.values)
        yield


def _compile(setup: RunSpec, order: Order, jax_options: dict[str, Any]) -> None:
    """Compiles the small programs by calling them.

    It calls no schedule or source of a user, which may expect to run in the caller's thread.
    `jax_options` are the values of `jax.config` in that thread.
    """
    if jax.config.values != jax_options:  # the caller has set an option for its thread alone
        return
    config = setup.config
    program = setup.engine.program
    if not (config.has_own_peers or config.varies("p")):  # else drawing may call a user's function
        drawn_rounds.draw(setup, first_step=0, num_steps=1)
    if setup.batches.is_in_memory:
        order.shuffle(setup.engine.local_workers, epoch=1)
    for examples in (setup.validation, setup.test):
        if not isinstance(examples, data.LazyExamples):  # those are read from a user's source
            batches = scoring.batches_of(program.learner(program.frozen), examples)
            for batch in (batches[0], batches[-1]):  # the last batch may be smaller
                program.scorer.activation_bytes(batch)  # this compiles the score for the batch's size
