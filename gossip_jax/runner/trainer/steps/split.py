"""Steps that take several launches: the gradient of each micro-batch, and then the update."""

import functools
from collections.abc import Callable

import jax
from jaxtyping import PyTree
from typing_extensions import override

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.accumulation import Gradient
from gossip_jax.runner.trainer.step import Shared, Tally
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.interface import Inputs


class Split(Compiled):
    """The program "gradient", and then "exchange", or "silent", which holds no collective."""

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        total = self._compile_gradient(state, inputs)
        for name, counts in self._step.kinds_of_update(inputs.shared.rounds, self._has_seeds).items():
            self._compile(name, self._update(counts), (state, tally, total), inputs.shared, 1)

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        index, update = self._number(indices.start), "exchange" if communicates else "silent"
        total = self._gradient(state, inputs, index)
        state, tally = self._run(update, state, tally, total, inputs.shared, index)
        return state, tally, 1

    def _update(self, counts: range | None) -> Callable[..., tuple[WorkerState, Tally]]:
        return functools.partial(self._step.update, counts=counts)

    def _compile_gradient(self, state: WorkerState, inputs: Inputs) -> Gradient:
        """Returns the shapes of the stacked gradient."""
        gradient, (batches, shared) = self._step.gradient, inputs
        if self._step.config.training.accumulate == 1:
            first = functools.partial(gradient, None)
            return self._compile_first("gradient", first, (state, batches), shared, 2)
        zero = self._compile_first("zero", self._step.no_gradient, (state,), shared, 0)
        return self._compile("gradient", gradient, (zero, state, batches), shared, 2)

    def _gradient(self, state: WorkerState, inputs: Inputs, index: jax.Array) -> Gradient:
        if (count := self._step.config.training.accumulate) == 1:
            return self._run_first("gradient", state, *inputs, index, self._number(0))
        total = self._run_first("zero", state, inputs.shared)
        for micro_batch in range(count):
            total = self._run("gradient", total, state, *inputs, index, self._number(micro_batch))
        return total

    def _compile_first(
        self,
        name: str,
        function: Callable[..., Gradient],
        stacked: tuple[PyTree, ...],
        shared: Shared,
        num_indices: int,
    ) -> Gradient:
        """Compiles the program that allocates a step's gradient. It has nothing to overwrite."""
        return self._compile(
            name, lambda _, *rest: function(*rest), (None, *stacked), shared, num_indices
        )

    def _run_first(self, name: str, state: WorkerState, *arguments: PyTree) -> Gradient:
        return self._run(name, None, state, *arguments)

    @override
    def _runs_beside_gradient(self, name: str) -> bool:
        return name in ("silent", "exchange")
