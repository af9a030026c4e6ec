"""Prepares the race's data, and finds on one device how many steps each setting needs."""

import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import jax
import numpy as np

from experiments.race.data import WORKERS, Data, Examples
from experiments.race.entrants import COMMON, LINKS, Settings
from experiments.race.records import Course, Trial
from gossip_jax._base import keys
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.tasks import data, shards
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.setup import initial_progress, set_up

MARGIN = 0.005
"""The validation accuracy must exceed the target by this, since the race is scored on the test set."""

DIRICHLET_ALPHA, MAX_STEPS = 0.1, 1_024
_CHECK_EVERY = 16  # steps, unless the protocol has a period
_MAX_VALIDATION = 2_000


def prepare(course: Course, data_dir: Path | None) -> Data:
    """Returns non-IID shards and initial weights. Raises ValueError if the dataset cannot be read."""
    images, key, rng = (
        datasets.load(course.dataset, data_dir),
        keys.run_key(0),
        np.random.default_rng(0),
    )
    train, test = (
        Examples(split.image.reshape(len(split.image), -1), split.label.astype(np.int32))
        for split in (images.train, images.test)
    )
    train, validation = data.hold_out(train, min(len(train.labels) // 10, _MAX_VALIDATION), key)
    train = data.first(train, len(train.labels) // WORKERS * WORKERS)
    divided = shards.divide(train, train.labels, WORKERS, "dirichlet", DIRICHLET_ALPHA, key)
    order = rng.permutation(divided.labels.shape[1])
    sizes, params = [train.pixels.shape[1], *[course.width] * 3, images.num_classes], {}
    for layer, shape in enumerate(itertools.pairwise(sizes)):
        params[f"kernel{layer}"] = rng.normal(0, (2 / shape[0]) ** 0.5, shape).astype(np.float32)
        params[f"bias{layer}"] = np.zeros(shape[1], np.float32)
    mean, std = images.mean[0] * images.white, images.std[0] * images.white
    return Data(Examples(*(leaf[:, order] for leaf in divided)), validation, test, mean, std, params)


def trial(settings: Settings, file: Path, target: float, earlier: Sequence[Trial]) -> Iterator[Trial]:
    """Yields a trial at each validation, until it arrives or can beat the earlier ones on no link."""
    every = settings.get("period", _CHECK_EVERY)
    length = {"steps": MAX_STEPS, "eval_every": every, "validate_every": MAX_STEPS}
    config = Config(**COMMON, **settings, **length, task_args=(f"file={file}",), backend="vmap")
    setup, scorer, best = set_up(config := resolve(config), config.load()), Data.load(file), 0.0
    for progress, _ in loop.epochs_of_one(setup, initial_progress(setup)):
        mean = jax.device_get(evaluation.mean_replica(setup, progress).params)
        best = max(best, scorer.accuracy(mean, scorer.validation))
        steps, sent = setup.steps_after(progress.epoch), float(progress.traffic.bytes_sent.mean())
        found = Trial(settings, steps, sent, best, has_arrived=best >= target + MARGIN)
        yield found
        if found.has_arrived or _is_beaten(found, earlier):
            return


def _is_beaten(found: Trial, earlier: Sequence[Trial]) -> bool:
    arrived = [one for one in earlier if one.has_arrived]
    return all(any(one.estimate(rate) <= found.estimate(rate) for one in arrived) for rate in LINKS)
