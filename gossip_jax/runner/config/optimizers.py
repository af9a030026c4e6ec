"""The local optimizer: any optax optimizer, by name."""

import functools
import inspect
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
import optax.contrib
from jax.core import Tracer
from jaxtyping import PyTree

from gossip_jax._base.checks import is_set
from gossip_jax._base.wire import at_least_float32
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.spec import _accumulation

# lbfgs needs the loss for its line search; noisy_sgd's noise would be the same on every worker.
_UNSUPPORTED = ("lbfgs", "noisy_sgd")
SCALAR_RATE_ONLY = ("optimistic_adam", "sm3")
"""Optimizers whose learning rate cannot be a schedule."""
LAYERWISE = ("adafactor", "fromage", "lamb", "lars", "muon", "novograd", "sm3")
"""Optimizers whose update of an entry depends on the others in its array."""
FINAL_RATES = {"cosine": 0.1, "linear": 0.0}
"""The schedules that decay, each with its default for `final_rate`."""
SPANS = ("warmup", "decay_for")
"""The settings that are a number of steps, or a percentage of the run."""


def _is_optimizer(name: str, member: Any) -> bool:
    if name.startswith(("_", "scale_by_")) or name in _UNSUPPORTED:
        return False
    is_function = inspect.isfunction(member) or isinstance(member, functools.partial)
    return is_function and "learning_rate" in inspect.signature(member).parameters


_IN_OPTAX = {name for name, member in vars(optax).items() if _is_optimizer(name, member)}
OPTIMIZERS = tuple(sorted(_IN_OPTAX | {"muon"}))
"""The optax optimizers that take a learning rate and need only gradients and parameters."""


def make(
    name: str,
    arguments: Sequence[str],
    learning_rate: Any,
    momentum: float,
    clip: float = 0.0,
    stacked: Callable[[PyTree], PyTree] | None = None,
    outputs_first: Callable[[PyTree], PyTree] | None = None,
    **traced: jax.Array,
) -> optax.GradientTransformation:
    """Builds an optimizer.

    Args:
      name: one of `OPTIMIZERS`.
      arguments: keyword arguments of the optax function, such as "weight_decay=0.1".
      learning_rate: a scalar, traced or not, or a schedule.
      momentum: the momentum of SGD, which is Nesterov's unless `arguments` say otherwise.
      clip: the largest global norm of the gradient; 0 for no limit.
      stacked: maps the parameters to a bool for each array: whether it stacks layers on its first axis.
        If given, as with `--layerwise`, the optimizer treats each layer separately.
      outputs_first: maps the parameters to a bool for each array: whether its outputs are on its first
        axis, apart from any axis of layers. It is ignored without `stacked`.
      traced: values that replace those in `arguments`. The momentum and `clip` may be traced too.

    Raises:
      ValueError: the name or an argument is unknown.
    """
    options = _parse_arguments(name, arguments) | traced
    if name == "sgd":
        # With a momentum of 0 instead of None, optax would still allocate a buffer.
        options.setdefault("momentum", momentum if is_set(momentum) else None)
        options.setdefault("nesterov", True)
    if stacked and name == "muon":
        options.setdefault("muon_weight_dimension_numbers", functools.partial(jax.tree.map, _as_matrix))
    optimizer = _factory(name)(learning_rate, **options)
    if stacked:
        optimizer = _by_layer(optimizer, stacked)
        if outputs_first and name == "muon":  # no other optimizer tells inputs from outputs
            optimizer = _with_outputs_last(optimizer, outputs_first, stacked)
    return clipped(optimizer, clip)


def weight_decay(name: str, arguments: Sequence[str]) -> float | None:
    """Returns the weight decay that AdamW is given, if that is a number."""
    if name != "adamw" or not arguments:
        return None
    value = _parse_arguments(name, arguments).get("weight_decay")
    return float(value) if isinstance(value, int | float) else None


def _as_matrix(leaf: jax.Array) -> optax.contrib.MuonDimensionNumbers | None:
    """Returns the axes by which Muon views an array as a matrix, or None if Adam is to update it.

    A convolution's outputs are on its last axis. An array with three axes is ambiguous, and gets Adam.
    """
    if leaf.ndim in (0, 1, 3):
        return None
    return optax.contrib.MuonDimensionNumbers(tuple(range(leaf.ndim - 1)), leaf.ndim - 1)


def _by_layer(
    optimizer: optax.GradientTransformation, stacked: Callable[[PyTree], PyTree]
) -> optax.GradientTransformation:
    """Applies an optimizer to each layer of the arrays that stack layers on their first axis.

    `stacked` marks those arrays. If it marks none, the result behaves as `optimizer` does.
    """
    mapped = optax.GradientTransformation(jax.vmap(optimizer.init), jax.vmap(optimizer.update))

    def optimizer_for(params: PyTree) -> optax.GradientTransformation:
        marks = stacked(params)
        if not any(jax.tree.leaves(marks)):
            return optimizer
        # One `vmap` needs equally many layers in all its arrays. Depth 0 labels the unstacked arrays.
        depths = jax.tree.map(lambda is_stacked, leaf: len(leaf) if is_stacked else 0, marks, params)
        distinct_depths = sorted(set(jax.tree.leaves(depths)))
        optimizer_by_depth = {depth: mapped if depth else optimizer for depth in distinct_depths}
        return optax.partition(optimizer_by_depth, lambda _: depths)

    return optax.GradientTransformation(
        lambda params: optimizer_for(params).init(params),
        lambda updates, state, params=None: optimizer_for(updates).update(updates, state, params),
    )


def _with_outputs_last(
    optimizer: optax.GradientTransformation,
    outputs_first: Callable[[PyTree], PyTree],
    stacked: Callable[[PyTree], PyTree],
) -> optax.GradientTransformation:
    """Shows an optimizer the marked arrays with their outputs on the last axis, as optax expects.

    `outputs_first` and `stacked` are as in `make`. Either may return None, which marks no array.
    """

    def marks_of(mark: Callable[[PyTree], PyTree], params: PyTree) -> PyTree:
        marks = mark(params)
        return jax.tree.map(lambda _: False, params) if marks is None else marks

    def output_axis(has_outputs_first: bool, is_stacked: bool, leaf: jax.Array) -> int:
        """Returns the axis that holds a leaf's outputs; -1 if they are last already."""
        if not has_outputs_first or leaf.ndim <= 1:
            return -1
        return 1 if is_stacked else 0

    def output_axes(params: PyTree) -> PyTree:
        return jax.tree.map(
            output_axis, marks_of(outputs_first, params), marks_of(stacked, params), params
        )

    def move_to_last(leaf: jax.Array, axis: int) -> jax.Array:
        return leaf if axis < 0 else jnp.moveaxis(leaf, axis, -1)

    def move_back(leaf: jax.Array, axis: int) -> jax.Array:
        return leaf if axis < 0 else jnp.moveaxis(leaf, -1, axis)

    def init(params: PyTree) -> optax.OptState:
        return optimizer.init(jax.tree.map(move_to_last, params, output_axes(params)))

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        axes = output_axes(updates)
        if params is not None:
            params = jax.tree.map(move_to_last, params, axes)
        updates, state = optimizer.update(jax.tree.map(move_to_last, updates, axes), state, params)
        return jax.tree.map(move_back, updates, axes), state

    return optax.GradientTransformation(init, update)


def clipped(optimizer: optax.GradientTransformation, clip: float) -> optax.GradientTransformation:
    """Makes an optimizer clip its gradients to the global norm `clip` first, unless that is 0.

    An `optax.MultiSteps` gets its accumulated gradient clipped. The norm is taken in float32 or wider.
    """
    if not is_set(clip):
        return optimizer
    # The `update` of an `optax.MultiSteps` is a method that is bound to it.
    wrapper: Any = getattr(optimizer.update, "__self__", None)
    is_multi_steps = type(wrapper) is optax.MultiSteps
    inner = optax.with_extra_args_support(wrapper.inner_opt if is_multi_steps else optimizer)

    def init(params: PyTree) -> optax.OptState:
        state: Any = optimizer.init(params)
        if _accumulation.accumulates(state.inner_opt_state if is_multi_steps else state):
            raise ValueError(
                f"{flag('clip')} must limit the accumulated gradient, and cannot reach it inside this "
                f"optimizer: put optax.MultiSteps outermost, or replace it by {flag('accumulate')}"
            )
        return state

    def update(grads: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree) -> PyTree:
        wide_grads = jax.tree.map(at_least_float32, grads)
        clipped_grads, _ = optax.clip_by_global_norm(clip).update(wide_grads, ())
        return inner.update(optax.tree.cast_like(clipped_grads, grads), state, params, **extra)

    outer_update: Any = (
        _accumulation.with_inner_update(wrapper, update).update if is_multi_steps else update
    )
    # The identity only adds an empty state, since checkpoints hold that of a chain of two links.
    return optax.chain(optax.identity(), optax.GradientTransformationExtraArgs(init, outer_update))


@functools.cache  # a table checks the same optimizer for each of its rows
def check(name: str, arguments: tuple[str, ...]) -> None:
    """Raises ValueError if the optimizer cannot be built with these arguments."""
    if not _parse_arguments(name, arguments):
        return

    def update(params: PyTree, learning_rate: jax.Array) -> PyTree:
        optimizer = make(name, arguments, learning_rate, momentum=0.9)
        return optimizer.update(params, optimizer.init(params), params)

    # Only shapes are used, since an array would make JAX create its devices before their number is set.
    params = {"weight": jax.ShapeDtypeStruct((2, 2), float)}
    rate = jax.ShapeDtypeStruct((), float)
    try:
        # optax mixes float and int32, which strict promotion refuses.
        with jax.numpy_dtype_promotion("standard"), warnings.catch_warnings(action="ignore"):
            jax.eval_shape(update, params, rate)
    except Exception as error:
        lines = str(error).splitlines()
        reason = lines[0] if lines else type(error).__name__
        raise ValueError(
            f"train: {flag('optimizer_args')} {' '.join(arguments)}: {name} rejects them: {reason}"
        ) from error


def steps_of(span: int | str, num_steps: int) -> int:
    """Converts a span to steps. It is a number of steps, or a percentage of the run such as "10%"."""
    if isinstance(span, str):
        percentage = float(span.removesuffix("%"))
        return round(num_steps * percentage / 100)
    return span


class Decay(NamedTuple):
    """How a learning rate falls at the end of a run."""

    kind: str  # a key of `FINAL_RATES`
    end: int  # the step at which it reaches the final rate
    start: int | None = None  # the step at which it begins; None for the end of the warm-up
    final: float | None = None  # the final rate as a fraction of the peak; None for `FINAL_RATES[kind]`


def schedule(
    learning_rate: optax.ScalarOrSchedule, warmup: int | jax.Array, decay: Decay | None
) -> optax.ScalarOrSchedule:
    """Adds a linear warm-up of `warmup` steps, and a decay, to a peak rate or to a schedule."""
    if not is_set(warmup) and decay is None:
        return learning_rate

    # The formulas are written out, because optax's schedules take no traced length. They must keep
    # their form, because stored runs hold digests of the cosine's program.
    def rate(step: Any) -> Any:
        peak = learning_rate(step) if callable(learning_rate) else learning_rate
        warmup_steps = warmup if is_set(warmup) else 1
        warmup_factor = jnp.minimum((step + 1) / warmup_steps, 1.0)
        if decay is None:
            return peak * warmup_factor
        start = warmup if decay.start is None else decay.start
        final = FINAL_RATES[decay.kind] if decay.final is None else decay.final
        length = decay.end - start
        if isinstance(length, Tracer):  # a traced length becomes weakly typed, like a Python float
            length = jax.lax.full_like(0.0, jnp.maximum(length, 1))
        else:
            length = float(max(length, 1))
        progress = jnp.clip((step - start) / length, 0.0, 1.0)
        if decay.kind == "linear":
            return peak * warmup_factor * optax.linear_schedule(1.0, final, 1)(progress)
        return peak * warmup_factor * (final + (1 - final) * (1 + jnp.cos(jnp.pi * progress)) / 2)

    return rate


def _factory(name: str) -> Callable[..., optax.GradientTransformation]:
    if name == "sgd":
        return _sgd
    if name == "muon":
        return optax.contrib.muon
    return getattr(optax, name)


def _sgd(
    learning_rate: Any,
    momentum: float | None = None,
    nesterov: bool = False,
    accumulator_dtype: Any = None,
    weight_decay: float = 0.0,
) -> optax.GradientTransformation:
    """`optax.sgd` with L2 weight decay, which is added to the gradient."""
    sgd = optax.sgd(learning_rate, momentum, nesterov, accumulator_dtype)
    return optax.chain(optax.add_decayed_weights(weight_decay), sgd) if weight_decay else sgd


def _parse_arguments(name: str, arguments: Sequence[str]) -> dict[str, Any]:
    """Returns the values of an optimizer's NAME=VALUE arguments, or raises ValueError."""
    if name not in OPTIMIZERS:
        raise ValueError(
            f"train: {flag('optimizer')} must be one of {', '.join(OPTIMIZERS)}; got {name}"
        )
    # These arguments are settings with a flag of their own.
    flags = {"learning_rate": flag("learning_rate")}
    if name == "sgd":
        flags["momentum"] = flag("momentum")
    parameters = inspect.signature(_factory(name)).parameters
    allowed = [parameter for parameter in parameters if parameter not in flags]
    values: dict[str, Any] = {}
    for argument in arguments:
        key, equals_sign, text = argument.partition("=")
        if key in flags:
            raise ValueError(f"train: {flag('optimizer_args')}: {key} is set by {flags[key]}")
        if not equals_sign or key not in allowed:
            raise ValueError(
                f"train: {flag('optimizer_args')} must be NAME=VALUE; the names of {name} are "
                f"{', '.join(allowed)}; got {argument}"
            )
        values[key] = keywords.parse_value(text)
        is_switch = type(parameters[key].default) is bool
        if is_switch and isinstance(values[key], str):  # any text would count as true
            raise ValueError(
                f"train: {flag('optimizer_args')}: {key} must be true or false; got {text}"
            )
    return values
