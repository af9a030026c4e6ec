"""Builds a run's optimizer: the local optimizer, its learning rate, the protocol, and any wrapper.

A task's wrapper is a transformation such as `optax.contrib.schedule_free`, which takes an optimizer.
`OWN` is the value of a setting for which the task supplies the optimizer or the schedule.
A traced setting, such as the learning rate, is an argument of the programs, and is not compiled in.
"""

import functools
from collections.abc import Callable, Hashable, Mapping, Set
from types import MappingProxyType
from typing import Any, Literal, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax
from jax.core import Tracer
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax.runner.config import Resolved, optimizers
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.spec import Protocol, _accumulation

Optimizer = optax.GradientTransformationExtraArgs
Join = Callable[[optax.GradientTransformation, Protocol], Optimizer]

Inputs = Mapping[str, Any]
"""What an optimizer may need of a step, by optax's names.

`value` is the loss. `value_fn(params)` and `obj_fn(params)` compute it at other parameters, and
`grad_fn(params, index)` computes the gradient there; `index` counts the inner steps of SAM.
"""


class Usage(NamedTuple):
    """How a task's optimizer and wrapper are called. `optimizer_needs.find` traces them to learn it."""

    rate: float | None = None
    """The peak learning rate, if it is compiled in as a Python number; None if it is traced."""
    schedule: Literal["itself", "held", "value"] = "value"
    """How the task's optimizer gets a schedule. "itself": as that function, which the optimizer reads
    by its count. "held": as a constant function with the value at the run's step. "value": as that
    number."""
    has_own_pace: bool = False
    """Whether the optimizer or the wrapper does not count the run's steps, as in `optax.MultiSteps`.
    Both then get a schedule that has the value at the run's step for every count."""
    injected: frozenset[str] = frozenset()
    """The paths of the hyperparameters that the optimizer computes from the rate when it initialises
    its state, as with `optax.inject_hyperparams`. Each step computes them again."""
    accepted: frozenset[str] = frozenset()
    """The extra arguments that the optimizer's `update` accepts."""
    accepted_by_wrapper: frozenset[str] | None = None  # None without a wrapper
    is_around: bool = False
    """Whether the wrapper goes around both the local optimizer and the protocol. If the protocol
    averages gradients, it goes around the local optimizer alone, unless a parameter is complex."""
    value_dtype: str | None = None
    """The dtype of the loss, if the optimizer or the wrapper reads `value`."""
    calls: tuple[str, ...] = ()
    """The name of a function among the `Inputs`, once for each call that a step makes to it."""
    evaluated: Any = None
    """The tree structure of the optimizer's state from which `eval_params` computes the model. None if
    the model is simply the parameters that are trained."""
    code: Hashable = ()
    """A cache key for the operations and constants of the task's optimizer. See `Trace.code`."""


GRADIENTS_ONLY = Usage()
_COUNTS = ("period", "warmup")  # the traced settings that are whole numbers
_LOCAL = ("learning_rate", "warmup", "clip", "momentum", "weight_decay")  # not for the protocol


def make_optimizer(
    compiled: Resolved,
    traced: Mapping[str, Array],
    updates_per_epoch: int,
    key: Array | None = None,
    usage: Usage = GRADIENTS_ONLY,
    inputs: Inputs = MappingProxyType({}),
    join: Join | None = None,
    step: Array | None = None,
) -> Optimizer:
    """Returns the local optimizer with its protocol and the task's wrapper. It takes `round=`.

    Args:
      compiled: the settings that are compiled in.
      traced: the values of the other settings that a program reads, by name.
      updates_per_epoch: converts the milestones of the learning rate to steps.
      key: the run's key, for protocols that are random themselves. Default: that of `compiled`'s seed.
      usage: how the task's optimizer and wrapper are called.
      inputs: what the optimizer may need of this step. They bypass the protocol.
      join: `(local optimizer, protocol) -> optimizer`. Default: `decentralised`.
      step: the run's step, counted from 1, if the optimizer is made to take it.
    """
    rate, protocol = make_parts(compiled, traced, updates_per_epoch, key, usage)
    if usage.has_own_pace and step is not None and callable(rate):
        rate = _held_at(rate, step - 1)
    join_with = join or functools.partial(decentralised, compiled)
    local = functools.partial(local_optimizer, compiled, rate, usage, traced=traced)

    def local_with_protocol(inputs: Inputs) -> Optimizer:
        return join_with(local(inputs), protocol)

    if usage.is_around:
        return wrapped(compiled, rate, usage, local_with_protocol, inputs)
    return join_with(wrapped(compiled, rate, usage, local, inputs), protocol)


def _held_at(schedule: optax.Schedule, steps_done: Array) -> optax.Schedule:
    """Returns a schedule with the value at `steps_done` for every count that is no Python number."""
    return lambda count: schedule(count if isinstance(count, int | float) else steps_done)


def make_parts(
    compiled: Resolved,
    traced: Mapping[str, Array],
    updates_per_epoch: int,
    key: Array | None = None,
    usage: Usage = GRADIENTS_ONLY,
) -> tuple[optax.ScalarOrSchedule, Protocol]:
    """Returns the learning rate and the protocol. The arguments are those of `make_optimizer`."""
    numbers = {name: like_a_number(value) for name, value in traced.items()}
    peak = usage.rate or numbers["learning_rate"]
    rate = learning_rate(compiled, peak, updates_per_epoch, numbers.get("warmup"))
    traced_options = {name: value for name, value in numbers.items() if name not in _LOCAL}
    options = protocol_arguments(compiled, rate, key) | traced_options
    return rate, compiled.spec.build(**options)


def decentralised(
    config: Resolved, local: optax.GradientTransformation, protocol: Protocol
) -> Optimizer:
    """Combines the local optimizer and the protocol.

    A worker that is alone may use the optimizers that `decentralise` refuses.
    """
    if is_alone(config):
        return protocol.join(local)
    return gj.decentralise(local, protocol, explicit_rounds=True)


def is_alone(config: Resolved) -> bool:
    """Returns whether only a worker's own optimizer changes its parameters."""
    needs_others = config.spec.needs_schedule or config.spec.averages_gradients
    has_no_peers = config.training.workers == 1 and needs_others
    return has_no_peers or config.communication.protocol == "no_communication"


def like_a_number(scalar: Any) -> Any:
    """Returns a traced float that, like a Python number, takes the dtype of what it multiplies."""
    is_traced = isinstance(scalar, Tracer) and jnp.issubdtype(scalar.dtype, jnp.floating)
    # `full_like` gives the result the weak type of 0.0.
    return lax.full_like(0.0, scalar) if is_traced else scalar


def as_arguments(traced: Mapping[str, Any]) -> dict[str, np.generic]:
    """Returns the traced settings as a program takes them: as int32, or in JAX's default float type."""
    float_type = jnp.result_type(float).type
    return {
        name: np.int32(value) if name in _COUNTS else float_type(value)
        for name, value in traced.items()
    }


def placeholders(compiled: Resolved) -> dict[str, Any]:
    """Returns valid values of the traced settings, for answers that do not depend on them."""
    # Streaming DiLoCo needs a multiple of `fragments`, with more than `delay` steps for each fragment.
    period = (compiled["fragments"] or 1) * (1 + (compiled["delay"] or 0))
    return {name: period if name in _COUNTS else 0.5 for name in compiled.traced}


def protocol_arguments(
    config: Resolved, rate: optax.ScalarOrSchedule, key: Array | None
) -> dict[str, Any]:
    """Returns the protocol's options, with the run's key and learning rate if it takes them."""
    spec = config.spec
    options = config.protocol_options
    info = config.communication.protocol_info  # describes a user's protocol; None for a built-in one
    if spec.needs_key:
        seed = config.training.seed
        # For the seed 0, the key stays None, and the protocol uses `run_key(0)` by default.
        if key is None and seed:
            key = gj.keys.run_key(seed)
        options["key"] = key
    if callable(rate) and spec.follows_learning_rate:
        options["learning_rate"] = rate
    elif info is not None and info.needs_learning_rate:
        # A user's factory gets even a constant rate as a schedule, or None if the rate is unknown.
        is_known = config.optimization.schedule != OWN  # Otherwise the task's optimizer holds it.
        options["learning_rate"] = (lambda step: rate) if is_known else None
    elif info is None and spec.follows_learning_rate:  # a built-in protocol
        options["learning_rate"] = 1.0  # A constant rate cancels out, whatever its value.
    return options


def learning_rate(
    config: Resolved, peak: Any, updates_per_epoch: int, warmup: Array | None = None
) -> optax.ScalarOrSchedule:
    """Returns `peak` if the rate is constant, else a schedule. `warmup` replaces that of `config`."""
    settings = config.optimization
    training = config.training
    if settings.schedule == OWN:
        task_schedule = config.task.import_task().schedule  # None if the task's optimizer sets the rate
        return (lambda step: task_schedule(jnp.asarray(step))) if task_schedule else peak
    factors: dict[int, float] = {}
    for factor, epochs in ((0.5, settings.halve_after), (0.1, settings.tenth_after)):
        for epoch in epochs:
            step = epoch * updates_per_epoch
            if step < 2**31:  # steps are int32
                factors[step] = factor * factors.get(step, 1.0)
    rate = optax.piecewise_constant_schedule(peak, factors) if factors else peak
    end = training.steps or training.epochs * updates_per_epoch
    decay = None
    if settings.schedule in optimizers.FINAL_RATES:  # the schedules that decay
        span = settings.decay_for  # a number of steps, or a percentage of the run
        start = None if span is None else max(end - optimizers.steps_of(span, end), 0)
        decay = optimizers.Decay(settings.schedule, end, start, settings.final_rate)
    warmup_steps = optimizers.steps_of(settings.warmup or 0, end) if warmup is None else warmup
    return optimizers.schedule(rate, warmup_steps, decay)


def local_optimizer(
    config: Resolved,
    rate: Any,
    usage: Usage = GRADIENTS_ONLY,
    inputs: Inputs = MappingProxyType({}),
    traced: Mapping[str, Array] = MappingProxyType({}),
) -> Optimizer:
    """Returns one worker's optimizer, without the protocol and the wrapper.

    The values in `traced` replace those of `config`.
    """
    settings = config.optimization
    name = cast(str, config.optimization.optimizer)
    momentum = like_a_number(traced.get("momentum", settings.momentum))
    clip = like_a_number(traced.get("clip", settings.clip))
    decay: dict[str, Any] = {}
    if "weight_decay" in traced:
        decay["weight_decay"] = like_a_number(traced["weight_decay"])

    def with_rate(rate: Any) -> Optimizer:
        if name == OWN:
            task_optimizer = adapter.optimizer(
                config.task.import_task(), rate, config.own_optimizer_args
            )
            return _called(optimizers.clipped(task_optimizer, clip), usage.accepted, inputs)
        # `stacked(params)` marks arrays of several layers, which LAMB and the like update one by one.
        stacked = config.task.stacked if settings.layerwise and name in optimizers.LAYERWISE else None
        built_in = optimizers.make(
            name,
            settings.optimizer_args,
            rate,
            momentum=momentum,
            clip=clip,
            stacked=stacked,
            outputs_first=config.task.outputs_first,
            **decay,
        )
        return _called(built_in, frozenset(), inputs)

    if name == OWN:  # See `Usage.schedule` for these values.
        schedule_form = usage.schedule
    elif name in optimizers.SCALAR_RATE_ONLY:
        schedule_form = "value"
    else:
        schedule_form = "held"
    if not callable(rate) or schedule_form == "itself":
        return with_rate(rate)

    def at_count(count: Any) -> Optimizer:
        value = rate(count)
        if schedule_form == "held":
            return with_rate(lambda _: value)
        return with_rate(like_a_number(value))

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> Any:
        # The run's step sets the rate, since an optimizer's count stops while its worker skips steps.
        current = at_count(extra["round"].step - 1)
        if usage.injected:  # Copy the leaves at these paths from a state initialised with this rate.
            new = worker_keys.select(current.init(params), usage.injected)
            old = worker_keys.select(state, usage.injected)
            state = worker_keys.replaced(state, optax.tree.cast_like(new, old))
        return current.update(updates, state, params)

    return Optimizer(lambda params: at_count(jnp.int32(0)).init(params), update)


def wrapped(
    config: Resolved, rate: Any, usage: Usage, inner: Callable[[Inputs], Optimizer], inputs: Inputs
) -> Optimizer:
    """Returns `inner(inputs)` in the task's wrapper, if it has one."""
    accepted = usage.accepted_by_wrapper
    if accepted is None:
        return inner(inputs)

    def with_extra(**extra: Any) -> Optimizer:
        # Many wrappers pass on no extra arguments, so `extra`, which holds the round, bypasses them.
        def update(updates: PyTree, state: PyTree, params: PyTree = None, **from_wrapper: Any) -> Any:
            return inner({**inputs, **from_wrapper}).update(updates, state, params, **extra)

        whole = adapter.wrapped(config.task.import_task(), Optimizer(inner(inputs).init, update), rate)
        return _called(whole, accepted, inputs)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> Any:
        return with_extra(**extra).update(updates, state, params)

    return Optimizer(lambda params: with_extra().init(params), update)


def _called(optimizer: optax.GradientTransformation, accepted: Set[str], inputs: Inputs) -> Optimizer:
    """Returns an optimizer that gets the `accepted` inputs, as in a user's loop, and no others.

    The extra arguments that the protocol passes are dropped.
    """
    multi_steps = _accumulation.as_multi_steps(optimizer)
    if multi_steps is not None:  # It stays an `optax.MultiSteps`, which `all_reduce` must recognise.
        inner = _called(multi_steps.inner_opt, accepted, inputs)
        changed: Any = _accumulation.with_inner_update(multi_steps, inner.update)
        return Optimizer(changed.init, changed.update)
    optimizer = optax.with_extra_args_support(optimizer)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **_: Any) -> Any:
        if isinstance(updates, optax.LookaheadParams):
            updates = updates.fast
        elif isinstance(state, optax.LookaheadState):
            raise ValueError(
                "optax.lookahead trains two sets of parameters: let the task's init function return "
                "optax.LookaheadParams.init_synced(params), and its loss read params.fast"
            )
        available = {"grad": updates, **inputs}
        extra = {name: value for name, value in available.items() if name in accepted}
        return optimizer.update(updates, state, params, **extra)

    return Optimizer(optimizer.init, update)


def nodes_of(state: PyTree, is_wanted: Callable[[PyTree], bool]) -> list[PyTree]:
    """Returns the outermost parts of a state that pass a test."""
    return [node for node in jax.tree.leaves(state, is_leaf=is_wanted) if is_wanted(node)]


def eval_params(config: Resolved, usage: Usage, params: PyTree, state: PyTree) -> PyTree:
    """Returns the parameters that are scored and exported, given those that are trained."""
    if not usage.is_around:  # The task's state is then nested in the state that has the protocol's too.
        state = nodes_of(state, lambda node: jax.tree.structure(node) == usage.evaluated)[0]
    task = config.task.import_task()
    if task.eval_params is not None:
        evaluated = adapter.eval_params(task, params, state)
    else:
        evaluated = params
        for part in schedule_free_states(state):
            evaluated = _schedule_free_params(evaluated, part)
    return optax.tree.cast_like(evaluated, params)


def schedule_free_states(state: PyTree) -> list[optax.contrib.ScheduleFreeState]:
    """Returns the schedule-free states in an optimizer's state. Each part of a model may have one."""
    return nodes_of(state, lambda node: isinstance(node, optax.contrib.ScheduleFreeState))


def _schedule_free_params(params: PyTree, state: optax.contrib.ScheduleFreeState) -> PyTree:
    """Returns the parameters for evaluation. Those that the state masks out stay as they are."""

    def is_masked(node: PyTree) -> bool:
        return isinstance(node, optax.MaskedNode)

    def evaluated(z: PyTree, leaf: PyTree) -> PyTree:
        if is_masked(z):
            return leaf
        return optax.contrib.schedule_free_eval_params(state._replace(z=z), leaf)

    return jax.tree.map(evaluated, state.z, params, is_leaf=is_masked)
