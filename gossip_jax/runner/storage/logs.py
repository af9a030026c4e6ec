"""Sends a run's metrics to TensorBoard or Weights & Biases."""

import contextlib
import hashlib
import json
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import LogName, names_that_may_change
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.progress.results import OF_PROCESSES, EpochMetrics, Result
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.files import utf8_path
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

Write = Callable[[int, dict[str, float]], object]
"""`write(step, scalars)` logs scalars, by name."""

_PACKAGES: dict[LogName, str] = {"tensorboard": "tensorboardX", "wandb": "wandb"}


class Log:
    """Logs the metrics of a run. If logging fails, it warns once, and training continues.

    It does nothing if `name` is None, and in all processes but the first.

    Args:
      name: the logger.
      journal: the run.
      progress: the point at which the run starts or resumes.
      directory: the run's folder. The logger writes into the subfolder that has the logger's name.
    """

    def __init__(self, name: LogName | None, journal: Journal, progress: Progress, directory: Path):
        self._name = name if journal.setup.engine.processes.is_first else None
        self._journal = journal
        self._directory = directory
        # The step and the time of the last logged epoch.
        self._previous = journal.setup.engine.steps_done(progress), progress.seconds
        self._opened = contextlib.ExitStack()
        self._write: Write | None = None
        self._has_failed = False

    def __enter__(self) -> Log:
        journal = self._journal
        directory = self._directory
        with self._guarded():
            if self._name == "tensorboard":
                first_step, _ = self._previous
                writer = _tensorboard(directory / self._name, first_step)
                self._write = self._opened.enter_context(writer)
            elif self._name == "wandb":
                # The default title is the folder's name. For a table's run that is only `seed-N`, so
                # the title also names the folder above, which is the row's.
                title = None if journal.has_directory else " ".join(directory.parts[-2:])
                writer = _wandb(
                    directory, journal.setup.config.settings(), journal.provenance[0], title
                )
                self._write = self._opened.enter_context(writer)
        return self

    def __exit__(self, *error: Any) -> None:
        with self._guarded():
            self._opened.__exit__(*error)

    def __call__(self, metrics: EpochMetrics | None) -> None:
        """Logs an epoch, if it was validated."""
        if metrics is not None:
            self._log(metrics.updates, epoch_scalars(metrics, self._previous))
            self._previous = metrics.updates, metrics.seconds

    def end(self, result: Result) -> None:
        """Logs the test scores."""
        self._log(result.updates, result_scalars(result))

    def _log(self, step: int, scalars: dict[str, float]) -> None:
        if self._write is not None:
            with self._guarded():
                self._write(step, scalars)

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        """Turns an error into a warning, and stops logging."""
        try:
            yield
        except Exception as error:  # a logger may raise anything
            self._write = None
            if not self._has_failed:
                log.warning(f"logging failed, and training continues without it: {error}")
            self._has_failed = True


def epoch_scalars(metrics: EpochMetrics, previous: tuple[int, float]) -> dict[str, float]:
    """Returns an epoch's scalars by tag. `previous` is the step and time of the last logged epoch."""
    previous_step, previous_seconds = previous
    steps = metrics.updates - previous_step
    seconds = metrics.seconds - previous_seconds
    scalars = {
        "training/loss": metrics.training_loss,
        # A tag's section is its first word: "validation_loss_mean" becomes "validation/loss_mean".
        **{name.replace("_", "/", 1): score for name, score in metrics.scores.items()},
        "replicas/consensus_distance": metrics.consensus_distance,
        "traffic/exchanges": metrics.exchanges,
        "traffic/bytes_sent_per_worker": metrics.bytes_sent_per_worker,
    }
    if seconds > 0:  # asynchronous workers can pass several epochs between two reports
        scalars["speed/updates_per_second"] = steps / seconds
    for name, value in (metrics.measurements or {}).items():
        if name.startswith(("training_", "protocol_")):
            scalars[name.replace("_", "/", 1)] = value
        else:
            scalars[name] = value
    scalars |= _numbered("worker_loss/mean", metrics.worker_training_loss or ())
    scalars |= _numbered("worker_loss/largest", metrics.worker_largest_loss or ())
    for name, value in (metrics.speed or {}).items():
        if name.startswith(OF_PROCESSES):
            scalars |= _numbered(f"process_seconds/{name.removeprefix(OF_PROCESSES)}", value)
        else:
            scalars[f"speed/{name}"] = value
    if metrics.bytes_needed_per_worker not in (None, metrics.bytes_sent_per_worker):
        scalars["traffic/bytes_needed_per_worker"] = metrics.bytes_needed_per_worker
    if metrics.other_bytes_sent_per_worker:
        scalars["traffic/other_bytes_sent_per_worker"] = metrics.other_bytes_sent_per_worker
    if metrics.mean_age:  # the mean replica was not measured in this epoch
        stale = ("_aggregate", "/consensus_distance")
        return {tag: value for tag, value in scalars.items() if not tag.endswith(stale)}
    return scalars


def result_scalars(result: Result) -> dict[str, float]:
    """Returns the test scores by tag: of worker 0, of the mean replica, and of each worker."""
    scalars = {}
    for name, score in result.scores.items():
        if isinstance(score, list):
            scalars |= _numbered(f"test/{name}", score)
        else:
            scalars[f"test/{name}"] = score
    return scalars


def _numbered(tag: str, values: Sequence[float]) -> dict[str, float]:
    """Returns a scalar for each worker or process."""
    return {f"{tag}/{number}": value for number, value in enumerate(values)}


def require_installed(name: LogName | None) -> None:
    """Raises ValueError, with the install command, if the logger's package is missing."""
    if name is not None:
        extras.require(_PACKAGES[name], name, flag("log", name))


@contextlib.contextmanager
def _tensorboard(directory: Path, first_step: int) -> Iterator[Write]:
    """Writes an event file. TensorBoard hides the events after `first_step` in earlier files."""
    from tensorboardX import SummaryWriter

    logging.getLogger("tensorboardX.x2num").setLevel(logging.ERROR)  # it warns of every NaN
    writer = SummaryWriter(
        str(directory),
        purge_step=first_step + 1,
        filename_suffix=f".{first_step}",  # otherwise files of the same second have the same name
        max_queue=10_000,  # a full queue blocks forever if its thread has died, as on a full disk
    )
    with writer:

        def write(step: int, scalars: dict[str, float]) -> None:
            for tag, value in scalars.items():
                writer.add_scalar(tag, value, step)
            writer.flush()

        yield write


@contextlib.contextmanager
def _wandb(
    directory: Path, settings: dict[str, Any], start: dict[str, Any], title: str | None = None
) -> Iterator[Write]:
    """Logs to Weights & Biases; by default offline, into `directory`/wandb, for `wandb sync`.

    `start` is the run's first provenance entry. `title` is given only for a table's run.
    """
    import wandb

    # A resumed run keeps its ID, even with more epochs or another --on-nan.
    fixed_settings = {name: settings[name] for name in settings.keys() - names_that_may_change()}
    identity = hashlib.sha256(json.dumps([fixed_settings, start], sort_keys=True).encode())
    naming = {
        "name": title or os.fsencode(directory.name).decode(errors="replace"),
        "id": identity.hexdigest()[:16],
    }
    with utf8_path(directory) as folder:
        defaults = naming | {
            "project": "gossip_jax",
            "resume": "allow",
            "mode": "offline",
            "dir": folder,
        }
        # An argument of `init` overrides the user's environment, so each takes its variable's value if
        # that is set.
        variables = {name: f"WANDB_{name.upper()}" for name in defaults} | {"id": "WANDB_RUN_ID"}
        arguments: dict[str, Any] = {
            name: os.environ.get(variables[name]) or default for name, default in defaults.items()
        }
        if wandb.run is not None or title:
            # Another W&B run is open, or this is one of a table's runs. A name or ID in the environment
            # then belongs to another run, which must stay as it is, so this run does not use them.
            arguments |= naming | {"resume": "allow", "reinit": "create_new"}
        quiet = wandb.Settings(silent=True, console="off")
        with wandb.init(**arguments, config=settings, settings=quiet) as run:
            run.define_metric("*", step_metric="updates")
            yield lambda step, scalars: run.log({"updates": step} | scalars)
