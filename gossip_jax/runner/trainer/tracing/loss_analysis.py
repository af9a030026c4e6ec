"""Finds from the trace of a loss whether it is random, and how it uses the model's state."""

from collections.abc import Container, Hashable, Set
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jaxtyping import PyTree

from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.trainer.tracing.traces import Trace, equations

_DRAWS = {"random_bits", "random_gamma", "rng_bit_generator", "rng_uniform"}
_COPIES = {"copy", "stop_gradient"}
_BODIES = ("jaxpr", "call_jaxpr", "body_jaxpr")  # parameters of `jit`, `checkpoint`, loops and the like


class Effects(NamedTuple):
    """What a loss does beside computing its value.

    Attributes:
      changes_state: whether it changes state that its value reads.
      collects_statistics: whether it changes floating-point state that its value does not read.
      is_random: whether its value depends on random numbers.
      streams: the paths of the random keys in the model's state that advance, alone or by a counter.
    """

    changes_state: bool
    collects_statistics: bool
    is_random: bool
    streams: frozenset[str]


class Dependencies(NamedTuple):
    """The dependencies of a loss's results. The leaves of the model's state are given by index.

    Attributes:
      of_leaf: for each leaf that changes, the leaves from which its new value is computed.
      reads_batch: the leaves whose new value is also computed from the batch.
      of_training: the leaves from which the loss and its gradient are computed.
    """

    of_leaf: dict[int, set[int]]
    reads_batch: set[int]
    of_training: set[int]

    def upstream(self, leaves: Set[int]) -> set[int]:
        """Returns these leaves, and all that affect them in any number of steps."""
        reached = set(leaves)
        for index in leaves:
            reached.update(self.of_leaf.get(index, ()))
        return reached if reached == leaves else self.upstream(reached)

    def downstream(self, leaves: Set[int]) -> set[int]:
        """Returns these leaves, and all that they affect in any number of steps."""
        reached = set(leaves) | {index for index, read in self.of_leaf.items() if read & leaves}
        return reached if reached == leaves else self.downstream(reached)


class TracedLoss:
    """Examines the trace of a loss.

    Args:
      trace: takes (frozen, params, state, batch, key), and returns ((loss, (state, values)), grads).
        The step may come before those arguments.
      first: the index of the state's first leaf among the leaves of the arguments.
    """

    def __init__(self, trace: Trace, first: int):
        self._trace = trace
        self._first = first
        (_, (state, self._values)), _ = trace.result
        self._leaves, self._structure = jax.tree.flatten_with_path(state)
        # The results begin with the loss and the state. A leaf is unchanged if it repeats its argument.
        origins = _origins(trace.jaxpr)[1 : 1 + len(self._leaves)] if self._leaves else []
        self._changed = {index for index, origin in enumerate(origins) if origin != first + index}

    def effects(self, scored: Container[str]) -> Effects:
        """Returns what the loss does beside computing its value.

        A loss may return additional values. Those named in `scored` count as part of its value.
        """
        jaxpr, is_read = self._part(loss=True, values={name: name in scored for name in self._values})
        primitives = {equation.primitive.name for equation, _ in equations(jaxpr)}
        dtypes = [leaf.dtype for _, leaf in self._leaves]
        # A key that never advances, by itself or by a counter as in NNX, is a constant of the model.
        has_counter = any(jnp.issubdtype(dtypes[index], jnp.integer) for index in self._changed)
        streams: set[str] = set()
        for index, (path, leaf) in enumerate(self._leaves):
            # An array that only looks like a raw key counts if the loss turns some array into a key.
            is_raw_key = worker_keys.may_be_key(leaf) and "random_wrap" in primitives
            advances = index in self._changed or has_counter
            if advances and (is_raw_key or worker_keys.is_typed_key(leaf)):
                streams.add(jax.tree_util.keystr(path))
        unread = [index for index in self._changed if not is_read[index]]
        reads_key = is_read[-1]
        return Effects(
            changes_state=any(is_read[index] for index in self._changed),
            collects_statistics=any(jnp.issubdtype(dtypes[index], jnp.floating) for index in unread),
            is_random=reads_key or bool(primitives & _DRAWS),
            streams=frozenset(streams),
        )

    def drifting(self, streams: Container[str]) -> tuple[int, ...]:
        """Returns the leaves of the state that affect training and differ between equal replicas.

        Such a leaf is computed from a worker's batch or random numbers, directly or through other
        leaves. `streams` holds the paths of the random keys that are meant to differ, and are left out.
        """
        if not self._changed:
            return ()
        paths = [jax.tree_util.keystr(path) for path, _ in self._leaves]
        keys = {index for index, path in enumerate(paths) if path in streams}

        # Go backwards from the loss and its gradient, and note from which arguments each changing leaf
        # is computed. The arguments are the leaves of the state, and then the batch and the key.
        inputs_of: dict[int, set[int]] = {}
        _, is_read = self._part(loss=True, grads=True)
        reached = _indices(is_read)
        while pending := (reached & self._changed) - keys - inputs_of.keys():
            for index in pending:
                _, is_read = self._part(state=self._only(index))
                inputs_of[index] = _indices(is_read)
                reached |= inputs_of[index]

        # Go forwards from the arguments that differ between workers.
        batch_and_key = {index for index in reached if index >= len(self._leaves)}
        differing = keys | batch_and_key
        while True:
            affected = {index for index, inputs in inputs_of.items() if inputs & differing}
            if affected <= differing:
                return tuple(sorted(differing & inputs_of.keys()))
            differing |= affected

    def dependencies(self) -> Dependencies:
        """Returns from what each leaf of the state that the loss changes is computed."""
        num_leaves = len(self._leaves)
        of_leaf: dict[int, set[int]] = {}
        reads_batch: set[int] = set()
        for index in self._changed:
            _, is_read = self._part(state=self._only(index))
            of_leaf[index] = _indices(is_read[:num_leaves])
            if any(is_read[num_leaves:-1]):
                reads_batch.add(index)
        _, is_read = self._part(loss=True, grads=True)
        return Dependencies(of_leaf, reads_batch, _indices(is_read[:num_leaves]))

    def code_of_leaf(self, index: int) -> Hashable:
        """Returns a cache key for the operations and constants that compute a leaf's new value."""
        jaxpr, _ = self._part(state=self._only(index))
        return self._trace.with_jaxpr(jaxpr).code

    def _only(self, index: int) -> PyTree:
        """Returns a tree like the state, in which one leaf is marked."""
        return self._structure.unflatten(other == index for other in range(len(self._leaves)))

    def _part(
        self, loss: bool = False, state: PyTree = False, values: PyTree = False, grads: bool = False
    ) -> tuple[Jaxpr, list[bool]]:
        """Returns the jaxpr of the results that are marked True, and which arguments it reads.

        The list has a flag for each leaf of the state, then for each of the batch, and last the key.
        """
        jaxpr, is_read = self._trace.part(((loss, (state, values)), grads))
        return jaxpr, is_read[self._first :]


def _indices(flags: list[bool]) -> set[int]:
    return {index for index, flag in enumerate(flags) if flag}


def _origins(jaxpr: Jaxpr) -> list[int | None]:
    """Returns, for each result, the index of the argument that it repeats; None if it is computed.

    Transformations such as `nnx.remat` return every variable, also those that have not changed.
    """
    known: dict[Var, int | None] = {variable: index for index, variable in enumerate(jaxpr.invars)}

    def origin(variable: Var | Literal) -> int | None:
        return None if isinstance(variable, Literal) else known.get(variable)

    for equation in jaxpr.eqns:
        for result, place in zip(equation.outvars, _repeated(equation), strict=False):
            known[result] = None if place is None else origin(equation.invars[place])
    return [origin(variable) for variable in jaxpr.outvars]


def _repeated(equation: JaxprEqn) -> list[int | None]:
    """Returns, for each result of an equation, the index of the operand that it repeats, or None.

    The list is empty if the equation is no copy and has no body, so that all results are computed.
    """
    if equation.primitive.name in _COPIES:
        return [0]
    params = equation.params
    origins_of_bodies = []
    bodies = params.get("branches") or [params[name] for name in _BODIES if name in params]
    for body in bodies:
        jaxpr = getattr(body, "jaxpr", body)
        # A body gets the last operands. Before them may come the index of a conditional's branch, or
        # the constants of a loop's condition.
        num_skipped = len(equation.invars) - len(jaxpr.invars)
        origins_of_bodies.append(
            [None if origin is None else num_skipped + origin for origin in _origins(jaxpr)]
        )
    # A result repeats an operand only if it does so in all branches.
    return [
        places[0] if len(set(places)) == 1 else None for places in zip(*origins_of_bodies, strict=True)
    ]
