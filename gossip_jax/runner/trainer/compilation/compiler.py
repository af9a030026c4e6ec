"""Chooses how steps are launched, and compiles them by the fastest plan that fits in memory.

Measured times play no part, so a resumed run chooses the same.
"""

from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, TrainingConfig
from gossip_jax.runner.trainer.compilation.memory_budget import MemoryBudget
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.steps import compiled, cpu
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.interface import BlockLayout, Inputs
from gossip_jax.runner.trainer.steps.workload import Workload
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.trainer.update.step import Tally
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

_SHORT = BlockLayout(max_steps=64, max_bytes=2**20)
_LONG_STEPS, _LONG_BYTES = 1024, 2**25  # of a block, on each device
_MANY_WORKERS = 16  # on one device


class LaunchPlan(NamedTuple):
    """The implementation of the steps, the size of their blocks, and the steps in a launch."""

    implementation: type[Compiled]
    blocks: BlockLayout
    length: int | None = 1  # see `Looped`
    has_fallback: bool = False  # whether a slower plan follows, in case this one does not fit
    is_last_resort: bool = False  # whether it is used only if all faster plans do not fit


def stays_on_devices(settings: TrainingConfig) -> bool:
    """Returns whether a run leaves to its devices all that it can: the loop, and the data."""
    wanted = settings.steps_per_launch
    return not axis.is_on_cpu() if wanted == "auto" else wanted > 1


def choose(
    config: Resolved, program: Program, workload: Workload, rounds: gj.Round, is_group: bool
) -> list[LaunchPlan]:
    """Returns the fastest plan, and then those to fall back on if it does not fit in memory."""
    wanted = config.training.steps_per_launch
    placement = program.cohorts.placement
    updates = list(program.step.kinds_of_update(rounds, is_group))
    can_fuse = program.can_fuse
    # Only the host can skip a step on behalf of all workers of a device.
    can_loop = can_fuse and not config.communication.balance
    has_several_replicas = placement.workers_per_device > 1 and not program.step.holds_one_model
    if workload.is_light and can_loop:
        plain = LaunchPlan(compiled.Looped, _SHORT, _SHORT.max_steps if wanted == "auto" else wanted)
    elif program.step.usage.calls:  # the optimizer needs the batch
        plain = LaunchPlan(compiled.Single, _SHORT)
    elif not axis.is_on_cpu():
        is_whole = updates == ["exchange"] and config.training.accumulate == 1 and not is_group
        plain = LaunchPlan(compiled.Single if can_fuse and is_whole else compiled.Split, _SHORT)
    elif has_several_replicas and (workload.has_convolution or program.frozen is not None):
        plain = LaunchPlan(cpu.ByRow, _SHORT)  # a language model's activations are much of the memory
    else:
        plain = LaunchPlan(cpu.InPlace, _SHORT)

    # Several processes would time their launches differently.
    is_declined = wanted == "auto" and (workload.is_large or program.placement.has_several_processes)
    # Even on a CPU, cutting the batches of many workers on the host takes longer than light steps do.
    is_crowded = (
        wanted == "auto" and workload.is_light and placement.workers_per_device >= _MANY_WORKERS
    )
    if is_declined or not (can_loop and (stays_on_devices(config.training) or is_crowded)):
        return [plain]
    length = None if wanted == "auto" else wanted
    size = max(_LONG_BYTES // placement.workers_per_device, _SHORT.max_bytes)
    blocks = BlockLayout(max_steps=max(_LONG_STEPS, length or 0), max_bytes=size)
    if program.placement.has_several_processes:  # they would not all fall back together
        return [LaunchPlan(compiled.Looped, blocks, length)]
    sent = LaunchPlan(compiled.Looped, blocks, length, has_fallback=True)
    resident = sent._replace(blocks=blocks._replace(is_resident=True))
    return [resident, sent, plain._replace(is_last_resort=True)]


Arguments = tuple[WorkerState, Tally, Inputs]
"""What a launch gets."""


class Compiler:
    """Finds or compiles the steps of a run, or of a group of runs.

    Args:
      setup: the run, or the first of the group.
      num_runs: the size of the group.
      budget: checks that compiled steps fit in memory.
      on_compile: called before a program is compiled.
    """

    def __init__(
        self, setup: Setup, num_runs: int, budget: MemoryBudget, on_compile: Callable[[], object]
    ):
        self._setup = setup
        self._program = setup.program
        self._num_runs = num_runs
        self._budget = budget
        self._on_compile = on_compile
        self._is_first = True

    def candidates(self, batch: PyTree, rounds: gj.Round) -> Iterator[LaunchPlan]:
        """Yields the plans to try for such batches and rounds, without those known not to fit."""
        program = self._program
        is_group = self._num_runs > 1
        while True:
            for launch in choose(
                self._setup.config, program, program.workload(batch), rounds, is_group
            ):
                if (launch, signature(batch), self._num_runs) not in program.too_large:
                    yield launch
            # Several processes choose again until `Program.matches_peers` accepts or refuses a plan.
            if not program.stepping.has_several_processes:
                return

    def compile(
        self,
        launch: LaunchPlan,
        batch: PyTree,
        arguments: Arguments,
        exchange: capacity.Exchange | None,
    ) -> Compiled | None:
        """Returns the steps of a plan, or None if another plan must be tried.

        That is so if they do not fit in memory, or differ from those of another process.

        Args:
          launch: one of the `candidates`.
          batch: the shapes of one worker's batch.
          arguments: the shapes and shardings of those of a launch, with the plan's blocks.
          exchange: the memory of exchanges that run separately from the steps.

        Raises:
          DoesNotFitError: the steps do not fit in memory, and the plan has no fallback.
        """
        program = self._program
        (state, *rest) = arguments
        key = launch.implementation, signature(rest)
        try:
            is_new = (steps := program.steps.get(key)) is None
            if is_new:
                self._on_compile()
                steps = self._build(launch, batch, arguments)
                if not self._matches_peers(steps):
                    return None
            if is_new or (self._is_first and self._budget.evaluates):
                self._budget.reserve(steps, state, exchange, needs_headroom=launch.has_fallback)
                memory.trim()
        except DoesNotFitError:
            if not launch.has_fallback:
                raise
            program.too_large.add((launch, signature(batch), self._num_runs))
            return None
        if isinstance(steps, compiled.Looped):
            steps.length = launch.length
        if self._is_first:
            _warn_if_ignored(self._setup.config.training, launch)
        program.steps[key] = steps
        self._is_first = False
        return steps

    def _matches_peers(self, steps: Compiled) -> bool:
        program = self._program
        names = steps.programs.keys() & {"step", "steps", "exchange"}  # the others send nothing
        if not (names and program.stepping.has_several_processes):
            return True
        is_fused = isinstance(steps, compiled.Fused)
        platform = program.stepping.devices[0].platform
        return program.matches_peers(self._setup.group, steps.programs[names.pop()], platform, is_fused)

    def _build(self, launch: LaunchPlan, batch: PyTree, arguments: Arguments) -> Compiled:
        config = self._setup.config
        program = self._program
        code = launch.implementation, program.code_of_steps(batch), signature(arguments)

        def cache(name: Hashable, make: Callable[[], object]) -> object:
            return program.cache((name, code), make)

        with (
            capacity.with_task_remedy(config.data.task, program.frozen),
            capacity.refusal_of_compiler("a step", capacity.smaller_step(config, program.stepping)),
        ):
            return launch.implementation(program.step, program.cohorts.placement, *arguments, cache)


def _warn_if_ignored(settings: TrainingConfig, launch: LaunchPlan) -> None:
    wanted = settings.steps_per_launch
    if wanted not in ("auto", launch.length):
        reason = f"{flag('balance', True)} and unequal machines need one step a launch"
        reason = "its program does not fit in memory" if launch.is_last_resort else reason
        log.warning(f"{flag('steps_per_launch', wanted)} has no effect, since {reason}")
