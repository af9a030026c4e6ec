"""`train`, `evaluate`, `load_model` and `load_dataset`: a whole run, from Python."""

import contextlib
import dataclasses
import functools
import os
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
from rich.console import Console

from gossip_jax.compression import Compressor
from gossip_jax.runner.asynchronous import driver, pool
from gossip_jax.runner.config import Config, user_objects
from gossip_jax.runner.run import caller, frontend, rescoring, resume
from gossip_jax.runner.run.run import Callback
from gossip_jax.runner.storage import export
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.tasks.data import Dataset, Examples
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.cli import require_devices
from gossip_jax.runner.util.flag_names import in_python
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.messages import log
from gossip_jax.spec import Protocol, Spec

if TYPE_CHECKING:
    import matplotlib.axes
    import pandas

    from gossip_jax.runner.report.table_results import Figures, TableResults


@dataclasses.dataclass(frozen=True)
class FinishedRun:
    """A finished run. It can be used as its path, as in `load_model(run)`."""

    path: Path
    record: Record

    @property
    def scores(self) -> dict[str, Any]:
        """The test scores.

        `aggregate_NAME` is the mean replica's, `rank0_NAME` the first worker's, and `worker_NAME` lists
        those of all workers.
        """
        return self.record.result.scores

    @property
    def runs(self) -> "pandas.DataFrame":
        """One row with the run's settings and test scores, as in `runs.csv`."""
        return self._results.runs

    @property
    def curves(self) -> "pandas.DataFrame":
        """A row for each validation, as in `curves.csv`."""
        return self._results.curves

    def plot(self, *names: str, **arguments: Any) -> "Figures | matplotlib.axes.Axes":
        """Plots this run. It takes the arguments of `TableResults.plot`."""
        return self._results.plot(*names, **arguments)

    @functools.cached_property
    def _results(self) -> "TableResults":
        # Reports need SciPy's statistics, which take a second to import.
        from gossip_jax.runner.report.results import Results
        from gossip_jax.runner.report.table_results import TableResults

        return TableResults(Results.of_runs({self.path / "result.json": self.record}))

    def __fspath__(self) -> str:
        return str(self.path)

    def _repr_mimebundle_(
        self, include: object = None, exclude: object = None
    ) -> dict[str, str | None]:
        return {"text/plain": repr(self._results), "text/html": self._results._repr_html_()}


def train(
    task: Task | str | None = None,
    config: Config | None = None,
    *,
    quiet: bool = False,
    callback: Callback | None = None,
    protocol: Callable[..., Protocol] | Protocol | Spec | str | None = None,
    compressor: Callable[..., Compressor] | Compressor | str | None = None,
    graph: object = None,
    trust_network: bool = False,
) -> FinishedRun:
    """Trains in this process and writes a run directory, as `gossip-jax train` does.

    Args:
      task: a `Task`; "FILE.py:NAME" or "MODULE:NAME"; or None for the task that `config` names. Only a
        task given by name can later be resumed or exported by the command line.
      config: the settings. With `resume`, those that were given override the stored ones. With
        `if_exists="resume"`, the same call starts the run in `out`, continues it, or returns it.
      quiet: print nothing. Warnings are then issued as Python's.
      callback: gets the `EpochMetrics` of each validation. If it returns True (also NumPy's or JAX's),
        the run ends there: it is saved and tested as if that had been its last epoch, and can be
        resumed. Any other result is ignored.
      protocol: replaces the protocol of `config`, and takes the same values: a name, or any object that
        FILE.py:NAME may name. An object must be passed again to resume.
      compressor: replaces the compressor of `config` in the same way.
      graph: replaces the graph of `config` in the same way.
      trust_network: with `ray`, allow nodes at public addresses, although traffic is not encrypted.

    Raises:
      ValueError: the settings, the task or the data are invalid.
      OSError: a file cannot be read or written.
      KeyboardInterrupt: an interrupt. The first one saves the run; a second does not wait for the save.
      Diverged: a worker became NaN or infinite, and `on_nan` is "stop".
    """
    overrides = {"protocol": protocol, "compressor": compressor, "graph": graph}
    with caller.call(quiet) as console:
        requested = _merge_arguments(task, config or Config(), overrides)
        return _train(requested, console, callback, trust_network)


def _merge_arguments(task: Task | str | None, config: Config, overrides: dict[str, object]) -> Config:
    """Returns `config` with the other arguments of `train`, as the command would have parsed them."""
    if not (isinstance(task, Task | str | None) and isinstance(config, Config)):
        raise ValueError(
            f"train takes a Task, 'FILE.py:NAME' or None, and then a Config; got "
            f"{type(task).__name__} and {type(config).__name__}"
        )
    changes: dict[str, Any] = {}
    for name in overrides:
        value = config[name]
        if isinstance(value, user_objects.Given):
            # `Given` wraps a user's object. Unwrapping makes `replace` wrap it again, because the code
            # or data that the object reads may have been edited since the last call.
            changes[name] = value.value
    for name, value in overrides.items():
        if value is not None:
            changes[name] = value
    config = config.replace(**changes)
    if task is None:
        task = config["task"]
    if isinstance(task, Task):
        return config.replace(task=task.name, task_object=task)
    return config.replace(task=task)


def _count_workers(config: Config) -> tuple[int]:
    """Returns the number of workers for `workers="auto"`.

    The devices are counted in this process, since no other process could use a TPU that it holds.
    The tuple has a number for each process, and this is the only one.
    """
    # Counting starts JAX, after which no CPU devices can be added, so they are created first.
    frontend.make_devices(config.replace(workers=frontend.MIN_WORKERS))
    require_devices()
    workers = frontend.workers_for(
        jax.default_backend(), jax.local_device_count(), config.training.devices_per_worker
    )
    return (workers,)


def _train(
    requested: Config, console: Console, callback: Callback | None, trust_network: bool
) -> FinishedRun:
    """Trains the run unless it has finished, and writes `--export` unless it is a non-empty folder."""
    config = frontend.configure(requested, _count_workers)
    require_devices()
    out = frontend.directory_of(config)
    with contextlib.ExitStack() as stack:
        record = frontend.finished(config, console)
        if record is None:
            if config.asynchrony.ray is not None:
                pool.connect(config, trust_network)
            run = frontend.prepare(config, out, console, stack)
            interrupts = stack.enter_context(
                Interrupts(console, resume.hint(out, config), is_call=True)
            )
            record = frontend.train(
                run, console, interrupts, callback=callback, train_epochs=driver.epochs
            )
            frontend.show_result(config, record, out, console)
        export_path = config.output.export
        if export_path is not None and export.is_missing(config):
            model = TrainedModel(out, task=config.data.task_object)
            log.info(export.write(model, export_path))
    return FinishedRun(out, record)


def load_model(
    run: str | os.PathLike[str],
    *,
    worker: int | None = None,
    best: bool = False,
    frozen: bool = True,
    task: Task | str | None = None,
    task_dir: str | os.PathLike[str] | None = None,
    accept_changes: bool = False,
) -> dict[str, Any]:
    """Returns the trained model of a run, as a pytree of NumPy arrays.

    For a built-in task, these are the Flax variables: `{"params": ...}`, and `"batch_stats"` if the
    model has them. For your own task it is `{"params": ...}`, with `"state"` and `"frozen"` if the task
    has them. The task's file is imported to restore the types of its pytrees, if you have trained the
    run or name the task. Otherwise none of its code runs, and you get nested dicts and lists.

    A warning is issued if the checkpoint is not from the run's last epoch, or if workers are missing
    from the mean.

    Args:
      run: the run's directory.
      worker: return this worker's replica. Default: the mean replica, as the run scored it.
      best: use the checkpoint with the best validation score instead of the last one.
      frozen: include the frozen parameters. Checkpoints lack them, so the task's `frozen` is called.
      task: the run's task, or its FILE.py:NAME, if it was passed from Python, renamed or not yours.
      task_dir: the directory in which to look up `--task`, if the file has moved.
      accept_changes: return the task's frozen parameters even if they are not those of the run.

    Raises:
      ValueError: there is no usable checkpoint, no such worker, or the task cannot be loaded or has
        other frozen parameters.
      OSError: a file cannot be read.
    """
    directory = None if task_dir is None else Path(os.path.expanduser(task_dir))
    retracing.begin_call()
    with in_python():
        model = TrainedModel(
            Path(os.path.expanduser(run)), worker, best, task, directory, accept_changes
        )
        variables = model.variables(frozen)
    for warning in model.warnings:
        warnings.warn(warning, stacklevel=2)
    return variables


def evaluate(
    run: str | os.PathLike[str],
    task: Task | str | None = None,
    split: rescoring.Split = "test",
    *,
    data_dir: str | os.PathLike[str] | None = None,
) -> dict[str, Any]:
    """Scores a run's last checkpoint with a task as it is now. It trains and writes nothing.

    Args:
      run: the run's directory, or a table's kept model.
      task: a `Task` or "FILE.py:NAME" with the run's model. It may have another score and other data,
        such as `Dataset(train=None, test=...)`, but no other `eval_params`. Default: the run's own, if
        that was given by name and you have trained the run.
      split: the examples to score. "validation" is the task's own validation set, or else the examples
        that the run has held out, for which the training data must be unchanged.
      data_dir: holds the dataset, if that has moved.

    Returns:
      The scores of the workers and the mean replica, by the names of `FinishedRun.scores`. Those of a
      worker that was lost, or is on another machine, are NaN.

    Raises:
      ValueError: there is no usable checkpoint, the task is invalid or has another model or
        `eval_params`, or the run's held-out examples cannot be found again.
      OSError: a file cannot be read.
    """
    directory = None if data_dir is None else Path(os.path.expanduser(data_dir))
    with caller.call(quiet=True):
        return rescoring.scores(Path(os.path.expanduser(run)), task, split, directory)


def load_dataset(
    name: str, data_dir: str | os.PathLike[str] | None = None, download: bool = False
) -> Dataset:
    """Returns a built-in image dataset as the built-in models see it.

    Each split is `(images, labels)`: normalised float32 [n, height, width, channels], and int32 [n]. A
    run holds out the same validation examples as it does with `--dataset`.

    Args:
      name: digits, mnist, fashion_mnist or cifar10.
      data_dir: holds the dataset, as `--data-dir` does. digits needs none.
      download: whether to download the dataset if it is not there.

    Raises:
      ValueError: there is no such dataset, it is not in `data_dir`, or it is damaged.
      OSError: a file cannot be read or downloaded.

    Examples:
      >>> images, labels = load_dataset("digits").test
      >>> images.shape, labels.shape
      ((360, 8, 8, 1), (360,))
    """
    if name not in datasets.NAMES:
        raise ValueError(f"load_dataset: name must be one of {', '.join(datasets.NAMES)}; got {name!r}")
    directory = None if data_dir is None else Path(os.path.expanduser(data_dir))
    with in_python():
        dataset = datasets.load(name, directory, download)

    def normalised(examples: Examples) -> tuple[np.ndarray, np.ndarray]:
        images = np.array(examples.image, np.float32)
        images /= dataset.white
        images -= np.array(dataset.mean, np.float32)
        images /= np.array(dataset.std, np.float32)
        return images, np.array(examples.label, np.int32)

    return Dataset(normalised(dataset.train), normalised(dataset.test), dataset.num_validation)
