"""`decentralise`: combines a local optimizer, a protocol and a communication schedule."""

import functools
from collections.abc import Callable, Set
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jax.core import Tracer
from jaxtyping import Key

from gossip_jax import schedules
from gossip_jax._base import axis, keys
from gossip_jax.protocols import SPECS
from gossip_jax.protocols.exact_diffusion import DiffusionState
from gossip_jax.protocols.gradient_tracking import TrackingState
from gossip_jax.protocols.quasi_global_momentum import QuasiGlobalState
from gossip_jax.schedules.rounds import Round, drawn_by, silent_round
from gossip_jax.spec import _accumulation, _order
from gossip_jax.spec._optimizer import Optimizer, apply_gradients
from gossip_jax.spec._protocol import Join, Protocol

Draw = Callable[[Array, Array], Round]
"""A communication schedule: (key, step) -> Round."""

_KEEPS_COPY = {
    "ScheduleFreeState": "schedule_free keeps a second copy of the parameters, z",
    "SAMState": "sam goes back to a copy of the parameters at every sync_period-th step",
}
"""State classes of optimizers that keep a copy of the parameters, and must wrap the protocol."""

_UNDOES_EXCHANGE = {
    "MechanicState": "mechanize computes the parameters from their initial values",
    "MadgradState": "madgrad computes the parameters from their initial values",
    "COCOBState": "cocob computes the parameters from their initial values",
}
"""State classes of optimizers that undo an exchange, both inside and around the protocol."""

_LINE_SEARCH = {"ScaleByZoomLinesearchState", "ScaleByBacktrackingLinesearchState"}
"""State classes of line searches, which would follow each worker's own loss."""

_ADDS_TO_UPDATES = TrackingState, DiffusionState, QuasiGlobalState
"""State classes of protocols that move a worker even if its local update is zero."""


class DecentralisedState(NamedTuple):
    """State of an optimizer that counts its steps in order to draw its own rounds."""

    count: Any  # int32 scalar: the completed steps, equal on all workers; the next round is count + 1
    inner: Any  # the state of the local optimizer and the protocol


def decentralise(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    protocol: optax.GradientTransformation | Join,
    draw: Draw | None = None,
    key: Key[Array, ""] | None = None,
    axis_name: Any = None,
    *,
    explicit_rounds: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Adds a communication protocol to an optimizer, in the right position: before, after or around it.

    The position matters: before the optimizer, or before a `scale(-learning_rate)`, Elastic Gossip
    would drive replicas apart. So the learning rate belongs in `optimizer`.

    With a communication schedule (`draw`), the optimizer decides by itself who communicates at each
    step. Then `update(grads, state, params)` needs no further argument, so it works wherever an optax
    optimizer does, such as in flax's `TrainState.apply_gradients`. The rounds are `draw(key, 1)`,
    `draw(key, 2)` and so on; a `round=` that you pass takes precedence. Protocols in which all workers
    synchronise periodically, such as `diloco`, need no schedule. For the fastest silent steps, call
    `gj.apply_gradients` instead of `update`.

    Every worker must run the same number of steps. So wrappers that decide per worker whether to step,
    such as `optax.apply_if_finite`, go around the local optimizer, not around the result.

    To accumulate gradients, pass `optax.MultiSteps(local, k)` as the optimizer. Rounds and periods then
    count micro-steps: give the schedule `period=k`, and multiply a protocol's own period by k. Around
    the result, `MultiSteps` would run each exchange k times. Only `exact_diffusion`,
    `gradient_tracking` and `quasi_global_momentum` need `MultiSteps` around the result, because they
    add to every update.

    Under `jax.vmap` over the workers, a silent round runs no exchange. The exchange does run at every
    step inside a conditional that differs between workers. Under a second `jax.vmap` over runs, such
    as seeds, all runs take as long as the one that communicates most.

    Calls can be nested, for example for the chips within each host. The inner one draws from a key
    derived from its own. The outer protocol must then mix after the local step, as `dpsgd("atc")` does;
    otherwise both exchanges start from the same parameters, and replicas can diverge.

    Args:
      optimizer: the local optimizer, including its learning rate.
      protocol: a protocol, such as `elastic_gossip(alpha=0.5)`. To wrap it in another transformation,
        pass a function from the local optimizer to the combination:
        `lambda local: optax.chain(local, optax.masked(elastic_gossip(alpha=0.5), mask))`. A wrapped
        protocol always needs a schedule, or `round=`.
      draw: the communication schedule, such as `uniform_peers(num_workers, p)` or your own function
        `schedule(key, step) -> Round`, whose step is traced and counts from 1. Without it, a protocol
        that communicates with peers needs `round=` in each `update`.
      key: the key of the schedule, equal on all workers. Default: `gj.keys.schedule_key(0)`. With
        `gj.training.rounds_key(N)`, the rounds are those of a trainer run with `--seed N`.
      axis_name: the worker axis of a wrapped protocol, if it is not `"workers"`. Any other protocol
        takes it itself, as in `elastic_gossip(alpha=0.5, axis_name="batch")`.
      explicit_rounds: whether the caller passes `round=` at every step, as `training.train_epoch` does.
        The state then has no step counter, for any protocol.

    Returns:
      An optax optimizer. If it counts steps, because it has a schedule or a periodic protocol, its
      state is a `DecentralisedState`.

    Raises:
      TypeError: an argument has the wrong type.
      ValueError: optimizer and protocol are swapped, or there is a key without a schedule. In `init`:
        the local optimizer keeps a copy of the parameters that the protocol would not exchange, or
        accumulates gradients inside a protocol that adds to every update. In `update`: an exchange of
        parameters is chained before the local optimizer, or before a learning rate.

    Examples:
      >>> import gossip_jax as gj
      >>> draw = gj.uniform_peers(num_workers=4, p=1 / 8)
      >>> optimizer = decentralise(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5), draw)
      >>> params = jnp.zeros((4, 3))
      >>> state = jax.vmap(optimizer.init)(params)
      >>> updates, state = jax.vmap(optimizer.update, axis_name="workers")(params, state, params)
      >>> state.count
      Array([1, 1, 1, 1], dtype=int32)
    """
    if isinstance(optimizer, optax.MultiSteps):  # its gradient_transformation() drops extra arguments
        multi_steps: Any = optimizer
        optimizer = optax.GradientTransformationExtraArgs(multi_steps.init, multi_steps.update)
    is_wrapped = not isinstance(protocol, Protocol)
    protocol = _checked_protocol(optimizer, protocol)
    local = _checked_local(optimizer, protocol, is_wrapped)
    combined = protocol.join(local)
    if explicit_rounds and draw is not None:
        raise ValueError("decentralise: draw has no effect with explicit_rounds=True; pass only one")
    if draw is None:
        if key is not None:
            raise ValueError(
                "decentralise: key has no effect without a draw; give a draw too, or leave out key"
            )
        if explicit_rounds or not protocol.goes_by_step:
            return combined
    # The second test catches a schedule's factory that was not called, such as a bare `uniform_peers`.
    elif not callable(draw) or any(draw is getattr(schedules, name) for name in schedules.__all__):
        raise TypeError(
            f"decentralise: draw must be a communication schedule, such as "
            f"uniform_peers(num_workers, p) or a function of (key, step); got {draw!r}"
        )
    if key is not None and not isinstance(key, jax.Array):
        raise TypeError(
            f"decentralise: key must be a key, as gj.keys.schedule_key(seed) makes it; got {key!r}"
        )
    worker_axis = protocol.axis_name if axis_name is None else axis_name

    def init(params: Any) -> DecentralisedState:
        return DecentralisedState(jnp.zeros((), jnp.int32), combined.init(params))

    def counted(
        step: Callable[..., Any], updates: Any, state: Any, params: Any = None, **extra_args: Any
    ) -> tuple[Any, DecentralisedState]:
        """Counts a step, and runs it with the caller's `round=`, or else with a newly drawn round.

        `step(updates, state, params, **extra_args)` is the `update` or `apply` of the combination. It
        returns the updates or the new parameters, and the new state.
        """
        if not isinstance(state, DecentralisedState):
            raise TypeError(
                f"decentralise: the state belongs to another optimizer, such as one without a "
                f"schedule, or was restored without its types. Start from the state of init, or use "
                f"that as the target when restoring; got {type(state).__name__}"
            )
        count = optax.safe_increment(state.count)
        depth = extra_args.get("outer_rounds", 0)  # the number of enclosing calls of decentralise
        # In a nested call, a given round is that of the enclosing protocol, so it is replaced.
        if extra_args.get("round") is None or depth:
            extra_args["round"] = _draw_round(draw, key, count, depth, worker_axis)
        result, inner = step(updates, state.inner, params, **extra_args)
        return result, DecentralisedState(count, inner)

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **extra_args: Any):
        return counted(combined.update, updates, state, params, round=round, **extra_args)

    apply_combined = functools.partial(apply_gradients, combined)
    return Optimizer(init, update, functools.partial(counted, apply_combined))


def _draw_round(
    draw: Draw | None, key: Array | None, count: Array, depth: int, axis_name: Any
) -> Round:
    """Returns the round of step `count`, inside `depth` enclosing calls of `decentralise`.

    Without a schedule the round is silent, and only tells a periodic protocol the step.
    """
    step = axis.shared(count, axis_name)
    num_workers = axis.bound(axis_name).size
    if draw is None:
        return silent_round(num_workers, step)

    def of_step(step: Array) -> Round:
        # The default key is made only here: a program may create its optimizer before setting up JAX.
        schedule_key = keys.schedule_key(0) if key is None else key
        if depth:  # with the same key, nested protocols would all communicate at the same steps
            schedule_key = keys.derive(schedule_key, keys.Purpose.ROUNDS, depth)
        return drawn_by("decentralise", draw, schedule_key, step, num_workers)

    # All workers count the same steps, so only a traced key or p can give them different rounds.
    # The schedule closes over such a value, which is therefore among the constants of its jaxpr.
    # Without one, the round is marked as common: known to be equal on all workers.
    constants = jax.make_jaxpr(of_step)(step).consts
    is_traced = any(isinstance(value, Tracer) for value in constants)
    return of_step(step).replace(is_common=not is_traced)


def _checked_protocol(optimizer: Any, protocol: Any) -> Protocol:
    """Checks the types and order of the first two arguments, and returns the second as a `Protocol`."""
    if isinstance(optimizer, Protocol):
        raise ValueError(
            "decentralise: the optimizer comes first and then the protocol, as in "
            "decentralise(optax.sgd(0.1), elastic_gossip(alpha=0.5)); the first given is a protocol"
        )
    if not isinstance(optimizer, optax.GradientTransformation):
        raise TypeError(f"decentralise: optimizer must be an optax transformation; got {optimizer!r}")
    for name, spec in SPECS.items():
        if protocol is spec.factory:
            raise TypeError(f"decentralise: call {name} to make the protocol: {name}(...), not {name}")
    if isinstance(protocol, Protocol):
        return protocol
    if callable(protocol) and not isinstance(protocol, type):
        combine: Any = protocol

        def join(local: Any) -> Any:
            combined = combine(local)
            if isinstance(combined, Protocol):
                raise TypeError(
                    "decentralise: the function of the local optimizer must return both together, as "
                    "optax.chain(local, protocol) is; it returned the protocol alone"
                )
            combined = optax.with_extra_args_support(combined)
            return optax.GradientTransformationExtraArgs(combined.init, _order.watched(combined.update))

        # The user's function holds the real protocol. The identity only fills `init` and `update`.
        return Protocol(*optax.identity(), place=join)
    description = "an optax transformation" if isinstance(protocol, tuple) else repr(protocol)
    raise TypeError(
        f"decentralise: protocol must be what a factory such as elastic_gossip(alpha=0.5) returns; got "
        f"{description}. One that is "
        f"wrapped is given as a function of the local optimizer: "
        f"lambda local: optax.chain(local, optax.masked(elastic_gossip(alpha=0.5), mask))"
    )


def _checked_local(
    optimizer: optax.GradientTransformation, protocol: Protocol, is_wrapped: bool
) -> optax.GradientTransformationExtraArgs:
    """Returns the local optimizer, with an `init` that raises ValueError if it breaks the protocol.

    `is_wrapped` says that the user gave the protocol as a function of the local optimizer.
    """

    def init(params: Any) -> Any:
        state = optimizer.init(params)
        _check_local_state(state, averages_gradients=protocol.place == "before")
        accumulates = protocol.place == "after" and _accumulation.accumulates(state)
        if accumulates and isinstance(jax.eval_shape(protocol.init, params), _ADDS_TO_UPDATES):
            raise ValueError(
                "decentralise: the protocol adds to each update, and would also do so while gradients "
                "are only accumulated. Accumulate around it: "
                "optax.MultiSteps(decentralise(optimizer, protocol, draw), k)"
            )
        # Master weights are harmless if gradients are averaged, which a wrapped protocol might do.
        if protocol.place != "before" and not is_wrapped:
            _check_master_weights(optimizer, params)
        return state

    multi_steps = _accumulation.as_multi_steps(optimizer)
    if multi_steps is None:
        return optax.GradientTransformationExtraArgs(init, _nested(optimizer))
    # The result stays recognisable as a MultiSteps, so that all_reduce can communicate once per update.
    update: Any = _accumulation.with_inner_update(multi_steps, _nested(multi_steps.inner_opt)).update
    return optax.GradientTransformationExtraArgs(init, update)


def _nested(optimizer: optax.GradientTransformation) -> Callable[..., Any]:
    """Returns an `update` that tells any `decentralise` inside it to draw a round for itself.

    It also reports the local step to `_order`, which checks the order in a user's `optax.chain`.
    """
    inner = optax.with_extra_args_support(optimizer)

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        extra_args["outer_rounds"] = extra_args.get("outer_rounds", 0) + 1
        _order.check_before_exchange(params)
        result = inner.update(updates, state, params, **extra_args)
        _order.note_local_step()
        return result

    return update


def _classes_in(state: Any, names: Set[str]) -> list[str]:
    """Returns the class name of each node in an optimizer state whose class is among `names`."""

    def is_wanted(node: Any) -> bool:
        return type(node).__name__ in names

    nodes = jax.tree.leaves(state, is_leaf=is_wanted)
    return [type(node).__name__ for node in nodes if is_wanted(node)]


def _check_local_state(state: Any, averages_gradients: bool) -> None:
    """Raises ValueError if a state belongs to a local optimizer that cannot work with the protocol."""
    refused = set(_LINE_SEARCH)
    if not averages_gradients:  # the protocol exchanges parameters
        refused.update(_KEEPS_COPY, _UNDOES_EXCHANGE)
    for name in _classes_in(state, refused):
        if name in _LINE_SEARCH:
            raise ValueError(
                "decentralise: the local optimizer runs a line search (as lbfgs does), in which each "
                "worker would follow its own loss. Use another local optimizer"
            )
        if name in _KEEPS_COPY:
            wrapper = _KEEPS_COPY[name].split()[0]  # each reason starts with the optax function's name
            raise ValueError(
                f"decentralise: {_KEEPS_COPY[name]}, which the protocol would not exchange: replicas "
                f"would drift apart. Put it around: {wrapper}(decentralise(optimizer, protocol, draw), "
                f"...)"
            )
        raise ValueError(
            f"decentralise: {_UNDOES_EXCHANGE[name]}, which undoes each exchange. Use another "
            f"local optimizer, or all_reduce"
        )


def _check_master_weights(optimizer: optax.GradientTransformation, params: optax.Params) -> None:
    """Refuses an optimizer that moves 16-bit parameters back to where they were in `init`.

    The optimizer is tried on a single number. If that fails, as with a mask that is made for a certain
    model, the optimizer is accepted.
    """

    def first_update(initial: float) -> float:
        """Returns the update for a zero gradient, after an exchange has moved `initial` to 2."""
        start = jnp.full(1, initial, jnp.bfloat16)
        moved = jnp.full(1, 2, jnp.bfloat16)
        grads = jnp.full(1, 0, jnp.bfloat16)
        with jax.numpy_dtype_promotion("standard"):
            updates, _ = optimizer.update(grads, optimizer.init(start), moved)
            return jnp.asarray(updates).item()

    def undoes_move() -> bool:
        """Whether a parameter that was moved by 1 gets an update that is lower by 1."""
        # A parameter that starts at 2 was not moved, and one that starts at 1 was moved by 1.
        return abs(first_update(2) - first_update(1) - 1) < 0.05

    dtypes = [getattr(leaf, "dtype", None) for leaf in jax.tree.leaves(params)]
    if jnp.bfloat16 not in dtypes and jnp.float16 not in dtypes:
        return
    with ThreadPoolExecutor(1) as pool:  # another thread is outside the caller's trace and mesh
        trial = pool.submit(undoes_move)
    if trial.exception() is None and trial.result():
        raise ValueError(
            "decentralise: the local optimizer keeps master weights, which would undo each exchange. "
            "Put it around decentralise, or keep float32 parameters and cast them in the loss"
        )
