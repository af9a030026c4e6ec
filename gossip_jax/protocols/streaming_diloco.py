"""Streaming DiLoCo (Douillard et al., 2025, https://arxiv.org/abs/2501.18512): DiLoCo by fragments.

every τ/P steps, for one of P fragments f in turn:  Δ_f = (1/W) Σ_k (φ - θ_k - u_k)_f
delay steps later:  φ_f ← outer(φ_f, Δ_f),    θ_f ← m θ_f + (1 - m) φ_f

φ are the outer parameters, and m is the option `merge`. A *fragment* is a list of *pieces*, each a leaf
of the parameters or some of its rows. A fragment's *turn* is a step at which it is sent.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import Key

from gossip_jax import exchange
from gossip_jax._base import _finite, checks, limits
from gossip_jax._base._mesh import with_auto_axes
from gossip_jax._base._typing import PyTree
from gossip_jax.compression import Compressor
from gossip_jax.protocols import _outer
from gossip_jax.protocols._fragments import (
    Pattern,
    Piece,
    check_pattern,
    partition,
    read_pieces,
    write_pieces,
)
from gossip_jax.protocols._outer import Replica
from gossip_jax.protocols.diloco import (
    DEFAULTS,
    MESSAGE_OPTIONS,
    OUTER,
    OuterMean,
    check_outer,
    from_options,
    mean_from_options,
    nesterov,
)
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import Option, Spec, _arguments, _optimizer, communication_period
from gossip_jax.spec._protocol import Protocol, Turns, built_in

_NAME = "streaming_diloco"


class StreamingState(NamedTuple):
    """State of `streaming_diloco`. All fields but `error` are equal on all workers."""

    params: PyTree  # the outer parameters φ: the parameters' structure, in float32 or wider
    # The outer optimizer's state for the whole of φ. Its arrays that do not mirror a parameter, such as
    # step counts, have a last axis with one entry per fragment.
    optimizers: PyTree
    flight: PyTree  # the outer gradients Δ that were sent but not applied, like φ; None without a delay
    error: PyTree = None  # this worker's error-feedback buffer, like φ; None without a compressor


class ChosenState(StreamingState):
    """A `StreamingState` for the pattern "contiguous" or a user's pattern.

    The class tells `upgrade_state` how the parameters are split. Version 0.2.0 used whole leaves as
    fragments, so its states cannot continue with every pattern.
    """

    __slots__ = ()


class InterleavedState(StreamingState):
    """A `StreamingState` for the pattern "sliced" or "strided", which `upgrade_state` must know."""

    __slots__ = ()


def _state_class(pattern: Any) -> type[StreamingState]:
    """Returns the class that records `pattern`. The default, None or "auto", has the base class."""
    if pattern is None:
        return StreamingState
    if not isinstance(pattern, str) or pattern == "contiguous":
        return ChosenState
    return StreamingState if pattern == "auto" else InterleavedState


@built_in
def streaming_diloco(
    outer: optax.GradientTransformation | None = None,
    period: int = 100,
    fragments: int = 4,
    delay: int = 0,
    merge: float = 0.0,
    axis_name: str = "workers",
    pattern: Any = None,
    wire_dtype: Any = None,
    compressor: Compressor | None = None,
    key: Key[Array, ""] | None = None,
) -> Protocol:
    """Streaming DiLoCo: `diloco` on one fragment of the parameters at a time, optionally delayed.

    The parameters are split into P fragments. Every `τ / P` steps, the outer gradient of the next
    fragment is averaged over workers. `delay` steps later the outer optimizer applies it, and every
    worker continues from `m θ + (1 - m) φ` in that fragment, where m is `merge`. This sends as many
    bytes as `diloco`, but only one fragment at a time. With one fragment, no delay and m = 0 it is
    `diloco`.

    Fragment 1 is sent first, at step τ / P, and fragment 0 at step τ; each delay starts at a multiple
    of τ / P. (torchft starts with fragment 0, and its delays end at such a multiple.) The delay saves
    no time here, because everything runs in one program; it is there to study its effect on training.
    The state holds φ and the outer momentum, and one more copy of the parameters if there is a delay.

    Args:
      outer: any optax optimizer. It sees the parameters' own tree, and its schedules count the outer
        steps of each fragment. Default: SGD with learning rate 0.7 and Nesterov momentum 0.9.
      period: the communication period τ, a multiple of `fragments`.
      fragments: P, from 1 to `limits.MAX_FRAGMENTS`.
      delay: the steps between sending and applying a fragment: 0 or more, and less than τ / P.
      merge: m, in [0, 1): the weight of a worker's own parameters.
      axis_name: the worker axis.
      pattern: how the parameters are split. "contiguous": runs of whole leaves, of about equal size;
        fragments may stay empty. "sliced": each leaf is cut into P blocks along its first axis, which
        suits layers that are stacked for `lax.scan`. "strided": layer n goes to fragment n mod P, where
        n is the first number in a leaf's path, or the row of a stacked model. A model counts as stacked
        if most of it is in arrays of three or more axes whose first is a multiple of P. Default, or
        "auto": "sliced" for a stacked model that would have empty fragments, otherwise "contiguous".
        Or your own: a pytree of fragment numbers with the parameters' structure or a prefix of it, or a
        function from the parameters to one. A NumPy array as a leaf gives a number for each row.
      wire_dtype: "bfloat16" or "float16", as in `diloco`.
      compressor: a compressor with error feedback, as in `diloco`.
      key: the key of random compressors, equal on all workers. Default: `gj.keys.run_key(0)`.

    Returns:
      A protocol that goes after the optimizer and needs no communication schedule. Its state is a
      `StreamingState`. All replicas must start equal.

    Raises:
      ValueError: an argument is out of range. In `update`: `pattern` does not fit the parameters,
        `params` or `round` is missing, or the round is for another number of workers.
      TypeError: `outer` is not an optimizer, or `compressor` not a `Compressor`. In `update`: a
        parameter is not floating point.

    Examples:
      >>> import gossip_jax as gj
      >>> protocol = gj.streaming_diloco(optax.sgd(1.0), period=2, fragments=2)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), protocol)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = [jnp.zeros(2)] * 2, [jnp.array([2.0, 6.0])] * 2  # two leaves, two workers
      >>> [leaf.tolist() for leaf in gj.place(2, "vmap").map(step)(params, grads)]  # fragment 1's turn
      [[-1.0, -3.0], [-2.0, -2.0]]

    References:
      Douillard et al., *Streaming DiLoCo with overlapping communication*, 2025
      (https://arxiv.org/abs/2501.18512)
    """
    outer = nesterov() if outer is None else outer
    check_outer(_NAME, outer)
    count = checks.at_least_one(_NAME, "fragments", fragments)
    limits.check(_NAME, "fragments", count, limits.MAX_FRAGMENTS)
    period = checks.period(_NAME, period)
    is_known = isinstance(period, int)  # a traced period cannot be checked
    if is_known and period % count:
        raise ValueError(f"{_NAME}: period must be a multiple of fragments, {count}; got {period}")
    if not isinstance(delay, int) or delay < 0 or (is_known and delay >= period // count):
        raise ValueError(
            f"{_NAME}: delay must be a whole number in [0, {period // count}), less than period / "
            f"fragments; got {delay!r}"
        )
    merge = checks.in_range(_NAME, "merge", merge, "[0, 1)")
    check_pattern(_NAME, pattern)
    mean = OuterMean(_NAME, axis_name, wire_dtype, compressor, key)
    stream = _Stream(outer, mean, count, period // count, delay, merge, pattern, axis_name)
    return Protocol(
        stream.init,
        stream.update,
        "after",
        axis_name,
        goes_by_step=True,
        make_apply=lambda local: _optimizer.then(local, stream.synchronise),
        turns=Turns(stream.is_due),
    )


@dataclasses.dataclass(frozen=True, eq=False)
class _Stream:
    """The checked arguments of `streaming_diloco`, and its steps."""

    outer: optax.GradientTransformation
    mean: OuterMean
    count: int  # the number of fragments
    interval: int  # the steps from one fragment's turn to the next fragment's
    delay: int
    merge: Any
    pattern: Any
    axis_name: str

    def is_due(self, rounds: Round) -> Array:
        """Returns for each round whether a fragment is sent, or one was due `delay` steps before."""
        return (rounds.step % self.interval == 0) | ((rounds.step - self.delay) % self.interval == 0)

    def init(self, params: PyTree) -> StreamingState:
        start = _outer.float32_copy(_outer.common_start(params, self.axis_name))
        optimizers = _init_outer(self.outer, start, self.count)
        flight = jax.tree.map(jnp.zeros_like, start) if self.delay else None
        state_class = _state_class(self.pattern)
        return state_class(start, optimizers, flight, self.mean.init_error(start))

    def update(
        self, updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any
    ):
        round = _arguments.checked_round(_NAME, params, round, self.axis_name)
        _arguments.refuse_masked(_NAME, round)
        return self._advance(updates, jax.tree.leaves(params), state, round)

    def synchronise(
        self, params: PyTree, state: PyTree, *, round: Any = None, **_: Any
    ) -> tuple[PyTree, PyTree]:
        """Like `update`, but for `apply_gradients`: it takes and returns parameters, not updates."""
        round = _arguments.checked_round(_NAME, params, round, self.axis_name)
        _arguments.refuse_masked(_NAME, round)
        return self._advance(params, None, state, round)

    def _advance(
        self, tree: PyTree, base: PyTree, state: StreamingState, round: Round
    ) -> tuple[PyTree, PyTree]:
        """Sends and applies the fragments that are due, and returns the new `tree` and state.

        `tree` holds updates to the parameter leaves `base`, or the parameters if `base` is None.
        """
        values, structure = jax.tree.flatten(tree)
        if not values:
            return tree, state
        # Version 0.2.0 stored a list with an outer state for each fragment.
        if isinstance(state.optimizers, list) and not isinstance(self.outer.init(state.params), list):
            raise ValueError(
                f"{_NAME}: the state does not fit the outer optimizer. If it has an outer state for "
                'each fragment, pass pattern="contiguous", and convert it with gj.upgrade_state'
            )
        fragments = partition(_NAME, state.params, self.count, self.pattern)

        def send(fragment: int, replica: Replica, state: PyTree, round: Round) -> PyTree:
            gradients, state = self._average(fragments[fragment], replica, state, round)
            flight = write_pieces(fragments[fragment], state.flight, gradients)
            return replica, state._replace(flight=flight)

        def receive(fragment: int, replica: Replica, state: PyTree, round: Round) -> PyTree:
            gradients = read_pieces(fragments[fragment], state.flight)
            return self._apply(fragment, fragments[fragment], gradients, replica, state)

        def send_and_receive(fragment: int, replica: Replica, state: PyTree, round: Round) -> PyTree:
            gradients, state = self._average(fragments[fragment], replica, state, round)
            return self._apply(fragment, fragments[fragment], gradients, replica, state)

        def on_auto_axes(run: Callable[..., Any], carry: PyTree) -> PyTree:
            """Returns `run(carry, base, round)`, with XLA choosing the shardings within it."""
            return with_auto_axes(run, (carry, base, round), like=carry)

        def run_if_due(step: Array, action: Callable[..., Any], carry: PyTree) -> PyTree:
            """Runs `action` for the fragment whose turn is at `step`, if there is one.

            `action(fragment, replica, state, round)` returns the new replica and state. `carry` and the
            result are the pair of the replica's values and the state.
            """

            def run(fragment: int, carry: PyTree, base: PyTree, round: Round) -> PyTree:
                values, state = carry
                replica, state = action(fragment, Replica(values, base), state, round)
                return replica.values, state

            def select(carry: PyTree) -> PyTree:
                # Unlike `lax.switch`, a conditional for each fragment does not copy the others.
                for fragment, pieces in enumerate(fragments):
                    if not pieces:
                        continue
                    is_turn = (step // self.interval) % self.count == fragment
                    change = functools.partial(on_auto_axes, functools.partial(run, fragment))
                    carry = exchange.when(is_turn, change, carry, self.axis_name)
                return carry

            is_any_turn = (step > 0) & (step % self.interval == 0)
            return exchange.when(is_any_turn, select, carry, self.axis_name)

        carry = values, state
        if self.delay:
            carry = run_if_due(round.step - self.delay, receive, carry)
            carry = run_if_due(round.step, send, carry)
        else:
            carry = run_if_due(round.step, send_and_receive, carry)
        values, state = carry
        return structure.unflatten(values), state

    def _average(
        self, pieces: Sequence[Piece], replica: Replica, state: StreamingState, round: Round
    ) -> tuple[list[Array], StreamingState]:
        """Returns each piece's mean outer gradient, and the state with the new compression error."""
        templates = [replica.like(piece.leaf) for piece in pieces]
        points = [replica.read(piece) for piece in pieces]
        changes = _outer.displacement(read_pieces(pieces, state.params), points, templates)
        local_gradients = [-change for change in changes]
        if state.error is None:
            gradients, _ = self.mean(local_gradients, None, round)
            return gradients, state
        gradients, error = self.mean(local_gradients, read_pieces(pieces, state.error), round)
        return gradients, state._replace(error=write_pieces(pieces, state.error, error))

    def _apply(
        self,
        fragment: int,
        pieces: Sequence[Piece],
        gradients: Sequence[Array],
        replica: Replica,
        state: StreamingState,
    ) -> tuple[Replica, StreamingState]:
        """Runs the outer step of a fragment, and merges the result into the replica."""
        new_outer, optimizers = _step_outer(
            self.outer, fragment, pieces, gradients, state.optimizers, state.params
        )
        may_merge = not isinstance(self.merge, float) or self.merge != 0  # a traced m may be nonzero
        for piece, outer_values in zip(pieces, new_outer, strict=True):
            merged = outer_values
            if may_merge:  # φ + m (θ - φ)
                merge = jnp.asarray(self.merge, float)
                merged = outer_values + _finite.scaled_difference(
                    merge, replica.read(piece), outer_values
                )
            replica = replica.write(piece, merged)
        params = write_pieces(pieces, state.params, new_outer)
        return replica, state._replace(params=params, optimizers=optimizers)


def _init_outer(outer: optax.GradientTransformation, params: PyTree, num_fragments: int) -> PyTree:
    """Returns the state of an outer optimizer that steps one fragment at a time, and sees all of φ.

    The state keeps its usual structure. Arrays that mirror a parameter, such as a momentum, are
    stored once, and each fragment changes only its pieces of them. Every other array, such as a step
    count, has a copy for each fragment, along a new last axis.
    """
    state = outer.init(params)
    leaves, structure = jax.tree.flatten(state)
    stored = []
    for leaf, param_index in zip(leaves, _mirrored_parameters(state, params), strict=True):
        if param_index is None:
            stored.append(jnp.stack([leaf] * num_fragments, axis=-1))
        else:
            stored.append(leaf)
    return structure.unflatten(stored)


def _step_outer(
    outer: optax.GradientTransformation,
    fragment: int,
    pieces: Sequence[Piece],
    gradients: Sequence[Array],
    state: PyTree,
    params: PyTree,
) -> tuple[list[Array], Any]:
    """Steps one fragment. The outer gradient is zero elsewhere, and XLA drops the work done there.

    Args:
      outer: the outer optimizer.
      fragment: the fragment's number.
      pieces: its pieces.
      gradients: the outer gradient of each piece.
      state: from `_init_outer` or an earlier step.
      params: the outer parameters.

    Returns:
      The new outer parameters of each piece, and the new state.
    """
    mirrored = _mirrored_parameters(jax.eval_shape(outer.init, params), params)
    stored, structure = jax.tree.flatten(state)
    fragment_state = [
        leaf[..., fragment] if param_index is None else leaf
        for leaf, param_index in zip(stored, mirrored, strict=True)
    ]
    zeros = jax.tree.map(jnp.zeros_like, params)
    full_gradient = write_pieces(pieces, zeros, gradients)
    new_params, new_state = _outer.outer_update(
        outer, full_gradient, structure.unflatten(fragment_state), params
    )
    piece_of_leaf = {piece.leaf: piece for piece in pieces}

    def store(old: Array, new: Array, param_index: int | None) -> Array:
        """Returns the old leaf of the state, with this fragment's part taken from the new leaf."""
        if param_index is None:
            return old.at[..., fragment].set(new)
        piece = piece_of_leaf.get(param_index)
        return old if piece is None else piece.replace(old, piece.select(new))

    changes = zip(stored, jax.tree.leaves(new_state), mirrored, strict=True)
    state = structure.unflatten([store(old, new, param_index) for old, new, param_index in changes])
    return read_pieces(pieces, new_params), state


def _mirrored_parameters(state: PyTree, params: PyTree) -> list[int | None]:
    """Returns the index of the parameter that each leaf of an optimizer state mirrors, or None.

    A leaf mirrors a parameter if it has that parameter's shape and place, in a subtree with the
    parameters' structure. `optax.masked` puts a `MaskedNode`, which is no leaf, in some of the places.
    """

    def is_masked(node: Any) -> bool:
        return isinstance(node, optax.MaskedNode)

    slots, structure = jax.tree.flatten(params, is_leaf=is_masked)

    def is_like_params(node: Any) -> bool:
        return jax.tree.structure(node, is_leaf=is_masked) == structure

    mirrored: list[int | None] = []
    for node in jax.tree.leaves(state, is_leaf=is_like_params):
        if not is_like_params(node):
            mirrored.append(None)
            continue
        param_index = 0
        for leaf, param in zip(jax.tree.leaves(node, is_leaf=is_masked), slots, strict=True):
            if not is_masked(leaf):
                is_mirror = not is_masked(param) and jnp.shape(leaf) == jnp.shape(param)
                mirrored.append(param_index if is_mirror else None)
            if not is_masked(param):
                param_index += 1
    return mirrored


def _traffic(
    rounds: Round, params: PyTree, period: int, fragments: int, pattern: Any = None, **options: Any
) -> Traffic:
    mean = mean_from_options(_NAME, **options)
    shapes = _outer.float32_shapes(params)
    interval = period // fragments
    is_due = traffic.is_sync_step(rounds, interval)
    fragment_of_round = np.asarray(rounds.step) // interval % fragments
    total = traffic.Traffic.zero(rounds.num_workers)
    for fragment, pieces in enumerate(partition(_NAME, shapes, fragments, pattern)):
        if pieces:
            sent = jax.eval_shape(functools.partial(read_pieces, pieces), shapes)
            fragment_rounds = traffic.select_rounds(rounds, is_due & (fragment_of_round == fragment))
            total += mean.count_traffic(fragment_rounds, sent)
    return total


SPEC = Spec(
    factory=streaming_diloco,
    label="streaming DiLoCo",
    summary="DiLoCo on one fragment of the parameters at a time, optionally with a delay",
    when="Like diloco, when the peak bandwidth must be lower.",
    rounds="none",
    traffic=_traffic,
    options=(
        *OUTER,
        communication_period(100),
        Option("fragments", int, "Number of fragments; --period must be a multiple of it.", 4),
        Option("delay", int, "Steps between sending and applying a fragment.", 0),
        Option("merge", float, "Weight of a worker's own parameters when a fragment is applied.", 0.0),
        Option("pattern", Pattern, "How the parameters are split into fragments.", shown="auto"),
        *MESSAGE_OPTIONS,
    ),
    make=functools.partial(from_options, streaming_diloco),
    needs_all=True,
    can_resize=True,
    defaults=DEFAULTS,
)
