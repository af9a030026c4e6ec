"""What happens at each step of an epoch, which the host knows in advance.

A worker is *lost* if its process has gone, and otherwise *present*. An *isolated* worker takes no part
from some step on (`Progress.isolated`).
"""

import collections
import dataclasses
import functools
import inspect
import math
from collections.abc import Callable, Collection, Hashable, Sequence
from operator import itemgetter
from typing import Any, NamedTuple, cast

import jax
import numpy as np
from jax import Array

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax._training.absence import draw_absences, mask_workers, restrict_to
from gossip_jax.runner.config import Resolved, gain
from gossip_jax.runner.config.schedules import OwnSchedule, without_one_way_edges
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.progress.state import Progress, Shares, common, position_of
from gossip_jax.runner.trainer.setup import RunSpec, count_traffic
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import silent_round
from gossip_jax.schedules.traffic import Traffic

# The bounds on the rounds that one call draws. A run uses one length, so that it compiles once.
_FEWEST_DRAWN = 128
_MOST_DRAWN = 512


class EpochRounds(NamedTuple):
    """What one run does at each of the T steps of an epoch, as arrays on the host.

    Index 0 holds the last step of the epoch before. With a controller, the arrays cover only the steps
    from the run's present one to the next decision.
    """

    rounds: gj.Round  # [1 + T], without lost and skipping workers
    absent: np.ndarray | None  # bool [1 + T, present workers]: who skips which step; None if nobody can
    communicates: np.ndarray  # bool [1 + T]: whether the protocol acts
    epoch: int
    last_step: int  # the arrays may hold more steps
    active: np.ndarray  # the workers that are present, and were not isolated before this epoch
    varying: dict[str, np.ndarray]  # float32 [1 + T] of α and of the gain, if they may change

    @property
    def first_step(self) -> int:
        """The step at index 0."""
        return int(self.rounds.step[0])

    def rounds_at(self, steps: int | np.ndarray) -> gj.Round:
        """Returns the round of a step, or the stacked rounds of several."""
        return jax.tree.map(lambda leaf: leaf[steps - self.first_step], self.rounds)

    def communicates_at(self, step: int) -> bool:
        """Returns whether the protocol acts at a step."""
        return bool(self.communicates[step - self.first_step])

    def next_round(self, step: int) -> int:
        """Returns the first later step at which the protocol acts, or else `last_step`."""
        later = self.communicates[1 + step - self.first_step :]
        return step + 1 + int(later.argmax()) if later.any() else self.last_step


class GroupRounds(NamedTuple):
    """The `EpochRounds` of each run of a group, which all cover the same steps."""

    of_runs: list[EpochRounds]

    @property
    def epoch(self) -> int:
        """The number of the epoch, counted from 1."""
        return common(rounds.epoch for rounds in self.of_runs)

    @property
    def first_step(self) -> int:
        """The step at index 0 of each run's arrays."""
        return common(rounds.first_step for rounds in self.of_runs)

    @property
    def last_step(self) -> int:
        """The last step to take with these rounds."""
        return common(rounds.last_step for rounds in self.of_runs)

    @property
    def only(self) -> EpochRounds:
        """The rounds of a group of one."""
        (rounds,) = self.of_runs
        return rounds

    def communicates_at(self, step: int) -> bool:
        """Returns whether the protocol acts at a step in any run."""
        return any(rounds.communicates_at(step) for rounds in self.of_runs)

    def next_round(self, step: int) -> int:
        """Returns the first later step at which the protocol acts in any run, or else `last_step`."""
        return min(rounds.next_round(step) for rounds in self.of_runs)


class Muted(NamedTuple):
    """Workers that train but do not communicate at one step."""

    workers: Collection[int]
    step: int


def draw(setup: RunSpec, first_step: int, num_steps: int, p: float | None = None) -> gj.Round:
    """Returns the stacked rounds of all W workers, on the host. `p` replaces that of the run."""
    (rounds,) = _draw_each(setup.engine, [setup], first_step, num_steps, p)
    return rounds


def signature_of_rounds(setup: RunSpec) -> Hashable:
    """Returns the structure and shapes of a run's rounds: all that a compiled program knows of them."""
    if not setup.config.spec.needs_schedule:
        return None
    schedule, _ = _schedule_of(setup, np.arange(1), None)
    return _signature(schedule)


@functools.lru_cache(maxsize=8)
def _signature(schedule: gj.CommunicationSchedule) -> Hashable:
    return signature(jax.eval_shape(lambda: schedule(keys.run_key(0), 1)))


def _draw_each(
    engine: Engine, setups: Sequence[RunSpec], first_step: int, num_steps: int, p: float | None = None
) -> list[gj.Round]:
    """Returns each run's stacked rounds. Runs that differ only in seed and p are drawn together."""
    if not engine.settings.needs_schedule:
        silent = _shapes_of_silence(engine.settings.num_workers)
        steps = (first_step + np.arange(num_steps)).astype(np.int32)
        routes = np.zeros((num_steps, *silent.routes.shape), bool)
        return [silent.replace(step=steps, routes=routes)] * len(setups)

    rounds_per_call = max(_FEWEST_DRAWN, min(engine.updates_per_epoch + 1, _MOST_DRAWN))
    steps = first_step + np.arange(math.ceil(num_steps / rounds_per_call) * rounds_per_call)
    programs = engine.program.drawings
    runs_by_program: dict[Hashable, list[int]] = collections.defaultdict(list)
    p_by_run: dict[int, np.ndarray] = {}  # for the runs whose schedule does not hold their p
    for run, setup in enumerate(setups):
        schedule, p_at_steps = _schedule_of(setup, steps, p)
        if p_at_steps is not None:
            p_by_run[run] = p_at_steps
        # Each run wraps a user's function in a new `OwnSchedule`. So the key holds the function.
        identity = id(schedule.function) if isinstance(schedule, OwnSchedule) else schedule
        key = (identity, rounds_per_call, p_at_steps is None)
        runs_by_program[key].append(run)
        if key not in programs:
            programs[key] = _drawing(schedule, rounds_per_call)

    rounds_by_run: dict[int, gj.Round] = {}
    for key, runs in runs_by_program.items():
        seeds = np.array([setups[run].config.training.seed for run in runs], np.uint32)
        given_p = [p_by_run[run] for run in runs if run in p_by_run]  # for all of these runs, or none
        parts = []
        for start in range(0, num_steps, rounds_per_call):
            p_of_part = None
            if given_p:
                p_of_part = np.stack([values[start : start + rounds_per_call] for values in given_p])
            parts.append(programs[key](p_of_part, seeds, first_step + start))
        rounds = jax.tree.map(lambda *leaves: np.concatenate(leaves, axis=1), *jax.device_get(parts))
        for row, run in enumerate(runs):
            rounds_by_run[run] = jax.tree.map(itemgetter(np.s_[row, :num_steps]), rounds)
            _check_own_peers(setups[run].config, rounds_by_run[run])
    return [rounds_by_run[run] for run in range(len(setups))]


@functools.lru_cache(maxsize=8)
def _shapes_of_silence(num_workers: int) -> gj.Round:
    return jax.eval_shape(lambda: silent_round(num_workers, 1))


def _schedule_of(
    setup: RunSpec, steps: np.ndarray, p: float | None
) -> tuple[gj.CommunicationSchedule, np.ndarray | None]:
    """Returns the schedule to draw from, and the p at each of `steps`, or None to use the schedule's.

    A built-in schedule that draws at random is replaced by one with a placeholder for p and a period of
    1, so that one program serves every p and every period. The returned p is then 0 at the steps that
    the run's period leaves silent. A `p` that is not None replaces that of the run.
    """
    config = setup.config
    control = setup.log.control
    # `control.at` returns None if p is constant.
    p_at_steps = control.at("p", steps) if p is None else np.full(len(steps), p, np.float32)
    peers = config.communication.peers
    has_random_routes = peers == "graph" and config.communication.routes == "at_random"
    if config.has_own_graph or not (peers in ("uniform", "pairing") or has_random_routes):
        return setup.draw, p_at_steps
    # The placeholder is 0.5, unless `pairing` has a constant p of 1, for which it may use other routes.
    is_always_paired = peers == "pairing" and p_at_steps is None and config.communication.p == 1
    schedule = config.schedule(1.0 if is_always_paired else 0.5, 1)
    p_when_due = cast(float, config.communication.p) if p_at_steps is None else p_at_steps
    is_due = steps % setup.draw.period == 0
    return schedule, np.where(is_due, p_when_due, 0).astype(np.float32)


def _check_own_peers(config: Resolved, rounds: gj.Round) -> None:
    """Raises ValueError if a user's schedule has drawn invalid peers. A worker may name itself.

    `Round` cannot check its peers under jit, where they were drawn, so it is built again on the host.
    """
    if config.has_own_peers and rounds.peer is not None:
        # A worker that names itself gets -1, which means no peer.
        peer = np.where(rounds.peer == np.arange(rounds.num_workers), -1, rounds.peer)
        with prefixed(flag("peers", config.communication.peers)):
            gj.Round(peer, rounds.step, rounds.graph)


@functools.lru_cache(maxsize=8)  # for later runs; the present ones hold theirs in `Program.drawings`
def _drawing(schedule: gj.CommunicationSchedule, length: int) -> Callable[..., gj.Round]:
    """Returns the program that draws `length` rounds for each of several runs.

    It takes p [runs, length] or None for the schedule's own p, the seeds [runs], and the first step.
    """

    def rounds(p: Array | None, seed: Array, first: Array) -> gj.Round:
        drawn = schedule
        if p is not None:
            # A schedule of p gets the number of earlier steps, so `count + 1` is the round's step.
            drawn = dataclasses.replace(cast(Any, schedule), p=lambda count: p[count + 1 - first])
        # `unwrap` removes the jit of `draw_rounds`, whose cache would keep the traced p.
        return inspect.unwrap(training.draw_rounds)(drawn, keys.run_key(seed), first, length)

    return jax.jit(jax.vmap(rounds, (0, 0, None)), compiler_options=xla.for_small_program())


def of_next_epoch(
    engine: Engine, setups: Sequence[RunSpec], runs: Sequence[Progress], muted: Muted | None = None
) -> GroupRounds:
    """Draws the rounds of a group's next steps, and removes the workers that do not take part.

    A shorter last epoch gets the arrays of a whole one, so that nothing is compiled again.
    """
    settings = engine.settings
    workers = engine.workers
    position = position_of(runs)
    epoch = position.epoch + 1
    epoch_start = engine.steps_after(position.epoch)
    first_step = epoch_start
    last_step = engine.steps_after(epoch)
    length = engine.steps_after(1)
    if settings.is_controlled:  # the p of later steps is not decided yet
        first_step = engine.steps_done(position)
        length = min(length, settings.control_every)
        decisions = [setup.log.control.next_decision(first_step) for setup in setups]
        last_step = int(min(last_step, *decisions))
    # The lost workers do not count, since they have no rows.
    has_isolated = any(progress.isolated.keys() & workers for progress in runs)

    epoch_rounds: list[EpochRounds] = []
    drawn = _draw_each(engine, setups, first_step, 1 + length)
    for setup, progress, rounds in zip(setups, runs, drawn, strict=True):
        steps = np.asarray(rounds.step)
        absent = None
        if muted is not None:
            is_muted = np.isin(np.arange(rounds.num_workers), list(muted.workers))[None]
            rounds = mask_workers(rounds, is_muted & (rounds.step == muted.step)[:, None])
        # Masking removes the contacts of absent workers. It is done only if any can be absent, since
        # some protocols refuse masked rounds.
        if settings.skips_steps or has_isolated:
            absent = _absent(setup, progress, steps)
            rounds = mask_workers(rounds, absent)
        if settings.participation < 1:
            absent = ~sampled(setup.config, workers, steps)
            rounds = rounds.replace(inactive=absent)
        if absent is not None:
            absent = absent[:, list(workers)]
        if not engine.are_all_there:
            rounds = restrict_to(rounds, workers)
        # Isolation may leave directed edges on no cycle, which would drain their senders' push-sum
        # weight. Only a single run drops those edges, since runs that train together share their graph.
        if len(runs) == 1 and progress.isolated:
            isolated_rows = tuple(engine.rows(sorted(progress.isolated.keys() & workers)))
            rounds = rounds.replace(graph=without_one_way_edges(rounds.graph, isolated_rows))
        rounds = jax.device_get(rounds)
        active = [worker for worker in workers if progress.isolated.get(worker, math.inf) > epoch_start]
        epoch_rounds.append(
            EpochRounds(
                rounds=rounds,
                absent=absent,
                communicates=communicates(setup, rounds),
                epoch=epoch,
                last_step=last_step,
                active=np.array(active),
                varying=_varying(setup, progress, steps),
            )
        )
    return GroupRounds(epoch_rounds)


def of_single_run(setup: RunSpec, progress: Progress) -> EpochRounds:
    """Draws the rounds of a single run's next steps, without the workers that do not take part."""
    return of_next_epoch(setup.engine, [setup], [progress]).only


def communicates(setup: RunSpec, rounds: gj.Round) -> np.ndarray:
    """Returns whether the protocol acts in each of stacked rounds."""
    turns = setup.turns
    if turns is not None:  # a periodic protocol says itself when it acts
        return np.asarray(turns.is_due(rounds))
    if setup.config.spec.needs_schedule and 0 in rounds.num_routes:  # a round may be silent
        # A round has either a flag for each route, or each worker's peer, with -1 for none.
        is_used = rounds.routes if rounds.peer is None else rounds.peer >= 0
        return np.any(np.asarray(is_used), axis=1)
    return np.ones(len(rounds.step), bool)


def own_steps(engine: Engine, shares: Shares | None, steps: np.ndarray) -> np.ndarray:
    """Returns int [n, W]: the batches that each present worker has read after each of n `steps`.

    The workers differ only under `--balance`, where `shares` gives their relative numbers of steps.
    """
    if shares is None:
        return np.broadcast_to(steps[:, None], (len(steps), len(engine.workers)))
    return shares.own_steps(steps)[:, list(engine.workers)]


def trains(
    engine: Engine, rounds: GroupRounds, shares: Shares | None, start: int, stop: int
) -> np.ndarray:
    """Returns bool [runs, steps, W]: which present worker takes each step from `start + 1` to `stop`.

    A worker takes a step if its share under `--balance` lets it read a batch, and it is not absent.
    """
    reads = np.diff(own_steps(engine, shares, np.arange(start, stop + 1)), axis=0) > 0
    part = slice(1 + start - rounds.first_step, 1 + stop - rounds.first_step)
    absences = [run_rounds.absent for run_rounds in rounds.of_runs]
    return np.array([reads if absent is None else reads & ~absent[part] for absent in absences])


def sent(setup: RunSpec, rounds: EpochRounds, steps: Sequence[int]) -> Traffic:
    """Counts the traffic of some steps of an epoch."""
    if not steps:
        return Traffic.zero(setup.config.training.workers)
    return count_traffic(setup, rounds.rounds_at(np.array(steps)))


def _varying(setup: RunSpec, progress: Progress, steps: np.ndarray) -> dict[str, np.ndarray]:
    """Returns the value at each step of the settings that may change without a new compilation.

    These are α, if a schedule or a controller sets it, and the gain, if the protocol has one. The gain
    is the fraction of each exchange's pull that corrected gossip adds to its correction.
    """
    config = setup.config
    control = setup.log.control
    values: dict[str, np.ndarray] = {}
    alpha = control.at("alpha", steps)
    if alpha is not None:
        values["alpha"] = alpha
    if "gain" not in config.spec.traced:  # the protocol's options that the steps take as arguments
        return values
    full_gain = config["gain"]
    if full_gain is None:  # the user has not set it, so it follows p and α
        p = control.at("p", steps)
        if p is None:
            p = cast(float, config.communication.p)
        full_gain = gain.derive(config, p, config["alpha"] if alpha is None else alpha)
    # The gain falls with the fraction of peers that remain: contacts with lost and isolated workers are
    # dropped, so the others exchange less often, and rarer exchanges need a lower gain to be stable.
    num_gone = (steps[:, None] >= list(progress.isolated.values())).sum(axis=1)
    remaining_fraction = 1 - num_gone / max(config.training.workers - 1, 1)
    values["gain"] = (full_gain * remaining_fraction).astype(np.float32)
    return values


def _absent(setup: RunSpec, progress: Progress, steps: np.ndarray) -> np.ndarray:
    """Returns which worker skips which step: bool [T, W]."""
    num_workers = setup.config.training.workers
    faults = setup.config.faults
    is_dropped = draw_absences(setup.key, steps[0], len(steps), num_workers, faults.drop_rate)
    pace = np.array(faults.pace or (1,) * num_workers)
    is_off_pace = steps[:, None] % pace != 0  # a worker of pace n takes every n-th step
    never = 2**31 - 1  # the largest int32 step
    isolated_since = np.array([progress.isolated.get(worker, never) for worker in range(num_workers)])
    return np.asarray(is_dropped) | is_off_pace | (steps[:, None] >= isolated_since)
