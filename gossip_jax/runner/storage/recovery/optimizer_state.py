"""Divides a branch's optimizer state into what it may take from its parent run, and what restarts.

A branch has the learning rate that its settings name, so it takes no **clock**: a number in the state
that is not computed from gradients or parameters, such as a step count or a factor that decays. If a
clock steers the updates, the rest of its transformation's state starts again with it. A count that only
corrects a bias, as in Adam, is kept with its moments.
"""

import collections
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

# These states are kept: their counts do more than correct a bias, but set no learning rate.
_UNSCHEDULED = (
    optax.ScaleByAdamState,
    optax.ScaleByAdanState,
    optax.ScaleByNovogradState,
    optax.FactoredState,
    optax.ScaleByBeliefState,
    optax.ScaleByLBFGSState,
    optax.contrib.SAMState,
    optax.contrib.ScheduleFreeState,  # only its step count restarts
)


class Divided(NamedTuple):
    """The names of the leaves that a branch may keep, and the types of the states that it may not."""

    optimizer: list[str]  # the local optimizer's, and the point of the gradients if it is not the model
    protocol: list[str]
    restarted: list[str]  # the types of the states that start again, other than plain schedules


class _Local(NamedTuple):
    """Stands in the place of the joined states of the local optimizer and the protocol."""

    state: PyTree


def divided(setup: RunSpec) -> Divided:
    """Divides the state of a run's optimizer. It traces one update, without the protocol."""
    like = setup.engine.worker_state
    step = setup.engine.program.step
    # This tree, and those that are taken from it, have each leaf's name in place of the leaf.
    whole = jax.tree.map_with_path(lambda path, _: keystr(path), like).opt_state
    value = jax.ShapeDtypeStruct((), step.usage.value_dtype or jnp.float32)  # the loss

    def local_optimizer(value: Array) -> Optimizer:
        """Returns the run's optimizer, with `_local_only` in place of `decentralise`."""
        stand_ins = optimizer_needs.stand_ins(value)  # for what it needs of a batch, such as the loss
        return optimizer.make_optimizer(
            step.config,
            setup.config.traced,
            step.updates_per_epoch,
            None,
            step.usage,
            stand_ins,
            _local_only,
        )

    def update(value: Array, count: Array, params: PyTree, grads: PyTree, state: PyTree) -> PyTree:
        return local_optimizer(value).update(grads, state, params, round=silent_round(1, count))

    def without_protocol(bare: PyTree, named: PyTree) -> PyTree:
        """Drops the protocol's state from the node `named`, if `bare` is a `_Local`.

        There, `named` joins the states of the local optimizer and the protocol. The local optimizer's
        is taken to be the first subtree that has the structure of `bare.state`.
        """
        if not isinstance(bare, _Local):
            return named
        structure = jax.tree.structure(bare.state)
        if not structure.num_leaves:
            return bare
        matches = nodes_of(named, lambda node: jax.tree.structure(node) == structure)
        return _Local(matches[0])

    # `bare` has the shapes of the state without a protocol, and `named` the names of those leaves.
    bare = jax.eval_shape(lambda value, params: local_optimizer(value).init(params), value, like.params)
    if isinstance(whole, Trained):  # gradients are taken at another point than the model
        gradient_point, joined = whole
    else:
        gradient_point = ()
        joined = whole
    named = jax.tree.map(without_protocol, bare, joined, is_leaf=lambda node: isinstance(node, _Local))
    shapes = leaves.by_name(like)
    count = jax.ShapeDtypeStruct((), jnp.int32)
    trace = Trace(update, value, count, like.params, like.params, jax.tree.map(shapes.get, named))
    restarted = _restarted(trace, named, shapes)

    # A branch also takes no pending result of an exchange of --overlap (`SeparateState.correction`),
    # and no count of a schedule or of a schedule-free optimizer.
    separate_states = nodes_of(joined, lambda node: isinstance(node, SeparateState))
    pending_corrections = [state.correction for state in separate_states]
    counts = [state.step_count for state in optimizer.schedule_free_states(named)]
    schedules = nodes_of(joined, _is_schedule)
    left_out = set(jax.tree.leaves((pending_corrections, counts, schedules))) | set(restarted)
    optimizer_names = set(jax.tree.leaves((gradient_point, named)))
    lasting_names = [name for name in jax.tree.leaves(whole) if name not in left_out]
    return Divided(
        optimizer=[name for name in lasting_names if name in optimizer_names],
        protocol=[name for name in lasting_names if name not in optimizer_names],
        restarted=list(dict.fromkeys(restarted.values())),
    )


def _restarted(trace: Trace, named: PyTree, shapes: dict[str, jax.ShapeDtypeStruct]) -> dict[str, str]:
    """Returns the leaves that start again, each with the type of its transformation's state.

    Args:
      trace: maps the loss, the step, the parameters, the gradients and the state to updates and state.
      named: that state, with each leaf's name in its place.
      shapes: the leaves by name.
    """
    names = jax.tree.leaves(named)
    params_structure = jax.tree.structure(trace.result[0])  # the result is (updates, new state)
    trace = _without_bias_corrections(trace)
    # The positions of the trace's flat inputs, which begin with the loss and the step.
    params_and_grads = slice(2, 2 + 2 * params_structure.num_leaves)
    state_inputs = slice(params_and_grads.stop, None)

    def inputs_read(with_updates: bool, wanted: set[str]) -> list[bool]:
        """Returns whether each input affects the `wanted` leaves of the new state.

        If `with_updates` is set, an input also counts if it affects the updates.
        """
        marks = jax.tree.structure(trace.result[1]).unflatten(name in wanted for name in names)
        # `part` eliminates dead code, given a Boolean for the updates and one for each state leaf.
        _, is_read = trace.part((with_updates, marks))
        return is_read

    @functools.cache
    def is_clock(name: str) -> bool:
        """Returns whether a leaf's next value reads no parameter or gradient. A key is no clock."""
        if leaves.is_key(shapes[name]):
            return False
        return not any(inputs_read(False, {name})[params_and_grads])

    # Find the leaves that steer the updates. A clock may reach them only in a later step.
    steering: set[str] = set()
    while True:
        reached = set(itertools.compress(names, inputs_read(True, steering)[state_inputs]))
        if reached <= steering:
            break
        steering |= reached

    def is_like_params(node: PyTree) -> bool:
        return jax.tree.structure(node) == params_structure

    def is_child(state: PyTree, node: PyTree) -> bool:
        """Returns whether a node below `state` is a nested state, a leaf or a tree of parameters."""
        return node is not state and (isinstance(node, tuple | str) or is_like_params(node))

    restarted: dict[str, str] = {}
    queue = collections.deque([named])
    while queue:  # visits the nested states, breadth first
        state = queue.popleft()
        fields = []  # the leaves and trees of parameters in this state, outside its nested states
        for child in nodes_of(state, functools.partial(is_child, state)):
            if isinstance(child, str) or is_like_params(child):
                fields.append(child)
            elif isinstance(child, tuple):
                queue.append(child)
        if isinstance(state, _UNSCHEDULED) or _is_schedule(state):
            continue
        leaf_names = jax.tree.leaves(fields)
        scalars = [field for field in fields if isinstance(field, str) and not shapes[field].ndim]
        # The whole state restarts if a scalar clock in it steers the updates, or if it has only clocks.
        if (
            any(name in steering and is_clock(name) for name in scalars)
            or all(is_clock(name) for name in leaf_names)
            or isinstance(state, optax.ScaleByRpropState)  # its step sizes begin as the learning rate
        ):
            for name in leaf_names:
                restarted[name] = type(state).__name__
    return restarted


def _without_bias_corrections(trace: Trace) -> Trace:
    """Returns a trace in which each bias correction, 1 - decay ** count, ignores the count.

    The trace computes wrong values, and serves only to find dependencies.
    """
    equations = trace.jaxpr.eqns
    powers_of_constants = {
        id(equation.outvars[0])
        for equation in equations
        if equation.primitive is lax.pow_p and isinstance(equation.invars[0], Literal)
    }

    def without_count(equation: JaxprEqn) -> JaxprEqn:
        inputs = equation.invars
        if equation.params.get("name") == "tree_bias_correction":  # optax passes the count last
            return equation.replace(invars=[*inputs[:-1], Literal(1, inputs[-1].aval)])
        if equation.primitive is lax.sub_p and id(inputs[1]) in powers_of_constants:
            return equation.replace(invars=[inputs[0], inputs[0]])
        return equation

    return trace.with_jaxpr(
        trace.jaxpr.replace(eqns=[without_count(equation) for equation in equations])
    )


def _local_only(local: optax.GradientTransformation, protocol: object) -> Optimizer:
    """Joins the local optimizer with no protocol, and marks its state as `_Local`."""

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree) -> PyTree:
        updates, inner = local.update(updates, state.state, params, **extra)
        return updates, _Local(inner)

    return Optimizer(lambda params: _Local(local.init(params)), update)


def _is_schedule(node: object) -> bool:
    """Returns whether a node only counts for a schedule, as `optax.ScaleByScheduleState` does."""
    return "Schedule" in type(node).__name__ and getattr(node, "_fields", ()) == ("count",)
