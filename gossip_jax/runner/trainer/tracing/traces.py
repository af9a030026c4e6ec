"""Traces a task's functions once for each shape, to check them, to hash them, and to train with them.

Equal traces compute the same, so a program compiled for one run can serve later runs of the process.
"""

import copy
import functools
import itertools
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray, Tracer, eval_jaxpr
from jax.extend.backend import register_backend_cache
from jax.extend.core import Jaxpr, JaxprEqn, Literal
from jax.interpreters.partial_eval import dce_jaxpr, dce_jaxpr_consts
from jax.sharding import AbstractMesh
from jaxtyping import PyTree

from gossip_jax._base import axis
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.util import retracing, xla

Cache = Callable[[Hashable, Callable[[], Any]], Any]
"""Returns the result that is cached under a key, or makes it by calling the second argument."""

CACHE_SIZE = 32
"""The number of results that `cached` holds for later runs. A run adds about fifteen."""

_EMBEDDED_BYTES = 1024  # a program refers to a larger constant instead of copying it
_COPIED_BYTES = 2**22  # the largest constant, such as a table of positions, that a cached program holds


class Unique:
    """A cache key that equals no other, so that the programs of some code are never reused."""


class Trace:
    """A function, traced for the shapes of some arguments, and without the mesh of any run.

    Attributes:
      jaxpr: takes the `constants`, and then the leaves of the arguments. It has no unused code.
      constants: the arrays that the function reads beside its arguments.
      result: the shapes of the result.
      is_lowered: whether JAX has expanded a user's own primitives, which loses their derivatives.
    """

    _structure: Any  # the tree structure of the result

    def __init__(self, function: Callable[..., PyTree], *arguments: PyTree):
        """Traces the function, and raises whatever the function raises."""
        shapes, structure = jax.tree.flatten(jax.tree.map(shape_of, arguments))

        def flat(*leaves: jax.Array) -> list[jax.Array]:
            results, self._structure = jax.tree.flatten(function(*structure.unflatten(leaves)))
            return results

        # `anew` keeps JAX from reusing the traces that it cached in an earlier call of the trainer.
        with jax.sharding.use_abstract_mesh(AbstractMesh((), ())), retracing.anew():
            traced = jax.jit(flat).trace(*shapes)
            closed = traced.lojax.jaxpr
        self.is_lowered: bool = traced.jaxpr.is_high
        self.result = self._structure.unflatten(shape_of(info) for info in traced.out_info)
        self.jaxpr, live_constants = without_dead_code(closed.jaxpr, closed.consts)
        self.constants = [
            np.array(constant) if _is_copied(constant) else constant for constant in live_constants
        ]

    def with_jaxpr(self, jaxpr: Jaxpr) -> Self:
        """Returns a copy with another jaxpr, which takes the same constants and arguments."""
        if jaxpr is self.jaxpr:
            return self
        other = copy.copy(self)
        vars(other).pop("code", None)  # This resets the cached property.
        other.jaxpr, other.constants = without_dead_code(jaxpr, self.constants)
        return other

    def __call__(self, *arguments: PyTree, constants: list[Any] | None = None) -> PyTree:
        """Evaluates the jaxpr in place of the function, also under a JAX transformation."""
        constants = self.constants if constants is None else constants
        return self._structure.unflatten(eval_jaxpr(self.jaxpr, constants, *jax.tree.leaves(arguments)))

    def staged(self) -> jax.stages.Traced:
        """Returns the function, ready for lowering. Its first arguments are the `constants`."""

        # The function takes and returns lists, since the keys of a tree would appear in the program.
        def flat(constants: list[Any], *leaves: Any) -> list[Any]:
            return jax.tree.leaves(self(*leaves, constants=constants))

        constants = [shape_of(constant) for constant in self.constants]
        arguments = [shape_of(variable.aval) for variable in self.jaxpr.invars]
        return jax.jit(flat, keep_unused=True).trace(constants, *arguments)

    def part(self, is_wanted: PyTree) -> tuple[Jaxpr, list[bool]]:
        """Returns the jaxpr of some results and all effects, and whether it reads each argument leaf.

        `is_wanted` is a prefix of the result's tree with booleans, so True selects all results and
        False none. The new jaxpr takes only the leaves that it reads.
        """
        return dce_jaxpr(self.jaxpr, jax.tree.leaves(jax.tree.broadcast(is_wanted, self.result)))

    @functools.cached_property
    def code(self) -> Hashable:
        """A cache key, equal for two traces only if they have the same operations and constants.

        It is `Unique` if the trace has effects, or a large constant that its owner may change or free.
        """
        inner_constants: list[Any] = []
        described = _described(self.jaxpr, {}, inner_constants)
        del inner_constants[: len(self.jaxpr.consts)]  # These are `self.constants`, without copies.
        not_copied = [constant for constant in self.constants if not _is_copied(constant)]
        has_large_constant = any(
            getattr(constant, "nbytes", 0) > _EMBEDDED_BYTES
            for constant in not_copied + inner_constants
        )
        if self.jaxpr.effects or has_large_constant:
            return Unique()
        return _token(
            (described, hashing.of_arrays([self.constants, inner_constants]), self._structure)
        )


class Traces:
    """The traces of a task. Each function first takes the frozen parameters.

    Args:
      make: maps the frozen parameters to the task's functions.
      is_portable: False if those functions look at the workers or the mesh while they are traced.
        Programs then trace them again.
    """

    def __init__(self, make: Callable[[PyTree], Learner], is_portable: bool = True):
        self._make = make
        self.is_portable = is_portable
        self._by_signature: dict[Hashable, Trace] = {}

    def __call__(self, name: str, frozen: PyTree, *arguments: PyTree) -> Trace:
        """Returns the cached trace of a `Learner`'s function, such as `gradient`, for these shapes.

        The trace takes `(steps_done, frozen, *arguments)`. `steps_done` is None, except for `loss` and
        `gradient` if the loss takes the number of steps done.
        """

        def function(steps_done: jax.Array | None, frozen: PyTree, *arguments: PyTree) -> PyTree:
            task_function = getattr(self._make(frozen).at(steps_done), name)  # `at` binds the step
            if task_function is None:  # A task need not have a `count`.
                return None
            return task_function(*arguments)

        key = (name, signature(jax.tree.map(shape_of, (frozen, arguments))))
        if key not in self._by_signature:
            takes_step = name in ("loss", "gradient") and self._make(frozen).loss_at is not None
            steps_done = jax.ShapeDtypeStruct((), jnp.int32) if takes_step else None
            self._by_signature[key] = Trace(function, steps_done, frozen, *arguments)
        return self._by_signature[key]

    def learner(self, frozen: PyTree, step: jax.Array | int = 1) -> Learner:
        """Returns the task's functions, in a form that evaluates their cached traces if it can.

        The loss is that of a step of the run, counted from 1.
        """

        def traced(name: str, steps_done: jax.Array | None = None) -> Callable[..., PyTree]:
            return lambda *arguments: self(name, frozen, *arguments)(steps_done, frozen, *arguments)

        plain = self._make(frozen)
        steps_done = None if plain.loss_at is None else jnp.asarray(step - 1, jnp.int32)
        plain = plain.at(steps_done)
        if not self.is_portable:
            return plain
        return plain._replace(
            init=traced("init"),
            loss=traced("loss", steps_done),
            backward=traced("gradient", steps_done),
            score=traced("score"),
            count=None if plain.count is None else traced("count"),
        )


def without_dead_code(jaxpr: Jaxpr, constants: list[Any]) -> tuple[Jaxpr, list[Any]]:
    """Returns the code that the results and effects need, and its constants. All arguments stay."""
    stays = [False] * len(constants) + [True] * len(jaxpr.invars)
    live, is_used, _ = dce_jaxpr_consts(jaxpr, [True] * len(jaxpr.outvars), stays)
    return live, list(itertools.compress(constants, is_used))


def _is_copied(constant: Any) -> bool:
    """Returns whether a trace holds a NumPy copy of a constant.

    A program only refers to a constant above `_EMBEDDED_BYTES`, whose owner may change or free it. So a
    cached program needs a copy. NumPy cannot hold keys or weak types.
    """
    shape = shape_of(constant)
    is_plain = not (shape.weak_type or jnp.issubdtype(shape.dtype, jax.dtypes.extended))
    return is_plain and _EMBEDDED_BYTES < shape.size * shape.dtype.itemsize <= _COPIED_BYTES


def as_unknown(state: PyTree) -> PyTree:
    """Turns an initial state's constants into tracers, so that it is traced like a later state."""
    return jax.tree.map(
        lambda leaf: leaf if isinstance(leaf, Tracer) else jax.lax.optimization_barrier(leaf), state
    )


def shape_of(leaf: Any) -> jax.ShapeDtypeStruct:
    """Returns the type that tracing gives a value, without its sharding."""
    abstract = leaf if isinstance(leaf, jax.ShapeDtypeStruct | ShapedArray) else jax.typeof(leaf)
    dtype = jax.dtypes.canonicalize_dtype(abstract.dtype, allow_extended_dtype=True)
    return jax.ShapeDtypeStruct(abstract.shape, dtype, weak_type=abstract.weak_type)


def signature(tree: PyTree) -> Hashable:
    """Returns the structure, shapes and dtypes of arguments, as a cache key."""
    leaves, structure = jax.tree.flatten(tree)
    types = [(leaf.shape, leaf.dtype, getattr(leaf, "weak_type", False)) for leaf in leaves]
    return structure, *types


def equations(jaxpr: Jaxpr, times: int = 1) -> Iterator[tuple[JaxprEqn, int]]:
    """Yields all equations, nested ones too, and how often each runs if `jaxpr` runs `times` times.

    Only the lengths of scans are counted. The body of a `while` and each branch count once.
    """
    for equation in jaxpr.eqns:
        yield equation, times
        length = equation.params["length"] if equation.primitive.name == "scan" else 1
        for value in equation.params.values():
            candidates = value if isinstance(value, tuple) else (value,)
            for candidate in candidates:
                inner = getattr(candidate, "jaxpr", candidate)
                if isinstance(inner, Jaxpr):
                    yield from equations(inner, times * length)


def cached[T](key: Hashable, make: Callable[[], T]) -> T:
    """Returns `make()`, or what it returned for an equal key under the same settings of JAX.

    The key must hold the `Trace.code` of all of a user's code on which the result depends. The result
    must not refer to a run, whose memory would then stay. `jax.clear_caches` forgets all results.
    """
    if any(isinstance(part, Unique) for part in jax.tree.leaves(key)):
        return make()
    slot = _results((key, repr(jax.config.values), axis.is_on_cpu(), axis.is_on_gpu()))
    if not slot:
        slot.append(make())
    return slot[0]


def make_cache(scope: Hashable, for_process: bool) -> Cache:
    """Returns a cache for one run's programs.

    With `for_process`, later runs with an equal `scope`, such as the placement, reuse them by `cached`.
    """
    results: dict[Hashable, Any] = {}

    def cache[T](key: Hashable, make: Callable[[], T]) -> T:
        if key not in results:
            with retracing.anew():
                results[key] = cached((key, scope), make) if for_process else make()
        return results[key]

    return cache


def compiled_once(
    cache: Cache, code: Hashable, mapped: Mapped, *arguments: PyTree, options: xla.Options | None = None
) -> jax.stages.Compiled:
    """Compiles a function for these arguments, or returns the program that is cached for them.

    `code` is a cache key for all that the function computes, like `Trace.code`.
    """
    shardings = (getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(arguments))
    key = code, signature(arguments), *shardings
    return cache(key, lambda: mapped.lower(*arguments).compile(options))


@functools.lru_cache(CACHE_SIZE)
def _results(key: Hashable) -> list[Any]:
    """Returns the slot of a key: a list that is empty, or holds the result of `cached`."""
    return []


@functools.lru_cache(CACHE_SIZE)
def _token(description: Hashable) -> object:
    """Returns the same object for equal descriptions, as a cache key that is faster to hash."""
    return object()


for _cache in (_results, _token):
    register_backend_cache(_cache, "gossip_jax")


def _described(value: Any, known: dict[int, Hashable], constants: list[Any]) -> Hashable:
    """Converts a jaxpr or one of its parameters to a comparable value, and collects its `constants`.

    `known` holds the jaxprs that have been converted, by ID.
    """
    if isinstance(value, tuple):
        return tuple(_described(entry, known, constants) for entry in value)
    if not isinstance(value, Jaxpr):
        return value
    if id(value) in known:
        return known[id(value)]
    jaxpr = value
    numbers: dict[Any, int] = {}  # Variables are numbered in the order in which they appear.

    def describe_variables(variables: list[Any]) -> Hashable:
        described: list[Hashable] = []
        for variable in variables:
            if isinstance(variable, Literal):
                described.append((variable.aval, np.asarray(variable.val).tobytes()))
            else:
                described.append((variable.aval, numbers.setdefault(variable, len(numbers))))
        return tuple(described)

    # This index ties the jaxpr to the values of its constants in the list.
    first_constant = len(constants) if jaxpr.constvars else None
    parts: list[Hashable] = [first_constant, describe_variables([*jaxpr.constvars, *jaxpr.invars])]
    constants.extend(jaxpr.consts)
    for equation in jaxpr.eqns:
        # The rules of a custom derivative are new in each trace, and have been applied by now.
        has_rules = equation.primitive.name in ("custom_jvp_call", "custom_vjp_call")
        params = equation.params["call_jaxpr"] if has_rules else tuple(equation.params.items())
        variables = describe_variables([*equation.invars, *equation.outvars])
        parts.append(
            (equation.primitive, equation.ctx, variables, _described(params, known, constants))
        )
    parts.append(describe_variables(jaxpr.outvars))
    known[id(jaxpr)] = tuple(parts)
    return known[id(jaxpr)]
