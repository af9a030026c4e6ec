"""Chooses how steps are launched, and compiles them in the first way that fits in memory.

Measured times play no part, so a resumed run chooses the same.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, TrainingConfig
from gossip_jax.runner.trainer import evaluation
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.feed import Feed, Form
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.steps import compiled, cpu
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Inputs
from gossip_jax.runner.trainer.steps.workload import Workload
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.trainer.update.step import Tally
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.cli import DoesNotFitError
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.spelling import flag

_SHORT = Form(steps=64, size=2**20)
_LONG_STEPS, _LONG_BYTES = 1024, 2**25  # of a block, on each device


class Way(NamedTuple):
    """A way to take steps."""

    kind: type[Compiled]
    form: Form  # of the blocks
    length: int | None = 1  # see `Looped`


def stays_on_devices(settings: TrainingConfig) -> bool:
    """Returns whether a run leaves to its devices all that it can: the loop, and the data."""
    wanted = settings.steps_per_launch
    return not axis.is_on_cpu() if wanted == "auto" else wanted > 1


def choose(
    config: Resolved, program: Program, workload: Workload, rounds: gj.Round, is_group: bool
) -> list[Way]:
    """Returns the fastest way, and then those to fall back on if it does not fit in memory."""
    wanted, placement = config.training.steps_per_launch, program.cohorts.placement
    updates = [*program.step.kinds_of_update(rounds, is_group)]
    # XLA may order the collectives of a program differently, if it compiles the gradient differently.
    can_fuse = program.is_uniform
    # Only the host can skip a step on behalf of all workers of a device.
    can_loop = can_fuse and not config.communication.balance
    if workload.is_light and can_loop:
        plain = Way(compiled.Looped, _SHORT, _SHORT.steps if wanted == "auto" else wanted)
    elif program.step.usage.calls:  # the optimizer needs the batch
        plain = Way(compiled.Single, _SHORT)
    elif not axis.is_on_cpu():
        is_whole = updates == ["exchange"] and config.training.accumulate == 1 and not is_group
        plain = Way(compiled.Single if can_fuse and is_whole else compiled.Split, _SHORT)
    elif placement.workers_per_device > 1 and (workload.has_convolution or program.frozen is not None):
        plain = Way(cpu.ByRow, _SHORT)  # the activations of a language model are much of the memory
    else:
        plain = Way(cpu.InPlace, _SHORT)

    # Several processes would time their launches differently.
    is_declined = wanted == "auto" and (workload.is_large or program.placement.has_several_processes)
    if is_declined or not (can_loop and stays_on_devices(config.training)):
        return [plain]
    length = None if wanted == "auto" else wanted
    size = max(_LONG_BYTES // placement.workers_per_device, _SHORT.size)
    sent = Way(compiled.Looped, Form(max(_LONG_STEPS, length or 0), size), length)
    if program.placement.has_several_processes:  # they would not all fall back together
        return [sent]
    return [sent._replace(form=sent.form._replace(is_resident=True)), sent, plain]


Arguments = tuple[WorkerState, Tally, Inputs]

_HEADROOM = 0.1  # of a device's memory. A way that has a fallback leaves it free, for fragmentation.


class Compiler:
    """Finds or compiles the steps of a run, or of a group of runs.

    Args:
      setups: the runs.
      feed: their input, whose blocks get the form that the steps need.
      evaluates: whether evaluations must fit in memory too.
      on_compile: called before a program is compiled.
    """

    def __init__(
        self,
        setups: Sequence[Setup],
        feed: Feed,
        evaluates: bool,
        on_compile: Callable[[], object],
    ):
        self._setups, self._setup, self._program = setups, setups[0], setups[0].program
        self._feed, self._evaluates, self._on_compile = feed, evaluates, on_compile
        self._is_first = True

    def __call__(
        self, carry: Carry, arguments: Callable[[Block], Arguments], exchange: capacity.Exchange | None
    ) -> Compiled:
        """Returns the steps that follow a carry.

        Args:
          carry: the state of the runs.
          arguments: returns what a launch gets, given a block.
          exchange: the memory of exchanges that run apart from the steps.

        Raises:
          ValueError: the steps do not fit in memory in any way.
        """
        config, program, feed = self._setup.config, self._program, self._feed
        shapes, rounds = signature(feed.batch), feed.plans[0].rounds
        ways = choose(config, program, program.workload(feed.batch), rounds, len(self._setups) > 1)
        for way in ways:
            has_fallback, tried = way is not ways[-1], (way, shapes, len(self._setups))
            if (has_fallback and tried in program.too_large) or not feed.use(way.form):
                continue
            try:
                steps = self._compiled(way, arguments(feed.next(carry)), exchange, has_fallback)
                break
            except DoesNotFitError:
                if not has_fallback:
                    raise
                program.too_large.add(tried)
                feed.release()
        else:
            raise AssertionError("the last way is taken or refused")
        if self._is_first:
            self._warn_if_ignored(way, ways)
            if self._evaluates and stays_on_devices(config.training) and len(self._setups) == 1:
                evaluation.place_validation(self._setup)
        self._is_first = False
        return steps

    def _warn_if_ignored(self, way: Way, ways: list[Way]) -> None:
        if (wanted := self._setup.config.training.steps_per_launch) not in ("auto", way.length):
            reason = f"{flag('balance', True)} and unequal machines need one step a launch"
            reason = "its program does not fit in memory" if len(ways) > 1 else reason
            log.warning(f"{flag('steps_per_launch', wanted)} has no effect, since {reason}")

    def _compiled(
        self, way: Way, arguments: Arguments, exchange: capacity.Exchange | None, has_fallback: bool
    ) -> Compiled:
        program, (state, *rest) = self._program, arguments
        key = way.kind, signature(rest)
        if is_new := (steps := program.steps.get(key)) is None:
            self._on_compile()
            steps = self._compile(way, arguments)
        if is_new or (self._is_first and self._evaluates):
            self._require_fit(steps, state, exchange, has_fallback)
            memory.trim()
        if isinstance(steps, compiled.Looped):
            steps.length = way.length
        program.steps[key] = steps
        return steps

    def _compile(self, way: Way, arguments: Arguments) -> Compiled:
        config, program = self._setup.config, self._program
        code = way.kind, program.code_of_steps(self._feed.batch), signature(arguments)

        def keep(name: Hashable, make: Callable[[], object]) -> object:
            return program.keep((name, code), make)

        with (
            capacity.with_task_remedy(config.data.task, program.frozen),
            capacity.refusal_of_compiler("a step", capacity.smaller_step(config, program.stepping)),
        ):
            return way.kind(program.step, program.cohorts.placement, *arguments, keep)

    def _require_fit(
        self, steps: Compiled, state: WorkerState, exchange: capacity.Exchange | None, is_optional: bool
    ) -> None:
        """Sets `Program.memory`, or raises DoesNotFitError."""
        if (needed := steps.memory) is None:
            return
        config, program, host = self._setup.config, self._program, self._setup.host
        if (cohort := program.cohorts.placement) is not program.stepping:  # a copy of some rows
            each = capacity.num_bytes(state) // cohort.num_workers
            needed = needed._replace(held=needed.held + each * program.stepping.workers_per_device)
        if exchange is not None:
            needed = exchange.added_to(needed, config.communication.overlap > 0)
            host = host._replace(needed=host.needed + exchange.on_host)
        with capacity.with_task_remedy(config.data.task, program.frozen):
            capacity.require_steps_fit(needed, state, program.stepping, config, host)
            temporary = needed.temporary
            if self._evaluates:
                temporary = max(temporary, evaluation.require_fit(self._setup, needed.held, host))
        needed = needed._replace(temporary=temporary)
        if is_optional and capacity.free(program.local, host, sum(needed) / (1 - _HEADROOM)) < 0:
            raise DoesNotFitError
        program.memory = needed, host
