"""An optimizer made decentralised: the protocol in its place, and rounds that it draws itself."""

from collections.abc import Set
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jaxtyping import Key

from gossip_jax import axis, keys
from gossip_jax.draws import Draw
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._protocol import Join, Protocol
from gossip_jax.protocols.exact_diffusion import DiffusionState
from gossip_jax.protocols.gradient_tracking import TrackingState
from gossip_jax.protocols.quasi_global_momentum import QuasiGlobalState
from gossip_jax.rounds import silence

_ELSEWHERE = {
    "ScheduleFreeState": "schedule_free keeps a second copy of the parameters, z",
    "SAMState": "sam goes back to a copy of the parameters at every sync_period-th update",
}
"""State classes of optimizers that hold parameters of their own, and go around the protocol."""

_NOWHERE = {
    "MechanicState": "mechanize computes the parameters anew from those at the start",
    "MadgradState": "madgrad computes the parameters anew from those at the start",
    "COCOBState": "cocob computes the parameters anew from those at the start",
}
"""Likewise, of those whose updates take back what was exchanged, whichever way round."""

_SEARCHES = {"ScaleByZoomLinesearchState", "ScaleByBacktrackingLinesearchState"}
"""Likewise, of those that try several steps, each by the loss that one worker has there."""

_ACCUMULATES = {"MultiStepsState", "ApplyEvery"}
"""Likewise, of those whose updates are zero while they accumulate gradients."""

_MOVES_ALWAYS = TrackingState, DiffusionState, QuasiGlobalState
"""States of protocols that move workers also where the local update is zero."""


class DecentralisedState(NamedTuple):
    """The state of an optimizer that counts its updates, to make its own rounds."""

    count: Any  # int32 scalar: the updates made, equal on every worker; the next round is of count + 1
    inner: Any  # of the local optimizer and the protocol


def decentralise(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    protocol: optax.GradientTransformation | Join,
    draw: Draw | None = None,
    key: Key[Array, ""] | None = None,
    axis_name: Any = None,
    *,
    explicit_rounds: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Adds a protocol to an optimizer, in its right place: before it, after it, or around it.

    If Elastic Gossip came before the optimizer, or before a `scale(-learning_rate)`, replicas would
    drift apart without an error. Here, each protocol goes where it belongs.

    With a `draw`, the optimizer decides by itself who talks at each update. Then
    `update(grads, state, params)` is all that it takes, so it works wherever an optimizer does, such as
    in flax's `TrainState.apply_gradients`, or inside wrappers that pass no further arguments on. Its
    rounds are `draw(key, 1)`, `draw(key, 2)` and so on; a `round=` that you pass is used instead. (One
    inside another, as among the chips of each host, draws from a key derived from its own. The outer
    protocol must then mix after the update, as `dpsgd("atc")` does: else both exchanges of an update
    start from the same parameters, and replicas can move apart.)
    Protocols in which all workers meet every so many updates, such as `diloco`, need no draw for that.

    Every worker must make the same number of updates. Wrappers that decide for each worker whether to
    update at all, such as `optax.apply_if_finite`, therefore go around the local optimizer, and not
    around the result.

    Under `jax.vmap` over the workers, a round in which nobody talks runs no exchange. The exchange is
    run at every update inside a conditional that differs between workers, and under a further
    `jax.vmap` over several runs, such as seeds: for these, there is `training.train_epoch` with
    `lockstep`. To accumulate gradients, put `optax.MultiSteps(local, k)` inside, and give the draw
    `period=k`: around the result, it would have each exchange made k times. Only `exact_diffusion`,
    `gradient_tracking` and `quasi_global_momentum` need it around the result: they add to each update.

    Args:
      optimizer: the local optimizer, with its learning rate.
      protocol: a protocol, such as `elastic_gossip(alpha=0.5)`. To wrap it in another transformation,
        give a function from the local optimizer to both together:
        `lambda local: optax.chain(local, optax.masked(elastic_gossip(alpha=0.5), mask))`. A wrapped
        one always needs a draw, or `round=`.
      draw: the rule for who talks to whom, such as `uniform_peers(num_workers, p)`. Without it, the
        `update` of a protocol in which workers talk to some of the others needs `round=`.
      key: what the rounds are drawn from, the same on every worker; `gj.keys.run_key(0)` by default.
        With `gj.training.rounds_key(N)` the rounds are those of a trainer run with `--seed N`.
      axis_name: the worker axis that a wrapped protocol has, if it is not `"workers"`. One that is not
        wrapped is told itself, as in `elastic_gossip(alpha=0.5, axis_name="batch")`.
      explicit_rounds: whether the caller passes `round=` at every step, as `training.train_epoch`
        does. The state then has no step counter, for any protocol.

    Returns:
      The optimizer. With a `draw`, or with a protocol in which all workers meet every so many updates,
      its state is a `DecentralisedState`.

    Raises:
      TypeError: `protocol` is neither of the two, `draw` is no law of rounds, or `key` no key.
      ValueError: the two are the wrong way round, or there is a key without a draw; in `init`, the
        local optimizer keeps parameters of its own that the protocol would not exchange, or accumulates
        gradients inside a protocol that adds to each update.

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
    if isinstance(optimizer, optax.MultiSteps):  # what it makes of itself drops further arguments
        steps: Any = optimizer
        optimizer = optax.GradientTransformationExtraArgs(steps.init, steps.update)
    protocol = _checked_protocol(optimizer, protocol)
    local = _checked(optimizer, protocol)
    whole = protocol.join(local)
    if explicit_rounds and draw is not None:
        raise ValueError("decentralise: draw has no effect with explicit_rounds=True; pass only one")
    if draw is None:
        if key is not None:
            raise ValueError(
                "decentralise: key has no effect without a draw; give a draw too, or leave out key"
            )
        if explicit_rounds or not protocol.goes_by_step:
            return whole
    elif not callable(draw) or not hasattr(draw, "num_workers"):
        raise TypeError(
            f"decentralise: draw must be a law of rounds, such as uniform_peers(num_workers, p); got "
            f"{draw!r}"
        )
    if key is not None:
        _check_key(key)
    name = protocol.axis_name if axis_name is None else axis_name

    def init(params: Any) -> DecentralisedState:
        return DecentralisedState(jnp.zeros((), jnp.int32), whole.init(params))

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **others: Any):
        if not isinstance(state, DecentralisedState):
            raise TypeError(
                f"decentralise: the state is of another optimizer, such as one without a draw, or was "
                f"restored without its types. Begin with that of init, or have that as the target when "
                f"you restore it; got {type(state).__name__}"
            )
        count = optax.safe_increment(state.count)
        level = others.get("outer_rounds", 0)  # how many others are around this one
        if round is None or level:
            step, num_workers = axis.shared(count, name), axis.bound(name).size
            if draw is None:
                round = silence(num_workers, step)
            else:
                _check_size(draw, num_workers, name)
                # Made only here: a program may make its optimizer before it sets JAX up.
                own = keys.run_key(0) if key is None else key
                # Else all levels would talk at the same updates.
                round = draw(keys.derive(own, keys.Purpose.ROUNDS, level) if level else own, step)
        updates, inner = whole.update(updates, state.inner, params, round=round, **others)
        return updates, DecentralisedState(count, inner)

    return optax.GradientTransformationExtraArgs(init, update)


def _check_size(draw: Draw, num_workers: int, axis_name: Any) -> None:
    if draw.num_workers != num_workers:
        raise ValueError(
            f"decentralise: the draw is for {draw.num_workers} workers, and there are {num_workers} on "
            f"the axis {axis_name!r}"
        )


def _checked_protocol(optimizer: Any, protocol: Any) -> Protocol:
    """The protocol; raises unless it is one, or a function that wraps one, and comes second."""
    if isinstance(optimizer, Protocol):
        raise ValueError(
            "decentralise: the optimizer comes first and then the protocol, as in "
            "decentralise(optax.sgd(0.1), elastic_gossip(alpha=0.5)); the first given is a protocol"
        )
    if not isinstance(optimizer, optax.GradientTransformation):
        raise TypeError(f"decentralise: optimizer must be an optax transformation; got {optimizer!r}")
    if name := next((name for name, spec in SPECS.items() if protocol is spec.factory), None):
        raise TypeError(f"decentralise: call {name} to make the protocol: {name}(...), not {name}")
    if isinstance(protocol, Protocol):
        return protocol
    if callable(protocol) and not isinstance(protocol, type):
        wrapped: Any = protocol

        def both(local: Any) -> Any:
            if isinstance(whole := wrapped(local), Protocol):
                raise TypeError(
                    "decentralise: the function of the local optimizer must return both together, as "
                    "optax.chain(local, protocol) is; it returned the protocol alone"
                )
            return whole

        return Protocol(*optax.identity(), place=both)
    raise TypeError(
        f"decentralise: protocol must be what a factory such as elastic_gossip(alpha=0.5) returns; got "
        f"{'an optax transformation' if isinstance(protocol, tuple) else repr(protocol)}. One that is "
        f"wrapped is given as a function of the local optimizer: "
        f"lambda local: optax.chain(local, optax.masked(elastic_gossip(alpha=0.5), mask))"
    )


def _checked(
    optimizer: optax.GradientTransformation, protocol: Protocol
) -> optax.GradientTransformationExtraArgs:
    """The local optimizer, whose `init` refuses state that the protocol would have to exchange too.

    Another `decentralise` in it, as of the chips of a host, is told that the round is not its own.
    """
    optimizer = optax.with_extra_args_support(optimizer)

    def init(params: Any) -> Any:
        state = optimizer.init(params)
        _check_state(state, is_before=protocol.place == "before")
        if protocol.place == "after" and _found(state, _ACCUMULATES):
            _check_accumulating(jax.eval_shape(protocol.init, params))
        return state

    def update(updates: Any, state: Any, params: Any = None, **others: Any) -> Any:
        others["outer_rounds"] = others.get("outer_rounds", 0) + 1
        return optimizer.update(updates, state, params, **others)

    return optax.GradientTransformationExtraArgs(init, update)


def _found(state: Any, names: Set[str]) -> list[str]:
    """Those of these classes that the state of an optimizer has in it."""

    def is_of_them(node: Any) -> bool:
        return type(node).__name__ in names

    nodes = jax.tree.leaves(state, is_leaf=is_of_them)
    return [type(node).__name__ for node in filter(is_of_them, nodes)]


def _check_state(state: Any, is_before: bool) -> None:
    # What averages gradients exchanges no parameters.
    refused = _SEARCHES if is_before else _SEARCHES | _ELSEWHERE.keys() | _NOWHERE.keys()
    for name in _found(state, refused):
        if name in _SEARCHES:
            raise ValueError(
                "decentralise: the local optimizer searches along a line (as lbfgs does), where each "
                "worker would go by its own loss. Use another local optimizer"
            )
        if name in _ELSEWHERE:
            wrapper = _ELSEWHERE[name].split()[0]
            raise ValueError(
                f"decentralise: {_ELSEWHERE[name]}, which the protocol would not exchange: replicas "
                f"would drift apart. Put it around: {wrapper}(decentralise(optimizer, protocol, draw), "
                f"...)"
            )
        raise ValueError(
            f"decentralise: {_NOWHERE[name]}, which takes back what was exchanged. Use another "
            f"local optimizer, or all_reduce"
        )


def _check_accumulating(state_of_protocol: Any) -> None:
    if isinstance(state_of_protocol, _MOVES_ALWAYS):
        raise ValueError(
            "decentralise: the protocol adds to each update, and would do so while gradients are only "
            "accumulated, too. Do that around it: "
            "optax.MultiSteps(decentralise(optimizer, protocol, draw), k)"
        )


def _check_key(key: Any) -> None:
    if not isinstance(key, jax.Array):
        raise TypeError(
            f"decentralise: key must be a key, as gj.keys.run_key(seed) makes it; got {key!r}"
        )
