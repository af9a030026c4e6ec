"""The digests that releases 0.6.0 to 0.8.0 stored of the objects that were passed from Python.

They hold the names, defaults and closures of our own functions too. `_contents` undoes what has changed
in those since, and `tests/compat` pins the digests of the built-in protocols.
"""

import argparse
import ast
import contextlib
import dataclasses
import enum
import functools
import hashlib
import inspect
import textwrap
from collections.abc import Iterator, Mapping, Set
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, cast

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.extend import core
from jaxtyping import PyTree

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import without_strings
from gossip_jax.runner.tasks.loading import is_users, is_users_module, syntax, users_classes
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.trainer.partition import read_stream
from gossip_jax.runner.util import keywords

_WITHOUT_EFFECT = ("debug_callback", "debug_print")  # primitives


def of(value: object) -> str:
    """Digests a user's code, and the values that it has bound, encloses or reads from its module."""
    digest = hashlib.sha256()
    for part in _parts(value, {}):
        digest.update(part.encode(errors="surrogatepass") + b"\0")
    return digest.hexdigest()[:16]


def _parts(value: object, seen: dict[int, object]) -> Iterator[str]:
    if isinstance(value, jax.core.Tracer) or (isinstance(value, jax.Array) and value.is_deleted()):
        return
    if isinstance(value, jax.Array) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
        value = jax.random.key_data(value)
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        array = np.asarray(value)
        yield f"{array.dtype}{array.shape}"
        if not array.dtype.hasobject:
            yield hashlib.sha256(array.tobytes()).hexdigest()
    elif isinstance(value, Number | str | bytes | np.dtype | range | enum.Enum | PurePath | None):
        yield ascii(value)
    elif isinstance(value, Set):  # its order differs between processes
        yield from sorted("".join(_parts(one, dict(seen))) for one in value)
    elif id(value) not in seen:
        seen[id(value)] = value  # which keeps its ID from being used again
        is_named = isinstance(value, type | FunctionType)
        yield value.__name__ if is_named else type(value).__name__
        for one in _contents(value):
            yield from _parts(one, seen)


def _contents(value: object) -> list[object]:
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *sorted(value.keywords.items())]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, FunctionType):
        if value.__module__.startswith("gossip_jax.protocols.") and value.__name__ in SPECS:
            value = cast(FunctionType, inspect.unwrap(value))  # the factories had no decorator
        found = [value.__defaults__, value.__kwdefaults__, *_enclosed(value)]
        if not is_users(value):
            return found
        names = _names(value.__code__)
        read = [value.__globals__[name] for name in sorted(names & value.__globals__.keys())]
        return [*found, _code(value.__code__), *read, *_attributes([*found, *read], names)]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, Mapping):
        return [*value.items()]
    if isinstance(value, type):
        return [*_members(value)]
    own_class = [type(value)] if users_classes(type(value)) else []
    if isinstance(value, tuple | list):
        return [*value, *own_class]
    if dataclasses.is_dataclass(value):
        return [*(getattr(value, one.name, None) for one in dataclasses.fields(value)), *own_class]
    slots = [name for name, one in _members(type(value)) if inspect.ismemberdescriptor(one)]
    if own_class or callable(value) or isinstance(value, SimpleNamespace | argparse.Namespace):
        return [
            *own_class,
            getattr(value, "__dict__", None),
            *(getattr(value, one, None) for one in slots),
        ]
    return []


def _members(kind: type) -> list[tuple[str, object]]:
    """Returns the methods and attributes that a user has defined in a class and its bases."""
    return [
        (name, member)
        for base in users_classes(kind)
        for name, member in sorted(vars(base).items())
        if not name.startswith("__") or isinstance(member, FunctionType)
    ]


def _attributes(values: list[object], names: Set[str]) -> list[object]:
    """Returns the attributes of these names in those of the values that are a user's modules."""
    modules, found = [one for one in values if isinstance(one, ModuleType)], list[object]()
    for module in filter(is_users_module, modules):
        found += (own := [vars(module)[name] for name in sorted(names & vars(module).keys())])
        modules += [one for one in own if isinstance(one, ModuleType) and one not in modules]
    return found


def _enclosed(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it has no value yet
            yield cell.cell_contents


def _names(code: CodeType) -> set[str]:
    """Returns the global names and attributes in a function and in those that it defines."""
    return {*code.co_names}.union(*(_names(one) for one in code.co_consts if isinstance(one, CodeType)))


def _code(code: CodeType) -> object:
    """Returns the syntax of a function, or failing that its bytecode, which depends on Python."""
    if code.co_name != "<lambda>":  # the source of a lambda is the whole statement around it
        try:
            return syntax(ast.parse(textwrap.dedent(inspect.getsource(code))))
        except (OSError, SyntaxError):
            pass
    constants = [_code(one) if isinstance(one, CodeType) else one for one in code.co_consts]
    return code.co_code, code.co_names, constants


def of_task(config: Resolved, task: Task, frozen: PyTree) -> str:
    """Loads a task's data, and digests its jaxprs and shards, as release 0.8.0 did."""
    dataset, settings = config.load(), config.training
    examples, division = dataset.train, list[object]([dataset.num_validation, dataset.scores_initial])
    if isinstance(stream := dataset.train, Stream):
        examples = read_stream(stream, config.replace(seed=0).training, 0, range(1, 2))
        methods = [_code(one.__code__) for _, one in _members(type(stream)) if is_users(one)]
        division += [examples, of(methods)]  # without values, which may change as it is used
    elif config.data.shards != "iid":
        classify = config.task.groups if config.data.shards == "by_group" else config.task.labels
        division.append(classify and classify(examples))
    described, size = list[object](), settings.batch_size // settings.workers

    def trace(size: int) -> core.ClosedJaxpr:
        return jax.make_jaxpr(functools.partial(_compute, config, task, described))(
            jax.eval_shape(jax.random.key, 0),
            jax.ShapeDtypeStruct((), jnp.int32),
            jax.eval_shape(lambda tree: tree, frozen),
            data.batch_shapes(without_strings(examples), size),
            data.batch_shapes(dataset.test, min(task.eval_batch_size, data.number_of(dataset.test))),
        )

    try:
        traced = trace(size)
    except (ValueError, TypeError):  # the loss may take only micro-batches
        traced = trace(size // settings.accumulate)
    parts = [of(described), *_jaxpr_parts(traced)]
    return of([hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16], division])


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


def _jaxpr_parts(value: object) -> Iterator[str]:
    """Describes a jaxpr, or a parameter of one of its equations."""
    if isinstance(value, core.ClosedJaxpr | core.Jaxpr):
        yield from map(_constant, getattr(value, "consts", ()))
        yield from _equations(value if isinstance(value, core.Jaxpr) else value.jaxpr)
    elif isinstance(value, tuple | list):
        yield from ("(", *(part for one in value for part in _jaxpr_parts(one)), ")")
    elif not callable(value):  # such as the rule of a custom derivative, which the gradient shows
        yield of(value)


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
        yield from ([of(parameters[name])] if name == "callback" else _jaxpr_parts(parameters[name]))


def _constant(value: object) -> str:
    return of(value if isinstance(value, jax.Array) else np.asarray(value))
