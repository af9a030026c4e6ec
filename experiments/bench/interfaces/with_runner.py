"""The model as a task of the trainer, and the calls that `plain` has too."""

import functools
from pathlib import Path

import optax
from jaxtyping import PyTree

from experiments.bench.interfaces import model
from gossip_jax import runner

SETTINGS = {
    "workers": model.WORKERS,
    "epochs": model.EPOCHS,
    "batch_size": model.BATCH,
    "learning_rate": model.LEARNING_RATE,
    "peers": "pairing",
    "p": model.P,
}


def task(size: str) -> runner.Task:
    """The task for `--task`."""
    train, validation, test = model.splits(size)
    return runner.Task(
        data=runner.Dataset(train=train, validation=validation, test=test),
        init=functools.partial(model.init, size),
        loss=model.loss,
        optimizer=optax.adamw,
    )


_made_once = functools.cache(task)


def train(size: str, out: Path) -> None:
    """Trains a new run."""
    runner.train(_made_once(size), runner.Config(**SETTINGS, out=out), quiet=True)


def resume(size: str, out: Path) -> None:
    """Continues a run for one more epoch."""
    runner.train(_made_once(size), runner.Config(resume=out, epochs=model.EPOCHS + 1), quiet=True)


def load(size: str, out: Path) -> PyTree:
    """Returns a run's mean replica."""
    return runner.load_model(out, task=_made_once(size))
