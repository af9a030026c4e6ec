"""Checks that a run's steps and evaluations fit in memory. Only this module sets `Program.memory`."""

from typing import NamedTuple

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer.devices import capacity, resident
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.util.errors import DoesNotFitError

_HEADROOM = 0.1  # the share of a device's memory that is left free for fragmentation, if possible


class MemoryBudget(NamedTuple):
    """Adds up what a run needs on a device, and records it in `Program.memory`."""

    setup: Setup
    evaluates: bool  # whether evaluations must fit too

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
        config = self.setup.config
        program = self.setup.program
        host = self.setup.host
        cohort = program.cohorts.placement
        if cohort is not program.stepping:  # a copy of some rows
            each = capacity.num_bytes(state) // cohort.num_workers
            needed = needed._replace(held=needed.held + each * program.stepping.workers_per_device)
        if exchange is not None:
            needed = exchange.added_to(needed, config.communication.overlap > 0)
            host = host._replace(needed=host.needed + exchange.on_host)
        with capacity.with_task_remedy(config.data.task, program.frozen):
            capacity.require_steps_fit(needed, state, program.stepping, config, host)
            scoring = _evaluation_bytes(self.setup, needed.held, host) if self.evaluates else 0
        needed = needed._replace(temporary=max(needed.temporary, scoring))
        if needs_headroom and capacity.free(program.local, host, sum(needed) / (1 - _HEADROOM)) < 0:
            raise DoesNotFitError
        program.memory = needed, host

    def place_validation(self) -> None:
        """Puts the validation set on every device, if the run evaluates and has room left for it."""
        setup = self.setup
        program = self.setup.program
        is_lazy = isinstance(setup.validation, data.LazyExamples)
        is_sharded = setup.config.training.devices_per_worker > 1
        if not self.evaluates or is_lazy or is_sharded or program.memory is None:
            return
        (held, temporary), host = program.memory
        size = capacity.num_bytes(setup.validation)
        if resident.fits(size, capacity.free(program.local, host, held + temporary)):
            if setup.resident.get(setup.validation) is None:
                setup.resident.put(program.scorer.place(setup.validation), setup.validation)
            program.memory = capacity.Memory(held + size, temporary), host


def _evaluation_bytes(setup: Setup, held: int, host: capacity.Host) -> int:
    """Returns the bytes that evaluations need on a device, beside the `held` ones of training.

    Raises:
      DoesNotFitError: they do not fit.
    """
    program = setup.program
    state = setup.worker_state
    most = 0
    shards = setup.config.training.devices_per_worker
    sharing = capacity.num_sharing(program.local)
    # Each device scores a copy, and the first worker's also hold the mean.
    initial = program.local.workers_per_device if setup.scores_initial else 0
    copies = 1 + 1 / max(sharing // shards, 1) + initial
    models = int(copies * capacity.num_bytes((state.params, state.model_state)) / shards)
    remedy = "a smaller Task(eval_batch_size=...)" if setup.config.data.task else "a smaller model"
    for examples in (one for one in (setup.validation, setup.test) if one is not None):
        with capacity.refusal_of_compiler("an evaluation", remedy):
            activations, size = program.scorer.activation_bytes(examples)
        needed = capacity.Evaluation(models, activations, size)
        capacity.require_evaluation_fit(held, needed, program.stepping, setup.config, host)
        most = max(most, models + activations)
    return most
