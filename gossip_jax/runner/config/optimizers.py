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


def _is_optimizer(name: str, found: Any) -> bool:
    if name.startswith(("_", "scale_by_")) or name in _UNSUPPORTED:
        return False
    is_function = inspect.isfunction(found) or isinstance(found, functools.partial)
    return is_function and "learning_rate" in inspect.signature(found).parameters


OPTIMIZERS = tuple(
    sorted({"muon", *(name for name, one in vars(optax).items() if _is_optimizer(name, one))})
)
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
      stacked: `TaskSpec.stacked`, for `--layerwise`.
      outputs_first: `TaskSpec.outputs_first`. It counts only with `stacked`.
      traced: values that replace those in `arguments`. The momentum and `clip` may be traced too.

    Raises:
      ValueError: the name or an argument is unknown.
    """
    given = _parsed(name, arguments) | traced
    if name == "sgd":  # a momentum of 0 would keep a buffer
        given = {"momentum": momentum if is_set(momentum) else None, "nesterov": True} | given
    if stacked and name == "muon":
        given.setdefault("muon_weight_dimension_numbers", functools.partial(jax.tree.map, _as_matrix))
    made = _function(name)(learning_rate, **given)
    if stacked:
        made = _by_layer(made, stacked)
        if outputs_first and name == "muon":  # no other optimizer tells inputs from outputs
            made = _with_outputs_last(made, outputs_first, stacked)
    return clipped(made, clip)


def weight_decay(name: str, arguments: Sequence[str]) -> float | None:
    """Returns the weight decay that AdamW is given, if that is a number."""
    value = _parsed(name, arguments).get("weight_decay") if name == "adamw" and arguments else None
    return float(value) if isinstance(value, int | float) else None


def _as_matrix(leaf: jax.Array) -> optax.contrib.MuonDimensionNumbers | None:
    """A convolution's outputs are on its last axis. Three axes are ambiguous, and get Adam."""
    if leaf.ndim in (0, 1, 3):
        return None
    return optax.contrib.MuonDimensionNumbers(tuple(range(leaf.ndim - 1)), leaf.ndim - 1)


def _by_layer(
    optimizer: optax.GradientTransformation, stacked: Callable[[PyTree], PyTree]
) -> optax.GradientTransformation:
    """Maps an optimizer over the first axis of the stacked arrays. Without any, it stays the same."""
    mapped = optax.GradientTransformation(jax.vmap(optimizer.init), jax.vmap(optimizer.update))

    def of(params: PyTree) -> optax.GradientTransformation:
        if not any(jax.tree.leaves(marks := stacked(params))):
            return optimizer
        depths = jax.tree.map(lambda mark, leaf: len(leaf) if mark else 0, marks, params)
        parts = {
            depth: mapped if depth else optimizer for depth in sorted(set(jax.tree.leaves(depths)))
        }
        return optax.partition(parts, lambda _: depths)

    return optax.GradientTransformation(
        lambda params: of(params).init(params),
        lambda updates, state, params=None: of(updates).update(updates, state, params),
    )


def _with_outputs_last(
    optimizer: optax.GradientTransformation,
    outputs_first: Callable[[PyTree], PyTree],
    stacked: Callable[[PyTree], PyTree],
) -> optax.GradientTransformation:
    """Shows an optimizer the marked arrays with their outputs on the last axis, as optax expects."""

    def axes_of(params: PyTree) -> PyTree:
        def axis(is_marked: bool, is_stacked: bool, leaf: jax.Array) -> int:
            return int(is_stacked) if is_marked and leaf.ndim > 1 else -1

        none = jax.tree.map(lambda _: False, params)
        marks = (
            found if (found := of(params)) is not None else none for of in (outputs_first, stacked)
        )
        return jax.tree.map(axis, *marks, params)

    def to_last(leaf: jax.Array, axis: int) -> jax.Array:
        return leaf if axis < 0 else jnp.moveaxis(leaf, axis, -1)

    def back(leaf: jax.Array, axis: int) -> jax.Array:
        return leaf if axis < 0 else jnp.moveaxis(leaf, -1, axis)

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        axes = axes_of(updates)
        params = None if params is None else jax.tree.map(to_last, params, axes)
        updates, state = optimizer.update(jax.tree.map(to_last, updates, axes), state, params)
        return jax.tree.map(back, updates, axes), state

    return optax.GradientTransformation(
        lambda params: optimizer.init(jax.tree.map(to_last, params, axes_of(params))), update
    )


def clipped(optimizer: optax.GradientTransformation, clip: float) -> optax.GradientTransformation:
    """Returns the optimizer for gradients that are clipped to a global norm, unless that is 0.

    An `optax.MultiSteps` gets its accumulated gradient clipped. The norm is taken in float32 or wider.
    """
    if not is_set(clip):
        return optimizer
    steps: Any = getattr(optimizer.update, "__self__", None)
    is_summing = type(steps) is optax.MultiSteps
    inner = optax.with_extra_args_support(steps.inner_opt if is_summing else optimizer)

    def init(params: PyTree) -> optax.OptState:
        state: Any = optimizer.init(params)
        if _accumulation.accumulates(state.inner_opt_state if is_summing else state):
            raise ValueError(
                f"{flag('clip')} must limit the accumulated gradient, and cannot reach it inside this "
                f"optimizer: put optax.MultiSteps outermost, or replace it by {flag('accumulate')}"
            )
        return state

    def update(grads: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree) -> PyTree:
        wide, _ = optax.clip_by_global_norm(clip).update(jax.tree.map(at_least_float32, grads), ())
        return inner.update(optax.tree.cast_like(wide, grads), state, params, **extra)

    whole: Any = _accumulation.with_inner_update(steps, update).update if is_summing else update
    # Checkpoints hold the state of a chain whose first link is empty.
    return optax.chain(optax.identity(), optax.GradientTransformationExtraArgs(init, whole))


@functools.cache  # a table checks the same one for each of its rows
def check(name: str, arguments: tuple[str, ...]) -> None:
    """Raises ValueError if the optimizer cannot be built with these arguments."""
    if not _parsed(name, arguments):
        return

    def update(params: PyTree, learning_rate: jax.Array) -> PyTree:
        made = make(name, arguments, learning_rate, 0.9)
        return made.update(params, made.init(params), params)

    # Shapes only: an array would make JAX create its devices before their number is set.
    params = {"weight": jax.ShapeDtypeStruct((2, 2), float)}
    rate = jax.ShapeDtypeStruct((), float)
    try:
        # optax mixes float and int32, which strict promotion refuses.
        with jax.numpy_dtype_promotion("standard"), warnings.catch_warnings(action="ignore"):
            jax.eval_shape(update, params, rate)
    except Exception as error:
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"train: {flag('optimizer_args')} {' '.join(arguments)}: {name} rejects them: {reason}"
        ) from error


def steps_of(span: int | str, num_steps: int) -> int:
    """Returns one of the `SPANS` in steps, for a run of this length."""
    return round(num_steps * float(span.removesuffix("%")) / 100) if isinstance(span, str) else span


class Decay(NamedTuple):
    """How a learning rate falls at the end of a run."""

    kind: str  # a key of `FINAL_RATES`
    end: int  # the step at which it reaches the final rate
    start: int | None = None  # None: after the warm-up
    final: float | None = None  # a fraction of the peak; None: that of its kind


def schedule(
    learning_rate: optax.ScalarOrSchedule, warmup: int | jax.Array, decay: Decay | None
) -> optax.ScalarOrSchedule:
    """Adds so many steps of linear warm-up, and a decay, to a peak rate or to a schedule."""
    if not is_set(warmup) and decay is None:
        return learning_rate

    # optax's schedules take no traced length, and stored runs hold digests of the cosine's program.
    def rate(update: Any) -> Any:
        highest = learning_rate(update) if callable(learning_rate) else learning_rate
        rising = jnp.minimum((update + 1) / (warmup if is_set(warmup) else 1), 1.0)
        if decay is None:
            return highest * rising
        start = warmup if decay.start is None else decay.start
        final = FINAL_RATES[decay.kind] if decay.final is None else decay.final
        length = decay.end - start
        if isinstance(length, Tracer):
            length = jax.lax.full_like(0.0, jnp.maximum(length, 1))
        else:
            length = float(max(length, 1))
        done = jnp.clip((update - start) / length, 0.0, 1.0)
        if decay.kind == "linear":
            return highest * rising * optax.linear_schedule(1.0, final, 1)(done)
        return highest * rising * (final + (1 - final) * (1 + jnp.cos(jnp.pi * done)) / 2)

    return rate


def _function(name: str) -> Callable[..., optax.GradientTransformation]:
    return {"sgd": _sgd, "muon": optax.contrib.muon}.get(name) or getattr(optax, name)


def _sgd(
    learning_rate: Any,
    momentum: float | None = None,
    nesterov: bool = False,
    accumulator_dtype: Any = None,
    weight_decay: float = 0.0,
) -> optax.GradientTransformation:
    """`optax.sgd` with L2 weight decay, which is added to the gradient."""
    made = optax.sgd(learning_rate, momentum, nesterov, accumulator_dtype)
    return optax.chain(optax.add_decayed_weights(weight_decay), made) if weight_decay else made


def _parsed(name: str, arguments: Sequence[str]) -> dict[str, Any]:
    if name not in OPTIMIZERS:
        raise ValueError(
            f"train: {flag('optimizer')} must be one of {', '.join(OPTIMIZERS)}; got {name}"
        )
    settings = {"learning_rate": flag("learning_rate")}
    settings |= {"momentum": flag("momentum")} if name == "sgd" else {}
    declared = inspect.signature(_function(name)).parameters
    allowed = [argument for argument in declared if argument not in settings]
    given: dict[str, Any] = {}
    for argument in arguments:
        key, equals, text = argument.partition("=")
        if key in settings:
            raise ValueError(f"train: {flag('optimizer_args')}: {key} is set by {settings[key]}")
        if not equals or key not in allowed:
            raise ValueError(
                f"train: {flag('optimizer_args')} must be NAME=VALUE; the names of {name} are "
                f"{', '.join(allowed)}; got {argument}"
            )
        given[key] = keywords.parse_value(text)
        if type(declared[key].default) is bool and isinstance(given[key], str):  # any text is true
            raise ValueError(
                f"train: {flag('optimizer_args')}: {key} must be true or false; got {text}"
            )
    return given
