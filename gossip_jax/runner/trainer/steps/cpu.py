"""The variants of split steps that save memory and time on CPUs.

A split step launches one program for the gradient and another for the update. A row is one worker's
entry in a stacked array.
"""

import functools
from collections.abc import Callable
from typing import override

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax
from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.steps.compiled import Split
from gossip_jax.runner.trainer.steps.interface import Carry, Inputs
from gossip_jax.runner.trainer.update.accumulation import Gradient
from gossip_jax.runner.trainer.update.step import OVER_RUNS, Shared, Tally, trained_params

# A gradient that needs this much memory runs alone. Smaller ones may wait in the queue together.
_LEAST_BYTES = 2**20


class InPlace(Split):
    """Split steps that allocate little.

    Each queued program gets separate temporary memory, so a gradient waits for the program before it.
    A gradient also takes over the buffers of the last gradient, since new ones would fragment the heap.
    """

    _spare: PyTree = None  # the last gradient, whose buffers the next one overwrites

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        jax.block_until_ready(tally)
        return super()._launch(state, tally, inputs, indices, communicates)

    @override
    def close(self, carry: Carry) -> Carry:
        self._spare = None
        return super().close(carry)

    @override
    def _update(self, counts: range | None) -> Callable[..., tuple[WorkerState, Tally]]:
        """Returns the update in a form that works in place. `counts` is passed on to `Split`.

        If a device holds a single row of the state, XLA copies the row before it updates it. XLA does
        not copy a loop's carry, so the update then runs in a loop of one iteration.
        """
        update = super()._update(counts)

        def in_a_loop(
            state: WorkerState, tally: Tally, gradient: Gradient, shared: Shared, index: Array
        ) -> tuple[WorkerState, Tally]:
            def once(iteration: Array, carry: tuple[WorkerState, Tally]) -> tuple[WorkerState, Tally]:
                # Otherwise XLA hoists terms such as Adam's g² out of the loop, each into a buffer.
                unhoisted, _ = lax.optimization_barrier((gradient, iteration))
                return update(*carry, unhoisted, shared, index)

            return lax.fori_loop(index, index + 1, once, (state, tally))

        is_vmapped = self._placement.mesh is None or self._placement.workers_per_device > 1
        if is_vmapped and not self._step.holds_one_model:  # The device has a row for each worker.
            return update
        return in_a_loop

    @override
    def _compile_first(
        self,
        name: str,
        function: Callable[..., Gradient],
        stacked: tuple[PyTree, ...],
        shared: Shared,
        num_indices: int,
    ) -> Gradient:
        """Compiles the first program of a step, which writes its gradient into donated buffers."""

        def in_spare(spare: PyTree, *arguments: PyTree) -> Gradient:
            gradient = function(*arguments)
            # JAX would drop an unused argument, so a select reads `spare`. XLA then drops the select.
            return gradient._replace(grads=optax.tree.where(True, gradient.grads, spare))

        spare = self._grads_like(stacked[0].params)  # The first stacked argument is the `WorkerState`.
        return self._compile(name, in_spare, (spare, *stacked), shared, num_indices)

    @override
    def _run_first(self, name: str, state: WorkerState, *arguments: PyTree) -> Gradient:
        return self._run(name, self._take_spare(self._grads_like(state.params)), state, *arguments)

    @override
    def _run(self, name: str, *arguments: PyTree) -> PyTree:
        total = arguments[0]
        if isinstance(total, Gradient):  # It is the sum over the micro-batches so far.
            jax.block_until_ready(total.loss)
        return super()._run(name, *arguments)

    @override
    def _gradient(self, state: WorkerState, inputs: Inputs, index: Array) -> Gradient:
        total = super()._gradient(state, inputs, index)
        self._spare = total.grads
        return total

    def _take_spare(self, like: PyTree) -> PyTree:
        """Hands over the buffers of the last gradient, or allocates new ones with these shapes."""

        def buffer_like(leaf: Array) -> Array:
            if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
                return jnp.copy(leaf)
            # A broadcast array makes JAX copy the zeros into its own memory, which it can donate.
            return self._placement.scatter(np.broadcast_to(np.zeros((), leaf.dtype), leaf.shape))

        spare = self._spare
        self._spare = None
        return jax.tree.map(buffer_like, like) if spare is None else spare


class ByRow(InPlace):
    """Computes the gradients of a device's workers one by one.

    Batching over workers makes a convolution take twice as long or more, and gains nothing for LoRA.
    No program passes over the other workers' rows, so a step takes time linear in their number.
    """

    @override
    def _compile_gradient(self, state: WorkerState, inputs: Inputs) -> Gradient:
        """Compiles the gradient of one row of each device, and the program that stacks such rows."""
        placement = self._placement
        # (params, model_state, batches, position, shared, index, micro_batch) -> Gradient
        backward = self._step.backward
        zero = self._number(0)
        self._positions = placement.scatter(np.arange(placement.num_workers, dtype=np.int32))
        if self._is_group:  # The runs share a worker's position, the step and the micro-batch.
            backward = jax.vmap(backward, (0, 0, 0, None, OVER_RUNS, None, None))

        def of_row(stacked: PyTree, row: Array, *rest: PyTree) -> Gradient:
            worker_arguments = jax.tree.map(lambda leaf: leaf[row], stacked)
            return layout.as_row(backward(*worker_arguments, *rest))

        def stacked_shape(row: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            shape = placement.num_workers, *row.shape[1:]
            return jax.ShapeDtypeStruct(shape, row.dtype, sharding=row.sharding)

        stacked = trained_params(state), state.model_state, inputs.batches, self._positions
        shared = zero, inputs.shared, zero, zero  # The zeros are the row, the step and the micro-batch.
        gradient = self._compile_for_rows("gradient", of_row, (stacked,), shared)
        self._shapes = jax.tree.map(stacked_shape, gradient.out_info)
        put = functools.partial(_put, adds=self._step.config.training.accumulate > 1)
        self._compile_for_rows("stack", put, (self._shapes, gradient.out_info), (zero, zero), 0)
        self._bytes_each = _LEAST_BYTES  # If the compiler gives no figure, each gradient runs alone.
        sizes = gradient.memory_analysis()
        if sizes is not None:
            self._bytes_each = sizes.temp_size_in_bytes + sizes.output_size_in_bytes
        return self._shapes

    def _compile_for_rows(
        self,
        name: str,
        function: Callable[..., Gradient],
        stacked: tuple[PyTree, ...],
        shared: tuple[PyTree, ...],
        donated: int | None = None,
    ) -> jax.stages.Compiled:
        """Compiles `function(*stacked, *shared)`, which gets all of a device's rows of `stacked`.

        `donated` is the index of the argument that the result may overwrite.
        """
        in_axes = [0] * len(stacked) + [None] * len(shared)
        mapped = layout.over_devices(self._placement, function, in_axes, donated)
        return self._add(name, mapped, *stacked, *shared)

    @override
    def _gradient(self, state: WorkerState, inputs: Inputs, index: Array) -> Gradient:
        model_state = state.model_state
        # `_take_spare` copies random keys, so it needs the model state's arrays, not their shapes.
        total = self._take_spare(self._shapes._replace(model_state=model_state))
        for number in range(self._step.config.training.accumulate):
            if number > 0:  # The state is copied, since "stack" overwrites `total`.
                model_state = self._placement.scatter(jax.tree.map(jnp.copy, total.model_state))
            stacked = trained_params(state), model_state, inputs.batches, self._positions
            micro_batch = self._number(number)
            for row_number in range(self._placement.workers_per_device):
                row = self._number(row_number)
                gradient = self.programs["gradient"](stacked, row, inputs.shared, index, micro_batch)
                if self._bytes_each >= _LEAST_BYTES:
                    jax.block_until_ready(gradient)
                total = self.programs["stack"](total, gradient, row, micro_batch)
                del gradient  # This frees it before the next one is allocated.
        self._spare = total
        return total

    @override
    def _runs_beside_gradient(self, name: str) -> bool:
        return True


def _put(
    total: Gradient, row_gradient: Gradient, row: Array, micro_batch: Array, adds: bool
) -> Gradient:
    """Writes one worker's gradient [1, ...] into a `row` of a device's gradients [workers, ...].

    With `adds`, each micro-batch after the first is added to the row, except for its model state.
    """

    def added(stacked: Array, new: Array) -> Array:
        return jnp.where(micro_batch > 0, stacked[row][None] + new, new)

    if adds:
        row_gradient = total.plus(row_gradient, added)
    return jax.tree.map(
        lambda old, new: lax.dynamic_update_index_in_dim(old, new, row, 0), total, row_gradient
    )
