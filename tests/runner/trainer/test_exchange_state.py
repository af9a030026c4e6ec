"""The rule of `--overlap`, without a device."""

from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_jax.runner.trainer import exchange_state as rule
from gossip_jax.runner.trainer.exchange_state import Action


@settings(derandomize=True, deadline=None, database=None)
@given(st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=30), st.integers(0, 6))
def test_each_exchange_takes_effect_once_and_on_time_however_the_workers_change(rounds, delay):
    """A round is whether it communicates at its step, and whether it would after a pause there."""
    state, started, applied, last = None, [], {}, len(rounds)
    for step, (at_its_step, after_pause) in enumerate(rounds, 1):
        state, first = rule.after_step(state, step, at_its_step, delay)
        state, then = (
            rule.at_end(state, after_pause)
            if step == last
            else rule.before_step(state, after_pause, delay)
        )
        for action in (*first, *then):
            assert len(started) == (action is Action.APPLY)
            if action is Action.START:
                started.append(step)
            else:
                applied[started.pop() if started else step] = step
    drawn = [step for step, (at_its_step, _) in enumerate(rounds, 1) if at_its_step]
    assert (state, started) == (None, [])
    assert applied == {
        step: min(step + delay, following)
        for step, following in zip(drawn, [*drawn[1:], last], strict=False)
        if not delay or rounds[step - 1][1]
    }
