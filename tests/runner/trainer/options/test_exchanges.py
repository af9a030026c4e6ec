"""The rule of `--overlap`, without a device."""

import contextlib
from types import SimpleNamespace

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.drawn_rounds import EpochRounds
from gossip_jax.runner.trainer.options.exchanges import Exchanging
from gossip_jax.runner.trainer.steps.interface import Block, Carry


@settings(derandomize=True, deadline=None, database=None)
@given(st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=30), st.integers(0, 6))
def test_each_exchange_takes_effect_once_and_on_time_however_the_workers_change(rounds, delay):
    """A round is whether it communicates at its step, and whether it would after a pause there."""
    started, applied, last = [], {}, len(rounds)

    def start(params, of_step, shares):
        assert not started
        started.append(of_step)

    exchanges = SimpleNamespace(
        start=start,
        apply=lambda replicas, *_: applied.update({started.pop(): step}) or replicas,
        run=lambda replicas, of_step, shares: applied.update({of_step: step}) or replicas,
    )
    engine = SimpleNamespace(
        program=SimpleNamespace(from_steps=lambda tree: tree, for_steps=lambda tree: tree),
        settings=SimpleNamespace(overlap=delay),
    )
    inner = SimpleNamespace(take=lambda carry, block, limit: carry._replace(step=limit))
    block = Block(range(0), np.zeros(0), None, None)
    carry, after_pause = Carry(WorkerState(None, (None, None), None), None, 0), False
    for step, (at_its_step, then) in enumerate(rounds, 1):  # it pauses after every step
        communicates = np.array([after_pause, at_its_step])
        plan = EpochRounds(SimpleNamespace(step=[step - 1]), None, communicates, 1, step, None, {})
        carry, after_pause = (
            Exchanging(inner, engine, plan, contextlib.nullcontext, exchanges).take(carry, block, step),
            then,
        )
    drawn = [step for step, (at_its_step, _) in enumerate(rounds, 1) if at_its_step]
    due = {
        step: min(step + delay, following)
        for step, following in zip(drawn, [*drawn[1:], last + 1], strict=False)
        if not delay or rounds[step - 1][1]
    }
    assert applied == {step: end for step, end in due.items() if end <= last}
