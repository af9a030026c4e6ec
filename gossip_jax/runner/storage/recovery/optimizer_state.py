"""Divides a branch's optimizer state into what it may take from its source, and what starts again.

A branch has the learning rate that its settings name, so it takes no **clock**: a number in the state
that is not computed from gradients or parameters, such as a step count or a factor that decays. If a
clock steers the updates, the rest of its transformation's state starts again with it. A count that only
corrects a bias, as in Adam, is kept with its moments.
"""

import functools
import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax
from jax.extend.core import JaxprEqn, Literal
from jax.tree_util import keystr
from jaxtyping import PyTree

from gossip_jax.runner.storage import leaves
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.tracing.traces import Trace
from gossip_jax.runner.trainer.update import optimizer, optimizer_needs
from gossip_jax.runner.trainer.update.optimizer import Optimizer, nodes_of
from gossip_jax.runner.trainer.update.step import SeparateState, Trained
from gossip_jax.schedules.rounds import silent_round

# Their counts do more than correct a bias, but they hold no learning rate.
_UNSCHEDULED = (
    *(optax.ScaleByAdamState, optax.ScaleByAdanState, optax.ScaleByNovogradState, optax.FactoredState),
    *(optax.ScaleByBeliefState, optax.ScaleByLBFGSState),
    *(optax.contrib.SAMState, optax.contrib.ScheduleFreeState),  # the latter's count restarts alone
)


class Divided(NamedTuple):
    """The names of the leaves that a branch may keep."""

    optimizer: list[str]  # of the local optimizer and the wrapper
    protocol: list[str]
    restarted: list[str]  # the types of the states that start again, beside plain schedules


class _Local(NamedTuple):
    """Stands in the place of the joined states of the local optimizer and the protocol."""

    state: PyTree


def divided(setup: RunSpec) -> Divided:
    """Divides the state of a run's optimizer. It traces a step of that, without the protocol."""
    like = setup.engine.worker_state
    step = setup.engine.program.step
    whole = jax.tree.map_with_path(lambda path, _: keystr(path), like).opt_state
    value = jax.ShapeDtypeStruct((), step.usage.value_dtype or jnp.float32)

    def made(value: Array) -> Optimizer:
        arguments = step.config, setup.config.traced, step.updates_per_epoch, None, step.usage
        return optimizer.make_optimizer(*arguments, optimizer_needs.stand_ins(value), _alone)

    def update(value: Array, count: Array, params: PyTree, grads: PyTree, state: PyTree) -> PyTree:
        return made(value).update(grads, state, params, round=silent_round(1, count))

    def without_protocol(bare: PyTree, named: PyTree) -> PyTree:
        if not isinstance(bare, _Local):
            return named
        structure = jax.tree.structure(bare.state)
        local = nodes_of(named, lambda node: jax.tree.structure(node) == structure)
        return _Local(local[0] if structure.num_leaves else bare.state)

    bare = jax.eval_shape(lambda value, params: made(value).init(params), value, like.params)
    trained, joined = whole if isinstance(whole, Trained) else ((), whole)
    named = jax.tree.map(without_protocol, bare, joined, is_leaf=lambda node: isinstance(node, _Local))
    shapes = leaves.by_name(like)
    count = jax.ShapeDtypeStruct((), jnp.int32)
    trace = Trace(update, value, count, like.params, like.params, jax.tree.map(shapes.get, named))
    restarted = _restarted(trace, named, shapes)

    pending = [one.correction for one in nodes_of(joined, lambda node: isinstance(node, SeparateState))]
    counts = [one.step_count for one in optimizer.schedule_free_states(named)]
    left_out = {*jax.tree.leaves((pending, counts, nodes_of(joined, _is_schedule))), *restarted}
    own = set(jax.tree.leaves((trained, named)))
    lasting = [name for name in jax.tree.leaves(whole) if name not in left_out]
    return Divided(
        [name for name in lasting if name in own],
        [name for name in lasting if name not in own],
        list(dict.fromkeys(restarted.values())),
    )


def _restarted(trace: Trace, named: PyTree, shapes: dict[str, jax.ShapeDtypeStruct]) -> dict[str, str]:
    """Returns the leaves that start again, each with the type of its transformation's state.

    Args:
      trace: maps the loss, the step, the parameters, the gradients and the state to updates and state.
      named: that state, with each leaf's name in its place.
      shapes: the leaves by name.
    """
    names = jax.tree.leaves(named)
    params = jax.tree.structure(trace.result[0])
    trace = _without_bias_corrections(trace)
    first = 2 + 2 * params.num_leaves

    def reads(with_updates: bool, wanted: set[str]) -> list[bool]:
        marks = jax.tree.structure(trace.result[1]).unflatten(name in wanted for name in names)
        return trace.part((with_updates, marks))[1]

    @functools.cache
    def is_clock(name: str) -> bool:
        return not (leaves.is_key(shapes[name]) or any(reads(False, {name})[2:first]))

    steering = set[str]()  # a clock may reach the updates only in a later step
    while more := set(itertools.compress(names, reads(True, steering)[first:])) - steering:
        steering |= more

    def is_like_params(node: PyTree) -> bool:
        return jax.tree.structure(node) == params

    def is_part(state: PyTree, node: PyTree) -> bool:
        return node is not state and (isinstance(node, tuple | str) or is_like_params(node))

    found = dict[str, str]()
    states = [named]
    for state in states:
        parts = nodes_of(state, functools.partial(is_part, state))
        states += [one for one in parts if isinstance(one, tuple) and not is_like_params(one)]
        if isinstance(state, _UNSCHEDULED) or _is_schedule(state):
            continue
        own = jax.tree.leaves([one for one in parts if isinstance(one, str) or is_like_params(one)])
        numbers = (one for one in parts if isinstance(one, str) and not shapes[one].ndim)
        has_clock = any(name in steering and is_clock(name) for name in numbers)
        # The step sizes of rprop begin as the learning rate.
        if has_clock or all(map(is_clock, own)) or isinstance(state, optax.ScaleByRpropState):
            found |= dict.fromkeys(own, type(state).__name__)
    return found


def _without_bias_corrections(trace: Trace) -> Trace:
    """Returns a trace in which 1 - β ** count does not depend on the count. It is not for running."""
    equations = trace.jaxpr.eqns
    powers = (one for one in equations if one.primitive is lax.pow_p)
    of_numbers = {id(one.outvars[0]) for one in powers if isinstance(one.invars[0], Literal)}

    def cut(one: JaxprEqn) -> JaxprEqn:
        if one.params.get("name") == "tree_bias_correction":  # of optax; the count is its last argument
            return one.replace(invars=[*one.invars[:-1], Literal(1, one.invars[-1].aval)])
        is_bias = one.primitive is lax.sub_p and id(one.invars[1]) in of_numbers
        return one.replace(invars=one.invars[:1] * 2) if is_bias else one

    return trace.with_jaxpr(trace.jaxpr.replace(eqns=list(map(cut, equations))))


def _alone(local: optax.GradientTransformation, protocol: object) -> Optimizer:
    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree) -> PyTree:
        updates, inner = local.update(updates, state.state, params, **extra)
        return updates, _Local(inner)

    return Optimizer(lambda params: _Local(local.init(params)), update)


def _is_schedule(node: object) -> bool:
    """Returns whether a node only counts for a schedule, as `optax.ScaleByScheduleState` does."""
    return "Schedule" in type(node).__name__ and getattr(node, "_fields", ()) == ("count",)
