"""Measures how long the devices wait for other processes within compiled steps.

A thread notes when each program ends, so that measuring does not delay the steps. Split steps have a
separate program for the exchange and the optimizer, and its whole time counts as waiting.

In a fused program the exchange cannot be timed alone. The wait is then what a launch takes beyond its
computation. That computation is taken to last no longer than the fastest steps so far and, on a CPU, no
longer than the CPU time used. So if every step on an accelerator is fused with an exchange, the
exchange's shortest duration counts as computing.
"""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from typing import override

import jax
from jax import Array

from gossip_jax._base import axis
from gossip_jax.runner.trainer.progress.results import COMPUTING
from gossip_jax.runner.trainer.progress.timesheet import Timesheet
from gossip_jax.runner.trainer.steps.compiled import Compiled, Split
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Wrapper
from gossip_jax.runner.util import awake_clock


class Observed(Wrapper):
    """Times compiled steps, and moves their waiting from "computing" to "peers" in the timesheet."""

    def __init__(self, inner: Compiled, timesheet: Timesheet):
        super().__init__(inner)
        self._compiled = inner
        self._timesheet = timesheet
        self._computed_before = timesheet.spent[COMPUTING]
        self._is_on_cpu = axis.is_on_cpu()
        self._thread = ThreadPoolExecutor(1)  # a single thread runs `_begin` and `_end` in order
        self._began = (0.0, 0.0)  # the time and the CPU time at which the timed program began
        self._waited = 0.0

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Starts steps as the inner `Steps` does, and lets the thread time their launch."""
        compiled = self._compiled
        first_index = carry.step - block.steps.start
        if isinstance(compiled, Split):
            if not block.communicates[first_index]:
                return compiled.take(carry, block, limit)
            # The timing begins when the loss is ready, so it leaves out the gradient's program.
            with compiled.observed(lambda loss: self._thread.submit(self._begin, loss)):
                new_carry = compiled.take(carry, block, limit)
        else:
            # Every launch returns new `totals`, so they are ready when that launch has ended.
            self._thread.submit(self._begin, carry.tally.totals)
            new_carry = compiled.take(carry, block, limit)
        num_steps = new_carry.step - carry.step
        communicates = bool(block.communicates[first_index : first_index + num_steps].any())
        self._thread.submit(self._end, new_carry.tally.totals, num_steps, communicates)
        return new_carry

    @override
    def close(self, carry: Carry) -> Carry:
        carry = super().close(carry)
        self._thread.shutdown()
        # The devices may also have waited while the host was waiting for data. That time was never
        # counted as computing, so the wait can exceed the seconds that there are to move.
        computing_seconds = self._timesheet.spent[COMPUTING] - self._computed_before
        self._timesheet.move_to_peers(COMPUTING, min(self._waited, computing_seconds))
        return carry

    def _begin(self, result_before: Array) -> None:
        """Starts the timing when the result of the preceding program is ready."""
        self._began = _clocks_after(result_before)

    def _end(self, result: Array, num_steps: int, communicates: bool) -> None:
        """Ends the timing when a launch's result is ready, and adds up the seconds spent waiting."""
        end_time, end_cpu_time = _clocks_after(result)
        start_time, start_cpu_time = self._began
        seconds = end_time - start_time
        compiled = self._compiled
        computing_seconds = 0.0
        if not isinstance(compiled, Split):
            compiled.fastest_step = min(compiled.fastest_step, seconds / num_steps)
            computing_seconds = num_steps * compiled.fastest_step
            if self._is_on_cpu:
                computing_seconds = min(computing_seconds, end_cpu_time - start_cpu_time)
        if communicates:
            self._waited += seconds - computing_seconds


def _clocks_after(result: Array) -> tuple[float, float]:
    """Waits for a result, and returns the time and the process's CPU time."""
    # Waiting raises if the result was donated to a later step, which is harmless, or if its program
    # has failed, which the training loop reports.
    with contextlib.suppress(RuntimeError, ValueError):
        jax.block_until_ready(result)
    return awake_clock.seconds(), time.process_time()
