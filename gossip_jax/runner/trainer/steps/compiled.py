"""`Compiled`: the base of all steps that launch programs. The model's gradient is in exactly one."""

import abc
import functools
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.accumulation import wide_dtype
from gossip_jax.runner.trainer.capacity import Memory, on_device
from gossip_jax.runner.trainer.step import OVER_SEEDS, Shared, Step, Tally
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Inputs
from gossip_jax.runner.util import xla


class Compiled(abc.ABC):
    """Compiled steps. They serve all runs with the same `Program` and shapes.

    Attributes:
      programs: by name.
      memory: what a device needs, by the compiler's figures; None if it gives none.
    """

    def __init__(
        self, step: Step, placement: gj.Placement, state: WorkerState, tally: Tally, inputs: Inputs
    ):
        """Compiles for arguments like the last three, which may be shapes with shardings."""
        self._step, self._placement, self._has_seeds = step, placement, bool(inputs.shared.key.ndim)
        self._number = functools.cache(lambda number: placement.share(np.int32(number)))
        sharding = inputs.shared.traced["learning_rate"].sharding
        self._index = jax.ShapeDtypeStruct((), np.int32, sharding=sharding)
        self._has_empty_leaves = any(0 in leaf.shape for leaf in jax.tree.leaves(state))
        self.programs: dict[str, jax.stages.Compiled] = {}
        self._compile_all(state, tally, inputs)
        self.memory = self._memory(state, inputs)

    @abc.abstractmethod
    def _compile_all(self, state: WorkerState, tally: Tally, inputs: Inputs) -> None:
        """Fills `programs`."""

    @abc.abstractmethod
    def _launch(
        self, state: WorkerState, tally: Tally, inputs: Inputs, indices: range, communicates: bool
    ) -> tuple[WorkerState, Tally, int]:
        """Starts the first of some steps of a block, or more, and says how many. It donates `state`."""

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """See `Steps`."""
        assert block.inputs is not None
        indices = range(
            carry.step - block.steps.start, min(limit, block.steps.stop) - block.steps.start
        )
        try:
            state, tally, count = self._launch(
                carry.state, carry.tally, block.inputs, indices, block.communicates[indices.start]
            )
        except Exception as error:
            if type(error).__name__ != "InternalFloatingPointError":  # of jax.debug_nans
                raise
            raise FloatingPointError(f"NaN or infinity in training, after step {carry.step}") from error
        jax.block_until_ready(carry.tally)  # a long queue would delay a pause, and can hang CPU devices
        return carry._replace(state=state, tally=tally, step=carry.step + count)

    def wait(self, carry: Carry) -> None:  # noqa: B027
        """See `Steps`. A single step is launched while the one before it runs."""

    def close(self, carry: Carry) -> Carry:
        """See `Steps`."""
        jax.block_until_ready(carry.state)
        return carry

    @property
    def may_skip(self) -> bool:
        """Whether a process whose workers all skip a silent step may leave out its launch, to catch up.

        The hosts of a TPU pod must launch a common program equally often.
        """
        is_tpu = self._placement.devices[0].platform == "tpu"
        return not (is_tpu and self._placement.has_several_processes)

    def use_memory(self, room: float) -> int:
        """Offers so many more bytes for speed, and returns how many of them the steps take."""
        return 0

    def _compile(
        self,
        name: str,
        function: Callable[..., PyTree],
        stacked: tuple[PyTree, ...],
        shared: Shared,
        num_indices: int,
    ) -> PyTree:
        """Compiles `function(*stacked, shared, *indices)`, and returns the shapes of its results.

        The first argument is donated.
        """
        placement, first, last = self._placement, [0] * len(stacked), [None] * num_indices
        if self._has_seeds:
            function = jax.vmap(function, (*first, OVER_SEEDS, *last))
        over_workers = placement.pmap if placement.supports_pmap else placement.map
        mapped = over_workers(function, (*first, None, *last), 0)
        lowered = mapped.lower(*stacked, shared, *[self._index] * num_indices)
        options = xla.compiler_options(placement.devices[0].platform)
        compiled = self.programs[name] = lowered.compile(compiler_options=options)
        return jax.tree.map(self._placed, compiled.out_info)

    def _run(self, name: str, *arguments: PyTree) -> PyTree:
        results = self.programs[name](*arguments)
        return jax.tree.map(self._placed, results) if self._has_empty_leaves else results

    def _placed(self, leaf: jax.Array) -> jax.Array:
        """JAX replicates empty results, but the next program takes them stacked."""
        return leaf if leaf.size else self._placement.scatter(np.empty(leaf.shape, leaf.dtype))

    def _memory(self, state: WorkerState, inputs: Inputs) -> Memory | None:
        most = 0
        for name, program in self.programs.items():
            if (sizes := program.memory_analysis()) is None:
                return None
            temporary = sizes.temp_size_in_bytes + sizes.output_size_in_bytes
            if name != "gradient":  # which alone is not given the state to overwrite
                temporary -= sizes.alias_size_in_bytes
            most = max(
                most,
                temporary
                + self._runs_beside_gradient(name) * on_device(self._grads_like(state.params)),
            )
        return Memory(on_device((state, inputs)), most)

    def _grads_like(self, params: PyTree) -> PyTree:
        """Returns arrays or shapes like those of a step's stacked gradient."""
        if self._step.config.training.accumulate == 1:
            return params
        return jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(leaf.shape, wide_dtype(leaf), sharding=leaf.sharding),
            params,
        )

    def _runs_beside_gradient(self, name: str) -> bool:
        """Returns whether a program runs while all workers' gradients are held outside it."""
        return False
