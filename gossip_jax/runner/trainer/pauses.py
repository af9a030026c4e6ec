"""Converts between the state of runs at a pause, `Progress`, and the `Carry` of their steps."""

import dataclasses
from collections.abc import Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.trainer import layout, plan
from gossip_jax.runner.trainer.inputs.blocks import stack
from gossip_jax.runner.trainer.setup import Setup, infinite
from gossip_jax.runner.trainer.state import EpochLoss, Progress
from gossip_jax.runner.trainer.step import Tally
from gossip_jax.runner.trainer.steps.interface import Carry


@dataclasses.dataclass
class Watch:
    """Has the state of a single run checked after every step.

    Attributes:
      muted: workers that do not communicate at one step.
      first_nonfinite: the result, int32 [W]: the step at which each worker became non-finite, or 0.
    """

    muted: plan.Muted | None = None
    first_nonfinite: np.ndarray | None = None


def carry(setups: Sequence[Setup], runs: Sequence[Progress], is_watched: bool) -> Carry:
    """Takes over the states of runs that differ only in their seed."""
    assert len({progress.position for progress in runs}) == 1
    setup, program, first = setups[0], setups[0].program, runs[0]
    sums = stack([_sums(setup, _loss_before(setup, one))[[*setup.workers]] for one in runs], axis=1)
    tally = Tally(sums[..., 0], None, sums[..., 1:] if program.measured else None)
    if is_watched:
        tally = tally._replace(
            first_nonfinite=np.zeros(sums.shape[:-1], np.int32), infinite=infinite(setup)
        )
    state = stack([one.state for one in runs], axis=1)
    state, tally = program.for_steps(program.placement.scatter((state, tally)))
    return Carry(state, tally, setup.steps_done(first), first.shares, first.exchange)


def local_losses(setup: Setup, carry: Carry) -> np.ndarray:
    """Waits for the steps, and returns the epoch's sums of this process's losses: [rows, seeds]."""
    program = setup.program
    sums = program.local.gather(layout.view(carry.tally.loss, program.stepping, program.local))
    return sums.reshape(program.local.num_workers, -1)


def local_sums(setup: Setup, carry: Carry) -> np.ndarray:
    """Like `local_losses`, with the measurements after the loss: [rows, seeds, 1 + n]."""
    program, sums = setup.program, local_losses(setup, carry)[..., None]
    if carry.tally.measurements is None:
        return sums
    others = program.local.gather(
        layout.view(carry.tally.measurements, program.stepping, program.local)
    )
    return np.concatenate([sums, others.reshape(*sums.shape[:2], -1)], axis=2)


def progress(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    plans: Sequence[plan.Plan],
    carry: Carry,
    losses: list[list[list[str]]],
    seconds: float,
    watch: Watch | None,
) -> list[Progress]:
    """Returns the runs after their steps, given the present workers' `local_sums`."""
    program, after = setups[0].program, list[Progress]()
    state, start = program.of_all(carry.state), setups[0].steps_done(runs[0])
    taken = plan.trains(setups[0], plans, carry.shares, start, carry.step).sum(axis=(1, 2))
    exchanged = range(start + 1, carry.step + 1) if carry.exchanged is None else carry.exchanged
    is_complete = carry.step == plans[0].last_step
    if watch is not None:
        watch.first_nonfinite = program.placement.gather(program.of_all(carry.tally.first_nonfinite))
    for seed, (setup, run) in enumerate(zip(setups, runs, strict=True)):
        before = run.resumable
        present = {worker: row[seed] for worker, row in zip(setup.workers, losses, strict=True)}
        earlier = _loss_before(setup, before)
        rows = [
            present.get(worker, row)
            for worker, row in enumerate(_sums(setup, earlier).astype(str).tolist())
        ]
        sums, *measured = zip(*rows, strict=True)
        named = dict(zip(program.measured, measured, strict=True)) or None
        after.append(
            before._replace(
                state=state if len(runs) == 1 else _of_seed(state, seed),
                epoch=before.epoch + is_complete,
                offset=0 if is_complete else before.offset + carry.step - start,
                loss=EpochLoss(sums, earlier.steps + int(taken[seed]), named),
                exchange=carry.exchange,
                shares=carry.shares,
                traffic=before.traffic + plan.sent(setup, plans[seed], exchanged),
                seconds=before.seconds + seconds / len(runs),
                mean=None,
                scores=None,
            )
        )
    return after


def _loss_before(setup: Setup, progress: Progress) -> EpochLoss:
    return progress.loss if progress.offset else EpochLoss(("0",) * setup.config["workers"])


def _sums(setup: Setup, loss: EpochLoss) -> np.ndarray:
    """Returns float32 [W, 1 + n]. What an edited task has not measured so far in the epoch is NaN."""
    missing = ("nan" if loss.steps else "0",) * len(loss.sums)
    measured = ((loss.measurements or {}).get(name, missing) for name in setup.program.measured)
    return np.array([loss.sums, *measured], np.float32).T


def _of_seed(tree: PyTree, seed: int) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[:, seed], tree)
