"""Traces a task's optimizer and wrapper, to find out what they need and whether the run can give it.

The wrapper is a transformation such as `optax.contrib.schedule_free`, which takes an optimizer.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.tracing.traces import Trace, Unique, as_unknown
from gossip_jax.runner.trainer.update import optimizer, rate_injection, schedule_count
from gossip_jax.runner.trainer.update.optimizer import Inputs, Usage, nodes_of
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import Round, silent_round

_OFFERED = frozenset({"value", "grad", "value_fn", "grad_fn", "obj_fn"})
_MOVE_IT_OUT = (
    "Use all_reduce; or, for schedule_free, sam, MultiSteps or master weights, put that part around "
    "the protocol, as in Task(optimizer=optax.sgd, wrapper=optax.contrib.schedule_free)"
)
_MOVE_IT_IN = "Put that part into the task's optimizer"
_NOT_AROUND = {
    "ApplyIfFiniteState": "each worker decides by itself whether to run the exchange, which deadlocks",
    "ConditionallyTransformState": "each worker decides by itself whether to run the exchange",
    "MechanicState": "it computes the parameters from their initial values, which undoes each exchange",
}
"""State classes of wrappers that cannot go around a protocol, with the reason."""


class _Trace(NamedTuple):
    """A step of the optimizer in its wrapper, without the protocol."""

    result: tuple[PyTree, PyTree]  # the shapes of the updates and the state
    reads_value: bool  # whether the result depends on the loss
    calls: tuple[str, ...]  # "value_fn", "grad_fn" or "obj_fn", once for each call that the step makes
    code: Hashable  # a cache key for the step's operations and constants


def find(config: Resolved, updates_per_epoch: int, params: PyTree, loss: jax.ShapeDtypeStruct) -> Usage:
    """Returns how to call the optimizer of a user's task, given the shapes of its parameters and loss.

    Raises:
      ValueError: the optimizer, the wrapper or the schedule fails, or does not work with the settings.
    """
    task = config.task.import_task()
    adapter.check_schedule(task)
    # `usage` is filled in step by step. The rate counts as compiled in until a trace shows otherwise.
    usage = Usage(
        rate=config.optimization.learning_rate, code=_key_of_schedule_and_layout(config, params)
    )
    if task.wrapper is None and task.eval_params is None:
        is_of_earlier_release = not config.data.plain_task
        if is_of_earlier_release:  # Its optimizer gets no inputs, and shares no compiled program.
            return Usage(code=Unique())
        if task.optimizer is None:  # The optimizer is built in, so its rate can be traced.
            return usage._replace(rate=None)

    # Trace the optimizer alone, on the parameters that the wrapper passes to it. `_trace` leaves the
    # wrapper out for as long as `usage.accepted_by_wrapper` is None.
    inner_params = params
    trace_for = functools.partial(_trace, config, updates_per_epoch, loss)
    if task.wrapper is not None:
        with user_code("the task's wrapper"):
            rate = optimizer.learning_rate(config, usage.rate, updates_per_epoch)
            inner_params = inside_wrapper(config, rate, params)
    with user_code("the task's optimizer"):
        usage, traced = _of_optimizer(config, usage, functools.partial(trace_for, inner_params))
        inputs = stand_ins(np.zeros((), loss.dtype))
        # Find the hyperparameters that the optimizer's state derives from the rate.
        usage = rate_injection.with_injected(config, usage, inner_params, inputs)
    rate_injection.require_known_rate(config, updates_per_epoch, usage, inner_params, inputs)

    # Trace it in its wrapper, by setting `usage.accepted_by_wrapper`. `task_state` is the part of the
    # state that the task's code made.
    trace = functools.partial(trace_for, params)
    _, local_state = traced.result
    task_state = local_state
    if task.wrapper is not None:
        with user_code("the task's wrapper"):
            usage, traced = _with_accepted(usage, "accepted_by_wrapper", trace)
        _, task_state = traced.result
        # The wrapper goes around the protocol too, unless that averages gradients. But protocols refuse
        # complex arrays, so a wrapper must split those before any protocol gets them.
        is_complex = any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(params))
        usage = usage._replace(is_around=is_complex or not config.spec.averages_gradients)
    elif config.optimization.clip:  # Clipping makes the optimizer the second link of a chain.
        task_state = task_state[1]
    usage = usage._replace(
        calls=traced.calls, value_dtype=loss.dtype.name if traced.reads_value else None
    )
    if task.eval_params is not None or optimizer.schedule_free_states(task_state):
        # The model is computed from this state, which is later found by its structure.
        usage = usage._replace(evaluated=jax.tree.structure(task_state))

    _require_supported(config, updates_per_epoch, usage, params)
    # The optimizer may count fewer steps than the run takes, as inside `optax.MultiSteps`.
    has_own_pace = schedule_count.differs_from_steps(config, updates_per_epoch, usage, params, inputs)
    usage = usage._replace(has_own_pace=has_own_pace)
    if usage.is_around and not optimizer.is_alone(config):
        _, protocol = optimizer.make_parts(config, config.traced, updates_per_epoch, usage=usage)
        is_periodic = protocol.turns is not None
        _require_wrapper_fits(config, task_state, local_state, is_periodic)

    # Runs can share a program if the rate can be an argument, and the trace covers all of the code.
    rate_as_argument = _with_traced_rate(usage, trace, traced)
    if rate_as_argument is not None:
        usage = usage._replace(rate=None)
        traced = rate_as_argument
    is_fully_traced = task.eval_params is None and not usage.calls
    return usage._replace(code=(usage.code, traced.code) if is_fully_traced else Unique())


def _key_of_schedule_and_layout(config: Resolved, params: PyTree) -> Hashable:
    """Returns a cache key for the task's schedule, and for the layout of its parameters.

    Some optimizers, such as Muon, compute differently if an array stacks layers or is transposed.
    """
    schedule = config.task.import_task().schedule
    schedule_code = None
    if schedule is not None:
        schedule_code = Trace(schedule, jax.ShapeDtypeStruct((), jnp.int32)).code
    layouts = [config.task.stacked(params), config.task.outputs_first(params)]
    marks, structure = jax.tree.flatten(layouts)
    return (schedule_code, *marks, structure)


def stand_ins(value: Array | np.ndarray, calls: list[str] | None = None) -> Inputs:
    """Returns inputs for tracing an optimizer without a batch.

    `value` stands for the loss. Each function appends its name to `calls` when it is called.
    """
    calls = [] if calls is None else calls

    def objective(name: str) -> Callable[[PyTree], Array]:
        def stand_in_loss(params: PyTree) -> Array:
            calls.append(name)
            return sum(jnp.abs(leaf).sum().astype(value.dtype) ** 2 for leaf in jax.tree.leaves(params))  # pyright: ignore[reportReturnType]

        return stand_in_loss

    def grad_fn(params: PyTree, _: int) -> PyTree:
        calls.append("grad_fn")
        return params

    return {
        "value": value,
        "grad_fn": grad_fn,
        "value_fn": objective("value_fn"),
        "obj_fn": objective("obj_fn"),
    }


def _trace(
    config: Resolved, updates_per_epoch: int, loss: jax.ShapeDtypeStruct, params: PyTree, usage: Usage
) -> _Trace:
    """Traces one step of the task's optimizer in its wrapper, called as `usage` says."""
    calls: list[str] = []

    def step(value: Array, count: Array, peak: Any, params: PyTree, grads: PyTree) -> PyTree:
        peak = usage.rate or optimizer.like_a_number(peak)
        rate = optimizer.learning_rate(config, peak, updates_per_epoch)
        local = functools.partial(optimizer.local_optimizer, config, rate, usage)
        wrapped = optimizer.wrapped(config, rate, usage, local, stand_ins(value, calls))
        initial_state = as_unknown(wrapped.init(params))
        updates, state = wrapped.update(grads, initial_state, params, round=silent_round(1, count))
        _require_same_shapes(updates, params, state, initial_state)
        return updates, state

    dtypes = loss.dtype, jnp.int32, jnp.result_type(float)
    scalars = (jax.ShapeDtypeStruct((), dtype) for dtype in dtypes)
    traced = Trace(step, *scalars, params, params)
    _, (reads_value, *_) = traced.part(True)  # whether any result reads the first argument
    return _Trace(traced.result, reads_value, tuple(calls), traced.code)


def _of_optimizer(
    config: Resolved, usage: Usage, trace: Callable[[Usage], _Trace]
) -> tuple[Usage, _Trace]:
    """Returns the usage with the optimizer's `schedule` and `accepted`, and the trace for that usage.

    The optimizer gets a schedule as a function if it can take one, and otherwise as a value.
    """
    # The count of a worker that skips steps falls behind the run's, so it must not select the rate. In
    # place of the schedule "itself", it gets a "held" one: constant, with the value at the run's step.
    as_function = "held" if schedule_count.may_skip(config) else "itself"
    try:
        return _with_accepted(usage._replace(schedule=as_function), "accepted", trace)
    except TypeError, ValueError:  # If the schedule was not the cause, this attempt fails too.
        return _with_accepted(usage._replace(schedule="value"), "accepted", trace)


def _with_accepted(usage: Usage, field: str, trace: Callable[[Usage], _Trace]) -> tuple[Usage, _Trace]:
    """Returns the usage with the extra arguments that `update` accepts in its `field`, and the trace.

    It offers all of them, and leaves out those that a part of a chain, such as SAM, rejects by name.
    """
    accepted = _OFFERED
    while True:
        change: dict[str, Any] = {field: accepted}
        usage = usage._replace(**change)
        try:
            return usage, trace(usage)
        except TypeError as error:
            rejected = accepted & set(re.findall(r"'(\w+)'", str(error)))
            if not rejected or "unexpected keyword argument" not in str(error).lower():
                raise
            accepted -= rejected


def _with_traced_rate(
    usage: Usage, trace: Callable[[Usage], _Trace], with_number: _Trace
) -> _Trace | None:
    """Returns the trace that takes the rate as an argument, or None if that changes the step."""
    try:
        with_argument = trace(usage._replace(rate=None))
    except Exception:  # The user's code may need a number, and fail in any way on a tracer.
        return None
    if with_argument._replace(code=with_number.code) != with_number:  # Only the code may differ.
        return None
    return with_argument


def _require_same_shapes(updates: PyTree, params: PyTree, after: PyTree, before: PyTree) -> None:
    def shapes(tree: PyTree) -> object:
        return jax.tree.structure(tree), [jnp.shape(leaf) for leaf in jax.tree.leaves(tree)]

    if shapes(after) != shapes(before):
        raise ValueError(
            "the task's optimizer must keep the structure and the shapes of the state that its init "
            "returns, as any compiled loop needs; optax.monitor does not"
        )
    if shapes(updates) != shapes(params):
        raise ValueError(
            "the task's optimizer must return updates with the shapes of the parameters. It gets the "
            "gradient of a batch, not that of each example, as optax.contrib.dpsgd needs"
        )


def _require_supported(config: Resolved, updates_per_epoch: int, usage: Usage, params: PyTree) -> None:
    """Raises ValueError if the protocol or an option would change what the optimizer does."""
    protocol = flag("protocol", config.communication.protocol)
    has_wrapper = usage.accepted_by_wrapper is not None
    has_eval_params = usage.evaluated is not None
    if has_wrapper or has_eval_params:
        options = [flag(name) for name in ("asynchronous", "overlap", "balance") if config[name]]
        if config.has_separate_exchanges:
            options.append(f"{flag('participation')} or {flag('worker_weights', 'examples')}")
        if options:
            raise ValueError(
                f"{options[0]} exchanges the parameters outside the optimizer's step, so it does not "
                f"work with a task's wrapper or eval_params, or with a schedule-free optimizer"
            )
    if optimizer.is_alone(config):  # No protocol changes the parameters.
        return
    if "value_fn" in usage.calls:
        raise ValueError(
            f"the task's optimizer runs a line search, as lbfgs does, in which each worker would "
            f"follow its own loss: use another optimizer with {protocol}, or one worker"
        )
    if "obj_fn" in usage.calls and config.spec.averages_gradients:
        raise ValueError(
            f"the task's optimizer differentiates the loss itself, as sophia does. With {protocol} "
            f"that needs further all-reduces, whose bytes cannot be counted: use another protocol"
        )

    @retracing.anew()
    def step(params: PyTree, value: Array, round: Round) -> PyTree:
        inputs = stand_ins(value)
        full_optimizer = optimizer.make_optimizer(
            config, config.traced, updates_per_epoch, usage=usage, inputs=inputs
        )
        with _reworded(f"the task's optimizer does not work inside {protocol}", _MOVE_IT_OUT):
            state = full_optimizer.init(params)
        if usage.is_around:
            with _reworded(f"the task's wrapper does not work around {protocol}", _MOVE_IT_IN):
                full_optimizer.update(params, state, params, round=round)

    value = jax.ShapeDtypeStruct((), usage.value_dtype or jnp.float32)
    round = jax.eval_shape(config.draw, keys.run_key(0), 1)
    jax.make_jaxpr(step, axis_env=[("workers", config.training.workers)])(params, value, round)


@contextlib.contextmanager
def _reworded(what: str, remedy: str) -> Iterator[None]:
    """Rewords a refusal by `decentralise`: the reason stays, but its remedy is for a user's loop."""
    try:
        yield
    except ValueError as error:
        if not str(error).startswith("decentralise: "):
            raise
        reason = str(error).removeprefix("decentralise: ").partition(". ")[0]
        raise ValueError(f"{what}: {reason}. {remedy}") from error


@retracing.anew()
def inside_wrapper(config: Resolved, rate: optax.ScalarOrSchedule, params: PyTree) -> PyTree:
    """Returns the shapes of what the task's wrapper passes on, such as float32 master weights."""
    inner_shapes: list[PyTree] = []

    def init(params: PyTree) -> optax.EmptyState:
        inner_shapes.append(jax.eval_shape(lambda: params))
        return optax.EmptyState()

    spy = optax.with_extra_args_support(optax.identity()._replace(init=init))
    jax.eval_shape(
        lambda params: adapter.wrapped(config.task.import_task(), spy, rate).init(params), params
    )
    if not inner_shapes:
        raise ValueError("the task's wrapper must use the optimizer that it gets")
    return inner_shapes[0]


def _require_wrapper_fits(config: Resolved, state: PyTree, inner: PyTree, is_periodic: bool) -> None:
    """Raises ValueError if the wrapper's `state` shows that it cannot go around the protocol.

    `inner` is the state of the optimizer inside the wrapper.
    """

    def is_inner(node: PyTree) -> bool:
        return jax.tree.structure(node) == jax.tree.structure(inner)

    def wrapper_has(is_wanted: Callable[[PyTree], bool]) -> bool:
        # The search stops at the inner state, so that it finds no node within that state.
        nodes = nodes_of(state, lambda node: is_inner(node) or is_wanted(node))
        return any(not is_inner(node) for node in nodes)

    what = f"the task's wrapper does not work around {flag('protocol', config.communication.protocol)}"
    for name, reason in _NOT_AROUND.items():
        if wrapper_has(lambda node, name=name: type(node).__name__ == name):
            raise ValueError(f"{what}: {reason}")

    def discards_steps(node: PyTree) -> bool:
        is_sam = isinstance(node, optax.contrib.SAMState) and node.cache is not None
        return is_sam or isinstance(node, optax.MultiStepsState)

    graph = config.communication.graph
    routes = config.communication.routes
    takes_turns = routes == "in_turn" or (graph == "base" and routes is None)  # a time-varying topology
    if (is_periodic or config["period"] > 1 or takes_turns) and wrapper_has(discards_steps):
        raise ValueError(
            f"{what} with a period or with routes in turn: it discards the result of some steps, and "
            "with it always the same exchanges. Give sam opaque_mode=True, and replace MultiSteps by "
            f"{flag('accumulate')}"
        )
