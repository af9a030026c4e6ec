"""Code shared by the protocols that synchronise the parameters every τ steps."""

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax._base import _buckets, _finite, axis, checks, wire
from gossip_jax._base._typing import PyTree
from gossip_jax.exchange._conditional import varying, when_in_stages
from gossip_jax.exchange._transport import uses_gloo
from gossip_jax.protocols._fragments import Piece, write_pieces
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import _arguments, _optimizer
from gossip_jax.spec._protocol import Protocol, Turns

OuterStep = Callable[..., tuple[Any, Any]]
"""(values, state, round) -> (new values, new state), with values in float32 or wider."""

SGD_DEFAULTS = {"momentum": 0.9, "learning_rate": 0.01}
"""For `Spec.defaults`. On top of the thesis's local momentum of 0.99, an outer one overshoots."""

_MIN_PART_BYTES = 2**21  # a smaller part saves too little memory to pay for its own collective
_NO_WEIGHT = 1e-20  # rounds to 0 in a mean, but a device with only inactive workers can divide by it
_are_equal = contextvars.ContextVar("are_equal", default=False)


def periodic(
    owner: str,
    period: int,
    axis_name: str,
    init: Callable[[Any], Any],
    communicate: OuterStep,
    has_outer: bool = False,
    is_collective: bool = True,
    finish: OuterStep | None = None,
    start: int | None = None,
) -> Protocol:
    """Creates a protocol that replaces each worker's parameters at every τ-th step.

    A large model is synchronised in parts and in place, so that only one part needs temporary memory.

    Args:
      owner: the protocol's public name, for error messages.
      period: τ.
      axis_name: the worker axis.
      init: maps the parameters to the state, a named tuple. All its fields but `optimizer` have the
        parameters' structure.
      communicate: maps the parameters after the local step to the new ones. It must treat leaves
        independently: it gets a list of some of them, and the same leaves of the state.
      has_outer: whether the state has outer parameters, `params`. Then `communicate` gets the
        `displacement` from them, times the worker's weight. Otherwise it also gets the weights.
      is_collective: whether all workers get one result. A round's inactive workers add nothing to it.
      finish: if given, maps all results of `communicate`, as one tree, to the new parameters. It also
        gets the extra arguments of `update`.
      start: if given, only steps after this one synchronise.

    Raises:
      ValueError: τ is out of range.
    """
    period = checks.period(owner, period)

    def is_due(round: Round) -> Array:
        is_multiple = round.step % period == 0
        if is_collective and round.inactive is not None:
            is_multiple &= ~round.inactive.all(axis=-1)
        return is_multiple if start is None else is_multiple & (round.step > start)

    def advance(tree: Any, base: Any, state: Any, round: Any, extra_args: Any) -> tuple[Any, Any]:
        """Synchronises if due. The parameters are `base + tree`, or `tree` if `base` is None."""
        leaves, structure = jax.tree.flatten(tree)
        base = None if base is None else jax.tree.leaves(base)
        inactive = round.inactive if is_collective else None
        weights = extra_args.get("worker_weights")
        if inactive is not None:
            weights = jnp.where(inactive, _NO_WEIGHT, jnp.float32(1) if weights is None else weights)
            weights = weights / weights.mean()

        def exchanged(part: list[int], replica: Replica, state: Any) -> tuple[list[Array], Any]:
            own = _select(state, part)
            values = [replica.read(Piece(i)) for i in part]
            if has_outer:
                values = displacement(own.params, values, [replica.like(i) for i in part])
            withheld = []
            if inactive is not None:
                is_out = inactive[axis.worker_index(axis_name)]
                values = [jnp.where(is_out & ~jnp.isfinite(one), 0, one) for one in values]
                if hasattr(own, "error"):  # error feedback waits until the worker is active again
                    withheld = [jnp.where(is_out, one, 0) for one in own.error]
                    own = own._replace(error=[jnp.where(is_out, 0, one) for one in own.error])
            if has_outer and weights is not None:
                weight = weights[axis.worker_index(axis_name)]
                values = [_finite.weighted(one, weight) for one in values]
            values, own = communicate(values, own, round, *[weights] * (not has_outer))
            if withheld:
                own = own._replace(error=optax.tree.add(own.error, withheld))
            return values, _merge(state, part, own)

        def finished(values: list[Array], state: Any) -> tuple[list[Array], Any]:
            assert finish is not None
            new, state = finish(structure.unflatten(values), state, round, **extra_args)
            return jax.tree.leaves(new), state

        def written(part: list[int], new: list[Array], leaves: list[Array]) -> list[Array]:
            replica = Replica(leaves, base)
            for i, leaf in zip(part, new, strict=True):
                replica = replica.write(Piece(i), leaf)
            return replica.values

        def whole_step(part: list[int], carry: Any) -> Any:
            new, state = exchanged(part, Replica(carry[0], base), carry[1])
            if finish is not None:
                new, state = finished(new, state)
            return written(part, new, carry[0]), state

        def first_half(part: list[int], carry: Any) -> Any:
            """Parks the results in the carry, whose old values are not needed any more."""
            values, state = exchanged(part, Replica(carry[0], base), carry[1])
            parked = dict(zip(part, values, strict=True))
            return [parked.get(i, leaf) for i, leaf in enumerate(carry[0])], state

        def second_half(carry: Any) -> Any:
            new, state = finished(*carry)
            return written(everything, new, carry[0]), state

        min_bytes = _buckets.MAX_BYTES if uses_gloo() else _MIN_PART_BYTES
        everything = list(range(len(leaves)))
        parts = _buckets.parts(leaves, _buckets.part_bytes(leaves, min_bytes))
        if len(parts) > 1 and finish is None:
            stages = [functools.partial(whole_step, part) for part in parts]
        elif len(parts) > 1 and _can_park(leaves, base):
            stages = [*(functools.partial(first_half, part) for part in parts), second_half]
        else:
            stages = [functools.partial(whole_step, everything)]
        leaves, state = when_in_stages(is_due(round), stages, (leaves, state), axis_name)
        return structure.unflatten(leaves), state

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **extra_args: Any):
        round = _arguments.checked_round(owner, params, round, axis_name)
        return advance(updates, params, state, round, extra_args)

    def synchronise(
        params: Any, state: Any, *, round: Any = None, **extra_args: Any
    ) -> tuple[Any, Any]:
        round = _arguments.checked_round(owner, params, round, axis_name)
        return advance(params, None, state, round, extra_args)

    return Protocol(
        (lambda params: init(common_start(params, axis_name))) if has_outer and is_collective else init,
        update,
        "after",
        axis_name,
        goes_by_step=is_collective,
        make_apply=lambda local: _optimizer.then(local, synchronise),
        turns=Turns(is_due, period=period),
    )


class Replica(NamedTuple):
    """A worker's flattened parameters after the local step.

    In `update` they are `base + values`, the old parameters plus the updates. In `apply_gradients`,
    `base` is None.
    """

    values: list[Array]
    base: list[Array] | None

    def like(self, leaf: int) -> Array:
        """Returns an array with the dtype of a parameter."""
        return (self.base or self.values)[leaf]

    def read(self, piece: Piece) -> Array:
        """Returns a piece of the parameters, in float32 or wider."""
        values = piece.select(self.values[piece.leaf])
        if self.base is None:
            return at_least_float32(values)
        return updated_params(piece.select(self.base[piece.leaf]), values)

    def write(self, piece: Piece, new: Array) -> Replica:
        """Returns the replica with a piece of the parameters set to `new`."""
        values = list(self.values)
        old = self.values[piece.leaf]
        if self.base is None:
            new = cast_like(new, old)
        else:
            new = updates_towards(new, piece.select(self.base[piece.leaf]), old)
        values[piece.leaf] = piece.replace(old, new)
        return Replica(values, self.base)


def _can_park(leaves: list[Array], base: list[Array] | None) -> bool:
    """Whether the leaves have the dtypes of outer gradients, and so can hold them."""
    pairs = zip(leaves, base or leaves, strict=True)
    return all(leaf.dtype == param.dtype and leaf.dtype.itemsize >= 4 for leaf, param in pairs)


def _leafwise_fields(state: Any) -> dict[str, Any]:
    fields = getattr(state, "_fields", ())  # an empty state may be restored as None
    return {name: getattr(state, name) for name in fields if name != "optimizer"}


def _select(state: Any, part: list[int]) -> Any:
    """Returns the state with lists of some leaves in place of its trees."""
    fields = {name: jax.tree.leaves(tree) for name, tree in _leafwise_fields(state).items()}
    selected = {name: [leaves[i] for i in part] for name, leaves in fields.items()}
    return state._replace(**selected) if fields else state


def _merge(state: Any, part: list[int], selected: Any) -> Any:
    """Writes the leaves that `_select` took back into the state."""
    pieces = [Piece(i) for i in part]
    fields = _leafwise_fields(state)
    merged = {
        name: write_pieces(pieces, tree, getattr(selected, name)) for name, tree in fields.items()
    }
    return state._replace(**merged) if fields else state


def at_least_float32(tree: Any) -> Any:
    """Converts narrow leaves to float32."""
    return jax.tree.map(wire.at_least_float32, tree)


def cast_like(tree: Any, like: Any) -> Any:
    """Converts leaves to the dtypes of another tree, saturating instead of overflowing."""
    return jax.tree.map(lambda leaf, other: _finite.cast(leaf, other.dtype), tree, like)


def float32_shapes(params: Any) -> Any:
    """Returns the shapes of the parameters, with dtypes of float32 or wider."""
    return jax.eval_shape(at_least_float32, traffic.as_sent(params))


def float32_copy(params: Any) -> Any:
    """Copies the parameters for a state, in float32 or wider. The originals may be donated."""
    return jax.tree.map(lambda leaf: jnp.array(leaf, copy=True), at_least_float32(params))


def common_start(params: PyTree, axis_name: str) -> PyTree:
    """Returns worker 0's parameters if the worker axis is bound, and else these.

    Outer parameters move by the same amount on all workers, so a difference would stay for good.
    """
    try:
        workers = axis.bound(axis_name)
    except ValueError:
        return params

    device = workers.device()
    axes = axis.varying_over(workers.worker())

    def of_first(leaf: Array) -> Array:
        if axes - axis.varying_over(leaf):  # known to be equal
            return leaf
        if workers.replicas is not None:  # a sum, since an Explicit axis cannot be indexed
            is_first = (np.arange(workers.num_replicas) == 0).reshape(-1, *[1] * leaf.ndim)
            leaf = jnp.where(is_first, axis.stack_replicas(leaf, workers), 0).sum(axis=0)
        if workers.num_devices > 1:
            leaf = jax.lax.psum(
                jax.lax.select(device == 0, leaf, jnp.zeros_like(leaf)), workers.devices
            )
        return varying(leaf, axis_name) if axes else leaf

    return params if _are_equal.get() else jax.tree.map(of_first, float32_copy(params))


@contextlib.contextmanager
def equal_starts() -> Iterator[None]:
    """Tells `common_start` that the replicas are equal, so that it sends nothing."""
    with _are_equal.set(True):
        yield


def updated_params(params: Any, updates: Any) -> Any:
    """Returns `params + updates`, in float32 or wider."""
    params = at_least_float32(params)
    return jax.tree.map(jnp.add, params, optax.tree.cast_like(updates, params))


def displacement(outer: Any, point: Any, params: Any) -> Any:
    """Returns `point - φ`, with the outer parameters φ first rounded to the dtypes of `params`.

    Otherwise the rounding error would count as local progress, and cancel small outer steps.
    """

    def of_leaf(start: Array, end: Array, param: Array) -> Array:
        return _finite.difference(end, wire.round_to(start, param.dtype))

    return jax.tree.map(of_leaf, outer, point, params)


def updates_towards(point: Any, params: Any, updates: Any) -> Any:
    """Returns the updates that take `params` to `point`, in the dtypes of `updates`."""

    def of_leaf(new: Array, param: Array, update: Array) -> Array:
        if param.dtype == jnp.float16:  # its range is so small that an outer step can leave it
            new = _finite.cast(new, param.dtype).astype(new.dtype)
        return _finite.cast(_finite.difference(new, param.astype(new.dtype)), update.dtype)

    return jax.tree.map(of_leaf, point, params, updates)


def outer_update(
    outer: optax.GradientTransformation, gradient: Any, state: Any, params: Any, **extra_args: Any
) -> tuple[Any, Any]:
    """Steps an outer optimizer. Returns the new parameters and state, in their old dtypes."""
    updates, new_state = optax.with_extra_args_support(outer).update(
        gradient, state, params, **extra_args
    )
    new_params = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)
    return new_params, optax.tree.cast_like(new_state, state)
