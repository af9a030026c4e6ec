"""Finds each algorithm's settings, and the steps that they need, from validation scores."""

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from experiments.links import hosts
from experiments.links.namespaces import UNLIMITED
from experiments.race import heats, task
from experiments.race.courses import Course, Rules, Search, Settings
from experiments.race.data import SCORES, WORKERS, Data
from experiments.race.entrants import COMMON, ENTRANTS
from experiments.race.records import Trial
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.trainer import loop, mean_replica
from gossip_jax.runner.trainer.setup import initial_progress, set_up

_CHECKS = 64  # in a trial that never arrives, if its period allows so many

_IsOver = Callable[[int, float, float], bool]
"""(steps, a worker's bytes, the validation score) -> whether the trial ends"""


def untried(rules: Rules, search: Search, trials: list[Trial]) -> Iterator[Settings]:
    """Yields the settings that `trials` lack. The caller adds each one's trial before the next."""

    def rank(trial: Trial) -> tuple[bool, float]:
        seconds = math.prod(trial.estimate(rules, rate) for rate in rules.links)
        return not trial.has_arrived, seconds if trial.has_arrived else -rules.sign * trial.score

    best, seen = search.start | {"batch_size": rules.batch_size}, list[Settings]()
    for stage in search.stages:
        changed = [
            best | {name: new(best) if callable(new) else new for name, new in one.items()}
            for one in stage
        ]
        seen += changed
        yield from (one for one in changed if all(trial.settings != one for trial in trials))
        best = min((trial for trial in trials if trial.settings in seen), key=rank).settings


def trial(
    course: Course,
    algorithm: str,
    settings: Settings,
    file: Path,
    earlier: Sequence[Trial] = (),
    show: Callable[[Trial], object] = lambda trial: None,
) -> Trial:
    """Trains until the target is passed, or the earlier trials can be beaten on no link."""
    rules, seen = course.rules, list[Trial]()
    arrived = [one for one in earlier if one.has_arrived]

    def is_over(steps: int, bytes_sent: float, score: float) -> bool:
        best = seen[-1].score if seen and not rules.sign * (score - seen[-1].score) > 0 else score
        found = Trial(settings, steps, bytes_sent, best, course.is_reached_by(best, rules.margin))
        seen.append(found)
        show(found)
        return found.has_arrived or all(
            any(one.estimate(rules, rate) <= found.estimate(rules, rate) for one in arrived)
            for rate in rules.links
        )

    period = settings.get("period", 1)
    every = period * math.ceil(rules.max_steps / _CHECKS / period)
    train = _train_with_torchft if algorithm == "torchft" else _train_on_one_device
    train(settings | {"steps": rules.max_steps, "eval_every": every}, file, is_over)
    return seen[-1]


def _train_on_one_device(settings: Settings, file: Path, is_over: _IsOver) -> None:
    """Scores the mean replica, which our commands export."""
    own = {"task_args": (f"file={file}",), "backend": "vmap", "validate_every": settings["steps"]}
    config, data = resolve(Config(**COMMON, **settings, **own)), Data.load(file)
    setup, score = set_up(config, config.load()), task.scorer(data, data.validation)
    for progress, _ in loop.epochs_of_one(setup, initial_progress(setup)):
        steps, sent = (
            setup.engine.steps_after(progress.epoch),
            float(progress.traffic.bytes_sent.mean()),
        )
        if is_over(steps, sent, score(mean_replica.of(setup, progress).params)):
            return


def _train_with_torchft(settings: Settings, file: Path, is_over: _IsOver) -> None:
    """Runs torchft's own program, and reads the scores of host 0, which saves its replica."""
    size = sum(one.nbytes for one in Data.load(file).params.values())
    per_step, read = 2 * (WORKERS - 1) / WORKERS * size / settings["period"], 0  # in a ring all-reduce
    with heats.disks_with(file) as disks:

        def has_ended(_: object = None) -> bool:
            nonlocal read
            log = disks[0] / SCORES
            lines = log.read_text(encoding="utf-8").split("\n")[read:-1] if log.exists() else []
            read += len(lines)
            scores = (line.split() for line in lines)
            return any(is_over(int(step), int(step) * per_step, float(score)) for step, score in scores)

        commands = [
            ENTRANTS["torchft"].command(settings, settings["steps"], host) for host in range(WORKERS)
        ]
        if not hosts.run(commands, UNLIMITED, disks=disks, until=has_ended).is_cut_off:
            has_ended()
