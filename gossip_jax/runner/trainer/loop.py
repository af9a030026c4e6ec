"""The synchronous training loop."""

import contextlib
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

import gossip_jax as gj
from gossip_jax import training
from gossip_jax.absence import draw_absences, mask_workers, restrict_to
from gossip_jax.runner.config.schedules import without_one_way_edges
from gossip_jax.runner.trainer import evaluation, run
from gossip_jax.runner.trainer.program import WORKERS
from gossip_jax.runner.trainer.run import Epoch, Progress, Setup
from gossip_jax.runner.util import awake


def epochs(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    recover: Callable[[list[Epoch]], list[Epoch]] = lambda after: after,
    on_phase: Callable[[str], object] = lambda phase: None,
) -> Generator[list[Epoch], None, None]:
    """Trains and evaluates epoch by epoch, each in one dispatch.

    Args:
      setups: runs that differ only in their seed; they train in one program.
      runs: their states, all after the same epoch. Their buffers are donated.
      recover: handles non-finite workers, before an epoch is yielded.
      on_phase: called with each phase: "compiling", "training", "scoring".
    """
    first, last = runs[0].epoch + 1, setups[0].config.training.epochs
    is_read_each_epoch, inputs = setups[0].stream is not None, None
    for epoch in range(first, last + 1):
        given, inputs = inputs or _inputs(setups, epoch), None

        def prefetch(epoch: int = epoch, given: _Inputs = given) -> None:
            nonlocal inputs
            if epoch < last:
                with contextlib.suppress(ValueError):  # it is raised again when that epoch begins
                    inputs = _inputs(setups, epoch + 1) if is_read_each_epoch else given

        rounds = [_rounds(setup, epoch) for setup in setups]
        runs, losses, _ = _train_epoch(
            setups, runs, given, rounds, on_phase=on_phase, meanwhile=prefetch
        )
        on_phase("scoring")
        after = recover([_evaluate(*of_run) for of_run in zip(setups, runs, losses, strict=True)])
        runs = [epoch.progress for epoch in after]
        yield after


def epochs_of_one(setup: Setup, progress: Progress) -> Iterator[Epoch]:
    """Like `epochs`, for a single run."""
    for (after,) in epochs([setup], [progress]):
        yield after


def train_to(setup: Setup, progress: Progress, epoch: int) -> Progress:
    """Trains up to an epoch without evaluating."""
    for one in range(progress.epoch + 1, epoch + 1):
        (progress,), *_ = _train_epoch(
            [setup], [progress], _inputs([setup], one), [_rounds(setup, one)]
        )
    return progress


def watched_epoch(
    setup: Setup, progress: Progress, silent: Collection[int] = (), at: int = 0
) -> tuple[Epoch, np.ndarray]:
    """Trains one epoch, and finds the step at which each worker becomes NaN or infinite.

    Args:
      setup: the run.
      progress: its state.
      silent: workers that train but do not communicate at step `at`.
      at: that step.

    Returns:
      The epoch, and int32 [W]: each worker's first non-finite step, or 0.
    """
    rounds = _rounds(setup, progress.epoch + 1)
    if silent:
        is_silent = np.isin(np.arange(rounds.num_workers), [*silent])[None]
        rounds = mask_workers(rounds, is_silent & (rounds.step == at)[:, None])
    inputs = _inputs([setup], progress.epoch + 1)
    (progress,), (loss,), steps = _train_epoch([setup], [progress], inputs, [rounds], is_watched=True)
    steps = np.asarray(setup.program.placement.gather(steps))
    return _evaluate(setup, progress, loss), steps


def _evaluate(setup: Setup, progress: Progress, losses: Array) -> Epoch:
    loss = float(np.mean(setup.program.placement.gather(losses)))
    return evaluation.measure(setup, progress, loss)


class _Inputs(NamedTuple):
    """An epoch's arguments that do not depend on the state, stacked over runs and on the devices."""

    shards: Any
    key: Array
    traced: dict[str, Any]


def _inputs(setups: Sequence[Setup], epoch: int) -> _Inputs:
    placement, traced = setups[0].program.placement, setups[0].traced
    shards = placement.scatter(_stack([setup.examples(epoch) for setup in setups], axis=1))
    if not setups[0].are_all_there:
        traced = traced | {WORKERS: np.array(setups[0].workers, np.int32)}
    return _Inputs(shards, *placement.share((_stack([setup.key for setup in setups]), traced)))


def _train_epoch(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    given: _Inputs,
    drawn: list[gj.Round],
    is_watched: bool = False,
    on_phase: Callable[[str], object] = lambda phase: None,
    meanwhile: Callable[[], None] = lambda: None,
) -> tuple[list[Progress], list[Array], Any]:
    """Trains one epoch, and calls `meanwhile` while the devices work.

    Returns:
      The runs, their mean losses [W], and the first non-finite steps.
    """
    program = setups[0].program
    assert len({progress.epoch for progress in runs}) == 1
    on_phase("training" if program.is_compiled else "compiling")
    states = program.placement.scatter(_stack([progress.state for progress in runs], axis=1))
    used, absences = _effective_rounds(setups, runs, drawn, is_watched)
    schedule = _stack(used), _stack(absences) if absences else None
    rounds, absent = program.placement.share(schedule)
    inputs = jax.block_until_ready((states, given.shards, rounds, given.key, given.traced, absent))
    on_phase("training" if program.is_compiled_for(*inputs) else "compiling")
    compiled = program.compile_epoch(*inputs)  # ahead of time, so that it is not timed as training
    on_phase("training")
    with setups[0].group.synchronised_epoch(compiled, schedule, f"epoch {runs[0].epoch + 1}"):
        before = awake.seconds()
        states, losses, first_nonfinite = outputs = compiled(*inputs)
        # The waiting gets the thread, since a user's stream may be bound to the one that made it.
        with ThreadPoolExecutor(1) as waiter:
            finished = waiter.submit(lambda: (jax.block_until_ready(outputs), awake.seconds())[1])
            meanwhile()
        seconds = (finished.result() - before) / len(setups)
    after = [
        progress._replace(
            state=state,
            epoch=progress.epoch + 1,
            traffic=progress.traffic + run.sent(setup, rounds),
            seconds=progress.seconds + seconds,
            mean=None,
        )
        for setup, progress, state, rounds in zip(
            setups, runs, _unstack(states, len(setups)), used, strict=True
        )
    ]
    losses = _unstack(losses, len(setups))
    if absences:  # a skipped step has no loss
        losses = [loss / (1 - out.mean()) for loss, out in zip(losses, absences, strict=True)]
    return after, losses, first_nonfinite


def _effective_rounds(
    setups: Sequence[Setup], runs: Sequence[Progress], used: list[gj.Round], is_watched: bool
) -> tuple[list[gj.Round], list[Array]]:
    """Returns the rounds without lost and skipping workers, and who skips which step: bool [T, W].

    The second list is empty if nobody can skip, unless the runs are watched.
    """
    workers, absences = setups[0].workers, list[Array]()
    isolated = [progress.isolated.keys() & workers for progress in runs]  # the lost have no rows
    may_skip = setups[0].config.skips_steps or any(isolated)
    if may_skip or is_watched:
        absences = [_absent(*of_run) for of_run in zip(setups, runs, used, strict=True)]
        if may_skip:  # else the rounds stay as they are: some protocols refuse masked ones
            used = [mask_workers(*of_run) for of_run in zip(used, absences, strict=True)]
        absences = [of_run[:, np.array(workers)] for of_run in absences]
    if not setups[0].are_all_there:
        used = [restrict_to(rounds, workers) for rounds in used]
    if len(runs) == 1 and runs[0].isolated:  # seeds that train together share their graph
        away = tuple(setups[0].rows(sorted(isolated[0])))
        used = [rounds.replace(graph=without_one_way_edges(rounds.graph, away)) for rounds in used]
    return used, absences


def _rounds(setup: Setup, epoch: int) -> gj.Round:
    steps = setup.steps_of(epoch)
    return training.draw_rounds(setup.draw, setup.key, steps.start, len(steps))


def _absent(setup: Setup, progress: Progress, rounds: gj.Round) -> Array:
    """Returns who skips which step: bool [T, W]."""
    num_steps, num_workers, faults = len(rounds.step), rounds.num_workers, setup.config.faults
    dropped = draw_absences(setup.key, rounds.step[0], num_steps, num_workers, faults.drop_rate)
    since = [progress.isolated.get(worker, 2**31 - 1) for worker in range(num_workers)]
    pace = faults.pace or (1,) * num_workers
    step, since, pace = rounds.step[:, None], np.array([since], np.int32), np.array([pace], np.int32)
    return dropped | (step % pace != 0) | (step >= since)


def _stack(trees: Sequence[Any], axis: int = 0) -> Any:
    """Stacks the values of several runs along a new axis. A single run's stay as they are."""
    return trees[0] if len(trees) == 1 else jax.tree.map(lambda *x: jnp.stack(x, axis), *trees)


def _unstack(tree: Any, num_runs: int) -> list[Any]:
    """Splits values [W, S, ...] into those of each run."""
    if num_runs == 1:
        return [tree]
    return [jax.tree.map(lambda leaf, i=i: leaf[:, i], tree) for i in range(num_runs)]
