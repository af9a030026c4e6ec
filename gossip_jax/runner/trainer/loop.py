"""The loop over epochs: the only one. What shows, keeps or measures a run is an observer of it."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

import gossip_jax as gj
from gossip_jax import training
from gossip_jax.absence import among, draw_absences, without
from gossip_jax.runner.config.schedules import answered
from gossip_jax.runner.elastic.processes import together
from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.program import WORKERS
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.trainer.run import Progress, Setup


class Epoch(NamedTuple):
    """How far a run has come after an epoch, and what was measured there."""

    progress: Progress
    metrics: EpochMetrics | None  # None: it is not validated


Observer = Callable[[Sequence[Epoch]], object]
"""Is told of the runs after each epoch. It ends the training by raising, or by returning True."""


def train(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    observers: Sequence[Observer],
    treat: Callable[[list[Epoch]], list[Epoch]] = lambda after: after,
    enter: Callable[[str], object] = lambda phase: None,
) -> list[Progress]:
    """Trains runs to their last epoch, or until an observer has seen enough.

    Args:
      setups: of runs that differ in their seed only; several train in one program.
      runs: how far each has come, all to the same epoch. They are used up.
      observers: are told of every epoch, in turn.
      treat: what is done first with runs whose workers turned NaN, as `runs.faults` does.
      enter: is told of each phase: "compiling", "training", "scoring", "saving".
    """
    for after in epochs(setups, runs, treat, enter):
        runs = [epoch.progress for epoch in after]
        enter("saving")
        answers = [observe(after) for observe in observers]  # all are told before it ends
        if True in answers:
            break
    return list(runs)


def epochs(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    treat: Callable[[list[Epoch]], list[Epoch]] = lambda after: after,
    enter: Callable[[str], object] = lambda phase: None,
) -> Iterator[list[Epoch]]:
    """Trains epoch by epoch, each in one dispatch; takes what `train` does."""
    shared = _share(setups)
    while runs[0].epoch < setups[0].config.training.epochs:
        rounds = [_rounds(setup, runs[0].epoch) for setup in setups]
        runs, losses, _ = _train_epoch(setups, runs, shared, rounds, enter=enter)
        enter("scoring")
        after = [
            Epoch(progress, run.measure(setup, progress, loss))
            for setup, progress, loss in zip(setups, runs, losses, strict=True)
        ]
        after = treat(after)
        runs = [epoch.progress for epoch in after]
        yield after


def epochs_of_one(setup: Setup, progress: Progress) -> Iterator[Epoch]:
    """Trains a single run epoch by epoch, as `epochs` does several."""
    for (after,) in epochs([setup], [progress]):
        yield after


def watched_epoch(
    setup: Setup, progress: Progress, silent: Collection[int] = (), at: int = 0
) -> tuple[Epoch, np.ndarray]:
    """Trains for an epoch, and finds out when workers turned NaN or infinite.

    Args:
      setup: of the run.
      progress: how far it has come.
      silent: workers that talk to nobody at an update, though they train.
      at: that update.

    Returns:
      The epoch, and int32 [W]: the update at which a worker did so, or 0.
    """
    rounds = _rounds(setup, progress.epoch)
    if silent:
        is_silent = np.isin(np.arange(rounds.num_workers), [*silent])[None]
        rounds = without(rounds, is_silent & (rounds.step == at)[:, None])
    shared = _share([setup])
    (progress,), (loss,), sick_from = _train_epoch(
        [setup], [progress], shared, [rounds], is_watched=True
    )
    sick_from = setup.program.placement.gather(sick_from)
    return Epoch(progress, run.measure(setup, progress, loss)), np.asarray(sick_from)


class _Shared(NamedTuple):
    """What stays the same for all epochs of runs that train together."""

    shards: Any
    key: Array
    traced: dict[str, Array]


def _share(setups: Sequence[Setup]) -> _Shared:
    placement, traced = setups[0].program.placement, setups[0].traced
    shards = placement.scatter(_stack([setup.shards for setup in setups], axis=1))
    if not setups[0].are_all_there:
        traced = traced | {WORKERS: np.array(setups[0].workers, np.int32)}
    return _Shared(shards, *placement.share((_stack([setup.key for setup in setups]), traced)))


def _train_epoch(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    shared: _Shared,
    drawn: list[gj.Round],
    is_watched: bool = False,
    enter: Callable[[str], object] = lambda phase: None,
) -> tuple[list[Progress], list[Array], Any]:
    """One more epoch, of the rounds that were drawn for it.

    Returns:
      The runs after it, the mean losses of each [W], and who turned sick when.
    """
    program = setups[0].program
    assert len({progress.epoch for progress in runs}) == 1
    enter("training" if program.is_compiled else "compiling")
    states = program.placement.scatter(_stack([progress.state for progress in runs], axis=1))
    used, absences = _of_those_there(setups, runs, drawn, is_watched)
    decides = _stack(used), _stack(absences) if absences else None
    rounds, absent = program.placement.share(decides)
    inputs = jax.block_until_ready((states, shared.shards, rounds, shared.key, shared.traced, absent))
    enter("training" if program.is_compiled_for(*inputs) else "compiling")
    compiled = program.compile_epoch(*inputs)  # ahead, so that no epoch's time holds it
    enter("training")
    what = f"epoch {runs[0].epoch + 1}"
    with together(compiled, decides, what):
        before = time.perf_counter()
        states, losses, sick_from = jax.block_until_ready(compiled(*inputs))
        seconds = (time.perf_counter() - before) / len(setups)
    after = [
        progress._replace(
            state=state,
            epoch=progress.epoch + 1,
            traffic=progress.traffic + run.sent(setup, rounds),
            seconds=progress.seconds + seconds,
        )
        for setup, progress, state, rounds in zip(
            setups, runs, _unstack(states, len(setups)), used, strict=True
        )
    ]
    losses = _unstack(losses, len(setups))
    if absences:  # of an update that a worker sat out there is no loss
        losses = [loss / (1 - out.mean()) for loss, out in zip(losses, absences, strict=True)]
    return after, losses, sick_from


def _of_those_there(
    setups: Sequence[Setup], runs: Sequence[Progress], used: list[gj.Round], is_watched: bool
) -> tuple[list[gj.Round], list[Array]]:
    """The rounds of the workers that there are, without those that sit out; and who does: bool [T, W].

    Of the latter there is none where nobody can, unless the runs are watched.
    """
    workers, absences = setups[0].workers, list[Array]()
    # Not those that are gone: the program has no such workers, and `among` leaves them out.
    isolated = [progress.isolated.keys() & workers for progress in runs]
    may_be_out = setups[0].config.skips_steps or any(isolated)
    if may_be_out or is_watched:
        absences = [_absent(*of_run) for of_run in zip(setups, runs, used, strict=True)]
        if may_be_out:  # else rounds stay as they are, since some protocols take only those of all
            used = [without(*of_run) for of_run in zip(used, absences, strict=True)]
        absences = [of_run[:, np.array(workers)] for of_run in absences]
    if not setups[0].are_all_there:
        used = [among(rounds, workers) for rounds in used]
    if len(runs) == 1 and runs[0].isolated:  # seeds that train together share their graph
        away = tuple(setups[0].rows(sorted(isolated[0])))
        used = [rounds.replace(graph=answered(rounds.graph, away)) for rounds in used]
    return used, absences


def _rounds(setup: Setup, epoch: int) -> gj.Round:
    """The rounds of the epoch after one."""
    updates = setup.updates_per_epoch
    return training.draw_rounds(setup.draw, setup.key, epoch * updates + 1, updates)


def _absent(setup: Setup, progress: Progress, rounds: gj.Round) -> Array:
    """Who sits out which update: bool [T, W]."""
    num_updates, num_workers = len(rounds.step), rounds.num_workers
    rate = setup.config.faults.drop_rate
    dropped = draw_absences(setup.key, rounds.step[0], num_updates, num_workers, rate)
    since = [progress.isolated.get(worker, 2**31 - 1) for worker in range(num_workers)]
    pace = setup.config.faults.pace or (1,) * num_workers
    step, since, pace = rounds.step[:, None], np.array([since], np.int32), np.array([pace], np.int32)
    return dropped | (step % pace != 0) | (step >= since)


def _stack(trees: Sequence[Any], axis: int = 0) -> Any:
    """The values of several runs along a new axis; those of a single run as they are."""
    return trees[0] if len(trees) == 1 else jax.tree.map(lambda *x: jnp.stack(x, axis), *trees)


def _unstack(tree: Any, num_runs: int) -> list[Any]:
    """The values of each run, from stacked ones [W, S, ...]."""
    if num_runs == 1:
        return [tree]
    return [jax.tree.map(lambda leaf, i=i: leaf[:, i], tree) for i in range(num_runs)]
