"""A digest of what a task computes, by which a run notices that a `Task` object was edited.

An object has no file, and in a notebook its functions depend on any number of cells. So the digest is
of the functions' jaxprs. It follows each edit that changes an operation or a constant, and ignores
comments, names, and values that the functions only log to. Another version of JAX may change it.
"""

import hashlib
from collections.abc import Iterator, Mapping

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.extend import core
from jaxtyping import PyTree

from gossip_jax.runner.tasks import custom, data, fingerprint, strings
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.loading import Source, user_code
from gossip_jax.runner.tasks.task import Task

_WITHOUT_EFFECT = ("debug_callback", "debug_print")  # primitives


def digest(task: Task, dataset: Dataset, examples: PyTree, batch_size: int, frozen: PyTree) -> str:
    """Digests the model, the loss and its gradient, the scores and the optimizer.

    Args:
      task: the task.
      dataset: its data, of which only the shapes count.
      examples: some training examples, likewise.
      batch_size: that of a worker.
      frozen: its frozen parameters, likewise.

    Raises:
      ValueError: a function of the task has failed.
    """
    spec, described = custom.spec(Source(task.name, given=task), None), list[object]()

    def compute(key: Array, count: Array, frozen: PyTree, batch: PyTree, scored: PyTree) -> PyTree:
        learner = spec.make(None, frozen=frozen)
        params, state = learner.init(key)
        with user_code("the gradient of the task's loss function"):
            trained = jax.value_and_grad(learner.loss, has_aux=True)(params, state, batch, key)
        paths = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path((params, state))]
        described.extend(
            [paths, *map(jax.tree.leaves, (spec.stacked(params), spec.outputs_first(params)))]
        )
        units = learner.count and learner.count(batch)
        scores = learner.score(params, state, scored)
        return trained, units, scores, _optimizer_step(task, params, count, described)

    scored = min(task.eval_batch_size, data.number_of(dataset.test))
    traced = jax.make_jaxpr(compute)(
        jax.eval_shape(jax.random.key, 0),
        jax.ShapeDtypeStruct((), jnp.int32),
        jax.eval_shape(lambda tree: tree, frozen),
        data.batch_shapes(strings.without(examples), batch_size),
        data.batch_shapes(dataset.test, scored),
    )
    parts = [fingerprint.of(described), *_parts(traced)]
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]


def _optimizer_step(task: Task, params: PyTree, count: Array, described: list[object]) -> PyTree:
    """Runs the schedule and the optimizer. What needs more than a gradient is `described` instead."""
    described.extend(filter(None, (task.wrapper, task.eval_params, task.finish)))
    try:
        rate = jnp.asarray(1.0 if task.schedule is None else task.schedule(count), jnp.float32)
        if task.optimizer is None:
            return rate, params
        made = custom.optimizer(task, rate)
        return rate, optax.apply_updates(params, made.update(params, made.init(params), params)[0])
    except Exception:  # the trainer reports a real fault
        described.extend([task.schedule, task.optimizer])
        return None


def _parts(value: object) -> Iterator[str]:
    """Describes a jaxpr, or a parameter of one of its equations."""
    if isinstance(value, core.ClosedJaxpr | core.Jaxpr):
        yield from map(_constant, getattr(value, "consts", ()))
        yield from _equations(value if isinstance(value, core.Jaxpr) else value.jaxpr)
    elif isinstance(value, tuple | list):
        yield from ("(", *(part for one in value for part in _parts(one)), ")")
    elif not callable(value):  # such as the rule of a custom derivative, which the gradient shows
        yield fingerprint.of(value)


def _equations(jaxpr: core.Jaxpr) -> Iterator[str]:
    numbers: dict[core.Var, int] = {}

    def name(atom: core.Var | core.Literal) -> str:
        if isinstance(atom, core.Literal):
            return _constant(atom.val)
        return f"{numbers.setdefault(atom, len(numbers))}:{atom.aval.str_short()}"

    yield from map(name, (*jaxpr.constvars, *jaxpr.invars))
    for equation in jaxpr.eqns:
        if equation.primitive.name not in _WITHOUT_EFFECT:
            yield from (equation.primitive.name, *map(name, (*equation.invars, *equation.outvars)))
            yield from _parameters(equation.params)
    yield from map(name, jaxpr.outvars)


def _parameters(parameters: Mapping[str, object]) -> Iterator[str]:
    for name in sorted(parameters.keys() - {"name"}):
        yield name
        yield from (
            [fingerprint.of(parameters[name])] if name == "callback" else _parts(parameters[name])
        )


def _constant(value: object) -> str:
    return fingerprint.of(value if isinstance(value, jax.Array) else np.asarray(value))
