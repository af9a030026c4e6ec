"""Detecting workers whose state is non-finite, and the step at which it became so."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import Bool, Int32

from gossip_jax._base._finite import is_finite as is_finite
from gossip_jax._base._mesh import on_own_mesh
from gossip_jax._base._typing import jitted
from gossip_jax._training.training import Update
from gossip_jax.schedules.rounds import Round


class Tracked(NamedTuple):
    """A worker's state, with the first step after which it held a NaN or an infinity."""

    state: Any  # one worker's state
    first_nonfinite_step: Int32[Array, ""]  # counted from 1; 0 while the state is finite


@on_own_mesh
@jitted()
def finite_workers(states: Any) -> Bool[Array, " W"]:
    """Whether each worker's state is finite, given stacked states with leaves [W, ...]."""
    return jax.vmap(is_finite)(states)


def track_nonfinite(update: Update) -> Update:
    """Wraps a training step so that it records when the state first becomes non-finite.

    The wrapped step takes and returns a `Tracked` state. It costs one more read of the state.
    """

    def tracking(tracked: Tracked, batch: Any, round: Round, key: Array) -> tuple[Tracked, Array]:
        state, first_step = tracked
        state, loss = update(state, batch, round, key)
        is_first = (first_step == 0) & ~is_finite(state)
        return type(tracked)(state, jnp.where(is_first, round.step, first_step)), loss

    return tracking
