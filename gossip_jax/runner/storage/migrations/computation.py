"""The digest that release 0.8.0 stored of a `Task` object: of its jaxprs, as that release called it."""

import functools
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.extend import core
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.migrations import fingerprint
from gossip_jax.runner.tasks import data, strings
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.trainer.partition import read_stream
from gossip_jax.runner.util import keywords

_WITHOUT_EFFECT = ("debug_callback", "debug_print")  # primitives


def digest(config: Resolved, task: Task, frozen: PyTree) -> str:
    """Loads the task's data, and digests its model, loss, scores, optimizer and shards."""
    dataset, settings = config.load(), config.training
    examples, division = dataset.train, list[object]([dataset.num_validation, dataset.scores_initial])
    if isinstance(stream := dataset.train, Stream):
        examples = read_stream(stream, config.replace(seed=0).training, 0, range(1, 2))
        division += [examples, fingerprint.of_methods(stream)]
    elif config.data.shards != "iid":
        classify = config.task.groups if config.data.shards == "by_group" else config.task.labels
        division.append(classify and classify(examples))
    described, size = list[object](), settings.batch_size // settings.workers

    def trace(size: int) -> core.ClosedJaxpr:
        return jax.make_jaxpr(functools.partial(_compute, config, task, described))(
            jax.eval_shape(jax.random.key, 0),
            jax.ShapeDtypeStruct((), jnp.int32),
            jax.eval_shape(lambda tree: tree, frozen),
            data.batch_shapes(strings.without(examples), size),
            data.batch_shapes(dataset.test, min(task.eval_batch_size, data.number_of(dataset.test))),
        )

    try:
        traced = trace(size)
    except (ValueError, TypeError):  # the loss may take only micro-batches
        traced = trace(size // settings.accumulate)
    parts = [fingerprint.of(described), *_parts(traced)]
    return fingerprint.of([hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16], division])


def _compute(config: Resolved, task: Any, described: list[object], *arguments: PyTree) -> PyTree:
    (key, step, frozen, batch, scored), has_state = arguments, keywords.takes(task.loss, "state")

    def count(batch: PyTree) -> Array:
        return jnp.asarray(task.count(batch), jnp.float32)

    def forward(params: PyTree, batch: PyTree, key: Array) -> PyTree:
        result = keywords.call(task.loss, params, batch, frozen=frozen, key=key, state=state)
        return result if has_state else (result, state)

    def loss(params: PyTree) -> PyTree:
        if task.count is None:
            return forward(params, batch, key)
        if_counted = functools.partial(jax.tree.map, functools.partial(jnp.where, count(batch) > 0))
        result = forward(if_counted(params, jax.lax.stop_gradient(params)), batch, key)
        return if_counted(result, (0, state))

    made = keywords.call(task.init, key, frozen=frozen)
    params, state = made if has_state else (made, {})
    trained = jax.value_and_grad(loss, has_aux=True)(params)
    paths = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path((params, state))]
    marks = config.task.stacked(params), config.task.outputs_first(params)
    described[:] = [paths, *map(jax.tree.leaves, marks)]
    units = task.count and count(batch)
    if task.score is None:
        found = {"loss": forward(params, scored, jax.random.key(0))[0]}
    else:
        found = keywords.call(task.score, params, scored, frozen=frozen, state=state)
    scores = {
        one.name: jnp.asarray(found[one.name], jnp.float32)
        * (data.number_of(scored) if one.is_mean else 1)
        for one in task.metrics
    }
    rate = jnp.asarray(1.0 if task.schedule is None else task.schedule(step), jnp.float32)
    if task.optimizer is not None:
        made: Any = task.optimizer(rate) if callable(task.optimizer) else task.optimizer
        params = optax.apply_updates(params, made.update(params, made.init(params), params)[0])
    return trained, units, scores, (rate, params)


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
