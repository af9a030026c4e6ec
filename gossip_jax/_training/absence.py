"""Worker dropout: workers that skip steps, neither training nor communicating.

Like a round, the set of inactive workers is a value that all workers share (bool [W]), so no message is
needed to agree on it.

A round has one of two forms. A *peer round* names each worker's peer in `Round.peer`, with -1 for none.
A *route round* names the graph's routes that are in use, and lists absences in `Round.inactive`.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Bool, Key

from gossip_jax import exchange
from gossip_jax._base import axis, checks, keys, limits
from gossip_jax._base._mesh import as_constant
from gossip_jax._base._typing import Values, jitted
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import Update
from gossip_jax.schedules.rounds import Round


def draw_absences(
    key: Key[Array, ""], first_step: ArrayLike, num_updates: int, num_workers: int, rate: ArrayLike
) -> Bool[Array, "T W"]:
    """Draws which workers are inactive, independently for each worker and each of T steps.

    Args:
      key: the run's key.
      first_step: the first of the steps, counted from 1.
      num_updates: T, the number of steps.
      num_workers: W, the number of workers.
      rate: the probability of being inactive, in [0, 1].

    Returns:
      bool [T, W].

    Raises:
      ValueError: the rate or W is out of range.
    """
    rate = checks.in_range("draw_absences", "rate", rate, "[0, 1]")
    num_workers = limits.checked_workers("draw_absences", num_workers)
    return _draw(as_constant(key), first_step, num_updates, num_workers, rate)


@jitted("num_updates", "num_workers")
def _draw(
    key: Key[Array, ""], first_step: ArrayLike, num_updates: int, num_workers: int, rate: ArrayLike
) -> Bool[Array, "T W"]:
    key = keys.pinned(keys.derive(key, Purpose.ABSENCE))
    steps = jnp.asarray(first_step) + jnp.arange(num_updates, dtype=jnp.int32)

    def coins(step: Array) -> Array:
        return jax.random.uniform(jax.random.fold_in(key, step), (num_workers,), jnp.float32)

    with jax.threefry_partitionable(True):  # the same on all workers whatever the user's setting is
        return jax.vmap(coins)(steps) < rate


def mask_workers(rounds: Round, absent: Values) -> Round:
    """Removes all contacts of inactive workers from rounds, whichever side initiated them.

    `local_sgd`, `diloco` and their relatives average only the active workers, and give all the result.
    They need a route round, such as `rounds.silent_round`: a peer round holds only contacts.

    Args:
      rounds: a round, or stacked rounds, of W workers.
      absent: bool [W], or [..., W] for stacked rounds: true for each inactive worker.

    Raises:
      ValueError: `absent` has another dtype or shape.
    """
    absent = jnp.asarray(as_constant(absent))
    if absent.dtype != bool or absent.shape[-1:] != (rounds.num_workers,):
        raise ValueError(
            f"mask_workers: absent must be bool [..., {rounds.num_workers}], true for each worker that "
            f"is inactive; got {absent.dtype} {list(absent.shape)}"
        )
    absent = jnp.broadcast_to(absent, (*rounds.step.shape, rounds.num_workers))
    if rounds.peer is None:
        inactive = absent if rounds.inactive is None else rounds.inactive | absent
        return rounds.replace(inactive=inactive)
    peer_is_absent = jnp.take_along_axis(absent, jnp.maximum(rounds.peer, 0), axis=-1)
    return rounds.replace(peer=jnp.where(absent | peer_is_absent, -1, rounds.peer))


def restrict_to(rounds: Round, workers: Sequence[int]) -> Round:
    """Restricts rounds to some of the workers, which are renumbered from 0.

    The contacts are those that `mask_workers` leaves if all other workers are inactive. The result is
    for a program that no longer has the other workers.

    Args:
      rounds: a round, or stacked rounds, of W workers.
      workers: the remaining workers, in ascending order.
    """
    graph = rounds.graph.subgraph(workers)
    if rounds.peer is None:
        inactive = None if rounds.inactive is None else rounds.inactive[..., list(workers)]
        return rounds.replace(graph=graph, inactive=inactive)
    renumbered = np.full(rounds.num_workers + 1, -1, np.int32)  # the last entry maps -1 to -1
    renumbered[list(workers)] = range(len(workers))
    peer = jnp.asarray(renumbered)[rounds.peer[..., list(workers)]]
    return rounds.replace(graph=graph, peer=peer)


def skip_inactive(
    update: Update,
    absent: Values,
    first_step: ArrayLike,
    axis_name: str = "workers",
) -> Update:
    """Wraps a training step so that an inactive worker's state is unchanged, and its loss is 0.

    In a round that is known to be silent at compile time, as in `train_epoch`, an inactive worker
    computes nothing, so a straggler can catch up. In other rounds its result is discarded.

    Call the wrapped step with rounds that went through `mask_workers`. Do not use it with protocols in
    which all workers synchronise, because those wait for every worker.

    Args:
      update: one worker's step, `(state, batch, round, key) -> (state, loss)`.
      absent: bool [T, W], equal on all workers. After these T steps, all workers are active.
      first_step: the step of the first row of `absent`.
      axis_name: the worker axis.
    """
    # JAX clamps indices, so an extra row without inactive workers serves all later steps.
    absences = jnp.pad(jnp.asarray(as_constant(absent)), ((0, 1), (0, 0)))

    def update_if_active(state: Any, batch: Any, round: Round, key: Array) -> tuple[Any, Array]:
        table = jnp.asarray(as_constant(absences))
        is_absent = table[round.step - first_step, axis.worker_index(axis_name)]
        if round.is_silent:
            _, loss = jax.eval_shape(update, state, batch, round, key)
            zero = exchange.varying(jnp.zeros(loss.shape, loss.dtype), axis_name)
            return lax.cond(is_absent, lambda: (state, zero), lambda: update(state, batch, round, key))
        new_state, loss = update(state, batch, round, key)
        # A select, not a conditional: every worker must reach the collectives of an exchange.
        unchanged = state, jnp.zeros_like(loss)
        return jax.tree.map(
            lambda before, after: jnp.where(is_absent, before, after), unchanged, (new_state, loss)
        )

    return update_if_active
