"""`Task`: the interface for a user's own data, model and loss."""

import dataclasses
import numbers
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import optax
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from gossip_jax.runner.tasks import nnx
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util import keywords


@runtime_checkable
class Stream(Protocol):
    """Training data that is read batch by batch. Use it as `Dataset.train`, with `--steps`.

    For `--worker-weights examples`, it also needs a method `num_examples(worker, num_workers)`.
    """

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Any:
        """Returns one worker's batches for consecutive steps, counted from 1.

        The result is a pytree of arrays [num_steps, batch_size, ...]. It must depend on the arguments
        alone, which makes resuming bit-exact. The trainer takes the batches as they are, so a step's
        batch should be the same however the steps are divided into calls. Otherwise the trainer asks
        for all steps up to the next validation in one call, and holds them in memory.
        """
        ...


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """Data, a model and a loss, for `runner.train` or `gossip-jax train --task FILE.py:NAME`.

    The functions see one worker's parameters. Beyond the arguments below, each receives those of these
    keyword arguments that its signature names, unless `functools.partial` has bound them:

    - `key` (`loss`, `sample`): a random key that differs between workers and steps;
    - `key` (`score`): a random key that is the same for every worker, batch and validation. A default
      of this argument stays;
    - `step` (`loss`): the number of steps that the run has done, an int32 that counts from 0 as in an
      optax schedule. A default that is a float other than 0, such as a step size, stays;
    - `frozen`: the frozen parameters;
    - `state`: the model's state, such as batch statistics. All-reduce averages the part that training
      reads. If `loss` names it, `init` returns `(params, state)` and `loss` returns
      `(loss, new_state)`;
    - `data_dir`, `text_file`, `text_encoding`, `text_field` (`data`): the values of these settings;
    - `memory_limit` (`frozen`): the bytes of host memory that this process may use, so that the
      function can raise ValueError before it loads too much.

    Args:
      data: `() -> Dataset`, or the dataset itself.
      init: `key -> params`, any pytree of arrays.
      loss: `(params, batch) -> scalar`, the mean loss of a batch. It may return `(loss, values)`, or
        `(loss, new_state, values)`, with a dict of scalars that are recorded as `training_NAME`.
      score: `(params, batch) -> {name: scalar}`, means over a batch, which are all recorded. Default:
        the loss, unless that is random or stateful. `score=loss` says that it is right in any case.
      finish: `totals -> {name: scalar}`, for metrics that are no means, such as F1. `score` then
        returns any pytree of sums over its batch, and `finish` gets their totals as NumPy arrays.
      count: `batch -> scalar`, the number of units, such as unmasked tokens, that `loss` and `score`
        average over. It weights micro-batches, evaluation batches, and workers that average their
        gradients. A batch with a count of 0 has loss and gradient 0, even if `loss` divides by it.
        Default: the number of examples.
      metrics: describes some or all results of `score` or `finish`; the first is the main one.
      frozen: `() -> pytree`. These parameters are held once per device, and never trained, exchanged
        or saved.
      labels: `examples -> int [n]`, the classes by which `--shards` makes non-IID shards.
      groups: `examples -> [n]`, integers or strings such as the ID of each example's user or site.
        `--shards by_group` gives worker i the i-th in ascending order.
      stacked: `params -> booleans`, a prefix of their tree that marks arrays whose first axis counts
        layers. A named `--optimizer` that works on a matrix or a layer then sees each by itself.
      outputs_first: `params -> booleans`, a prefix of their tree that marks weights of the shape
        [outputs, inputs, ...], as in Equinox and PyTorch. Muon takes all others for
        [..., inputs, outputs], as in Flax.
      sample: `params -> str`, called on the host with the mean replica and printed after training.
      export: `(params, folder)`, replaces the file that `gossip-jax export` writes by a folder.
      optimizer: each worker's optimizer, instead of `--optimizer`. Either a function
        `learning_rate -> optax transformation`, which gets the run's rate or schedule and
        `optimizer_args` by name, or a transformation that has its own learning rate. It may take
        `value=` and `grad_fn=`.
      wrapper: `optimizer -> optax transformation`, around the optimizer and the protocol, as
        `schedule_free`, `sam` and master weights need it. It may name `learning_rate`.
      eval_params: `(params, optimizer_state) -> params`, the model that is scored and exported. The
        state is the wrapper's, if there is one. Default: `params`, or with a schedule-free optimizer
        `schedule_free_eval_params`.
      schedule: `steps done -> learning rate`, an optax schedule, instead of `--learning-rate`,
        `--schedule` and `--warmup`.
      defaults: defaults of the optimizer's settings, and of `steps` and `eval_every`, such as
        `{"optimizer": "adamw", "learning_rate": 3e-4}`.
      eval_batch_size: examples that `score` gets at once.
      name: the name of the task in run directories, if it is passed from Python.

    Examples:
      >>> import jax.numpy as jnp, numpy as np
      >>> x = np.linspace(-1, 1, 200, dtype=np.float32)
      >>> task = Task(
      ...     data=Dataset(train=(x[::2], 3 * x[::2]), test=(x[1::2], 3 * x[1::2])),
      ...     init=lambda key: {"slope": jnp.zeros(())},
      ...     loss=lambda params, batch: jnp.mean((params["slope"] * batch[0] - batch[1]) ** 2),
      ... )
      >>> task.metrics[0].name
      'loss'
    """

    data: Callable[..., Dataset] | Dataset
    init: Callable[..., Any]
    loss: Callable[..., Any]
    score: Callable[..., Any] | None = None
    count: Callable[[Any], Any] | None = None
    metrics: Sequence[Metric] = (Metric(name="loss"),)
    frozen: Callable[..., Any] | None = None
    labels: Callable[[Any], Any] | None = None
    sample: Callable[..., str] | None = None
    export: Callable[..., None] | None = None
    optimizer: Callable[..., optax.GradientTransformation] | optax.GradientTransformation | None = None
    schedule: optax.Schedule | None = None
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    eval_batch_size: int = 256
    name: str = "task"
    groups: Callable[[PyTree], ArrayLike] | None = None
    stacked: Callable[[PyTree], PyTree] | None = None
    outputs_first: Callable[[PyTree], PyTree] | None = None
    wrapper: Callable[..., optax.GradientTransformation | optax.MultiSteps] | None = None
    eval_params: Callable[[PyTree, Any], PyTree] | None = None
    finish: Callable[[PyTree], Mapping[str, ArrayLike]] | None = None

    @classmethod
    def from_nnx(
        cls,
        make_model: Callable[..., Any],
        loss: Callable[..., Any],
        *,
        data: Callable[..., Dataset] | Dataset,
        wrt: Any = None,
        **parts: Any,
    ) -> Task:
        """Returns the task of a Flax NNX model. Its keys, statistics and modes need no further code.

        Args:
          make_model: `nnx.Rngs -> nnx.Module`.
          loss: `(model, batch) -> scalar`. It may also name `key` and `step`.
          data: as for `Task`.
          wrt: an NNX filter of the variables to train. Any other `nnx.Param` is frozen. Default:
            `nnx.Param`.
          **parts: other arguments of `Task`, except `init` and `frozen`. `score`, `sample` and
            `export` get the model, in evaluation mode, in place of the parameters. The default score
            is the loss in that mode, unless it is still random or stateful there.
        """
        return cls(data=data, **nnx.parts(make_model, loss, wrt, **parts))

    def __post_init__(self) -> None:
        if not self.metrics or not all(isinstance(metric, Metric) for metric in self.metrics):
            raise ValueError(f"Task: metrics must hold at least one Metric; got {self.metrics!r}")
        unknown = self.defaults.keys() - _MAY_HAVE_DEFAULTS.keys()
        if unknown:
            raise ValueError(
                f"Task: defaults can be given for {', '.join(_MAY_HAVE_DEFAULTS)}; got "
                f"{', '.join(sorted(unknown))}"
            )
        for name, value in self.defaults.items():
            expected_type, description = _MAY_HAVE_DEFAULTS[name]
            if value is not None and not isinstance(value, expected_type):
                raise ValueError(
                    f"Task: the default of {name} must be {description}; got {type(value).__name__}"
                )
        if not isinstance(self.eval_batch_size, numbers.Integral) or self.eval_batch_size < 1:
            raise ValueError(f"Task: eval_batch_size must be 1 or more; got {self.eval_batch_size}")
        for name in (*_REQUIRED_FUNCTIONS, *_OPTIONAL_FUNCTIONS):
            value = getattr(self, name)
            is_left_out = value is None and name in _OPTIONAL_FUNCTIONS
            if not (callable(value) or is_left_out):
                raise ValueError(f"Task: {name} must be a function; got {type(value).__name__}")
        if self.finish is not None and self.score in (None, self.loss):
            raise ValueError("Task: finish needs a score function, which returns the sums to finish")
        has_own_rate = self.optimizer is not None and not callable(self.optimizer)
        if has_own_rate and self.wrapper is not None and keywords.takes(self.wrapper, "learning_rate"):
            raise ValueError(
                "Task: the optimizer has its own learning rate, which the wrapper cannot get. Give the "
                "optimizer as a function of the learning rate"
            )
        if has_own_rate and self.schedule is not None:
            raise ValueError(
                "Task: the optimizer has its own learning rate, so schedule would have no effect. Give "
                "the schedule to optax, or the optimizer as a function of the learning rate"
            )


_REQUIRED_FUNCTIONS = ("init", "loss")
_OPTIONAL_FUNCTIONS = (
    "score",
    "count",
    "labels",
    "groups",
    "stacked",
    "sample",
    "export",
    "schedule",
    "outputs_first",
    "wrapper",
    "eval_params",
    "finish",
)
# The settings that `Task.defaults` may hold, each with its type and that type's name in messages.
_MAY_HAVE_DEFAULTS = {
    "optimizer": (str, "a name (your own is Task(optimizer=...))"),
    "learning_rate": (numbers.Real, "a number (a schedule is Task(schedule=...))"),
    "momentum": (numbers.Real, "a number"),
    "schedule": (str, "a name (your own is Task(schedule=...))"),
    "warmup": (numbers.Real | str, "a number or a percentage"),
    "clip": (numbers.Real, "a number"),
    "steps": (numbers.Integral, "an int"),
    "eval_every": (numbers.Integral, "an int"),
}
