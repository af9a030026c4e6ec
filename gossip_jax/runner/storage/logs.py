"""A run's figures, as they come, for a program that shows them: TensorBoard, or Weights & Biases."""

import contextlib
import hashlib
import importlib.util
import json
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import LogName, names_that_may_change
from gossip_jax.runner.elastic.processes import is_first
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.trainer.results import EpochMetrics, Result
from gossip_jax.runner.trainer.run import Progress
from gossip_jax.runner.util.files import in_utf8

Write = Callable[[int, dict[str, float]], object]
"""Keeps figures by name, of after so many updates."""

_PACKAGES: dict[LogName, str] = {"tensorboard": "tensorboardX", "wandb": "wandb"}


class Log:
    """An observer of a run, which hands its figures on. If it fails, the run goes on without it.

    Args:
      kept: opens what keeps the figures.
      say: is told, once, where that fails.
      updates: to which the run has come.
      seconds: of training until there.
    """

    def __init__(
        self,
        kept: contextlib.AbstractContextManager[Write],
        say: Callable[[str], object],
        updates: int,
        seconds: float,
    ):
        self._kept, self._say, self._before = kept, say, (updates, seconds)
        self._opened = contextlib.ExitStack()
        self._write: Write | None = None
        self._has_failed = False

    def __enter__(self) -> "Log":
        with self._guarded():
            self._write = self._opened.enter_context(self._kept)
        return self

    def __exit__(self, *error: Any) -> None:
        with self._guarded():
            self._opened.__exit__(*error)

    def __call__(self, after: Sequence[Epoch]) -> None:
        """Is told of an epoch."""
        metrics = after[0].metrics
        if metrics is not None:
            self._keep(metrics.updates, of_epoch(metrics, self._before))
            self._before = metrics.updates, metrics.seconds

    def end(self, result: Result) -> None:
        """Is told of the run's result."""
        self._keep(result.updates, of_result(result))

    def _keep(self, updates: int, figures: dict[str, float]) -> None:
        if self._write is not None:
            with self._guarded():
                self._write(updates, figures)

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # of another package: whatever it raises
            self._write = None
            if not self._has_failed:
                self._say(f"warning: the log failed, and the run goes on without it: {error}")
            self._has_failed = True


def of_epoch(metrics: EpochMetrics, before: tuple[int, float]) -> dict[str, float]:
    """The figures of an epoch by name; `before` are the updates and seconds at the one before."""
    updates, seconds = metrics.updates - before[0], metrics.seconds - before[1]
    return {
        "training/loss": metrics.training_loss,
        **{name.replace("_", "/", 1): score for name, score in metrics.scores.items()},
        "replicas/consensus_distance": metrics.consensus_distance,
        "traffic/exchanges": metrics.exchanges,
        "traffic/bytes_sent_per_worker": metrics.bytes_sent_per_worker,
        "speed/updates_per_second": updates / seconds,
    }


def of_result(result: Result) -> dict[str, float]:
    """The test scores by name: of worker 0, of the mean replica, and of each worker."""
    found = {}
    for name, score in result.scores.items():
        if isinstance(score, list):
            found |= {f"test/{name}/{worker}": of_worker for worker, of_worker in enumerate(score)}
        else:
            found[f"test/{name}"] = score
    return found


def require_installed(name: LogName | None) -> None:
    """Raises ValueError, and says how to install it, where a log's package is missing."""
    if name is not None and importlib.util.find_spec(_PACKAGES[name]) is None:
        raise ValueError(
            f"--log {name} needs a package that is not installed: pip install {_PACKAGES[name]}"
        )


def of_run(
    name: LogName | None,
    course: Journal,
    progress: Progress,
    directory: Path,
    say: Callable[[str], object],
) -> Log:
    """A log of a run; without a name, or in a process but the first, an idle one.

    Args:
      name: which one.
      course: the run.
      progress: how far it has come.
      directory: of the run; there will be a folder of the log's name in it.
      say: is told where it fails.
    """
    updates = course.setup.steps_after(progress.epoch)
    if name is None or not is_first():
        kept = contextlib.nullcontext(lambda updates, figures: None)
    elif name == "tensorboard":
        kept = _tensorboard(directory / name, updates)
    else:
        kept = _wandb(directory, course.setup.config.settings(), course.provenance[0])
    return Log(kept, say, updates, progress.seconds)


@contextlib.contextmanager
def _tensorboard(directory: Path, updates: int) -> Iterator[Write]:
    """Event files. What earlier ones say of later updates, TensorBoard then does not show."""
    from tensorboardX import SummaryWriter

    logging.getLogger("tensorboardX.x2num").setLevel(logging.ERROR)  # of each NaN, at each epoch
    writer = SummaryWriter(
        str(directory),
        purge_step=updates + 1,
        filename_suffix=f".{updates}",  # names have but the second in which they were made
        max_queue=10_000,  # a full one would wait for ever where its thread ended, as on a full disk
    )
    with writer:

        def write(updates: int, figures: dict[str, float]) -> None:
            for name, figure in figures.items():
                writer.add_scalar(name, figure, updates)
            writer.flush()

        yield write


@contextlib.contextmanager
def _wandb(directory: Path, settings: dict[str, Any], began: dict[str, Any]) -> Iterator[Write]:
    """A run in `directory`/wandb, for `wandb sync`; $WANDB_MODE is online where it is to be sent."""
    import wandb

    # A run that goes on is the same one, also for longer, or with another --on-nan.
    lasting = {name: settings[name] for name in settings.keys() - names_that_may_change()}
    identity = hashlib.sha256(json.dumps([lasting, began], sort_keys=True).encode())
    with (
        in_utf8(directory) as here,
        wandb.init(
            project="gossip_jax",
            name=os.fsencode(directory.name).decode(errors="replace"),
            id=identity.hexdigest()[:16],
            resume="allow",
            dir=here,
            config=settings,
            mode="online" if os.environ.get("WANDB_MODE") == "online" else "offline",
            settings=wandb.Settings(silent=True, console="off"),
        ) as run,
    ):
        run.define_metric("*", step_metric="updates")
        yield lambda updates, figures: run.log({"updates": updates} | figures)
