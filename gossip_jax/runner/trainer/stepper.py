"""Drives the steps from one pause to the next. Where it pauses has no effect on the result."""

import functools
import math
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.config.validation import PROTOCOLS_APART
from gossip_jax.runner.trainer import evaluation, plan
from gossip_jax.runner.trainer.balance import SHARES, Balance, why_waiting
from gossip_jax.runner.trainer.batches import Blocks, stack
from gossip_jax.runner.trainer.dispatch import Dispatcher
from gossip_jax.runner.trainer.exchanges import Exchanges
from gossip_jax.runner.trainer.plan import Muted
from gossip_jax.runner.trainer.polls import Polls, Wish
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.state import Epoch, Progress
from gossip_jax.runner.trainer.step import Tally
from gossip_jax.runner.util import awake
from gossip_jax.runner.util.position import Position
from gossip_jax.training import WorkerState

_SECONDS_BEFORE_SHARES, _SECONDS_BEFORE_ADVICE = 0.25, 10.0  # for which speeds are measured
_SECONDS_BETWEEN_REPORTS = 0.5

# Keys of `Progress.cursor`, about the epoch that was trained last.
_LOSSES = "losses"  # the sum of each of the W workers, as text, since JSON has no infinity
_COUNTED = "counted"  # the number of steps in these sums


class Hooks(NamedTuple):
    """How a caller follows the training. All but `on_phase` are called in another thread."""

    on_phase: Callable[[str], object] = lambda phase: None
    """Gets "compiling", "training", "scoring" or "saving"."""
    on_step: Callable[[int, float], object] = lambda step, loss: None
    """Gets the steps done, and the recent mean loss of this process's workers."""
    wish: Callable[[], Wish] = lambda: Wish.NONE
    say: Callable[[str], object] = lambda line: None


NO_HOOKS = Hooks()


def mean_loss(progress: Progress) -> float:
    """Returns the mean training loss of the epoch that was trained last."""
    return sum(map(float, progress.cursor[_LOSSES])) / (progress.cursor[_COUNTED] or math.nan)


class Stepper:
    """Trains runs that differ only in their seed. All processes must make the same calls."""

    def __init__(self, setups: Sequence[Setup], hooks: Hooks = NO_HOOKS, is_watched: bool = False):
        """If the runs are watched, their states are checked after every step."""
        self._setups, self._setup, self._hooks, self._is_watched = setups, setups[0], hooks, is_watched
        setup = self._setup
        self._program, self._rows = setup.program, setup.rows(setup.local_workers)
        self._blocks, self._polls = Blocks(setups), Polls(setup.group, hooks.wish)
        self._may_advise = setup.group.size > 1 and setup.config.spec.name in PROTOCOLS_APART
        self._is_abandoned = False

    def train(
        self, runs: Sequence[Progress], until: int | None = None, muted: plan.Muted | None = None
    ) -> list[Progress]:
        """Trains to the end of the next epoch, to the step `until` or to a pause, whichever is first.

        Raises:
          ValueError: the task's stream failed, or the programs do not fit in memory.
          OSError: a temporary file cannot be written.
        """
        setup, epoch = self._setup, runs[0].epoch + 1
        dispatch = self.prepare(runs, muted)
        end = min(setup.steps_after(epoch), until or setup.steps_after(epoch))
        self._hooks.on_phase("training")
        with setup.group.synchronised_epoch(dispatch, self._plans, f"epoch {epoch}"):
            # The steps get the thread, since a user's stream may be bound to the one that made it.
            with ThreadPoolExecutor(1) as thread:
                as_here = jax.enable_x64(jax.dtypes.canonicalize_dtype(float) == np.float64)
                driven = thread.submit(as_here(self._drive), dispatch, end)
                try:
                    for batches in self._blocks.batches:
                        batches.load()
                    seconds = driven.result()
                except BaseException:
                    self._is_abandoned = True
                    for batches in self._blocks.batches:
                        batches.cancel()
                    raise
            own = self._local_losses(self._tally).astype(str).tolist()
            losses = setup.group.post(own, f"the losses of epoch {epoch}")
        self._polls.read()
        return self._progress(runs, [row for rows in losses() for row in rows], seconds)

    def prepare(self, runs: Sequence[Progress], muted: plan.Muted | None = None) -> Dispatcher:
        """Loads what the next steps need, and returns their programs. Raises like `train`."""
        setup, program = self._setup, self._program
        assert len({progress.position for progress in runs}) == 1
        self._hooks.on_phase("training" if program.dispatchers else "compiling")
        self._base, self._step = setup.steps_after(runs[0].epoch), setup.steps_done(runs[0])
        self._plans = plan.of_next_epoch(self._setups, runs, muted)
        self._communicates = np.any([one.communicates for one in self._plans], axis=0)
        self._balance = Balance(setup, runs[0].cursor)
        self._follow_speeds()
        self._blocks.seek(self._step, setup.steps_after(runs[0].epoch + 1), self._plans, self._balance)
        self._state = state = program.placement.scatter(stack([one.state for one in runs], axis=1))
        self._exchanges = None
        if setup.config.exchanges_apart:
            self._exchanges = Exchanges(setup, self._plans[0], runs[0].cursor, state, self._weights)
            self._state = state._replace(opt_state=(state.opt_state[0], None))
            self._communicates[:] = False
        losses = [np.array(self._losses(one), np.float32)[[*setup.workers]] for one in runs]
        losses = stack(losses, axis=1)
        first_nonfinite = np.zeros(losses.shape, np.int32) if self._is_watched else None
        self._tally = Tally(*program.placement.scatter((losses, first_nonfinite)))
        self._taken = np.zeros((len(setup.workers), len(runs)), int)
        on_compile = functools.partial(self._hooks.on_phase, "compiling")
        return program.dispatcher(self._state, self._tally, self._blocks.block, on_compile)

    def first_nonfinite(self) -> np.ndarray:
        """Returns int32 [W]: the step at which each worker of a watched run became non-finite, or 0."""
        return np.asarray(self._program.placement.gather(self._tally.first_nonfinite))

    def _drive(self, dispatch: Dispatcher, end: int) -> float:
        """Takes the steps, and returns their seconds."""
        polls, exchanges, wish = self._polls, self._exchanges, Wish.NONE
        began = reported_at = awake.seconds()
        reported = self._local_sums()
        polls.begin(self._step)
        while self._step < end and not self._is_abandoned:
            due = exchanges.start(self._state.params, self._step, self._weights) if exchanges else end
            self.advance(dispatch, int(min(end, due, polls.next)))
            if exchanges and self._step == due:
                state = self.wait()
                with polls.waiting():
                    params = exchanges.finish(state.params, self._step, self._weights)
                self._state = state._replace(params=params)
            if awake.seconds() - reported_at >= _SECONDS_BETWEEN_REPORTS:
                reported_at, reported = awake.seconds(), self._report(reported)
            if is_polled := self._step == polls.next:
                self.wait()
            wish = max(wish, polls.poll(self._step))
            if wish is Wish.STOP or (wish and not (exchanges and exchanges.is_in_flight)):
                break
            if is_polled and self._follow_speeds():
                self._blocks.load(self._step)
        self._report(reported)
        if exchanges:
            with polls.waiting():
                self._state = self._state._replace(
                    opt_state=(self._state.opt_state[0], exchanges.close())
                )
        polls.vote(self._step)
        return awake.seconds() - began

    def advance(self, dispatch: Dispatcher, limit: int) -> None:
        """Starts the next step or, if they are light, several up to the step `limit`."""
        blocks = self._blocks
        if self._step not in blocks.steps:
            blocks.load(self._step)
        count = min(limit, blocks.steps.stop) - self._step if dispatch.is_light else 1
        communicates = self._communicates[1 + self._step - self._base :][:count]
        if self._may_advise and (communicates != communicates[0]).any():  # exchanges are timed apart
            count = int((communicates != communicates[0]).argmax())
        first, is_silent = self._step - blocks.steps.start, not communicates[:count].any()
        taken = blocks.is_active[:, first : first + count].sum(axis=1).T
        arguments = self._state, self._tally, blocks.block, range(first, first + count), is_silent
        if self._may_advise and not is_silent:
            self.wait()
            with self._polls.waiting():
                self._state, self._tally = jax.block_until_ready(dispatch(*arguments))
        elif not is_silent or taken[self._rows].any():  # else a slow process catches up
            before, (self._state, self._tally) = self._tally, dispatch(*arguments)
            jax.block_until_ready(before)  # a long queue would delay a pause, and can hang CPU devices
            self._polls.count(count)
        self._step, self._taken = self._step + count, self._taken + taken

    @property
    def _weights(self) -> np.ndarray | None:
        is_balanced = self._setup.config.communication.balance
        return self._balance.shares.astype(np.float32) if is_balanced else None

    def _follow_speeds(self) -> bool:
        """Acts on the measured speeds, and returns whether the shares have changed."""
        setup, polls, change = self._setup, self._polls, None
        if setup.config.communication.balance:
            is_measured = polls.seconds >= _SECONDS_BEFORE_SHARES
            change = self._balance.adapt(self._step, polls.timings if is_measured else [])
        is_advice_due = self._may_advise and polls.seconds >= _SECONDS_BEFORE_ADVICE
        if change:
            self._hooks.say(change)
        elif is_advice_due and (advice := why_waiting(setup, polls.timings)):
            self._may_advise = False
            self._hooks.say(advice)
        return bool(change)

    def wait(self) -> WorkerState:
        """Waits for the steps that have been started, and returns the stacked state."""
        return jax.block_until_ready(self._state)

    def _local_losses(self, tally: Tally) -> np.ndarray:
        """Returns the sums of this process's workers, [rows, seeds]."""
        program = self._program
        return program.local.gather(program.to_local(tally.loss)).reshape(len(self._rows), -1)

    def _local_sums(self) -> tuple[float, int]:
        self.wait()
        return sum(self._local_losses(self._tally).ravel().tolist()), int(self._taken[self._rows].sum())

    def _report(self, before: tuple[float, int]) -> tuple[float, int]:
        loss, steps = self._local_sums()
        if steps > before[1]:
            self._hooks.on_step(self._step, (loss - before[0]) / (steps - before[1]))
        return loss, steps

    def _losses(self, progress: Progress) -> list[str]:
        return (
            progress.cursor[_LOSSES] if progress.offset else ["0"] * self._setup.config.training.workers
        )

    def _progress(
        self, runs: Sequence[Progress], losses: list[list[str]], seconds: float
    ) -> list[Progress]:
        """Returns the runs after the steps, given the present workers' losses [W, seeds]."""
        offset, after = self._step - self._base, list[Progress]()
        is_complete = self._step == self._setup.steps_after(runs[0].epoch + 1)
        for seed, (setup, progress) in enumerate(zip(self._setups, runs, strict=True)):
            present = {worker: row[seed] for worker, row in zip(setup.workers, losses, strict=True)}
            counted = progress.cursor[_COUNTED] if progress.offset else 0
            cursor = {
                _LOSSES: [present.get(*pair) for pair in enumerate(self._losses(progress))],
                _COUNTED: counted + int(self._taken[:, seed].sum()),
            }
            cursor |= self._exchanges.cursor if self._exchanges else {}
            cursor |= {SHARES: self._balance.history} if setup.config.communication.balance else {}
            sent = plan.sent(setup, self._plans[seed], progress.offset, offset)
            after.append(
                progress._replace(
                    state=self._state if len(runs) == 1 else _of_seed(self._state, seed),
                    epoch=progress.epoch + is_complete,
                    offset=0 if is_complete else offset,
                    cursor=cursor,
                    traffic=progress.traffic + sent,
                    seconds=progress.seconds + seconds / len(runs),
                    mean=None,
                    scores=None,
                )
            )
        del self._state, self._exchanges
        return after


def _of_seed(tree: PyTree, seed: int) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[:, seed], tree)


def epochs(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    recover: Callable[[Position, list[Epoch]], list[Epoch]] = lambda began, after: after,
    hooks: Hooks = NO_HOOKS,
) -> Generator[list[Epoch], None, None]:
    """Trains, and yields the runs after each epoch and at each pause that the hooks ask for.

    Args:
      setups: runs that differ only in their seed; they train in one program.
      runs: their states, all after the same step. Their buffers are donated.
      recover: handles workers that became non-finite since the pause at `began`.
      hooks: follow the training, and pause it.
    """
    stepper = Stepper(setups, hooks)
    while runs[0].epoch < setups[0].config.training.epochs:
        began = runs[0].position
        runs = stepper.train(runs)
        if not runs[0].offset:
            hooks.on_phase("scoring")
        after = recover(began, [_evaluate(*pair) for pair in zip(setups, runs, strict=True)])
        runs = [epoch.progress for epoch in after]
        yield after


def epochs_of_one(setup: Setup, progress: Progress) -> Iterator[Epoch]:
    """Like `epochs`, for a single run."""
    for (after,) in epochs([setup], [progress]):
        yield after


def train_to(setup: Setup, progress: Progress, step: int) -> Progress:
    """Trains up to a step without evaluating."""
    stepper = Stepper([setup])
    while setup.steps_done(progress) < step:
        (progress,) = stepper.train([progress], step)
    return progress


def watched_epoch(
    setup: Setup, progress: Progress, step: int | None = None, muted: Muted | None = None
) -> tuple[Epoch, np.ndarray]:
    """Trains up to a step of the next epoch, or its end, and checks the states after every step.

    Returns:
      The run, and int32 [W]: the step at which each worker became NaN or infinite, or 0.
    """
    stepper = Stepper([setup], is_watched=True)
    (progress,) = stepper.train([progress], step, muted)
    return _evaluate(setup, progress), stepper.first_nonfinite()


def _evaluate(setup: Setup, progress: Progress) -> Epoch:
    if progress.offset:
        return Epoch(progress, None)
    return evaluation.measure(setup, progress, mean_loss(progress))
