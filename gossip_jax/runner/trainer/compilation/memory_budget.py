"""Checks that a run's steps and evaluations fit in memory. Only this module sets `Program.memory`.

*Held* bytes stay allocated between launches, and *temporary* bytes are needed only during one.
"""

from collections.abc import Sequence
from typing import NamedTuple

from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer.devices import capacity, resident
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.util.errors import DoesNotFitError

_HEADROOM = 0.1  # the share of a device's memory that is left free for fragmentation, if possible


class MemoryBudget(NamedTuple):
    """Adds up what a group of runs needs on a device, and records it in `Program.memory`."""

    engine: Engine
    scored_sets: Sequence[PyTree] = ()  # the sets of examples whose evaluations must fit too
    scores_initial: bool = False  # whether a run also scores its initial model

    @property
    def evaluates(self) -> bool:
        """Whether evaluations must fit too."""
        return bool(self.scored_sets)

    def reserve(
        self,
        steps: Compiled,
        state: WorkerState,
        exchange: capacity.Exchange | None,
        needs_headroom: bool,
    ) -> None:
        """Records the memory that compiled steps need, if the compiler gives a figure.

        Args:
          steps: the compiled steps.
          state: the state that they take, or its shapes.
          exchange: the memory of exchanges that run separately from the steps.
          needs_headroom: whether a tenth of the memory must stay free.

        Raises:
          DoesNotFitError: the steps or the evaluations do not fit.
        """
        needed = steps.memory
        if needed is None:
            return
        settings = self.engine.settings
        program = self.engine.program
        host = self.engine.host
        cohort = program.cohorts.placement
        if cohort is not program.stepping:
            # With --participation, a step computes only some workers, the cohort, on a copy of their
            # rows. So the state of all workers, which `program.stepping` places, is held in addition.
            worker_bytes = capacity.num_bytes(state) // cohort.num_workers
            state_bytes_per_device = worker_bytes * program.stepping.workers_per_device
            needed = needed._replace(held=needed.held + state_bytes_per_device)
        if exchange is not None:
            needed = exchange.added_to(needed, settings.overlap > 0)
            host = host._replace(needed=host.needed + exchange.on_host)
        with capacity.with_task_remedy(settings.task, program.frozen):
            capacity.require_steps_fit(needed, state, program.stepping, program.step.config, host)
            evaluation_bytes = self._evaluation_bytes(needed.held, host)
        needed = needed._replace(temporary=max(needed.temporary, evaluation_bytes))
        # The sum of the held and the temporary bytes must leave the headroom free.
        if needs_headroom and capacity.free(program.local, host, sum(needed) / (1 - _HEADROOM)) < 0:
            raise DoesNotFitError
        program.memory = (needed, host)

    def place_validation(self, validation: PyTree) -> None:
        """Puts a validation set on every device, if the run evaluates and has room left for it."""
        engine = self.engine
        program = engine.program
        is_lazy = isinstance(validation, data.LazyExamples)
        is_sharded = engine.settings.devices_per_worker > 1
        if not self.evaluates or is_lazy or is_sharded or program.memory is None:
            return
        (held, temporary), host = program.memory
        validation_bytes = capacity.num_bytes(validation)
        if resident.fits(validation_bytes, capacity.free(program.local, host, held + temporary)):
            if engine.resident.get(validation) is None:
                engine.resident.put(program.scorer.place(validation), validation)
            program.memory = (capacity.Memory(held + validation_bytes, temporary), host)

    def _evaluation_bytes(self, held: int, host: capacity.Host) -> int:
        """Returns the bytes that evaluations need on a device, beside the `held` bytes of training.

        Raises:
          DoesNotFitError: the evaluations do not fit.
        """
        settings = self.engine.settings
        program = self.engine.program
        state = program.worker_state
        devices_per_worker = settings.devices_per_worker
        # Each device scores one copy of a model, and the first worker's devices also hold the mean
        # replica. If devices share a memory, as CPUs do, each is charged its part of that one mean.
        copies = 1 + 1 / max(capacity.num_sharing(program.local) // devices_per_worker, 1)
        if self.scores_initial:  # the model is initialised again, with a row for each worker
            copies += program.local.workers_per_device
        model_bytes = int(
            copies * capacity.num_bytes((state.params, state.model_state)) / devices_per_worker
        )
        remedy = "a smaller Task(eval_batch_size=...)" if settings.task else "a smaller model"
        peak_bytes = 0
        for examples in self.scored_sets:
            with capacity.refusal_of_compiler("an evaluation", remedy):
                activations, batch_size = program.scorer.activation_bytes(examples)
            needed = capacity.Evaluation(model_bytes, activations, batch_size)
            capacity.require_evaluation_fit(held, needed, program.stepping, program.step.config, host)
            peak_bytes = max(peak_bytes, model_bytes + activations)
        return peak_bytes
