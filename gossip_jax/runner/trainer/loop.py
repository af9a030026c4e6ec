"""The synchronous training loop, from pause to pause. Where it pauses has no effect on the result."""

import functools
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import NamedTuple

import jax

from gossip_jax.runner.trainer import evaluation, pauses, plan
from gossip_jax.runner.trainer.inputs.blocks import Blocks
from gossip_jax.runner.trainer.options import wrap
from gossip_jax.runner.trainer.polls import Polls, Wish
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.state import Epoch, Progress
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.compiler import Compiler
from gossip_jax.runner.trainer.steps.interface import Carry, Steps
from gossip_jax.runner.util import awake
from gossip_jax.runner.util.position import Position

_SECONDS_BETWEEN_REPORTS = 0.5


class Hooks(NamedTuple):
    """How a caller follows the training. All but `on_phase` may be called in another thread."""

    on_phase: Callable[[str], object] = lambda phase: None
    """Gets "compiling", "training", "scoring" or "saving"."""
    on_step: Callable[[int, float], object] = lambda step, loss: None
    """Gets the steps done, and the recent mean loss of this process's workers."""
    wish: Callable[[], Wish] = lambda: Wish.NONE
    say: Callable[[str], object] = lambda line: None


NO_HOOKS = Hooks()


def epochs(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    recover: Callable[[Position, list[Progress]], list[Progress]] = lambda began, after: after,
    hooks: Hooks = NO_HOOKS,
) -> Generator[list[Epoch], None, None]:
    """Trains, and yields the runs after each epoch and at each pause that the hooks ask for.

    Args:
      setups: runs that differ only in their seed; they train in one program.
      runs: their states, all after the same step. Their buffers are donated.
      recover: handles workers that became non-finite since the pause at `began`.
      hooks: follow the training, and pause it.
    """
    loop, last = Loop(setups, hooks, evaluates=True), setups[0].config.training.epochs
    while runs[0].epoch < last:
        runs = recover(runs[0].position, loop.train(runs))
        if runs[0].offset:
            after = [Epoch(progress, None) for progress in runs]
        else:
            hooks.on_phase("scoring")
            after = [*map(end if runs[0].epoch == last else _validate, setups, runs)]
        runs = [epoch.progress._replace(mean=None) for epoch in after]
        yield after


def end(setup: Setup, progress: Progress) -> Epoch:
    """Ends a run after an epoch: completes its last exchange, and validates it."""
    return _validate(setup, wrap.ended(setup, progress))


def _validate(setup: Setup, progress: Progress) -> Epoch:
    return evaluation.measure(setup, progress, progress.loss)


def epochs_of_one(setup: Setup, progress: Progress) -> Iterator[Epoch]:
    """Like `epochs`, for a single run."""
    for (after,) in epochs([setup], [progress]):
        yield after


def train_to(setup: Setup, progress: Progress, step: int) -> Progress:
    """Trains up to a step without evaluating, by the shares that `progress` has recorded."""
    loop = Loop([setup], is_replay=True)
    while setup.steps_done(progress) < step:
        (progress,) = loop.train([progress], step)
    return progress


class Loop:
    """Trains runs that differ only in their seed. All processes must make the same calls.

    Attributes:
      blocks: the inputs of the steps.
    """

    def __init__(
        self,
        setups: Sequence[Setup],
        hooks: Hooks = NO_HOOKS,
        is_replay: bool = False,
        evaluates: bool = False,
    ):
        """A replay does not change the shares. If the caller `evaluates`, that too must fit memory."""
        self._setups, self._setup, self._hooks = setups, setups[0], hooks
        self.blocks, self._polls = Blocks(setups), Polls(self._setup.group, hooks.wish)
        on_compile = functools.partial(hooks.on_phase, "compiling")
        compiler = Compiler(setups, self.blocks, evaluates, on_compile, hooks.say)
        self._options = wrap.Options(
            self._setup, compiler, self.blocks, self._polls, hooks.say, is_replay
        )
        self._has_prepared = False
        # Seconds in which examples were read and no step ran: before the steps, and after the last.
        self._read_before = self._read_after = 0.0

    def train(
        self, runs: Sequence[Progress], until: int | None = None, watch: pauses.Watch | None = None
    ) -> list[Progress]:
        """Trains to the end of the next epoch, to the step `until` or to a pause, whichever is first.

        Raises:
          ValueError: the task's stream failed, or the programs do not fit in memory.
          OSError: a temporary file cannot be written.
        """
        setup, hooks, stopped = self._setup, self._hooks, threading.Event()
        steps, carry, compiled = self.prepare(runs, watch)
        plans = self.blocks.plans
        end, epoch = min(plans[0].last_step, until or plans[0].last_step), f"epoch {plans[0].epoch}"
        with setup.group.synchronised_epoch(compiled, plans, epoch):
            hooks.on_phase("training")
            began = awake.seconds()
            take_steps = functools.partial(self._take_steps, steps, carry, end, stopped)
            carry, stepped = self.blocks.reader.beside(
                take_steps, stopped, lambda: hooks.wish() is Wish.STOP
            )
            ended = awake.seconds()
            self._read_after, seconds = ended - stepped, self._read_before + ended - began
            own = pauses.local_sums(setup, carry).astype(str).tolist()
            collect = setup.group.post([own, seconds], f"the losses of {epoch}")
        self._polls.read()
        # Small allocations split freed buffers, so the heap grows by a buffer every few steps.
        setup.trim(setup.program.temporary_bytes)
        rows, times = zip(*collect(), strict=True)
        losses = [row for of_process in rows for row in of_process]
        # All wait for the slowest process, also while that one only reads.
        return pauses.progress(self._setups, runs, plans, carry, losses, max(times), watch)

    def prepare(
        self, runs: Sequence[Progress], watch: pauses.Watch | None = None
    ) -> tuple[Steps, Carry, Compiled]:
        """Plans the epoch, and returns its steps with their first carry, and without their options."""
        setup = self._setup
        self._hooks.on_phase("training" if setup.program.steps else "compiling")
        setup.trim()
        runs = [progress.resumable for progress in runs]
        plans = plan.of_next_epoch(self._setups, runs, watch and watch.muted)
        began = awake.seconds()
        self.blocks.seek(plans, runs[0])
        if self._has_prepared:  # the first examples belong to the start, like compiling
            self._read_before = awake.seconds() - began
        self._has_prepared = True
        return self._options.steps(pauses.carry(self._setups, runs, is_watched=watch is not None))

    def _take_steps(
        self, steps: Steps, carry: Carry, end: int, stopped: threading.Event
    ) -> tuple[Carry, float]:
        """Returns the carry at the next pause, and the time at which the steps ended."""
        polls, blocks, wish = self._polls, self.blocks, Wish.NONE
        report = _LossReport(self._setup, blocks.plans, carry, self._hooks.on_step)
        polls.begin(carry.step, self._read_after + self._read_before)
        block = blocks.after(carry)
        while carry.step < end and not stopped.is_set():
            carry = steps.take(carry, block, int(min(end, polls.next)))
            if carry.step < end:
                block = blocks.after(carry)  # a new one travels while the steps run
            steps.wait(carry)
            report.send(carry, after=_SECONDS_BETWEEN_REPORTS)
            if carry.step == polls.next:
                jax.block_until_ready(carry.state)
            wish = max(wish, polls.poll(carry.step))
            if wish is Wish.STOP:
                stopped.set()
            elif wish is Wish.CHECKPOINT and carry.can_pause:
                break
        report.send(carry)
        with polls.waiting():
            carry = steps.close(carry)
        polls.vote(carry.step)
        return carry, awake.seconds()


class _LossReport:
    """Passes the mean loss since the last report to `Hooks.on_step`."""

    def __init__(
        self,
        setup: Setup,
        plans: Sequence[plan.Plan],
        carry: Carry,
        on_step: Callable[[int, float], object],
    ):
        self._setup, self._plans, self._on_step = setup, plans, on_step
        self._step, self._loss, self._sent_at = carry.step, self._total(carry), awake.seconds()

    def send(self, carry: Carry, after: float = 0.0) -> None:
        """Reports, if so many seconds have passed."""
        if awake.seconds() - self._sent_at < after:
            return
        setup, loss = self._setup, self._total(carry)
        trains = plan.trains(setup, self._plans, carry.shares, self._step, carry.step)
        if count := int(trains[..., setup.rows(setup.local_workers)].sum()):
            self._on_step(carry.step, (loss - self._loss) / count)
        self._step, self._loss, self._sent_at = carry.step, loss, awake.seconds()

    def _total(self, carry: Carry) -> float:
        return sum(pauses.local_losses(self._setup, carry).ravel().tolist())
