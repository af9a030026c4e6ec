"""Code shared by the protocols that synchronise the parameters every τ steps.

Some of them keep *outer parameters* φ, the result of the last synchronisation. A worker's
*displacement* is its progress since then, `θ - φ`, from which an outer optimizer gets its gradient.
"""

import contextlib
import contextvars
import dataclasses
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
"""Maps values, a state and a round to new values and a new state. Values are float32 or wider."""

SGD_DEFAULTS = {"momentum": 0.9, "learning_rate": 0.01}
"""Defaults for `Spec.defaults`. With the thesis's local momentum of 0.99, an outer one overshoots."""

_MIN_PART_BYTES = 2**21  # a smaller part saves too little memory to pay for its own collective
# The weight of an inactive worker. It rounds to 0 in a mean, but a device that holds only inactive
# workers can still divide by it.
_NO_WEIGHT = 1e-20
_are_equal = contextvars.ContextVar("are_equal", default=False)  # true within `equal_starts`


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
      communicate: exchanges values between the workers, and returns its results and the new state.
        Without `finish`, the results are the new parameters. It must treat leaves independently: it
        gets a list of some of them, and the same leaves of the state.
      has_outer: whether the state has outer parameters, in its field `params`. If so, the call is
        `communicate(values, state, round)`, with the `displacement` times this worker's weight as the
        values. Otherwise it is `communicate(values, state, round, weights)`, with the parameters after
        the local step, and all workers' weights or None.
      is_collective: whether all workers get one result. A round's inactive workers add nothing to it.
      finish: if given, `finish(results, state, round, **extra_args)` maps all results of `communicate`,
        as one tree, to the new parameters and state. In DiLoCo, the results are the outer gradients,
        and `finish` steps the outer optimizer.
      start: if given, only steps after this one synchronise.

    Raises:
      ValueError: τ is out of range.
    """
    period = checks.period(owner, period)

    def is_due(round: Round) -> Array:
        due = round.step % period == 0
        if is_collective and round.inactive is not None:
            due &= ~round.inactive.all(axis=-1)
        if start is not None:
            due &= round.step > start
        return due

    def advance(
        tree: PyTree, base: PyTree | None, state: PyTree, round: Round, extra_args: dict[str, Any]
    ) -> tuple[PyTree, PyTree]:
        """Synchronises if due, and returns the new `tree` and state.

        `tree` holds updates to the parameters `base`, or the parameters themselves if `base` is None.
        """
        leaves, structure = jax.tree.flatten(tree)
        inactive = round.inactive if is_collective else None
        weights = extra_args.get("worker_weights")
        if inactive is not None:
            active_weights = jnp.float32(1) if weights is None else weights
            weights = jnp.where(inactive, _NO_WEIGHT, active_weights)
            weights = weights / weights.mean()  # so a plain mean of weighted values is a weighted mean
        synchronisation = _Synchronisation(
            communicate=communicate,
            finish=finish,
            has_outer=has_outer,
            axis_name=axis_name,
            structure=structure,
            base=None if base is None else jax.tree.leaves(base),
            round=round,
            inactive=inactive,
            weights=weights,
            extra_args=extra_args,
        )
        stages = synchronisation.stages(leaves)
        leaves, state = when_in_stages(is_due(round), stages, (leaves, state), axis_name)
        return structure.unflatten(leaves), state

    def update(
        updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **extra_args: Any
    ):
        round = _arguments.checked_round(owner, params, round, axis_name)
        return advance(updates, params, state, round, extra_args)

    def synchronise(
        params: PyTree, state: PyTree, *, round: Any = None, **extra_args: Any
    ) -> tuple[PyTree, PyTree]:
        """Like `update`, but for `apply_gradients`: it takes and returns parameters, not updates."""
        round = _arguments.checked_round(owner, params, round, axis_name)
        return advance(params, None, state, round, extra_args)

    def init_from_common_start(params: PyTree) -> PyTree:
        return init(common_start(params, axis_name))

    return Protocol(
        init_from_common_start if has_outer and is_collective else init,
        update,
        "after",
        axis_name,
        goes_by_step=is_collective,
        make_apply=lambda local: _optimizer.then(local, synchronise),
        turns=Turns(is_due, period=period),
    )


_Carry = tuple[list[Array], PyTree]
"""A list of leaves and the protocol's state. Between stages, the leaves are a `Replica`'s `values`."""


@dataclasses.dataclass(frozen=True, eq=False)
class _Synchronisation:
    """One synchronisation of a `periodic` protocol. The first four fields are as in `periodic`.

    A *part* is a list of indices of leaves that are exchanged together.
    """

    communicate: OuterStep
    finish: OuterStep | None
    has_outer: bool
    axis_name: str
    structure: Any  # the tree structure of the parameters
    base: list[Array] | None  # the old parameters if the leaves are updates, and otherwise None
    round: Round
    inactive: Array | None  # bool [W]: the workers that add nothing to the result
    weights: Array | None  # float [W]: each worker's weight in the result
    extra_args: dict[str, Any]  # the extra arguments of `update`

    def stages(self, leaves: list[Array]) -> list[Callable[[_Carry], _Carry]]:
        """Divides the work into stages, each of which frees its temporary memory before the next.

        Without `finish`, each part is one stage. `finish` needs the results of all parts, so these wait
        in the place of the leaves for a last stage. If the leaves' dtypes cannot hold the results, the
        whole synchronisation is a single stage.
        """
        min_bytes = _buckets.MAX_BYTES if uses_gloo() else _MIN_PART_BYTES
        parts = _buckets.parts(leaves, _buckets.part_bytes(leaves, min_bytes))
        whole = list(range(len(leaves)))
        if len(parts) > 1 and self.finish is None:
            return [functools.partial(self._exchange_and_write, part) for part in parts]
        if len(parts) > 1 and _can_hold_outer_gradients(leaves, self.base):
            exchanges = [functools.partial(self._exchange_and_hold, part) for part in parts]
            return [*exchanges, functools.partial(self._finish_and_write, whole)]
        return [functools.partial(self._exchange_and_write, whole)]

    def _exchange_and_write(self, part: list[int], carry: _Carry) -> _Carry:
        """Synchronises a part. If there is a `finish`, the part must hold all leaves."""
        leaves, state = carry
        results, state = self._exchange(part, leaves, state)
        new_params, state = self._finish(results, state)
        return self._write(part, new_params, leaves), state

    def _exchange_and_hold(self, part: list[int], carry: _Carry) -> _Carry:
        """Exchanges a part, and stores the results in place of its leaves, which are not read again."""
        leaves, state = carry
        results, state = self._exchange(part, leaves, state)
        result_of_leaf = dict(zip(part, results, strict=True))
        return [result_of_leaf.get(i, leaf) for i, leaf in enumerate(leaves)], state

    def _finish_and_write(self, whole: list[int], carry: _Carry) -> _Carry:
        """Completes the synchronisation, after `_exchange_and_hold` has run for every part."""
        results, state = carry
        new_params, state = self._finish(results, state)
        # The results stand in for the leaves, of which `_write` needs only the dtypes here.
        return self._write(whole, new_params, results), state

    def _exchange(self, part: list[int], leaves: list[Array], state: PyTree) -> _Carry:
        """Calls `communicate` for a part. Returns its results for that part, and the whole state."""
        replica = Replica(leaves, self.base)
        part_state = _select_leaves(state, part)
        values = [replica.read(Piece(i)) for i in part]
        if self.has_outer:
            values = displacement(part_state.params, values, [replica.like(i) for i in part])

        withheld_error: list[Array] = []
        if self.inactive is not None:
            is_inactive = self.inactive[axis.worker_index(self.axis_name)]
            # A negligible weight would not keep a diverged worker's NaN out of the mean.
            values = [jnp.where(is_inactive & ~jnp.isfinite(leaf), 0, leaf) for leaf in values]
            if hasattr(part_state, "error"):  # error feedback waits until the worker is active again
                withheld_error = [jnp.where(is_inactive, leaf, 0) for leaf in part_state.error]
                sent_error = [jnp.where(is_inactive, 0, leaf) for leaf in part_state.error]
                part_state = part_state._replace(error=sent_error)

        if self.has_outer:
            if self.weights is not None:
                weight = self.weights[axis.worker_index(self.axis_name)]
                values = [_finite.weighted(leaf, weight) for leaf in values]
            results, part_state = self.communicate(values, part_state, self.round)
        else:
            results, part_state = self.communicate(values, part_state, self.round, self.weights)

        if withheld_error:
            part_state = part_state._replace(error=optax.tree.add(part_state.error, withheld_error))
        return results, _merge_leaves(state, part, part_state)

    def _finish(self, results: list[Array], state: PyTree) -> _Carry:
        """Returns the new parameters and the state, given the results of `communicate`."""
        if self.finish is None:
            return results, state
        tree = self.structure.unflatten(results)
        new_params, state = self.finish(tree, state, self.round, **self.extra_args)
        return jax.tree.leaves(new_params), state

    def _write(self, part: list[int], new_params: list[Array], leaves: list[Array]) -> list[Array]:
        """Returns the replica's values, with the parameters of a part set to `new_params`."""
        replica = Replica(leaves, self.base)
        for i, leaf in zip(part, new_params, strict=True):
            replica = replica.write(Piece(i), leaf)
        return replica.values


class Replica(NamedTuple):
    """A worker's flattened parameters after the local step.

    In a protocol's `update` they are `base + values`, the old parameters plus the updates. Under
    `apply_gradients`, `base` is None, and `values` are the parameters themselves.
    """

    values: list[Array]
    base: list[Array] | None

    def like(self, leaf: int) -> Array:
        """Returns an array with the dtype of the parameter at the index `leaf`."""
        return self.values[leaf] if self.base is None else self.base[leaf]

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


def _can_hold_outer_gradients(leaves: list[Array], base: list[Array] | None) -> bool:
    """Whether the leaves have the dtypes of outer gradients: the parameters', and float32 or wider."""
    params = leaves if base is None else base
    pairs = zip(leaves, params, strict=True)
    return all(leaf.dtype == param.dtype and leaf.dtype.itemsize >= 4 for leaf, param in pairs)


def _leafwise_fields(state: PyTree) -> dict[str, Any]:
    """Returns the fields of a state that have the parameters' structure, by name."""
    fields = getattr(state, "_fields", ())  # an empty state may be restored as None
    return {name: getattr(state, name) for name in fields if name != "optimizer"}


def _select_leaves(state: PyTree, part: list[int]) -> PyTree:
    """Returns the state with lists of some leaves in place of its trees."""
    selected = {}
    for name, tree in _leafwise_fields(state).items():
        leaves = jax.tree.leaves(tree)
        selected[name] = [leaves[i] for i in part]
    return state._replace(**selected) if selected else state


def _merge_leaves(state: PyTree, part: list[int], selected: PyTree) -> PyTree:
    """Writes the leaves that `_select_leaves` took back into the state."""
    pieces = [Piece(i) for i in part]
    merged = {}
    for name, tree in _leafwise_fields(state).items():
        merged[name] = write_pieces(pieces, tree, getattr(selected, name))
    return state._replace(**merged) if merged else state


def at_least_float32(tree: PyTree) -> PyTree:
    """Converts narrow leaves to float32."""
    return jax.tree.map(wire.at_least_float32, tree)


def cast_like(tree: PyTree, like: PyTree) -> PyTree:
    """Converts leaves to the dtypes of another tree, saturating instead of overflowing."""
    return jax.tree.map(lambda leaf, other: _finite.cast(leaf, other.dtype), tree, like)


def float32_shapes(params: PyTree) -> PyTree:
    """Returns the shapes of the parameters, with dtypes of float32 or wider."""
    return jax.eval_shape(at_least_float32, traffic.as_sent(params))


def float32_copy(params: PyTree) -> PyTree:
    """Copies the parameters for a state, in float32 or wider. The originals may be donated."""
    return jax.tree.map(lambda leaf: jnp.array(leaf, copy=True), at_least_float32(params))


def common_start(params: PyTree, axis_name: str) -> PyTree:
    """Returns worker 0's parameters if the worker axis is bound, and otherwise `params`.

    The outer parameters start from the result. They move by the same amount on all workers, so an
    initial difference between workers would never shrink.
    """
    try:
        workers = axis.bound(axis_name)
    except ValueError:
        return params

    device = workers.device()
    worker_axes = axis.varying_over(workers.worker())

    def of_first_worker(leaf: Array) -> Array:
        # Under `check_vma`, a leaf's type may show that it is equal on all workers.
        if worker_axes - axis.varying_over(leaf):
            return leaf
        # The first of this device's workers is selected by a masked sum, since an Explicit axis cannot
        # be indexed. A second masked sum then selects the first device.
        if workers.replicas is not None:
            is_first = np.arange(workers.num_replicas) == 0
            is_first = is_first.reshape((-1,) + (1,) * leaf.ndim)
            leaf = jnp.where(is_first, axis.stack_replicas(leaf, workers), 0).sum(axis=0)
        if workers.num_devices > 1:
            summand = jax.lax.select(device == 0, leaf, jnp.zeros_like(leaf))
            leaf = jax.lax.psum(summand, workers.devices)
        return varying(leaf, axis_name) if worker_axes else leaf

    if _are_equal.get():
        return params
    return jax.tree.map(of_first_worker, float32_copy(params))


@contextlib.contextmanager
def equal_starts() -> Iterator[None]:
    """Tells `common_start` that the replicas are equal, so that it sends nothing."""
    with _are_equal.set(True):
        yield


def updated_params(params: PyTree, updates: PyTree) -> PyTree:
    """Returns `params + updates`, in float32 or wider."""
    params = at_least_float32(params)
    return jax.tree.map(jnp.add, params, optax.tree.cast_like(updates, params))


def displacement(outer: Any, point: PyTree, params: PyTree) -> PyTree:
    """Returns a worker's progress `point - φ`, from the outer parameters φ to its present `point`.

    φ is first rounded to the dtypes of `params`. Otherwise the rounding error would count as local
    progress, and cancel small outer steps.
    """

    def leaf_displacement(start: Array, end: Array, param: Array) -> Array:
        return _finite.difference(end, wire.round_to(start, param.dtype))

    return jax.tree.map(leaf_displacement, outer, point, params)


def updates_towards(point: PyTree, params: PyTree, updates: PyTree) -> PyTree:
    """Returns the updates that take `params` to `point`, in the dtypes of `updates`."""

    def leaf_update(new: Array, param: Array, update: Array) -> Array:
        if param.dtype == jnp.float16:  # its range is so small that an outer step can leave it
            new = _finite.cast(new, param.dtype).astype(new.dtype)
        return _finite.cast(_finite.difference(new, param.astype(new.dtype)), update.dtype)

    return jax.tree.map(leaf_update, point, params, updates)


def outer_update(
    outer: optax.GradientTransformation,
    gradient: PyTree,
    state: PyTree,
    params: PyTree,
    **extra_args: Any,
) -> tuple[PyTree, PyTree]:
    """Steps an outer optimizer. Returns the new parameters and state, in their old dtypes."""
    optimizer = optax.with_extra_args_support(outer)
    updates, new_state = optimizer.update(gradient, state, params, **extra_args)
    new_params = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)
    return new_params, optax.tree.cast_like(new_state, state)
