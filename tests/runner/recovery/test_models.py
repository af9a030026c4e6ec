"""Processes compare their models before training."""

import threading
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.storage.recovery import agreement
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from tests.support.commands import PATIENCE

WEIGHTS = np.random.default_rng(0).normal(size=(300, 200)).astype(np.float32)


def errors(*trees):
    """Returns what each of some processes, here threads, says about these trees."""
    meeting, values = threading.Barrier(len(trees), timeout=PATIENCE), [None] * len(trees)

    def compare(rank):
        def barrier(name, value=None):
            meeting.wait()
            values[rank] = value
            meeting.wait()
            return [*values]

        processes = ProcessGroup()
        vars(processes).update(size=len(trees), rank=rank, ids=range(len(trees)), barrier=barrier)
        try:
            return agreement.require_same_arrays(processes, {"params": trees[rank]})
        except ValueError as error:
            return str(error)

    with ThreadPoolExecutor(len(trees)) as threads:
        return {*threads.map(compare, range(len(trees)))}


def with_last(array, value):
    return np.append(array.ravel()[:-1], array.dtype.type(value)).reshape(array.shape)


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        (WEIGHTS, with_last(WEIGHTS, 9), "has other values"),
        (WEIGHTS, with_last(WEIGHTS, np.nan), "has other values"),
        (WEIGHTS, WEIGHTS[::-1], "has other values"),
        (WEIGHTS * 0, WEIGHTS * 1e-9, "has other values"),
        (WEIGHTS * 1j, WEIGHTS * -1j, "has other values"),
        (WEIGHTS.astype(jnp.bfloat16), -WEIGHTS.astype(jnp.bfloat16), "has other values"),
        (np.arange(10**5), with_last(np.arange(10**5), 10**5), "has other values"),
        (WEIGHTS, WEIGHTS.T, "is float32[200, 300]"),
        (WEIGHTS, None, "is missing"),
    ],
)
def test_the_first_array_that_differs_is_named_in_all_processes(ours, theirs, words):
    (message,) = errors(*({"a": WEIGHTS, "b": one, "c": one} for one in (ours, ours, theirs)))
    assert message.startswith(f"params['b'] {words} in process 2")


def test_rounding_is_no_difference_however_many_messages_it_takes(monkeypatch):
    monkeypatch.setattr("gossip_jax.runner.trainer.devices.process_group._CHARACTERS", 32)
    same = [jax.random.key(0), np.zeros((0, 2)), 1.5]
    both = (with_last(one, -np.inf) for one in (WEIGHTS, np.nextafter(WEIGHTS, 9)))
    assert errors(*([one, *same] for one in both)) == {None}
