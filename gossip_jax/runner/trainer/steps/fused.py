"""Steps whose gradient, update and exchange are one program."""

import jax
from typing_extensions import override

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.step import Tally
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.interface import Carry, Inputs
from gossip_jax.runner.util import awake

_SECONDS = 1.5  # of a launch, for which a signal may have to wait
_MAX_GROWTH = 8  # from one launch to the next, since a few steps may all have been silent


class Fused(Compiled):
    """Steps of one program."""

    @property
    @override
    def may_skip(self) -> bool:
        """All processes must launch a program that holds collectives."""
        return not self._placement.has_several_processes


class Single(Fused):
    """One launch takes one step, in which XLA can overlap the transfers with the gradient."""

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        self._compile("step", self._step.whole, (state, tally, inputs.batches), inputs.shared, 1)

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        state, tally = self._run("step", state, tally, *inputs, self._number(indices.start))
        return state, tally, 1


class Looped(Fused):
    """One launch takes many steps.

    The bounds of the loop are arguments. So one program serves launches of all lengths, and where they
    end changes no bit of the result.

    Attributes:
      length: the most steps in a launch, or None. A launch also ends after about 1.5 seconds, except
        with several processes, whose clocks would disagree.
    """

    length: int | None = None
    _affordable = 1  # steps, by the time that the last launch took
    _running: tuple[float, int] | None = None  # since when, and how many steps

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        self._compile("steps", self._step.several, (state, tally, inputs.batches), inputs.shared, 2)

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        indices = indices[: self.length]
        if not self._placement.has_several_processes:
            indices = indices[: self._affordable]
        self._running = self._running or (awake.seconds(), len(indices))
        bounds = self._number(indices.start), self._number(indices.stop)
        state, tally = self._run("steps", state, tally, *inputs, *bounds)
        return state, tally, len(indices)

    @override
    def wait(self, carry: Carry) -> None:
        """Waits for the launch, so that a signal waits for no second one, and notes its speed."""
        jax.block_until_ready(carry.tally)
        if self._running is not None:
            (began, count), self._running = self._running, None
            affordable = count * _SECONDS / max(awake.seconds() - began, 1e-9)
            self._affordable = max(int(min(affordable, max(_MAX_GROWTH * count, self._affordable))), 1)
