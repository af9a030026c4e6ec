"""`Steps`: all that the loop knows about how steps are launched.

A block is a range of K steps whose inputs are put on the devices together. B is the batch size.
"""

from typing import NamedTuple, Protocol

import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.progress import exchange_state
from gossip_jax.runner.trainer.progress.state import Shares
from gossip_jax.runner.trainer.update.step import Shared, Tally


class Carry(NamedTuple):
    """What each launch hands to the next.

    If S runs train together, stacked values have the shape [W, S, ...].
    """

    state: WorkerState
    tally: Tally  # the measurements that each worker accumulates, such as its loss
    step: int  # the number of steps that have been started
    shares: Shares | None = None  # with --balance, how many steps each worker takes
    exchange: exchange_state.ExchangeState = None  # of exchanges that run outside the steps
    # The steps whose exchanges ran separately; None if exchanges are part of the steps.
    exchanged: tuple[int, ...] | None = None


class Inputs(NamedTuple):
    """What K consecutive steps read, on the devices."""

    batches: PyTree  # [W, K, B, ...], or `Indexed`: indices into examples that stay on the devices
    # The rounds, the key and the settings. If S runs train together, all but `common` are [S, ...].
    shared: Shared


class BlockLayout(NamedTuple):
    """The size of the blocks, and where their examples are."""

    max_steps: int
    max_bytes: int  # the most that is sent for one worker, unless a single step needs more
    is_resident: bool = False  # whether the shards stay on the devices, and blocks hold indices


class Block(NamedTuple):
    """Up to K consecutive steps. What follows the last of them in the `inputs` is padding."""

    steps: range  # for each, the number of steps before it
    communicates: np.ndarray  # bool [steps]
    trains: np.ndarray  # bool [steps, workers of this process]
    # This is None with --participation, where each cohort (the sampled workers) has separate inputs.
    inputs: Inputs | None

    def has_work(self, start: int, stop: int) -> np.ndarray:
        """Returns whether this process trains or communicates in each step from `start` to `stop`."""
        part = slice(start - self.steps.start, stop - self.steps.start)
        return self.communicates[part] | self.trains[part].any(axis=1)


class Steps(Protocol):
    """Launches steps. A call may donate the arrays of the carry that it gets."""

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Starts the next step of a block, or several up to the step `limit`."""
        ...

    def wait(self, carry: Carry) -> None:
        """Waits until the devices need the next launch."""
        ...

    def close(self, carry: Carry) -> Carry:
        """Waits for all that has been started, and frees the memory that only training needs."""
        ...


class Wrapper:
    """The base class of options, such as `--overlap`, that change what another `Steps` does."""

    def __init__(self, inner: Steps):
        self._inner = inner

    def wait(self, carry: Carry) -> None:
        """Waits until the devices need the next launch."""
        self._inner.wait(carry)

    def close(self, carry: Carry) -> Carry:
        """Waits for all that has been started, and frees the memory that only training needs."""
        return self._inner.close(carry)
