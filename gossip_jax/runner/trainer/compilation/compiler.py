"""Chooses how steps are launched, and compiles them by the fastest plan that fits in memory.

Measured times play no part, so a resumed run chooses the same.

A *block* holds the inputs of consecutive steps, which go to the devices together. A *light* step is so
short that launching it takes much of its time, and a *large* one takes far longer.
"""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.compilation import peers
from gossip_jax.runner.trainer.compilation.memory_budget import MemoryBudget
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.drawn_rounds import GroupRounds
from gossip_jax.runner.trainer.engine import Engine, SharedSettings
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.progress.state import common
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

_SHORT = BlockLayout(max_steps=64, max_bytes=2**20)  # the default limits of a block
_LONG_STEPS = 1024  # the steps in a block, if the loop stays on the devices
_LONG_BYTES = 2**25  # the limit of such a block, on each device
_MANY_WORKERS = 16  # From this many workers on one device, light steps use long blocks even on a CPU.


class LaunchPlan(NamedTuple):
    """The implementation of the steps, the size of their blocks, and the steps in a launch."""

    implementation: type[Compiled]
    blocks: BlockLayout
    length: int | None = 1  # the most steps in a launch, or None for no fixed limit
    has_fallback: bool = False  # whether a slower plan follows, in case this one does not fit
    is_last_resort: bool = False  # whether it is used only if all faster plans do not fit


def stays_on_devices(settings: SharedSettings) -> bool:
    """Returns whether `--steps-per-launch` asks to keep the step loop and the data on the devices.

    Its value "auto" does so on accelerators. `choose` may still decide otherwise.
    """
    wanted = settings.steps_per_launch
    return not axis.is_on_cpu() if wanted == "auto" else wanted > 1


def choose(
    settings: SharedSettings, program: Program, workload: Workload, rounds: gj.Round, is_group: bool
) -> list[LaunchPlan]:
    """Returns the fastest plan, and then those to fall back on if it does not fit in memory.

    A launch of `Looped` takes many steps, and one of `Single` takes one. `Split` and the classes of
    `cpu` launch the gradient and the update of a step separately.
    """
    wanted_steps = settings.steps_per_launch
    placement = program.cohorts.placement  # of the workers that a step computes at once
    # The update is compiled without communication ("silent"), with it ("exchange"), or both ways.
    variants = list(program.step.update_variants(rounds, is_group))
    can_fuse = program.can_fuse  # whether one program may compute both the gradient and the update
    # `--balance` rules out a compiled loop: only the host can skip a step for all workers of a device.
    can_loop = can_fuse and not settings.balance
    has_several_replicas = placement.workers_per_device > 1 and not program.step.holds_one_model
    # The plain plan has short blocks. It is used if long blocks are not wanted, or do not fit.
    if workload.is_light and can_loop:
        plain = LaunchPlan(
            compiled.Looped, _SHORT, _SHORT.max_steps if wanted_steps == "auto" else wanted_steps
        )
    elif program.step.usage.calls:  # the optimizer needs the batch
        plain = LaunchPlan(compiled.Single, _SHORT)
    elif not axis.is_on_cpu():
        suits_one_program = variants == ["exchange"] and settings.accumulate == 1 and not is_group
        plain = LaunchPlan(
            compiled.Single if can_fuse and suits_one_program else compiled.Split, _SHORT
        )
    elif has_several_replicas and (workload.has_convolution or program.frozen is not None):
        # The workers' gradients are computed one by one. Convolutions are faster that way, and the
        # activations of a language model, which has frozen parameters, are much of the memory.
        plain = LaunchPlan(cpu.ByRow, _SHORT)
    else:
        plain = LaunchPlan(cpu.InPlace, _SHORT)

    # By default, large steps and several processes get no long blocks. A long launch is cut short by
    # the clock, and several processes would cut theirs differently.
    is_declined = wanted_steps == "auto" and (
        workload.is_large or program.placement.has_several_processes
    )
    # Even on a CPU, cutting the batches of many workers on the host takes longer than light steps do.
    is_crowded = (
        wanted_steps == "auto" and workload.is_light and placement.workers_per_device >= _MANY_WORKERS
    )
    if is_declined or not (can_loop and (stays_on_devices(settings) or is_crowded)):
        return [plain]
    length = None if wanted_steps == "auto" else wanted_steps
    max_bytes = max(_LONG_BYTES // placement.workers_per_device, _SHORT.max_bytes)
    blocks = BlockLayout(max_steps=max(_LONG_STEPS, length or 0), max_bytes=max_bytes)
    if program.placement.has_several_processes:  # no fallback, since not all might take it together
        return [LaunchPlan(compiled.Looped, blocks, length)]
    host_data_plan = LaunchPlan(compiled.Looped, blocks, length, has_fallback=True)
    # This plan also keeps the training set on the devices.
    resident_plan = host_data_plan._replace(blocks=blocks._replace(is_resident=True))
    return [resident_plan, host_data_plan, plain._replace(is_last_resort=True)]


Arguments = tuple[WorkerState, Tally, Inputs]
"""The arguments of a launch: the workers' state, the running sums of their losses, and a block."""


class Compiler:
    """Finds or compiles the steps of a group of runs.

    Args:
      engine: what the runs share.
      budget: checks that compiled steps fit in memory.
      on_compile: called before a program is compiled.
    """

    def __init__(self, engine: Engine, budget: MemoryBudget, on_compile: Callable[[], object]):
        self._engine = engine
        self._program = engine.program
        self._num_runs = engine.runs_at_once
        self._budget = budget
        self._on_compile = on_compile
        self._is_first = True  # whether `compile` has yet to return any steps

    def candidates(self, batch: PyTree, rounds: GroupRounds) -> list[LaunchPlan]:
        """Returns the plans to try for such batches and rounds, without those known not to fit."""
        program = self._program
        settings = self._engine.settings
        workload = program.workload(batch)
        is_group = self._num_runs > 1
        launches = common(  # all runs of a group get the same plans
            choose(settings, program, workload, run_rounds.rounds, is_group)
            for run_rounds in rounds.of_runs
        )
        return [launch for launch in launches if self._key_of(launch, batch) not in program.too_large]

    def compile(
        self,
        launch: LaunchPlan,
        batch: PyTree,
        arguments: Arguments,
        exchange: capacity.Exchange | None,
    ) -> Compiled | None:
        """Returns the steps of a plan, or None if they do not fit in memory and it has a fallback.

        Call it within `peers.until_matched`, since the steps may differ from another process's.

        Args:
          launch: one of the `candidates`.
          batch: the shapes of one worker's batch.
          arguments: the shapes and shardings of a launch's arguments, with the plan's blocks.
          exchange: the memory of exchanges that run separately from the steps.

        Raises:
          DoesNotFitError: the steps do not fit in memory, and the plan has no fallback.
        """
        program = self._program
        state, tally, inputs = arguments
        key = (launch.implementation, signature([tally, inputs]))
        steps = program.steps.get(key)
        # Cached steps may have been checked without this group's evaluations. So if the budget includes
        # evaluations, the first call checks the memory again.
        must_reserve = steps is None or (self._is_first and self._budget.evaluates)
        try:
            if steps is None:
                self._on_compile()
                steps = self._build(launch, batch, arguments)
                self._require_match(steps)
            if must_reserve:
                self._budget.reserve(steps, state, exchange, needs_headroom=launch.has_fallback)
                memory.trim()
        except DoesNotFitError:
            if not launch.has_fallback:
                raise
            program.too_large.add(self._key_of(launch, batch))
            return None
        if isinstance(steps, compiled.Looped):
            steps.length = launch.length
        if self._is_first:
            _warn_if_ignored(self._engine.settings, launch)
        program.steps[key] = steps
        self._is_first = False
        return steps

    def _key_of(self, launch: LaunchPlan, batch: PyTree) -> Hashable:
        """Returns the key of a plan in `Program.too_large`."""
        return launch, signature(batch), self._num_runs

    def _require_match(self, steps: Compiled) -> None:
        """Compares the program that holds the collectives with those of the other processes."""
        placement = self._program.stepping  # of the workers whose steps are launched together
        names = steps.programs.keys() & {"step", "steps", "exchange"}  # other programs send nothing
        if names and placement.has_several_processes:
            is_fused = isinstance(steps, compiled.Fused)  # that program also computes the gradient
            platform = placement.devices[0].platform
            peers.require_match(self._engine, steps.programs[names.pop()], platform, is_fused)

    def _build(self, launch: LaunchPlan, batch: PyTree, arguments: Arguments) -> Compiled:
        """Compiles a plan's steps, and reuses the cached programs that compute the same."""
        program = self._program
        steps_key = (launch.implementation, program.code_of_steps(batch), signature(arguments))

        def cache(name: Hashable, make: Callable[[], object]) -> object:
            return program.cache((name, steps_key), make)

        remedy = capacity.smaller_step(program.step.config, program.stepping)
        with (
            capacity.with_task_remedy(self._engine.settings.task, program.frozen),
            capacity.refusal_of_compiler("a step", remedy),
        ):
            return launch.implementation(program.step, program.cohorts.placement, *arguments, cache)


def _warn_if_ignored(settings: SharedSettings, launch: LaunchPlan) -> None:
    """Warns if the plan does not take the number of steps that `--steps-per-launch` asks for."""
    wanted = settings.steps_per_launch
    if wanted in ("auto", launch.length):
        return
    if launch.is_last_resort:
        reason = "its program does not fit in memory"
    else:
        reason = f"{flag('balance', True)} and unequal machines need one step a launch"
    log.warning(f"{flag('steps_per_launch', wanted)} has no effect, since {reason}")
