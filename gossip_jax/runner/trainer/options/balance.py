"""`--balance`: sets the workers' shares by their speeds, and says why processes wait."""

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
_TOLERANCE = 0.08  # by which a speed may be off, before the shares change


class Balancer:
    """Sets the shares by the measured speeds, or advises the user. All processes decide alike.

    Attributes:
      may_advise: whether it may still say why processes wait, for which exchanges must be timed.
    """

    def __init__(self, setup: RunSpec, is_replay: bool = False):
        self._setup = setup
        self._is_replay = is_replay
        is_sampled = setup.config.communication.participation < 1  # then some processes wait by design
        can_be_helped = setup.engine.processes.size > 1 and setup.config.spec.can_overlap
        self.may_advise = can_be_helped and not (is_replay or is_sampled)

    def follow(
        self, shares: Shares | None, step: int, active: np.ndarray, polls: Polls
    ) -> Shares | None:
        """Returns the shares after a step if they change, given the IDs of the workers that train."""
        setup = self._setup
        if shares is not None and not self._is_replay:
            timings = polls.timings if polls.seconds >= _SECONDS_BEFORE_SHARES else []
            fixed = setup.config.communication.shares
            wanted = np.array(fixed if fixed else _measured(setup, shares.latest, active, timings))
            # If the fastest workers are lost or isolated, the next take every step.
            wanted = np.minimum(wanted, wanted[active].max()).tolist()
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
    """Follows the speeds before the first step, and after each poll."""

    def __init__(self, inner: Steps, balancer: Balancer, polls: Polls, feed: Feed):
        super().__init__(inner)
        self._balancer = balancer
        self._polls = polls
        self._feed = feed
        self._next_poll: float | None = None

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """See `Steps`."""
        if self._next_poll != self._polls.next:
            self._next_poll = self._polls.next
            active = self._feed.rounds.only.active
            shares = self._balancer.follow(carry.shares, carry.step, active, self._polls)
            if shares:
                carry = carry._replace(shares=shares)
                block = self._feed.next(carry)
        return self._inner.take(carry, block, limit)


class Timed(Wrapper):
    """Tells the polls which steps this process takes at its own speed."""

    def __init__(self, inner: Steps, balancer: Balancer, polls: Polls):
        super().__init__(inner)
        self._balancer = balancer
        self._polls = polls

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """See `Steps`."""
        if self._balancer.may_advise:  # silent and communicating steps are timed separately
            communicates = block.communicates[carry.step - block.steps.start :]
            differs_from_next = communicates != communicates[0]
            if differs_from_next.any():
                limit = min(limit, carry.step + int(differs_from_next.argmax()))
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
        """See `Steps`."""
        has_work = block.has_work(carry.step, limit)
        if has_work[0]:
            return self._inner.take(carry, block, limit)
        idle = int(has_work.argmax()) if has_work.any() else len(has_work)
        return carry._replace(step=carry.step + idle)


def _measured(
    setup: RunSpec, shares: np.ndarray, active: np.ndarray, timings: Sequence[Timing]
) -> np.ndarray:
    """Returns the shares of all W workers, with new ones for the active workers if any is off."""
    if not timings:
        return shares
    speeds = _speeds([timings[setup.engine.rank_of(worker)] for worker in active])
    if not speeds:
        return shares
    full = full_share(setup.config)
    ideal = np.array(speeds) / max(speeds) * full

    def below_ideal(margin: int) -> np.ndarray:
        # The shares are rounded down, since one step too many keeps all other workers waiting.
        return np.maximum(ideal * (1.01 - margin * _TOLERANCE), 1).astype(int)

    is_fast = ideal * (1 + _TOLERANCE) >= full
    lowest = below_ideal(2)
    best = np.where(is_fast, full, below_ideal(1))
    highest = np.where(is_fast, full, below_ideal(0))
    present = shares[active]
    new_shares = shares.copy()
    if ((present < lowest) | (present > highest)).any() or present.max() < full:
        new_shares[active] = best
    return new_shares


def why_waiting(setup: RunSpec, timings: Sequence[Timing]) -> str | None:
    """If the fastest process mostly waits, says for what, and names the flag that helps."""
    speeds = _speeds(timings)
    if not speeds:
        return None
    settings = setup.config.communication
    pace = max(timing.seconds / timing.steps for timing in timings)
    # With --balance, the slowest process may have been waited for before the shares followed it.
    if settings.balance:
        busy = max(timing.busy_seconds / timing.steps for timing in timings)
    else:
        busy = 1 / max(speeds)
    waiting = 1 - busy / pace
    if waiting <= 0.5:
        return None
    for_slowest = 0 if settings.balance else (1 / min(speeds) - 1 / max(speeds)) / pace
    causes = []
    if for_slowest > waiting / 3:
        slowest = list(setup.engine.processes.hosts)[speeds.index(min(speeds))]
        ratio = max(speeds) / min(speeds)
        causes.append(
            f"for process {slowest}, which is {ratio:.1f} times slower ({flag('balance', True)} helps)"
        )
    if for_slowest < waiting * 2 / 3:
        longer = f"a longer {flag('overlap')} or {flag('period')}"
        remedy = longer if settings.overlap else f"{flag('overlap')} STEPS"
        causes.append(f"for the network ({remedy} helps)")
    return f"warning: the fastest process waits {waiting:.0%} of the time, {' and '.join(causes)}"


def _speeds(timings: Sequence[Timing]) -> list[float]:
    """Returns the steps a second that each process would take alone; empty if one is unknown."""
    if not all(timing.busy_steps > 0 and timing.busy_seconds > 0 for timing in timings):
        return []
    return [timing.busy_steps / timing.busy_seconds for timing in timings]
