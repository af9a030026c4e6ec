"""The interface of a communication schedule."""

from typing import Protocol

import numpy as np
from jax import Array
from jax.typing import ArrayLike
from jaxtyping import Float64, Key

from gossip_jax.graphs._graph import Graph
from gossip_jax.schedules.rounds import Round


class CommunicationSchedule(Protocol):
    """A pure function from a key and a step to a `Round`.

    Equal keys and steps give bit-identical rounds on every worker, whatever JAX's settings are. Workers
    that disagreed on a round would deadlock.
    """

    @property
    def num_workers(self) -> int:
        """W, the number of workers."""
        ...

    @property
    def period(self) -> int:
        """τ: workers can communicate only at steps that are multiples of it."""
        ...

    @property
    def graph(self) -> Graph:
        """The graph of its rounds."""
        ...

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        """Draws the round of a step (counted from 1) from the key that all workers share."""
        ...

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        """The probability that each route is in use, at a multiple of the period."""
        ...

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        """The probability that workers i and k are in contact, at a multiple of the period."""
        ...
