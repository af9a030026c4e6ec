"""The implementations of `Steps` that launch compiled programs.

`Single` and `Looped` fuse the gradient, the update and the exchange. `Split` launches them in turn.

A block holds the inputs of several steps, and an index selects one of these steps. The tally holds the
measurements that each worker accumulates.
"""

import abc
import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import override

import jax
import numpy as np
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._training.training import WorkerState
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.trainer.devices.capacity import Memory, on_device
from gossip_jax.runner.trainer.devices.resident import Indexed
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Inputs
from gossip_jax.runner.trainer.tracing.traces import Cache
from gossip_jax.runner.trainer.update import one_model
from gossip_jax.runner.trainer.update.accumulation import Gradient, wide_dtype
from gossip_jax.runner.trainer.update.step import OVER_RUNS, Shared, Step, Tally
from gossip_jax.runner.util import awake_clock, xla

_OVER_INDICES = Indexed(rows=None, indices=0)  # pyright: ignore[reportArgumentType]
"""The `in_axes` of a group's batches, if they are indices into examples that stay on the devices."""


class Compiled(abc.ABC):
    """Compiled steps. They serve all runs with the same `Program` and shapes.

    Attributes:
      programs: the compiled programs, by name.
      memory: what a device needs, by the compiler's figures; None if it gives none.
      fastest_step: the fewest seconds that a fused step has taken, as far as `Observed` has seen.
    """

    fastest_step = math.inf

    def __init__(
        self,
        step: Step,
        placement: gj.Placement,
        state: WorkerState,
        tally: Tally,
        inputs: Inputs,
        cache: Cache = lambda name, make: make(),
    ):
        """Compiles the programs for these shapes and shardings, or takes them from the cache.

        `cache(name, make)` returns what it holds under the name, or else the result of `make()`.
        """
        self._cache = cache
        self._step = step
        self._placement = placement
        self._is_group = bool(inputs.shared.key.ndim)  # Runs that train together have a key each.
        # This maps an index to a scalar on the devices, and transfers each index only once.
        self._number = functools.cache(lambda number: placement.share(np.int32(number)))
        sharding = inputs.shared.settings["learning_rate"].sharding  # that of any replicated value
        self._index = jax.ShapeDtypeStruct((), np.int32, sharding=sharding)
        self._has_empty_leaves = any(0 in leaf.shape for leaf in jax.tree.leaves(state))
        self.programs: dict[str, jax.stages.Compiled] = {}
        self._compile_all(state, tally, inputs)
        self.memory: Memory | None = cache("memory", lambda: self._memory(state, inputs))

    @abc.abstractmethod
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        """Fills `programs`."""

    @abc.abstractmethod
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        """Launches one or more steps, and returns the state, the tally and the number of steps.

        `indices` are the block's steps that may be taken, and `communicates` says whether the first of
        them does. `state` is donated.
        """

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Starts the next step of a block, or several up to the step `limit`."""
        assert block.inputs is not None
        first = block.steps.start
        indices = range(carry.step - first, min(limit, block.steps.stop) - first)
        try:
            state, tally, num_steps = self._launch(
                carry.state, carry.tally, block.inputs, indices, block.communicates[indices.start]
            )
        except Exception as error:
            if type(error).__name__ != "InternalFloatingPointError":  # `jax.debug_nans` raises it.
                raise
            raise FloatingPointError(f"NaN or infinity in training, after step {carry.step}") from error
        # Wait for the previous launch: a long queue would delay a pause, and can hang CPU devices.
        jax.block_until_ready(carry.tally)
        return carry._replace(state=state, tally=tally, step=carry.step + num_steps)

    def wait(self, carry: Carry) -> None:  # noqa: B027
        """Returns at once, since a single step is launched while the one before it runs."""

    def close(self, carry: Carry) -> Carry:
        """Waits for all steps that have been started."""
        jax.block_until_ready(carry.state)
        return carry

    @property
    def may_skip(self) -> bool:
        """Whether a process whose workers all skip a silent step may leave out its launch, to catch up.

        The hosts of a TPU pod must launch a common program equally often.
        """
        is_tpu = self._placement.devices[0].platform == "tpu"
        return not (is_tpu and self._placement.has_several_processes)

    def _compile(
        self,
        name: str,
        function: Callable[..., PyTree],
        stacked: tuple[PyTree, ...],
        shared: Shared,
        num_indices: int,
    ) -> PyTree:
        """Compiles `function(*stacked, shared, *indices)`, and returns the shapes of its results.

        `function` is written for one worker of one run, and is mapped here over runs and workers. It
        takes `num_indices` int32 scalars last. The first argument is donated.
        """
        placement = self._placement
        stacked_axes = [0] * len(stacked)
        index_axes = [None] * num_indices
        if self._is_group:
            run_axes = (_OVER_INDICES if isinstance(argument, Indexed) else 0 for argument in stacked)
            function = jax.vmap(function, (*run_axes, OVER_RUNS, *index_axes))
        over_workers = placement.pmap if placement.supports_pmap else placement.map
        if self._step.holds_one_model:  # The workers of a device share one copy of the parameters.
            over_workers = functools.partial(one_model.map_workers, placement)
        # `jax.pmap` caches its function for ever. So that this does not keep the run alive, the
        # function is reached through a list that is emptied after compiling.
        holder = [function]
        in_axes = (*stacked_axes, None, *index_axes)
        donate_argnums = 0
        mapped = over_workers(lambda *arguments: holder[0](*arguments), in_axes, donate_argnums)
        indices = [self._index] * num_indices
        compiled = self._add(name, mapped, *stacked, shared, *indices)
        holder.clear()
        return jax.tree.map(self._placed, compiled.out_info)

    def _add(self, name: str, mapped: Mapped, *arguments: PyTree) -> jax.stages.Compiled:
        """Compiles a mapped function, unless it is cached, and stores it in `programs`."""
        options = xla.compiler_options(self._placement.devices[0].platform)
        self.programs[name] = self._cache(name, lambda: mapped.lower(*arguments).compile(options))
        return self.programs[name]

    def _run(self, name: str, *arguments: PyTree) -> PyTree:
        results = self.programs[name](*arguments)
        return jax.tree.map(self._placed, results) if self._has_empty_leaves else results

    def _placed(self, leaf: jax.Array) -> jax.Array:
        """Shards an empty result over the workers for the next program, since JAX replicates it."""
        return leaf if leaf.size else self._placement.scatter(np.empty(leaf.shape, leaf.dtype))

    def _memory(self, state: WorkerState, inputs: Inputs) -> Memory | None:
        """Returns the bytes on a device of the arguments, and the most that any program adds."""
        most_temporary_bytes = 0
        for name, program in self.programs.items():
            sizes = program.memory_analysis()
            if sizes is None:
                return None
            temporary_bytes = sizes.temp_size_in_bytes + sizes.output_size_in_bytes
            # A result that overwrites a donated argument needs no further memory. But the buffers that
            # "gradient" overwrites are no part of `state` or `inputs`, so they must count here.
            if name != "gradient":
                temporary_bytes -= sizes.alias_size_in_bytes
            if self._runs_beside_gradient(name):
                temporary_bytes += on_device(self._grads_like(state.params))
            most_temporary_bytes = max(most_temporary_bytes, temporary_bytes)
        return Memory(on_device((state, inputs)), most_temporary_bytes)

    def _grads_like(self, params: PyTree) -> PyTree:
        """Returns arrays or shapes like a stacked gradient. Micro-batches sum in float32 or wider."""
        if self._step.config.training.accumulate == 1:
            return params
        return jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(leaf.shape, wide_dtype(leaf), sharding=leaf.sharding),
            params,
        )

    def _runs_beside_gradient(self, name: str) -> bool:
        """Returns whether a program runs while all workers' gradients are held outside it."""
        return False


_SECONDS = 1.5  # the intended duration of a launch, for which a signal may have to wait
# A launch is at most this many times as long as the last, whose few steps may all have been silent.
_MAX_GROWTH = 8


class Fused(Compiled):
    """Steps whose gradient, update and exchange are one program."""

    @property
    @override
    def may_skip(self) -> bool:
        """Whether there is a single process, since all must launch a program with collectives."""
        return not self._placement.has_several_processes


class Single(Fused):
    """One launch takes one step, in which XLA can overlap the transfers with the gradient."""

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        self._compile("step", self._step.take_step, (state, tally, inputs.batches), inputs.shared, 1)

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
    _affordable = 1  # the steps that fit into `_SECONDS`, judging by the last launch
    _running: tuple[float, int] | None = None  # the start time and the length of the timed launch

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        self._compile("steps", self._step.take_steps, (state, tally, inputs.batches), inputs.shared, 2)

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        indices = indices[: self.length]
        if not self._placement.has_several_processes:
            indices = indices[: self._affordable]
        if self._running is None:
            self._running = awake_clock.seconds(), len(indices)
        bounds = self._number(indices.start), self._number(indices.stop)
        state, tally = self._run("steps", state, tally, *inputs, *bounds)
        return state, tally, len(indices)

    @override
    def wait(self, carry: Carry) -> None:
        """Waits for the launch, so that a signal waits for no second one, and notes its speed."""
        jax.block_until_ready(carry.tally)
        if self._running is not None:
            began, num_steps = self._running
            self._running = None
            seconds = max(awake_clock.seconds() - began, 1e-9)
            affordable = num_steps * _SECONDS / seconds
            # A launch that was cut short, as by the end of a block, does not lower the limit.
            growth_limit = max(_MAX_GROWTH * num_steps, self._affordable)
            self._affordable = max(int(min(affordable, growth_limit)), 1)


class Split(Compiled):
    """Launches the program "gradient", and then "exchange" or "silent", which has no collective."""

    _on_gradient: Callable[[jax.Array], object] | None = None

    @contextlib.contextmanager
    def observed(self, on_gradient: Callable[[jax.Array], object]) -> Iterator[None]:
        """Calls `on_gradient` with each step's loss while the context is open.

        The loss is ready when the step's gradient is.
        """
        self._on_gradient = on_gradient
        try:
            yield
        finally:
            self._on_gradient = None

    @override
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        total = self._compile_gradient(state, inputs)
        variants = self._step.update_variants(inputs.shared.rounds, self._is_group)
        for name, counts in variants.items():
            self._compile(name, self._update(counts), (state, tally, total), inputs.shared, 1)

    @override
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        index = self._number(indices.start)
        update = "exchange" if communicates else "silent"
        total = self._gradient(state, inputs, index)
        if self._on_gradient is not None:
            self._on_gradient(total.loss)
        state, tally = self._run(update, state, tally, total, inputs.shared, index)
        return state, tally, 1

    def _update(self, counts: range | None) -> Callable[..., tuple[WorkerState, Tally]]:
        """Returns the function `(state, tally, gradient, shared, index) -> (state, tally)`.

        `counts` is the range of how many routes its round may use, or None for a silent step.
        """
        return functools.partial(self._step.update, counts=counts)

    def _compile_gradient(self, state: WorkerState, inputs: Inputs) -> Gradient:
        """Compiles the programs of the gradient, and returns the shapes of the stacked gradient.

        "gradient" takes two indices: the step's and the micro-batch's. If there are several
        micro-batches, it adds each to a total, which "zero" allocates.
        """
        gradient = self._step.gradient  # (total, state, batches, shared, index, micro_batch) -> total
        batches, shared = inputs
        if self._step.config.training.accumulate == 1:
            without_total = functools.partial(gradient, None)
            return self._compile_first("gradient", without_total, (state, batches), shared, 2)
        zero = self._compile_first("zero", self._step.no_gradient, (state,), shared, 0)
        return self._compile("gradient", gradient, (zero, state, batches), shared, 2)

    def _gradient(self, state: WorkerState, inputs: Inputs, index: jax.Array) -> Gradient:
        """Launches the programs of one step's gradient."""
        micro_batches = self._step.config.training.accumulate
        if micro_batches == 1:
            return self._run_first("gradient", state, *inputs, index, self._number(0))
        total = self._run_first("zero", state, inputs.shared)
        for micro_batch in range(micro_batches):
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
        """Compiles the program that allocates a step's gradient.

        `_compile` donates the first argument. This program has nothing to overwrite, so it gets None
        there.
        """
        return self._compile(
            name, lambda _, *rest: function(*rest), (None, *stacked), shared, num_indices
        )

    def _run_first(self, name: str, state: WorkerState, *arguments: PyTree) -> Gradient:
        """Runs the program that allocates a step's gradient."""
        return self._run(name, None, state, *arguments)

    @override
    def _runs_beside_gradient(self, name: str) -> bool:
        return name in ("silent", "exchange")
