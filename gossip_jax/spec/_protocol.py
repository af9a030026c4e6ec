"""`Protocol`, the type that the protocol factories return."""

import functools
from collections.abc import Callable
from inspect import signature
from typing import Any, Literal, NamedTuple

import optax
from jax import Array

from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName
from gossip_jax.schedules.rounds import Round, for_all_workers
from gossip_jax.spec import _accumulation, _arguments, _optimizer, _order
from gossip_jax.spec._optimizer import Apply, Optimizer

Join = Callable[[optax.GradientTransformation], optax.GradientTransformation]
"""Combines a local optimizer with a protocol."""


class SendReceive(NamedTuple):
    """A protocol split in two halves, so that `delayed` can keep its messages in flight in between."""

    send: Callable[[Any, Any, Round], tuple[Any, Array]]
    """(params, state, round) -> (weighted sum of the received replicas, sum of the weights)"""
    take: Callable[[Any, Any, Any, Round, Any, Array], tuple[Any, Any]]
    """(updates, state, params, round, weighted sum, sum of the weights) -> (updates, state)"""


class Correcting(NamedTuple):
    """The parts of a protocol that corrects every step, so that its exchanges can run separately."""

    gossip: optax.GradientTransformationExtraArgs
    """The stateless exchange. It adds the pull, a worker's move towards its peers, to an update."""
    learn: Callable[[Any, PyTree, Array, Array], PyTree]
    """(state, pull, step, this worker's weight in the exchange) -> state"""
    correct: Callable[[PyTree, Any, Array], PyTree]
    """(updates, state, step) -> updates"""


class Turns(NamedTuple):
    """The steps at which a periodic protocol acts, so that a loop can compile the others without it."""

    is_due: Callable[[Round], Any]
    """stacked rounds on the host -> bool [T]"""
    idle: Join = lambda local: optax.chain(local, optax.identity())
    """Returns the optimizer of a step that is not due, which has the same state."""
    period: int | None = None
    """The period τ, if the protocol acts only at multiples of τ."""


class Protocol(optax.GradientTransformationExtraArgs):
    """An optax transformation that communicates, and knows its position relative to the optimizer.

    It is optax's pair `(init, update)`, and can be used wherever one can.

    Args:
      init: maps the parameters to the state.
      update: as in optax; it takes `round=`.
      place: "before" the local optimizer, for a protocol that averages gradients, or "after" it. For a
        protocol that wraps the local optimizer, the function that does so.
      axis_name: the worker axis.
      late: the protocol's two halves, if it supports `delayed`.
      goes_by_step: whether it reads only the step of a round, and so needs no communication schedule.
      make_apply: maps the local optimizer to the `apply` of the combination, for `apply_gradients`. By
        default, silent rounds are compiled separately from the others.
      turns: the steps at which it acts. Default: those whose round has a route in use.
    """

    place: Literal["before", "after"] | Join
    axis_name: Any
    late: SendReceive | None
    goes_by_step: bool
    make_apply: Callable[[Any], Apply] | None
    turns: Turns | None
    allows_weights: bool = False
    """Whether it supports the extra argument `worker_weights`, which `overlap.exchange` passes."""
    correcting: Correcting | None = None
    """Its parts, if it also changes the steps between its exchanges."""
    allows_sampling: bool = False
    """Whether it is a periodic mean to which any subset of the workers may contribute, as in FedAvg."""
    origin: tuple[str, dict[str, Any]] | None = None
    """The name and the arguments of the built-in factory that made it, by which it is counted."""

    def __new__(
        cls,
        init: Callable[..., Any],
        update: Callable[..., Any],
        place: Literal["before", "after"] | Join = "after",
        axis_name: AxisName = "workers",
        late: SendReceive | None = None,
        goes_by_step: bool = False,
        make_apply: Callable[[Any], Apply] | None = None,
        turns: Turns | None = None,
    ):
        update = _accumulation.tolerating_optimizer_step(update)
        update = _checking_result(update)
        update = _sharing_round(update, axis_name)
        if place == "after":
            update = _checking_updates(update)
        protocol = super().__new__(cls, init, update)
        protocol.place = place
        protocol.axis_name = axis_name
        protocol.late = late
        protocol.goes_by_step = goes_by_step
        protocol.make_apply = make_apply
        protocol.turns = turns
        return protocol

    def join(self, local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        """Combines a local optimizer with this protocol, in the right order."""
        if self.place == "before":
            return optax.chain(self, local)
        joined = self.place(local) if callable(self.place) else optax.chain(local, self)
        joined = optax.with_extra_args_support(joined)
        if self.make_apply is not None:
            apply = self.make_apply(optax.with_extra_args_support(local))
        else:
            apply = functools.partial(_optimizer.apply_by_round, joined, self.axis_name)
        update = _sharing_round(_accumulation.passing_optimizer_step(joined.update), self.axis_name)
        apply = _sharing_round(_accumulation.passing_optimizer_step(apply), self.axis_name)
        return Optimizer(joined.init, update, apply)


def built_in[**P](factory: Callable[P, Protocol]) -> Callable[P, Protocol]:
    """Decorates a built-in factory, so that its protocols record their `origin`."""

    @functools.wraps(factory)
    def make(*arguments: P.args, **options: P.kwargs) -> Protocol:
        protocol = factory(*arguments, **options)
        bound = signature(factory).bind(*arguments, **options)
        bound.apply_defaults()
        protocol.origin = factory.__name__, bound.arguments
        return protocol

    return make


def _sharing_round(step: Callable[..., PyTree], axis_name: AxisName) -> Callable[..., PyTree]:
    """Wraps an `update` or `apply`, so that all workers of a `jax.vmap` follow the same round."""

    @functools.wraps(step)
    def with_one_round(*arguments: PyTree, **extra_args: PyTree) -> PyTree:
        if "round" in extra_args:
            extra_args["round"] = for_all_workers(extra_args["round"], axis_name)
        return step(*arguments, **extra_args)

    return with_one_round


def _checking_updates(update: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps the `update` of a protocol that follows the optimizer, to check how it was chained."""

    def checked(updates: PyTree, state: PyTree, params: PyTree = None, **extra_args: Any) -> PyTree:
        _arguments.check_all_trained(updates, params)
        _order.note_exchange(params)
        _order.check_not_scaled()
        return update(updates, state, params, **extra_args)

    return checked


def _checking_result(update: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Wraps an `update`, to raise TypeError unless it returns a pair."""

    @functools.wraps(update)
    def checked(*arguments: PyTree, **extra_args: PyTree) -> PyTree:
        result = update(*arguments, **extra_args)
        if not isinstance(result, tuple | list) or len(result) != 2:
            raise TypeError("Protocol: update must return a pair, (updates, state)")
        return result

    return checked
