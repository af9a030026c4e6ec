"""The trainer's view of a built-in or a user's task: how to load it and how to build its functions."""

import dataclasses
import enum
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.task import Task


class Reader(enum.IntEnum):
    """The versions of the code that reads a user's files. A run keeps the one with which it began.

    Each comment names a limit that the next version removed. A version has the later ones' limits too.
    """

    JSON_OR_TEXT = 1  # reads every file, as JSON or else as plain text
    UNREPAIRED = 2  # reads records as they stand, from all files that a dataset's card may mean
    PADDED = 3  # leaves the spaces around the cells of a CSV file
    PARTIAL = 4  # skips what it cannot use, and may take one set for validation and test
    PIECEWISE = 5  # may add a space where it cuts a long document, and is `PADDED` for `--dataset text`
    WHOLE = 6  # the current version


class Learner(NamedTuple):
    """A model on a dataset, as pure functions of one worker's parameters."""

    init: Callable[[Array], tuple[Any, Any]]
    """Initialises the model: key -> (params, model_state)"""
    loss: Callable[[PyTree, PyTree, PyTree, Array], tuple[Array, tuple[PyTree, dict[str, Array]]]]
    """The training loss.

    (params, model_state, batch, key) -> (mean loss, (model_state, float32 scalars by name))
    """
    score: Callable[[Any, Any, Any], dict[str, Array]]
    """Evaluates a model: (params, model_state, examples) -> a scalar for each metric, by name"""
    write: Callable[[Any, Any, Array], Array | str] | None = None
    """Generates text, and is called on the host: (params, model_state, key) -> a string or uint8 [n]"""
    count: Callable[[Any], Array] | None = None  # pyright: ignore[reportIncompatibleMethodOverride]
    """Counts the units that `loss` and `score` average over, as float32. None counts the examples."""
    eval_batch_size: int | None = None
    """The number of examples that `score` gets at once, or None for all."""
    backward: Callable[[PyTree, PyTree, PyTree, Array], tuple[PyTree, PyTree]] | None = None
    """If given, `gradient` calls this function instead of differentiating `loss`."""
    finish: Callable[[PyTree], Mapping[str, float]] | None = None
    """If given, `score` returns sums, and this computes each metric from their totals, on the host."""
    loss_at: Callable[[Array], Callable[..., tuple[Array, PyTree]]] | None = None
    """Returns the `loss` after a number of steps. It is None if the loss does not take the step."""

    def at(self, steps_done: Array | None) -> Learner:
        """Returns the functions for the step that follows `steps_done` steps."""
        if self.loss_at is None or steps_done is None:
            return self
        return self._replace(loss=self.loss_at(steps_done))

    def gradient(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: Array
    ) -> tuple[tuple[Array, tuple[PyTree, dict[str, Array]]], PyTree]:
        """Returns the results of `loss`, and its gradient."""
        backward = self.backward or jax.value_and_grad(self.loss, has_aux=True)
        return backward(params, model_state, batch, key)


def _built_in() -> Task:
    raise AssertionError("a built-in task has no Task")


@dataclasses.dataclass(frozen=True, kw_only=True)
class TaskSpec:
    """A value of `--dataset` or `--task`.

    Args:
      name: the name of the task.
      metrics: the first one selects the best checkpoint and is shown in tables and plots.
      models: the allowed values of `--model`, the default first.
      load: `(data_dir, **reads) -> Dataset`. It raises ValueError and OSError.
      make: `(dataset, **options) -> Learner`. It also gets `frozen=` if there are frozen parameters.
      options: the settings that `make` takes.
      reads: the settings that `load` takes.
      uses_data_dir: whether `--data-dir` can have an effect.
      labels: `examples -> int [n]`, the classes for non-IID shards. None if there are no classes.
      groups: `examples -> [n]`, the IDs for `--shards by_group`. It returns None if there are none.
      stacked: `params -> booleans`, which mark the arrays whose first axis counts layers. It returns
        None if the task does not say.
      outputs_first: `params -> booleans`, which mark the weights of the shape [outputs, inputs, ...].
        It returns None if the task does not say.
      defaults: defaults of settings, by name, such as `learning_rate`.
      frozen: loads the frozen parameters, or returns None. It may be given `memory_limit=`.
      import_task: imports a user's task. Only for `--task`.
      revision: the version of a built-in task. Increase it when a change alters the task's results.
    """

    name: str
    metrics: tuple[Metric, ...]
    models: tuple[str, ...]
    load: Callable[..., Dataset]
    make: Callable[..., Learner]
    options: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    uses_data_dir: bool = True
    labels: Callable[[Any], np.ndarray] | None = None
    groups: Callable[[PyTree], np.ndarray | None] = lambda examples: None
    stacked: Callable[[PyTree], PyTree] = lambda params: None
    outputs_first: Callable[[PyTree], PyTree] = lambda params: None
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    frozen: Callable[..., Any] = lambda memory_limit=None: None
    import_task: Callable[[], Task] = _built_in
    revision: int = 1

    @property
    def metric(self) -> Metric:
        """The main metric."""
        return self.metrics[0]
