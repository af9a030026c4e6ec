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
    number_of,
    read,
    without_strings,
)
from gossip_jax.runner.tasks.images.arrays import MAX_CLASSES
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.tasks.user import checks, indexed
from gossip_jax.runner.tasks.user.loading import Source, parse_arguments, user_code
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
        """Returns that of a task."""
        defaults = {
            name: value.item() if isinstance(value, np.generic) else value
            for name, value in task.defaults.items()
        }
        if isinstance(task, Task) and task.optimizer is not None:
            defaults |= {"optimizer": OWN} | ({} if callable(task.optimizer) else {"schedule": OWN})
        if isinstance(task, Task) and task.schedule is not None:
            defaults["schedule"] = OWN
        return cls(tuple(task.metrics), tuple(sorted(defaults.items())))

    @property
    def scored(self) -> list[tuple[str, bool, bool]]:
        """What of the metrics can change a result or the best checkpoint. A label or format cannot."""
        return [(one.name, bool(one.is_higher_better), one.is_mean) for one in self.metrics]

    def to_json(self) -> dict[str, Any]:
        """Returns it as JSON values."""
        names = [field.name for field in dataclasses.fields(Metric) if field.compare]
        metrics = [{name: getattr(one, name) for name in names} for one in self.metrics]
        return {"metrics": metrics, "defaults": dict(self.defaults)}

    @classmethod
    def from_json(cls, content: Any) -> TaskInfo:
        """Inverts `to_json`, or raises ValueError."""
        try:
            metrics = tuple(Metric(**metric) for metric in content["metrics"])
            return cls(metrics, tuple(sorted(content["defaults"].items())))
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"task_info must hold metrics and defaults; got {content!r}") from error


def spec(source: Source, info: TaskInfo | None) -> TaskSpec:
    """Returns the spec of a user's task. With `info`, it is imported only when a function is called."""
    described = info or TaskInfo.of(source.load())
    return TaskSpec(
        name=source.reference.rpartition(":")[2],
        metrics=tuple(described.metrics),
        defaults=dict(described.defaults),
        models=(),
        reads=("text_file", "text_encoding", "text_field"),
        load=functools.partial(_load_data, source),
        make=lambda dataset, frozen=None: _learner(source.load(), frozen),
        labels=functools.partial(_labels, source),
        groups=functools.partial(_groups, source),
        stacked=functools.partial(_marks, source, "stacked"),
        outputs_first=functools.partial(_marks, source, "outputs_first"),
        frozen=functools.partial(_load_frozen, source),
        own=source.load,
    )


def _load_data(
    source: Source, data_dir: Path | None, scored: str | None = None, **text: Any
) -> Dataset:
    """Calls the data function and checks its splits. See `Resolved.load` for `scored`."""
    task = source.load()
    data = task.data
    offered = {"data_dir": data_dir, **text}
    for name, value in offered.items():
        if value is not None and not (callable(data) and keywords.takes(data, name)):
            raise ValueError(
                f"{flag(name, value)} is not used: the data function of "
                f"{source.reference} has no argument {name}"
            )
    with user_code(f"the data function of {source.reference}"), numerics.precise_products():
        given = {name: value for name, value in offered.items() if value is not None}
        dataset = keywords.call(data, **given) if callable(data) else data
    if not isinstance(dataset, Dataset):
        raise ValueError(
            f"the data of {source.reference} must be a gossip_jax.runner.Dataset; got "
            f"{type(dataset).__name__}"
        )
    holds_out = scored == "validation" and dataset.validation is None
    if holds_out and dataset.train is None:
        raise ValueError(
            f"the data of {source.reference} has neither a validation set, nor a training set from "
            f"which to hold one out"
        )
    needs_train = scored is None or holds_out
    splits = {"train": dataset.train} if needs_train and not isinstance(dataset.train, Stream) else {}
    splits["test"] = dataset.test
    if dataset.validation is not None:
        splits["validation"] = dataset.validation
    threads = dataset.read_threads
    if not isinstance(threads, int) or threads < 1:
        raise ValueError(f"Dataset: read_threads must be 1 or more; got {threads!r}")
    readers = indexed.Readers(threads)
    arrays = dict[str, PyTree]()
    for name, split in splits.items():
        what = f"the {name} set of {source.reference}"
        if indexed.is_source(split):
            arrays[name] = indexed.opened(split, what, readers)
        else:
            arrays[name] = _as_arrays(split, what, bool(task.groups or task.labels))
    hashed = jax.tree.leaves(jax.tree.map(_checksummed, arrays))
    arrays |= {name: without_strings(split) for name, split in arrays.items() if name != "train"}
    for name in ("test", "validation"):
        if name in arrays and task.count is not None and not _has_units(task, arrays[name]):
            raise ValueError(f"the {name} set of {source.reference} has a count of 0: nothing to score")
    rule = f"the about of {source.reference} must be a dict of JSON values"
    with prefixed(rule, TypeError, ValueError):
        json.dumps(about := dict(dataset.about))
    if "sha256" not in about:  # processes compare this, with the description
        if about:
            hashed.append(np.frombuffer(json.dumps(about, sort_keys=True).encode(), np.uint8))
        about["sha256"] = Checksum(checksum(hashed))
    return dataclasses.replace(dataset, **arrays, about=about)


def _checksummed(leaf: np.ndarray | LazyExamples) -> PyTree:
    """Returns the arrays that stand for a leaf of a split. A source is not read whole for that."""
    if not isinstance(leaf, LazyExamples):
        return leaf
    return np.array([len(leaf)]), leaf.sample if leaf.is_repeatable else None


def _has_units(task: Task, examples: PyTree) -> bool:
    parts = examples.parts() if isinstance(examples, LazyExamples) else [examples]
    return any(_count(task, read(part)) > 0 for part in parts)


def _as_arrays(examples: Any, what: str, may_hold_strings: bool) -> Any:
    """Returns a split as NumPy arrays, after checking that they hold equally many examples."""
    with user_code(f"converting {what} to arrays"):
        arrays = jax.tree.map(as_array, examples)
    shapes = [leaf.shape for leaf in jax.tree.leaves(arrays)]
    if len({shape[:1] for shape in shapes}) != 1 or shapes[0][:1] in ((), (0,)):
        raise ValueError(
            f"{what} must be arrays with the same number of examples, at least one, on their first "
            f"axis; got shapes {shapes[:8]}"
        )
    numbers = jax.tree.leaves(without_strings(arrays)) if may_hold_strings else []
    for leaf in numbers or jax.tree.leaves(arrays):
        if leaf.dtype.kind in "OSUM":
            raise ValueError(
                f"{what} must be arrays of numbers; got dtype {leaf.dtype}. Beside them, it may hold "
                f"strings, none of them missing, for the task's groups or labels function"
            )
    return arrays


def _load_frozen(source: Source, memory_limit: int | None = None) -> Any:
    frozen = source.load().frozen
    what = f"the frozen function of {source.reference}"
    if callable(frozen):
        # Checkpoints lack these values, and `export` computes them again without an accelerator.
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
    """Builds the task's own optimizer with `optimizer_args`. ValueError if it does not take them."""
    made = task.optimizer
    given = {}
    if arguments:
        others = list(parameters_of(made).items())[1:] if callable(made) else []
        given = parse_arguments(flag("optimizer_args"), dict(others), arguments, "the task's optimizer")
    made = made(rate, **given) if callable(made) else made
    return _transformation(
        made,
        "optimizer must be an optax transformation, or a function of the rate that returns one",
    )


def wrapped(
    task: Task, inner: optax.GradientTransformation, rate: optax.ScalarOrSchedule
) -> optax.GradientTransformation:
    """Puts the task's wrapper around an optimizer."""
    assert task.wrapper is not None
    made = keywords.call(task.wrapper, inner, learning_rate=rate)
    return _transformation(made, "wrapper must return an optax transformation")


def _transformation(made: object, expected: str) -> optax.GradientTransformation:
    if isinstance(made, optax.MultiSteps):  # its gradient_transformation() drops extra arguments
        steps: Any = made
        return optax.GradientTransformationExtraArgs(steps.init, steps.update)
    if not isinstance(made, optax.GradientTransformation):
        raise ValueError(f"the task's {expected}; got {type(made).__name__}")
    return made


def eval_params(task: Task, params: PyTree, state: optax.OptState) -> PyTree:
    """Calls the task's function of that name, or raises ValueError."""
    assert task.eval_params is not None
    with user_code("the task's eval_params function"):
        found = task.eval_params(params, state)
    checks.require_arrays(found, "the task's eval_params function")
    if jax.tree.map(jnp.shape, found) != jax.tree.map(jnp.shape, params):
        raise ValueError(
            "the task's eval_params function must return a tree like that of the parameters"
        )
    return found


def check_schedule(task: Task) -> None:
    """Raises ValueError if the task has a schedule that fails."""
    schedule = task.schedule
    if schedule is not None:
        with user_code("the task's schedule"), retracing.anew():
            step = jax.ShapeDtypeStruct((), jnp.int32)
            rate = jax.eval_shape(lambda step: jnp.asarray(schedule(step)), step)
        if rate.ndim:
            raise ValueError(f"the task's schedule must return a scalar; got shape {rate.shape}")


def _labels(source: Source, examples: Any) -> Any:
    """Returns the classes of examples, or None if the task has none."""
    labels = source.load().labels
    what = f"the labels function of {source.reference}"
    if labels is None:
        return None
    with user_code(what):
        found = np.asarray(labels(examples))
    expected = f"{what} must return an integer from 0 to {MAX_CLASSES - 1} for each example"
    if found.dtype.kind not in "biu" or found.shape != (number_of(examples),):
        raise ValueError(f"{expected}; got {found.dtype}{list(found.shape)}")
    if not 0 <= int(found.min()) <= int(found.max()) < MAX_CLASSES:
        raise ValueError(f"{expected}; got {found.min()} to {found.max()}")
    return found


def _groups(source: Source, examples: PyTree) -> np.ndarray | None:
    groups = source.load().groups
    what = f"the groups function of {source.reference}"
    if groups is None:
        return None
    with user_code(what):
        found = np.asarray(groups(examples))
        found = np.array(found.tolist()) if found.dtype.kind in "OT" else found
    is_whole = found.dtype.kind == "f" and (found == found.round()).all()  # a column of the features
    if not (found.dtype.kind in "biuSU" or is_whole) or found.shape != (number_of(examples),):
        raise ValueError(
            f"{what} must return an integer or a string for each example; got "
            f"{found.dtype}{list(found.shape)}"
        )
    return found


def _marks(source: Source, name: str, params: PyTree) -> PyTree:
    """Calls the task's `stacked` or `outputs_first`, and returns a boolean for each leaf."""
    function = getattr(source.load(), name)
    if function is None:
        return None
    with user_code(what := f"the {name} function of {source.reference}"):
        marks = function(params)
    try:
        marks = jax.tree.broadcast(marks, params)
        return jax.tree.map(lambda mark, leaf: bool(mark) and leaf.ndim > 0, marks, params)
    except (ValueError, TypeError) as error:
        raise ValueError(f"{what} must return booleans, in a prefix of the parameters' tree") from error


def call_of(task: Task, frozen: PyTree, name: str, *arguments: Any, **offered: Any) -> Any:
    """Calls one of a task's functions, with those of `frozen` and `offered` that it names."""
    function = getattr(task, name)
    offered |= {"frozen": frozen}
    if "state" in offered:  # Equinox invalidates the containers that a layer has read
        offered["state"] = jax.tree.map(lambda leaf: leaf, offered["state"])
    # What the task does not have must not replace an argument's default.
    for unset in ["frozen"] * (frozen is None) + ["state"] * (not keywords.takes(task.loss, "state")):
        if keywords.has_default(function, unset):
            offered.pop(unset, None)
    with user_code(f"the task's {name} function"), named.naming_unknown(function, name):
        return keywords.call(function, *arguments, **offered)


def _learner(task: Task, frozen: Any) -> Learner:
    has_state = keywords.takes(task.loss, "state")
    call = functools.partial(call_of, task, frozen)

    def init(key: Array) -> tuple[Any, Any]:
        made = call("init", key)
        if has_state and not (isinstance(made, tuple) and len(made) == 2):
            raise ValueError(f"{_TAKES_STATE} init function must return (params, state)")
        params, state = made if has_state else (made, {})
        checks.require_parameters(params)
        checks.require_arrays(state, "the task's init function")
        return params, state

    def forward(
        params: PyTree, state: PyTree, batch: PyTree, key: Array, step: Array | None = None
    ) -> tuple[PyTree, PyTree, PyTree]:
        result = call("loss", params, batch, key=key, state=state, **named.of_loss(task.loss, step))
        if has_state and not (isinstance(result, tuple) and len(result) in (2, 3)):
            raise ValueError(
                f"{_TAKES_STATE} loss function must return (loss, state), or (loss, state, values)"
            )
        if has_state:
            value, state, values = (*result, {})[:3]
        else:
            value, values = result if isinstance(result, tuple) and len(result) == 2 else (result, {})
        checks.require_loss(value)
        return value, state, values

    def loss(
        params: PyTree, state: PyTree, batch: PyTree, key: Array, step: Array | None = None
    ) -> tuple[Array, PyTree]:
        value, new_state, values = forward(params, state, batch, key, step)
        checks.require_same_state(state, new_state)
        checks.require_values(values)
        return value, (new_state, {name: jnp.asarray(one, jnp.float32) for name, one in values.items()})

    def score(params: Any, state: Any, batch: Any) -> PyTree:
        if task.score in (None, task.loss):
            value, _, values = forward(params, state, batch, jax.random.key(0))
            checks.require_values(values)
            listed = {metric.name for metric in task.metrics}
            scores = {"loss": value} | {name: one for name, one in values.items() if name in listed}
        elif task.score is not None and named.needs_key(task.score):
            scores = call("score", params, batch, state=state, key=jax.random.key(0))
        else:
            scores = call("score", params, batch, state=state)
        if task.finish is not None:
            checks.require_arrays(scores, "the task's score function")
            return jax.tree.map(jnp.asarray, scores)
        _require_metrics(task, scores, "score")
        sizes = {one.name: number_of(batch) if one.is_mean else 1 for one in task.metrics}
        names = sizes | dict(scores)  # the listed metrics come first, as in stored digests
        return {name: jnp.asarray(scores[name], jnp.float32) * sizes.get(name, 1) for name in names}

    def finish(totals: PyTree) -> Mapping[str, float]:
        with np.errstate(all="ignore"):  # a class without examples, or a model that has diverged
            scores = call("finish", totals)
        _require_metrics(task, scores, "finish")
        return scores

    def write(params: Any, state: Any, key: Array) -> str:
        return call("sample", params, key=key, state=state)

    def loss_at(step: Array) -> Callable[..., tuple[Array, PyTree]]:
        return functools.partial(loss, step=step)

    return Learner(
        init,
        loss,
        score,
        write=task.sample and write,
        count=task.count and functools.partial(_count, task),
        eval_batch_size=task.eval_batch_size,
        finish=task.finish and finish,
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
    assert task.count is not None
    with user_code("the task's count function"):
        units = jnp.asarray(task.count(examples), jnp.float32)
    if units.ndim:
        raise ValueError(f"the task's count function must return a scalar; got shape {units.shape}")
    return units
