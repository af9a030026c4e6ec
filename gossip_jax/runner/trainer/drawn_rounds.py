"""What happens at each step of an epoch, which the host knows in advance."""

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
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.progress.state import Progress, Shares
from gossip_jax.runner.trainer.setup import Setup, count_traffic
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import silent_round
from gossip_jax.schedules.traffic import Traffic

_DRAWN_AT_ONCE, _MOST_DRAWN = 128, 512  # steps; one length for a run, so that it is compiled once


class Plan(NamedTuple):
    """The T steps of an epoch, on the host, after the last one of the epoch before at index 0.

    With a controller, it holds only the steps from the run's present one to the next decision.
    """

    rounds: gj.Round  # [1 + T], without lost and skipping workers
    absent: np.ndarray | None  # bool [1 + T, W]: who skips which step; None if nobody can
    communicates: np.ndarray  # bool [1 + T]: whether the protocol acts
    epoch: int
    last_step: int  # the arrays may hold more steps
    active: np.ndarray  # the workers that are present, and were not isolated before this epoch
    varying: dict[str, np.ndarray]  # float32 [1 + T] of each traced setting that may change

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
        """Returns the first later step at which it does, or else the plan's last step."""
        later = self.communicates[1 + step - self.first_step :]
        return step + 1 + int(later.argmax()) if later.any() else self.last_step


class Muted(NamedTuple):
    """Workers that train but do not communicate at one step."""

    workers: Collection[int]
    step: int


def draw(setup: Setup, first_step: int, num_steps: int, p: float | None = None) -> gj.Round:
    """Returns the stacked rounds of all W workers, on the host. `p` replaces that of the run."""
    return _draw_each([setup], first_step, num_steps, p)[0]


def signature_of_rounds(setup: Setup) -> Hashable:
    """Returns all that a program knows of a run's rounds when it is compiled."""
    if not setup.config.spec.needs_schedule:
        return None
    return _signature(_schedule_of(setup, np.arange(1), None)[0])


@functools.lru_cache(maxsize=8)
def _signature(schedule: gj.CommunicationSchedule) -> Hashable:
    return signature(jax.eval_shape(lambda: schedule(keys.run_key(0), 1)))


def _draw_each(
    setups: Sequence[Setup], first_step: int, num_steps: int, p: float | None = None
) -> list[gj.Round]:
    """Like `draw` for each run. Those that differ only in their seed and p are drawn together."""
    config = setups[0].config
    if not config.spec.needs_schedule:
        silent = _shapes_of_silence(config.training.workers)
        steps = (first_step + np.arange(num_steps)).astype(np.int32)
        routes = np.zeros((num_steps, *silent.routes.shape), bool)
        return [silent.replace(step=steps, routes=routes)] * len(setups)
    length = max(_DRAWN_AT_ONCE, min(setups[0].updates_per_epoch + 1, _MOST_DRAWN))
    steps = first_step + np.arange(num_steps + -num_steps % length)
    schedules, rates = zip(*(_schedule_of(setup, steps, p) for setup in setups), strict=True)
    runs_by_program = collections.defaultdict[Hashable, list[int]](list)
    for run, schedule in enumerate(schedules):
        # Each run has another `OwnSchedule` around a user's function.
        source = id(schedule.function) if isinstance(schedule, OwnSchedule) else schedule
        runs_by_program[source, length, rates[run] is None].append(run)
    found = dict[int, gj.Round]()
    programs = setups[0].program.drawings
    for key, runs in runs_by_program.items():
        if key not in programs:
            programs[key] = _drawing(schedules[runs[0]], length)
        seeds = np.array([setups[run].config.training.seed for run in runs], np.uint32)
        each = None if rates[runs[0]] is None else np.stack([rates[run] for run in runs])
        parts = [
            programs[key](each if each is None else each[:, at : at + length], seeds, first_step + at)
            for at in range(0, num_steps, length)
        ]
        rounds = jax.tree.map(lambda *leaves: np.concatenate(leaves, axis=1), *jax.device_get(parts))
        for row, run in enumerate(runs):
            found[run] = jax.tree.map(itemgetter(np.s_[row, :num_steps]), rounds)
            _check_own_peers(setups[run].config, found[run])
    return [found[run] for run in range(len(setups))]


@functools.lru_cache(maxsize=8)
def _shapes_of_silence(num_workers: int) -> gj.Round:
    return jax.eval_shape(lambda: silent_round(num_workers, 1))


def _schedule_of(
    setup: Setup, steps: np.ndarray, p: float | None
) -> tuple[gj.CommunicationSchedule, np.ndarray | None]:
    """Returns the schedule to draw from, and the p of each step unless that schedule has its own."""
    config = setup.config
    own_p = setup.config.communication.p
    each = setup.control.at("p", steps) if p is None else np.full(len(steps), p, np.float32)
    peers = config.communication.peers
    has_random_turns = peers == "graph" and config.communication.routes == "at_random"
    if config.has_own_graph or not (peers in ("uniform", "pairing") or has_random_turns):
        return setup.draw, each
    # One program serves every p and every period. Only at 1 may `pairing` take other routes.
    is_always_paired = peers == "pairing" and each is None and own_p == 1
    schedule = config.schedule(1.0 if is_always_paired else 0.5, 1)
    each = np.where(steps % setup.draw.period, 0, cast(float, own_p) if each is None else each)
    return schedule, each.astype(np.float32)


def _check_own_peers(config: Resolved, rounds: gj.Round) -> None:
    """Raises ValueError if a user's schedule has drawn invalid peers. Traced ones were not checked."""
    if config.has_own_peers and rounds.peer is not None:
        peer = np.where(rounds.peer == np.arange(rounds.num_workers), -1, rounds.peer)
        with prefixed(flag("peers", config.communication.peers)):
            gj.Round(peer, rounds.step, rounds.graph)


@functools.lru_cache(maxsize=8)  # for later calls; a run's `Program` holds all that it needs
def _drawing(schedule: gj.CommunicationSchedule, length: int) -> Callable[..., gj.Round]:
    """Returns the program that draws so many rounds for each seed, with each step's p or its own."""

    def rounds(p: Array | None, seed: Array, first: Array) -> gj.Round:
        drawn = schedule
        if p is not None:
            drawn = dataclasses.replace(cast(Any, schedule), p=lambda count: p[count + 1 - first])
        # Without its own jit, whose cache would keep the traced p.
        return inspect.unwrap(training.draw_rounds)(drawn, keys.run_key(seed), first, length)

    return jax.jit(jax.vmap(rounds, (0, 0, None)), compiler_options=xla.for_small_program())


def of_next_epoch(
    setups: Sequence[Setup], runs: Sequence[Progress], muted: Muted | None = None
) -> list[Plan]:
    """Returns the plan of each run. A shorter last epoch gets a whole one, which compiles nothing."""
    workers = setups[0].workers
    config = setups[0].config
    plans = list[Plan]()
    isolated = [progress.isolated.keys() & workers for progress in runs]  # the lost have no rows
    setup = setups[0]
    epoch = runs[0].epoch + 1
    began = setup.steps_after(epoch - 1)
    length = setup.steps_after(1)
    last = setup.steps_after(epoch)
    first = began
    if config.is_controlled:  # the p of later steps is not decided yet
        first = setup.steps_done(runs[0])
        length = min(length, config.communication.control_every)
        last = int(min(last, setup.control.next_decision(first)))
    for setup, progress, rounds in zip(
        setups, runs, _draw_each(setups, first, 1 + length), strict=True
    ):
        absent = None
        if muted is not None:
            is_muted = np.isin(np.arange(rounds.num_workers), list(muted.workers))[None]
            rounds = mask_workers(rounds, is_muted & (rounds.step == muted.step)[:, None])
        if config.skips_steps or any(isolated):  # some protocols refuse masked rounds
            absent = _absent(setup, progress, np.asarray(rounds.step))
            rounds = mask_workers(rounds, absent)
            absent = absent[:, list(workers)]
        if config.communication.participation < 1:
            absent = ~sampled(setup.config, workers, np.asarray(rounds.step))
            rounds = rounds.replace(inactive=absent)
            absent = absent[:, list(workers)]
        if not setup.are_all_there:
            rounds = restrict_to(rounds, workers)
        if len(runs) == 1 and progress.isolated:  # runs that train together share their graph
            away = tuple(setup.rows(sorted(isolated[0])))
            rounds = rounds.replace(graph=without_one_way_edges(rounds.graph, away))
        rounds = jax.device_get(rounds)
        active = np.array([one for one in workers if progress.isolated.get(one, math.inf) > began])
        acts = communicates(setup, rounds)
        varying = _varying(setup, progress, np.asarray(rounds.step))
        plans.append(Plan(rounds, absent, acts, epoch, last, active, varying))
    return plans


def communicates(setup: Setup, rounds: gj.Round) -> np.ndarray:
    """Returns whether the protocol acts in each of stacked rounds."""
    turns = setup.turns
    if turns is not None:
        return np.asarray(turns.is_due(rounds))
    if setup.config.spec.needs_schedule and 0 in rounds.num_routes:
        return np.any(np.asarray(rounds.routes if rounds.peer is None else rounds.peer >= 0), axis=1)
    return np.ones(len(rounds.step), bool)


def own_steps(setup: Setup, shares: Shares | None, steps: np.ndarray) -> np.ndarray:
    """Returns int [n, W]: how many of the run's first `steps` each present worker has read."""
    if shares is None:
        return np.broadcast_to(steps[:, None], (len(steps), len(setup.workers)))
    return shares.own_steps(steps)[:, list(setup.workers)]


def trains(
    setup: Setup, plans: Sequence[Plan], shares: Shares | None, start: int, stop: int
) -> np.ndarray:
    """Returns bool [runs, steps, W]: which present worker takes which step from `start` to `stop`."""
    is_read = np.diff(own_steps(setup, shares, np.arange(start, stop + 1)), axis=0) > 0
    part = slice(1 + start - plans[0].first_step, 1 + stop - plans[0].first_step)
    return np.array([is_read if one.absent is None else is_read & ~one.absent[part] for one in plans])


def sent(setup: Setup, plan: Plan, steps: Sequence[int]) -> Traffic:
    """Counts the traffic of some of the plan's steps."""
    if not steps:
        return Traffic.zero(setup.config.training.workers)
    return count_traffic(setup, plan.rounds_at(np.array(steps)))


def _varying(setup: Setup, progress: Progress, steps: np.ndarray) -> dict[str, np.ndarray]:
    """Returns the value at each step of the traced settings that may change."""
    config = setup.config
    control = setup.control
    found = {} if (alpha := control.at("alpha", steps)) is None else {"alpha": alpha}
    if "gain" not in config.spec.traced:
        return found
    value = config["gain"]
    if value is None:
        p = control.at("p", steps)
        if p is None:
            p = cast(float, config.communication.p)
        value = gain.derive(config, p, config["alpha"] if alpha is None else alpha)
    # Contacts with lost and isolated workers are dropped, so the others exchange less often.
    gone = (steps[:, None] >= list(progress.isolated.values())).sum(axis=1)
    remaining = 1 - gone / max(config.training.workers - 1, 1)
    return found | {"gain": (value * remaining).astype(np.float32)}


def _absent(setup: Setup, progress: Progress, steps: np.ndarray) -> np.ndarray:
    """Returns who skips which step: bool [T, W]."""
    num_workers = setup.config.training.workers
    faults = setup.config.faults
    dropped = draw_absences(setup.key, steps[0], len(steps), num_workers, faults.drop_rate)
    since = np.array([progress.isolated.get(worker, 2**31 - 1) for worker in range(num_workers)])
    pace = np.array(faults.pace or (1,) * num_workers)
    return np.asarray(dropped) | (steps[:, None] % pace != 0) | (steps[:, None] >= since)
