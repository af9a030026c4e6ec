"""`--participation`: samples the workers that take part in a period, and computes only those.

A device that holds several workers computes all of them in each step. So the steps are compiled for a
smaller **cohort**, whose rows are copied out of the state and back. If a device has more participants
than a cohort has places, several cohorts train in turn.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base.keys import Purpose
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Inputs, Steps, Wrapper
from gossip_jax.runner.util import xla

Send = Callable[[range, np.ndarray, np.ndarray], Inputs]
"""`send(steps, rows, trains)` puts a cohort's inputs on the devices.

`trains` is bool [steps, rows], and says which worker trains at which step.
"""


def num_sampled(fraction: float, num_workers: int) -> int:
    """Returns the number of participants: a fraction of the workers, rounded, at least 1."""
    return max(math.floor(fraction * num_workers + 0.5), 1)


def sampled(config: Resolved, present: Sequence[int], steps: np.ndarray) -> np.ndarray:
    """Returns bool [T, W]: who takes part in the period of each step. Steps are counted from 1.

    The sample is drawn among all W, so a worker that is lost or joins does not change it for the
    others. `present` lists the workers that are not lost. Only if none of them is sampled does another
    one take part.
    """
    num_workers = config.training.workers
    period_of_step = np.maximum(steps - 1, 0) // config.sync_period
    periods, row_of_step = np.unique(period_of_step, return_inverse=True)
    takes_part = np.zeros((len(periods), num_workers), bool)
    sample_size = num_sampled(config.communication.participation, num_workers)
    for row, period in zip(takes_part, periods.tolist(), strict=True):
        seed = np.random.SeedSequence(config.training.seed, spawn_key=(Purpose.PARTICIPATION, period))
        order = np.random.default_rng(seed).permutation(num_workers)  # The sample comes first.
        is_present = np.isin(order, present)
        num_participants = max(is_present[:sample_size].sum(), 1)
        row[order[is_present][:num_participants]] = True
    return takes_part[row_of_step]


@dataclasses.dataclass(frozen=True)
class Cohorts:
    """Moves rows between the placement of all workers (`whole`) and that of a cohort."""

    whole: gj.Placement
    fraction: float  # of the workers that train in a period
    _jit: xla.Jits = dataclasses.field(default_factory=xla.Jits)

    @functools.cached_property
    def placement(self) -> gj.Placement:
        """The placement of a cohort, which holds the fraction `share` of each device's workers."""
        workers_per_device = num_sampled(self.fraction, self.whole.workers_per_device)
        cohort_workers = workers_per_device * len(self.whole.devices)
        is_whole = cohort_workers == self.whole.num_workers
        return self.whole if is_whole else dataclasses.replace(self.whole, num_workers=cohort_workers)

    def divide(self, takes_part: np.ndarray) -> list[tuple[np.ndarray, np.ndarray]]:
        """Divides the participants, given as a bool for each row, into one cohort or more.

        Returns:
          For each cohort, its rows in the whole state, and which of them train. The other rows only
          fill the cohort up.
        """
        if self.placement is self.whole:
            return [(np.arange(len(takes_part)), takes_part)]
        workers_per_device = self.whole.workers_per_device
        cohort_size = self.placement.workers_per_device
        takes_part_by_device = takes_part.reshape(-1, workers_per_device)
        first_rows = workers_per_device * np.arange(len(takes_part_by_device))[:, None]
        # These are the rows of each device, with the participants first.
        rows = np.argsort(~takes_part_by_device, kind="stable") + first_rows
        num_participants = takes_part_by_device.sum(axis=1, keepdims=True)
        cohorts = []
        for start in range(0, max(num_participants.max(), 1), cohort_size):
            places = start + np.arange(cohort_size)
            # If a device has too few rows left for the last cohort, its first rows fill that up.
            cohort_rows = rows[:, places % workers_per_device]
            trains = places < num_participants
            cohorts.append((cohort_rows.ravel(), trains.ravel()))
        return cohorts

    def take(self, stacked: PyTree, rows: np.ndarray) -> PyTree:
        """Returns a cohort's rows."""
        if self.placement is self.whole:
            return stacked
        return self.placement.scatter(self._jit(_take)(stacked, self._within_devices(rows)))

    def put(self, stacked: PyTree, rows: np.ndarray, cohort: PyTree) -> PyTree:
        """Writes a cohort's rows back, in place."""
        if self.placement is self.whole:
            return cohort
        put = self._jit(_put, donate_argnums=0)
        return self.whole.scatter(put(stacked, self._within_devices(rows), cohort))

    def _within_devices(self, rows: np.ndarray) -> np.ndarray:
        """Converts rows of the whole state to indices within each device: [devices, cohort size]."""
        return rows.reshape(len(self.whole.devices), -1) % self.whole.workers_per_device


class Sampling(Wrapper):
    """Takes the steps of each cohort in turn, by the `inner` launcher of steps.

    A block is a range of steps whose inputs are put on the devices together.
    """

    def __init__(self, inner: Steps, cohorts: Cohorts, send: Send):
        super().__init__(inner)
        self._cohorts = cohorts
        self._send = send
        self._steps = range(0)
        self._divided: list[tuple[np.ndarray, Block]] = []  # the cohorts of the block of `_steps`

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes the same steps of a block, up to `limit`, for each cohort, and writes its rows back."""
        if block.steps != self._steps:
            self._divided = list(divided(block, self._cohorts, self._send))
            self._steps = block.steps
        whole = carry.state, carry.tally  # The tally holds each worker's sums of measurements.
        for rows, cohort_block in self._divided:
            state, tally = self._cohorts.take(whole, rows)
            after = self._inner.take(carry._replace(state=state, tally=tally), cohort_block, limit)
            whole = self._cohorts.put(whole, rows, (after.state, after.tally))
            limit = after.step  # The later cohorts stop where this one did.
        state, tally = whole
        return carry._replace(state=state, tally=tally, step=limit)


def divided(block: Block, cohorts: Cohorts, send: Send) -> Iterator[tuple[np.ndarray, Block]]:
    """Yields the rows of each cohort, and its block. `block.trains` is bool [steps, workers]."""
    for rows, takes_part in cohorts.divide(block.trains.max(axis=0)):
        trains = block.trains[:, rows] & takes_part
        yield rows, block._replace(trains=trains, inputs=send(block.steps, rows, trains))


def _by_device(leaf: Array, rows: Array) -> Array:
    """Reshapes [workers, ...] to [devices, workers per device, ...]. `rows` has a row per device."""
    return leaf.reshape(len(rows), len(leaf) // len(rows), *leaf.shape[1:])


def _take(stacked: PyTree, rows: Array) -> PyTree:
    """Copies a cohort out of stacked arrays. `rows` are [devices, cohort size], within each device."""
    take = jax.vmap(lambda on_device, rows: on_device[rows])
    return jax.tree.map(
        lambda leaf: take(_by_device(leaf, rows), rows).reshape(rows.size, *leaf.shape[1:]), stacked
    )


def _put(stacked: PyTree, rows: Array, cohort: PyTree) -> PyTree:
    """Writes a cohort into stacked arrays. `rows` are [devices, cohort size], within each device."""
    put = jax.vmap(lambda on_device, rows, new: on_device.at[rows].set(new, unique_indices=True))
    return jax.tree.map(
        lambda leaf, new: put(_by_device(leaf, rows), rows, _by_device(new, rows)).reshape(leaf.shape),
        stacked,
        cohort,
    )
