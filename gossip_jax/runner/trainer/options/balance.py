"""`--balance`: sets the workers' shares by their speeds, and says why processes wait.

The speeds come from *polls*, at which all processes exchange their timings. A `Timing` holds a
process's seconds and steps, in all and while it was busy, that is, not waiting for others.
"""

from collections.abc import Sequence

import jax
import numpy as np

from gossip_jax.runner.trainer.devices.process_group import Polls, Timing
from gossip_jax.runner.trainer.feed import Feed
from gossip_jax.runner.trainer.progress.state import Shares, full_share
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Steps, Wrapper
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

# How long the speeds are measured before the balancer acts on them.
_SECONDS_BEFORE_SHARES = 0.25
_SECONDS_BEFORE_ADVICE = 10.0
_TOLERANCE = 0.08  # the relative margin around a share, within which a change of speed is ignored


class Balancer:
    """Sets the shares by the measured speeds, and warns once if the processes mostly wait.

    All processes see the same timings, so they choose the same shares.

    Args:
      setup: the run.
      is_replay: whether steps are being repeated. They then keep their shares, and cause no warning.

    Attributes:
      may_advise: whether the warning may still be given. While it may, `Timed` times the exchanges.
    """

    def __init__(self, setup: RunSpec, is_replay: bool = False):
        self._setup = setup
        self._is_replay = is_replay
        is_sampled = setup.config.communication.participation < 1  # then some processes wait by design
        # The warning recommends --balance or --overlap, which not every protocol supports.
        has_remedy = setup.engine.processes.size > 1 and setup.config.spec.can_overlap
        self.may_advise = has_remedy and not (is_replay or is_sampled)

    def update_shares(
        self, shares: Shares | None, step: int, active: np.ndarray, polls: Polls
    ) -> Shares | None:
        """Adapts the shares to the latest timings. If they stay, it may log the warning instead.

        Args:
          shares: the shares so far; None if the run has none.
          step: the number of steps done, after which new shares apply.
          active: the IDs of the workers that train.
          polls: holds the timings, and the `seconds` that have been measured so far.

        Returns:
          The new shares, or None if they do not change.
        """
        setup = self._setup
        if shares is not None and not self._is_replay:
            timings = polls.timings if polls.seconds >= _SECONDS_BEFORE_SHARES else []
            fixed_shares = setup.config.communication.shares
            if fixed_shares:
                uncapped = np.array(fixed_shares)
            else:
                uncapped = _shares_by_speed(setup, shares.latest, active, timings)
            # If the fastest workers are lost or isolated, the fastest active worker takes every step.
            wanted = np.minimum(uncapped, uncapped[active].max()).tolist()
            if wanted != shares.latest.tolist():
                log.info(
                    f"from step {step + 1}, the workers take these of every {max(wanted)} steps: "
                    f"{flag('shares')} {' '.join(map(str, wanted))}"
                )
                return shares.changed(step, wanted)
        if self.may_advise and polls.seconds >= _SECONDS_BEFORE_ADVICE:
            advice = why_waiting(setup, polls.timings)
            if advice:
                self.may_advise = False
                log.info(advice)
        return None


class Balancing(Wrapper):
    """Lets the `Balancer` change the shares, before the first step and after each poll."""

    def __init__(self, inner: Steps, balancer: Balancer, polls: Polls, feed: Feed):
        super().__init__(inner)
        self._balancer = balancer
        self._polls = polls
        self._feed = feed
        self._next_poll: float | None = None

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes steps up to `limit`, after adapting the shares if there has been a poll."""
        if self._next_poll != self._polls.next:  # each poll sets the step of the next one
            self._next_poll = self._polls.next
            active = self._feed.rounds.only.active
            shares = self._balancer.update_shares(carry.shares, carry.step, active, self._polls)
            if shares:
                carry = carry._replace(shares=shares)
                block = self._feed.next(carry)  # other shares need other batches
        return self._inner.take(carry, block, limit)


class Timed(Wrapper):
    """Measures this process's speed: it reports to `Polls` the steps in which the process works.

    While the balancer may still warn, steps that communicate are launched separately from silent steps,
    and their time counts as waiting.
    """

    def __init__(self, inner: Steps, balancer: Balancer, polls: Polls):
        super().__init__(inner)
        self._balancer = balancer
        self._polls = polls

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes steps up to `limit`, and reports them as work or as waiting."""
        if self._balancer.may_advise:
            communicates = block.communicates[carry.step - block.steps.start :]
            # The launch ends where the steps change between silent and communicating.
            differs_from_first = communicates != communicates[0]
            if differs_from_first.any():
                limit = min(limit, carry.step + int(differs_from_first.argmax()))
            if communicates[0]:
                jax.block_until_ready(carry.state)
                with self._polls.waiting():
                    after = self._inner.take(carry, block, limit)
                    jax.block_until_ready(after.state)
                return after
        after = self._inner.take(carry, block, limit)
        if block.has_work(carry.step, after.step).any():
            self._polls.count(after.step - carry.step)
        return after


class Skipping(Wrapper):
    """Launches no step in which this process's workers neither train nor communicate."""

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes steps up to `limit`, or only counts them up to the next one that has work."""
        has_work = block.has_work(carry.step, limit)
        if has_work[0]:
            return self._inner.take(carry, block, limit)
        num_idle_steps = int(has_work.argmax()) if has_work.any() else len(has_work)
        return carry._replace(step=carry.step + num_idle_steps)


def _shares_by_speed(
    setup: RunSpec, shares: np.ndarray, active: np.ndarray, timings: Sequence[Timing]
) -> np.ndarray:
    """Returns the shares of all W workers, given their `shares` so far and each process's timing.

    A worker's ideal share is proportional to its speed, and the full share means every step. So that
    noise does not change the shares, they stay as long as each active worker's lies in a band just
    below its ideal, and one has the full share. Otherwise every active worker gets the middle of its
    band, or the full share if it is nearly as fast as the fastest.
    """
    if not timings:
        return shares
    speeds = _speeds([timings[setup.engine.rank_of(worker)] for worker in active])
    if not speeds:
        return shares
    full = full_share(setup.config)
    ideal = np.array(speeds) / max(speeds) * full

    def below_ideal(num_tolerances: int) -> np.ndarray:
        # The shares are rounded down, since one step too many keeps all other workers waiting. The
        # extra 1% lets a value just below a whole number count as that number.
        return np.maximum(ideal * (1.01 - num_tolerances * _TOLERANCE), 1).astype(int)

    is_fast = ideal * (1 + _TOLERANCE) >= full
    lowest = below_ideal(2)
    best = np.where(is_fast, full, below_ideal(1))
    highest = np.where(is_fast, full, below_ideal(0))
    active_shares = shares[active]
    is_outside_band = (active_shares < lowest) | (active_shares > highest)
    new_shares = shares.copy()
    if is_outside_band.any() or active_shares.max() < full:
        new_shares[active] = best
    return new_shares


def why_waiting(setup: RunSpec, timings: Sequence[Timing]) -> str | None:
    """Returns a warning if the fastest process waits more than half of the time, and otherwise None.

    The warning names each cause that accounts for over a third of the wait, and the flag that helps.
    The causes are a slower process and the network.
    """
    speeds = _speeds(timings)
    if not speeds:
        return None
    settings = setup.config.communication
    step_seconds = max(timing.seconds / timing.steps for timing in timings)  # including the wait
    if settings.balance:
        # The timings may include waits for a slow process from before its share was lowered. Using
        # the busiest process leaves those waits out.
        busy_seconds = max(timing.busy_seconds / timing.steps for timing in timings)
        waiting_for_slowest = 0
    else:
        busy_seconds = 1 / max(speeds)
        waiting_for_slowest = (1 / min(speeds) - 1 / max(speeds)) / step_seconds
    waiting = 1 - busy_seconds / step_seconds  # like `waiting_for_slowest`, a fraction of the time
    if waiting <= 0.5:
        return None
    causes = []
    if waiting_for_slowest > waiting / 3:
        # The keys of `hosts` are the IDs of the processes.
        slowest = list(setup.engine.processes.hosts)[speeds.index(min(speeds))]
        ratio = max(speeds) / min(speeds)
        causes.append(
            f"for process {slowest}, which is {ratio:.1f} times slower ({flag('balance', True)} helps)"
        )
    if waiting_for_slowest < waiting * 2 / 3:
        longer = f"a longer {flag('overlap')} or {flag('period')}"
        remedy = longer if settings.overlap else f"{flag('overlap')} STEPS"
        causes.append(f"for the network ({remedy} helps)")
    return f"warning: the fastest process waits {waiting:.0%} of the time, {' and '.join(causes)}"


def _speeds(timings: Sequence[Timing]) -> list[float]:
    """Returns each process's steps per second without its waits, or [] if any speed is unknown."""
    if not all(timing.busy_steps > 0 and timing.busy_seconds > 0 for timing in timings):
        return []
    return [timing.busy_steps / timing.busy_seconds for timing in timings]
