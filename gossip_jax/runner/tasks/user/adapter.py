"""Adapts a user's `Task` to the trainer's `TaskSpec`."""

import dataclasses
import functools
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base.signatures import parameters_of
from gossip_jax.runner.tasks import arguments as named
from gossip_jax.runner.tasks.data import (
    Dataset,
    LazyExamples,
    as_array,
    checksum,
    is_numeric,
    number_of,
    read,
    without_strings,
)
from gossip_jax.runner.tasks.images.arrays import MAX_CLASSES
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.tasks.user import checks, indexed
from gossip_jax.runner.tasks.user.loading import TaskReference, parse_arguments, user_code
from gossip_jax.runner.util import keywords, memory, numerics, retracing
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag

OWN = "task"
"""The value of the settings `optimizer` and `schedule` if the task brings its own."""

_TAKES_STATE = "the task's loss function takes a state, so its"


class Checksum(str):
    """A value of `Dataset.about["sha256"]` that was computed from the arrays, and is not the user's."""


@dataclasses.dataclass(frozen=True)
class TaskInfo:
    """The part of a task that is stored with its runs, so that reports need not import it."""

    metrics: tuple[Metric, ...]
    defaults: tuple[tuple[str, Any], ...] = ()

    @classmethod
    def of(cls, task: Task | TaskSpec) -> TaskInfo:
        """Returns the stored part of a task."""
        defaults = {
            name: value.item() if isinstance(value, np.generic) else value
            for name, value in task.defaults.items()
        }
        if isinstance(task, Task) and task.optimizer is not None:
            defaults["optimizer"] = OWN
            if not callable(task.optimizer):  # a ready transformation has its learning rate too
                defaults["schedule"] = OWN
        if isinstance(task, Task) and task.schedule is not None:
            defaults["schedule"] = OWN
        return cls(tuple(task.metrics), tuple(sorted(defaults.items())))

    @property
    def scored(self) -> list[tuple[str, bool, bool]]:
        """The properties of the metrics that can change a result or the best checkpoint."""
        return [(metric.name, bool(metric.is_higher_better), metric.is_mean) for metric in self.metrics]

    def to_json(self) -> dict[str, Any]:
        """Returns it as JSON values."""
        names = [field.name for field in dataclasses.fields(Metric) if field.compare]
        metrics = [{name: getattr(metric, name) for name in names} for metric in self.metrics]
        return {"metrics": metrics, "defaults": dict(self.defaults)}

    @classmethod
    def from_json(cls, content: Any) -> TaskInfo:
        """Inverts `to_json`, or raises ValueError."""
        try:
            metrics = tuple(Metric(**metric) for metric in content["metrics"])
            return cls(metrics, tuple(sorted(content["defaults"].items())))
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"task_info must hold metrics and defaults; got {content!r}") from error


def spec(reference: TaskReference, info: TaskInfo | None) -> TaskSpec:
    """Returns the spec of a user's task. With `info`, the task is imported only when it is used."""
    described = info or TaskInfo.of(reference.load())
    return TaskSpec(
        name=reference.text.rpartition(":")[2],
        metrics=tuple(described.metrics),
        defaults=dict(described.defaults),
        models=(),
        reads=("text_file", "text_encoding", "text_field"),
        load=functools.partial(_load_data, reference),
        make=lambda dataset, frozen=None: _learner(reference.load(), frozen),
        labels=functools.partial(_labels, reference),
        groups=functools.partial(_groups, reference),
        stacked=functools.partial(_marked_leaves, reference, "stacked"),
        outputs_first=functools.partial(_marked_leaves, reference, "outputs_first"),
        frozen=functools.partial(_load_frozen, reference),
        import_task=reference.load,
    )


def _load_data(
    reference: TaskReference, data_dir: Path | None, scored: str | None = None, **text_settings: Any
) -> Dataset:
    """Calls the task's data function, checks its splits, and adds their checksum to `Dataset.about`.

    `scored` names the split to evaluate, or is None for training. An evaluation opens the training
    set only if it must hold a validation set out of it.
    """
    task = reference.load()
    data = task.data
    offered = {"data_dir": data_dir, **text_settings}
    for name, value in offered.items():
        if value is not None and not (callable(data) and keywords.takes(data, name)):
            raise ValueError(
                f"{flag(name, value)} is not used: the data function of "
                f"{reference.text} has no argument {name}"
            )
    with user_code(f"the data function of {reference.text}"), numerics.precise_products():
        settings = {name: value for name, value in offered.items() if value is not None}
        dataset = keywords.call(data, **settings) if callable(data) else data
    if not isinstance(dataset, Dataset):
        raise ValueError(
            f"the data of {reference.text} must be a gossip_jax.runner.Dataset; got "
            f"{type(dataset).__name__}"
        )
    holds_out = scored == "validation" and dataset.validation is None
    if holds_out and dataset.train is None:
        raise ValueError(
            f"the data of {reference.text} has neither a validation set, nor a training set from "
            f"which to hold one out"
        )
    needs_train = scored is None or holds_out
    splits = {}
    if needs_train and not isinstance(dataset.train, Stream):
        splits["train"] = dataset.train
    splits["test"] = dataset.test
    if dataset.validation is not None:
        splits["validation"] = dataset.validation
    threads = dataset.read_threads
    if not isinstance(threads, int) or threads < 1:
        raise ValueError(f"Dataset: read_threads must be 1 or more; got {threads!r}")
    readers = indexed.Readers(threads)
    arrays: dict[str, PyTree] = {}
    for name, split in splits.items():
        what = f"the {name} set of {reference.text}"
        if indexed.is_source(split):
            arrays[name] = indexed.opened(split, what, readers)
        else:
            arrays[name] = _as_arrays(split, what, may_hold_strings=bool(task.groups or task.labels))
    hashed = jax.tree.leaves(jax.tree.map(_checksummed, arrays))
    for name in ("test", "validation"):
        if name not in arrays:
            continue
        arrays[name] = without_strings(arrays[name])
        if task.count is not None and not _has_units(task, arrays[name]):
            raise ValueError(f"the {name} set of {reference.text} has a count of 0: nothing to score")
    rule = f"the about of {reference.text} must be a dict of JSON values"
    with prefixed(rule, TypeError, ValueError):
        about = dict(dataset.about)
        json.dumps(about)
    if "sha256" not in about:  # processes compare this checksum, so it covers the description too
        if about:
            hashed.append(np.frombuffer(json.dumps(about, sort_keys=True).encode(), np.uint8))
        about["sha256"] = Checksum(checksum(hashed))
    return dataclasses.replace(dataset, **arrays, about=about)


def _checksummed(leaf: np.ndarray | LazyExamples) -> PyTree:
    """Returns the arrays to hash for a leaf of a split. A source gives only its length and a sample."""
    if not isinstance(leaf, LazyExamples):
        return leaf
    sample = leaf.sample if leaf.is_repeatable else None
    return np.array([len(leaf)]), sample


def _has_units(task: Task, examples: PyTree) -> bool:
    """Returns whether the task's `count` of some examples is above 0."""
    parts = examples.parts() if isinstance(examples, LazyExamples) else [examples]
    return any(_count(task, read(part)) > 0 for part in parts)


def _as_arrays(examples: PyTree, what: str, may_hold_strings: bool) -> PyTree:
    """Returns a split as NumPy arrays, after checking that they hold equally many examples."""
    with user_code(f"converting {what} to arrays"):
        arrays = jax.tree.map(as_array, examples)
    shapes = [leaf.shape for leaf in jax.tree.leaves(arrays)]
    lengths = {shape[:1] for shape in shapes}
    if len(lengths) != 1 or shapes[0][:1] in ((), (0,)):
        raise ValueError(
            f"{what} must be arrays with the same number of examples, at least one, on their first "
            f"axis; got shapes {shapes[:8]}"
        )
    # Strings are allowed only beside at least one column of numbers. Otherwise `numeric_leaves` is
    # empty, so all leaves are checked.
    numeric_leaves = jax.tree.leaves(without_strings(arrays)) if may_hold_strings else []
    for leaf in numeric_leaves or jax.tree.leaves(arrays):
        if not is_numeric(leaf):
            raise ValueError(
                f"{what} must be arrays of numbers; got dtype {leaf.dtype}. Beside them, it may hold "
                f"strings, none of them missing, for the task's groups or labels function"
            )
    return arrays


def _load_frozen(reference: TaskReference, memory_limit: int | None = None) -> PyTree:
    """Returns the task's frozen parameters, and computes them if the task gives a function."""
    frozen = reference.load().frozen
    what = f"the frozen function of {reference.text}"
    if callable(frozen):
        # Checkpoints lack these values, and `export` computes them again without an accelerator. So
        # training computes them on the CPU too, and the exported model has the same values.
        with jax.default_device(_cpu()), user_code(what):
            frozen = keywords.call(frozen, memory_limit=memory_limit or memory.host_limit())
    checks.require_frozen(frozen, what)
    return frozen


def _cpu() -> jax.Device | None:  # pyright: ignore[reportInvalidTypeForm]
    """Returns a CPU device of this process, or None if `JAX_PLATFORMS` leaves out the CPU."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:
        return None


def optimizer(
    task: Task, rate: optax.ScalarOrSchedule, arguments: Sequence[str]
) -> optax.GradientTransformation:
    """Builds the task's optimizer with `optimizer_args`. Raises ValueError if it does not take them."""
    factory = task.optimizer  # a function of the learning rate, or a ready transformation
    settings = {}
    if arguments:
        after_rate = list(parameters_of(factory).items())[1:] if callable(factory) else []
        settings = parse_arguments(
            flag("optimizer_args"), dict(after_rate), arguments, "the task's optimizer"
        )
    return _transformation(
        factory(rate, **settings) if callable(factory) else factory,
        "optimizer must be an optax transformation, or a function of the rate that returns one",
    )


def wrapped(
    task: Task, inner: optax.GradientTransformation, rate: optax.ScalarOrSchedule
) -> optax.GradientTransformation:
    """Puts the task's wrapper around an optimizer."""
    assert task.wrapper is not None
    result = keywords.call(task.wrapper, inner, learning_rate=rate)
    return _transformation(result, "wrapper must return an optax transformation")


def _transformation(result: object, expected: str) -> optax.GradientTransformation:
    """Returns what a user's function has built as an optax transformation, or raises ValueError."""
    if isinstance(result, optax.MultiSteps):  # its gradient_transformation() drops extra arguments
        steps: Any = result
        return optax.GradientTransformationExtraArgs(steps.init, steps.update)
    if not isinstance(result, optax.GradientTransformation):
        raise ValueError(f"the task's {expected}; got {type(result).__name__}")
    return result


def eval_params(task: Task, params: PyTree, state: optax.OptState) -> PyTree:
    """Calls the task's `eval_params`. Raises ValueError if the result is not like the parameters."""
    assert task.eval_params is not None
    with user_code("the task's eval_params function"):
        result = task.eval_params(params, state)
    checks.require_arrays(result, "the task's eval_params function")
    if jax.tree.map(jnp.shape, result) != jax.tree.map(jnp.shape, params):
        raise ValueError(
            "the task's eval_params function must return a tree like that of the parameters"
        )
    return result


def check_schedule(task: Task) -> None:
    """Raises ValueError if the task has a schedule that fails."""
    schedule = task.schedule
    if schedule is not None:
        with user_code("the task's schedule"), retracing.anew():
            step = jax.ShapeDtypeStruct((), jnp.int32)
            rate = jax.eval_shape(lambda step: jnp.asarray(schedule(step)), step)
        if rate.ndim:
            raise ValueError(f"the task's schedule must return a scalar; got shape {rate.shape}")


def _labels(reference: TaskReference, examples: Any) -> Any:
    """Returns the classes of examples, or None if the task has none."""
    labels = reference.load().labels
    what = f"the labels function of {reference.text}"
    if labels is None:
        return None
    with user_code(what):
        classes = np.asarray(labels(examples))
    expected = f"{what} must return an integer from 0 to {MAX_CLASSES - 1} for each example"
    if classes.dtype.kind not in "biu" or classes.shape != (number_of(examples),):
        raise ValueError(f"{expected}; got {classes.dtype}{list(classes.shape)}")
    if not 0 <= int(classes.min()) <= int(classes.max()) < MAX_CLASSES:
        raise ValueError(f"{expected}; got {classes.min()} to {classes.max()}")
    return classes


def _groups(reference: TaskReference, examples: PyTree) -> np.ndarray | None:
    """Returns the group IDs of examples, or None if the task has none."""
    groups = reference.load().groups
    what = f"the groups function of {reference.text}"
    if groups is None:
        return None
    with user_code(what):
        ids = np.asarray(groups(examples))
        if ids.dtype.kind in "OT":  # strings that pandas holds as objects
            ids = np.array(ids.tolist())
    # IDs are floats if they come from a column of the features.
    is_whole = ids.dtype.kind == "f" and (ids == ids.round()).all()
    if not (ids.dtype.kind in "biuSU" or is_whole) or ids.shape != (number_of(examples),):
        raise ValueError(
            f"{what} must return an integer or a string for each example; got "
            f"{ids.dtype}{list(ids.shape)}"
        )
    return ids


def _marked_leaves(reference: TaskReference, name: str, params: PyTree) -> PyTree:
    """Calls the task's `stacked` or `outputs_first`, and returns a boolean for each leaf.

    A scalar is never marked. The result is None if the task lacks that function.
    """
    function = getattr(reference.load(), name)
    if function is None:
        return None
    what = f"the {name} function of {reference.text}"
    with user_code(what):
        marks = function(params)
    try:
        marks = jax.tree.broadcast(marks, params)
        return jax.tree.map(lambda mark, leaf: bool(mark) and leaf.ndim > 0, marks, params)
    except (ValueError, TypeError) as error:
        raise ValueError(f"{what} must return booleans, in a prefix of the parameters' tree") from error


def call_of(task: Task, frozen: PyTree, name: str, *arguments: Any, **offered: Any) -> Any:
    """Calls one of a task's functions, with those of `frozen` and `offered` that it names."""
    function = getattr(task, name)
    offered["frozen"] = frozen
    if "state" in offered:
        # The function gets new containers, since Equinox invalidates those that a layer has read.
        offered["state"] = jax.tree.map(lambda leaf: leaf, offered["state"])
    # If the task has no frozen parameters or no state, that argument keeps its default.
    if frozen is None and keywords.has_default(function, "frozen"):
        del offered["frozen"]
    if not keywords.takes(task.loss, "state") and keywords.has_default(function, "state"):
        offered.pop("state", None)
    with user_code(f"the task's {name} function"), named.naming_unknown(function, name):
        return keywords.call(function, *arguments, **offered)


def _learner(task: Task, frozen: PyTree) -> Learner:
    """Gives a task's functions the signatures of a `Learner`, and checks what they return."""
    has_state = keywords.takes(task.loss, "state")
    call = functools.partial(call_of, task, frozen)

    def init(key: Array) -> tuple[Any, Any]:
        result = call("init", key)
        if has_state and not (isinstance(result, tuple) and len(result) == 2):
            raise ValueError(f"{_TAKES_STATE} init function must return (params, state)")
        params, state = result if has_state else (result, {})
        checks.require_parameters(params)
        checks.require_arrays(state, "the task's init function")
        return params, state

    def forward(
        params: PyTree, state: PyTree, batch: PyTree, key: Array, step: Array | None = None
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Calls the task's loss, and returns (loss, state, auxiliary values) whatever its form."""
        result = call("loss", params, batch, key=key, state=state, **named.of_loss(task.loss, step))
        values = {}
        if has_state:
            if not (isinstance(result, tuple) and len(result) in (2, 3)):
                raise ValueError(
                    f"{_TAKES_STATE} loss function must return (loss, state), or (loss, state, values)"
                )
            loss_value, state = result[:2]
            if len(result) == 3:
                values = result[2]
        elif isinstance(result, tuple) and len(result) == 2:
            loss_value, values = result
        else:
            loss_value = result
        checks.require_loss(loss_value)
        return loss_value, state, values

    def loss(
        params: PyTree, state: PyTree, batch: PyTree, key: Array, step: Array | None = None
    ) -> tuple[Array, PyTree]:
        """Returns the loss, and as auxiliary data the new state and the scalars to record."""
        loss_value, new_state, values = forward(params, state, batch, key, step)
        checks.require_same_state(state, new_state)
        checks.require_values(values)
        recorded = {name: jnp.asarray(scalar, jnp.float32) for name, scalar in values.items()}
        return loss_value, (new_state, recorded)

    def score(params: PyTree, state: PyTree, batch: PyTree) -> PyTree:
        """Returns a batch's scores, to be added over batches.

        With `finish`, they are any pytree of sums. Otherwise they are scalars by name, and each listed
        metric that is a mean is multiplied by the number of examples.
        """
        if task.score in (None, task.loss):  # the loss serves as the score
            loss_value, _, values = forward(params, state, batch, jax.random.key(0))
            checks.require_values(values)
            listed = {metric.name for metric in task.metrics}
            scores = {"loss": loss_value} | {
                name: scalar for name, scalar in values.items() if name in listed
            }
        elif task.score is not None and named.needs_key(task.score):
            scores = call("score", params, batch, state=state, key=jax.random.key(0))
        else:
            scores = call("score", params, batch, state=state)
        if task.finish is not None:
            checks.require_arrays(scores, "the task's score function")
            return jax.tree.map(jnp.asarray, scores)
        _require_metrics(task, scores, "score")
        factors = {metric.name: number_of(batch) if metric.is_mean else 1 for metric in task.metrics}
        names = factors | dict(scores)  # the listed metrics come first, as in stored digests
        return {name: jnp.asarray(scores[name], jnp.float32) * factors.get(name, 1) for name in names}

    def finish(totals: PyTree) -> Mapping[str, float]:
        with np.errstate(all="ignore"):  # a class without examples, or a model that has diverged
            scores = call("finish", totals)
        _require_metrics(task, scores, "finish")
        return scores

    def write(params: PyTree, state: PyTree, key: Array) -> str:
        return call("sample", params, key=key, state=state)

    def loss_at(step: Array) -> Callable[..., tuple[Array, PyTree]]:
        return functools.partial(loss, step=step)

    return Learner(
        init,
        loss,
        score,
        write=None if task.sample is None else write,
        count=None if task.count is None else functools.partial(_count, task),
        eval_batch_size=task.eval_batch_size,
        finish=None if task.finish is None else finish,
        loss_at=loss_at if named.takes_step(task.loss) else None,
    )


def _require_metrics(task: Task, scores: object, function: str) -> None:
    names = [metric.name for metric in task.metrics]
    if not (isinstance(scores, Mapping) and all(checks.is_scalar(scores.get(name)) for name in names)):
        raise ValueError(
            f"the task's {function} function must return a dict with a scalar for each of its metrics: "
            f"{', '.join(names)}"
        )
    for name, value in scores.items():
        if not (isinstance(name, str) and checks.is_scalar(value)):
            raise ValueError(
                f"every value of the task's {function} function is recorded, so each must be a scalar "
                f"with a string as its name; got something else for {name!r}"
            )


def _count(task: Task, examples: Any) -> Array:
    """Returns the number of units, such as tokens, that the task's `count` finds in some examples."""
    assert task.count is not None
    with user_code("the task's count function"):
        units = jnp.asarray(task.count(examples), jnp.float32)
    if units.ndim:
        raise ValueError(f"the task's count function must return a scalar; got shape {units.shape}")
    return units
