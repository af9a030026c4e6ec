"""The fixed parts of a run, and how they are built from its settings."""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.tasks.data import Dataset, batch_shapes
from gossip_jax.runner.tasks.shards import sizes_of
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.checks import inspection, used_columns
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.control import Control
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.devices.resident import Resident
from gossip_jax.runner.trainer.programs import statistics
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.programs.program import Program, Programs
from gossip_jax.runner.trainer.progress.state import OtherBytes, Progress, Shares
from gossip_jax.runner.trainer.progress.timesheet import Timesheet
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.trainer.update import measurements, optimizer, optimizer_needs, shared_state
from gossip_jax.runner.trainer.update.step import FROZEN
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.position import Position
from gossip_jax.schedules import traffic
from gossip_jax.spec._protocol import Turns

_LARGE_STATE = 2**29  # bytes


class Setup(NamedTuple):
    """The parts of a run that stay the same.

    With `--steps`, an epoch is the interval between two evaluations.
    """

    config: Resolved
    workers: tuple[int, ...]
    """The present workers: all W, unless processes were lost. State and scores have a row for
    each, in this order; rounds, traffic and `Progress.isolated` cover all W."""
    key: Array
    draw: gj.CommunicationSchedule
    program: Program
    batches: Batches
    validation: Any
    has_validation: bool  # if not, the test set is scored in its place, and selects nothing
    test: Any
    updates_per_epoch: int
    about: dict[str, Any]  # identifies the data in records
    identity: Identity
    other_bytes: OtherBytes
    control: Control
    resident: Resident  # the examples that are on the devices
    timesheet: Timesheet
    preprocessing: dict[str, Any] | None = None  # of inputs, for the user of an exported model
    group: ProcessGroup = SINGLE_PROCESS
    examples: np.ndarray | None = None  # float32 [W], of each worker; with --worker-weights examples
    warnings: tuple[str, ...] = ()  # about the data and the task
    own_keys: frozenset[str] = frozenset()  # the paths of the keys that differ between workers' states
    sums: PyTree = None  # the shapes of the result of a task's `score`
    scores_initial: bool = False  # see `Dataset`
    host: capacity.Host = capacity.UNSHARED
    local_bytes: int = 0  # of the states of this process's workers
    runs_at_once: int = 1  # the size of the group in which the run trains
    turns: Turns | None = None  # the steps at which a periodic protocol synchronises

    @property
    def traced(self) -> dict[str, Any]:
        """The program's arguments that all workers share: traced settings and frozen parameters."""
        settings = optimizer.as_arguments(self.config.traced)
        return settings if self.program.frozen is None else settings | {FROZEN: self.program.frozen}

    @property
    def step_key(self) -> Array:
        """The key from which the steps draw. A run that continues another's order repeats no noise."""
        cursor = self.config.cursor
        return keys.derive(self.key, Purpose.INITIALISE, cursor.steps % 2**32) if cursor else self.key

    @property
    def are_all_there(self) -> bool:
        """Whether no worker was lost."""
        return len(self.workers) == self.config.training.workers

    @property
    def has_own_data(self) -> bool:
        """Whether other processes may have read other data than this one."""
        checksums = set(self.about.get("by_worker", {}).values())
        return self.batches.is_streamed and self.group.size > 1 and len(checksums) != 1

    @property
    def local_workers(self) -> tuple[int, ...]:
        """The workers of this process."""
        counts = self.group.worker_counts(len(self.workers))
        rank = self.group.rank
        return self.workers[sum(counts[:rank]) :][: counts[rank]]

    def rank_of(self, worker: int) -> int:
        """Returns the rank in the group of the process that has a present worker."""
        ends = np.cumsum(self.group.worker_counts(len(self.workers)))
        return int(np.searchsorted(ends, self.workers.index(worker), side="right"))

    @property
    def worker_state(self) -> WorkerState:
        """The shapes and dtypes of one worker's state."""
        return self.program.worker_state

    @property
    def is_large(self) -> bool:
        """Whether the workers' state is much of this process's memory."""
        return self.local_bytes >= _LARGE_STATE

    def trim(self, temporary: int = 0) -> None:
        """Releases a large run's freed memory, before buffers of other sizes fail to reuse it.

        The `temporary` bytes count toward its size.
        """
        if self.local_bytes + temporary >= _LARGE_STATE:
            memory.trim()

    def rows(self, workers: Sequence[int]) -> list[int]:
        """Returns the rows of these workers in stacked values."""
        row_of = {worker: row for row, worker in enumerate(self.workers)}
        return [row_of[worker] for worker in workers]

    def steps_after(self, epoch: int) -> int:
        """Returns the number of steps done after an epoch."""
        steps = epoch * self.updates_per_epoch
        return min(steps, self.config.training.steps or steps)

    def steps_done(self, at: Position | Progress) -> int:
        """Returns the number of steps that a run has taken."""
        return self.steps_after(at.epoch) + at.offset

    def weights(self, shares: Shares | None, step: int) -> np.ndarray | None:
        """Returns what each of the W workers counts after a step, if it takes part; None if equally."""
        is_by_steps = self.config.communication.worker_weights == "steps"
        return shares.weights(step) if shares and is_by_steps else self.examples

    def participant_weights(self, shares: Shares | None, step: int) -> np.ndarray:
        """Returns float32 [W]: the `weights` after a step, with 0 for the workers that rest in it."""
        weights = self.weights(shares, step)
        if weights is None:
            weights = np.ones(self.config.training.workers, np.float32)
        if self.config.communication.participation == 1:
            return weights
        return weights * sampled(self.config, self.workers, np.array([step]))[0]

    def mean_weights(self, progress: Progress) -> np.ndarray | None:
        """Returns what each of the W workers counts in the mean replica; None if all count equally."""
        if progress.shares is not None and not progress.shares.weigh_mean:
            return None
        weights = self.participant_weights(progress.shares, self.steps_done(progress))
        return weights if np.ptp(weights) else None


def set_up(
    config: Resolved,
    dataset: Dataset,
    programs: Programs | None = None,
    workers: Sequence[int] | None = None,
    group: ProcessGroup = SINGLE_PROCESS,
) -> Setup:
    """Partitions the data, places the workers, and builds the functions of a run.

    Args:
      config: the settings.
      dataset: the dataset that they name.
      programs: the programs built so far for that dataset; runs that share them compile less.
      workers: the present workers in ascending order. Default: those of the group's processes.
      group: the processes that train the run.

    Raises:
      ValueError: the settings do not fit the dataset, the devices or the memory.
    """
    settings = config.training
    key = keys.run_key(config.training.seed)
    inspection.check_options(config, key)
    programs = programs or Programs(dataset, group)
    batches = programs.batches(config, group.local_workers(settings.workers)[0])
    config = with_derived(config, batches.num_steps, group)
    workers = tuple(group.workers(settings.workers) if workers is None else workers)
    present = config.of_workers(len(workers))
    program_for = functools.partial(programs, present, batches.updates_per_epoch)
    program = program_for()
    identity = Identity(config, dataset, lambda: program.local_frozen, programs.digests, batches)
    about = dataset.about
    is_weighted = config.communication.worker_weights == "examples"
    if batches.is_streamed:  # each process may have read its own file
        _require_same_kind(dataset.test, group)
        about = _with_data_by_worker(about, settings.workers, group)
    scores_initial = batches.is_streamed if dataset.scores_initial is None else dataset.scores_initial
    uses_network = group.spans_hosts or config.asynchrony.ray
    setup = Setup(
        config=config,
        workers=workers,
        key=key,
        draw=config.draw,
        program=program,
        batches=batches,
        validation=batches.validation,
        has_validation=dataset.selects_by(batches.validation),
        test=dataset.test,
        updates_per_epoch=batches.updates_per_epoch,
        about=about,
        identity=identity,
        preprocessing=dataset.preprocessing,
        other_bytes=OtherBytes(settings.workers, 0.0 if uses_network else None),
        control=Control(config, batches.num_steps),
        resident=Resident(),
        timesheet=Timesheet(group),
        group=group,
        examples=_count_examples(batches, settings.workers, group) if is_weighted else None,
        warnings=batches.warnings,
        scores_initial=scores_initial and config.training.origin is None,
    )
    if config.data.task is not None:
        setup = _with_own_task(setup, program_for)
        program = setup.program
    if program.can_hold_one_model(batches.batch):
        step = program.step
        program = program_for(
            step.usage, step.values, step.shared, step.once_a_step, holds_one_model=True
        )
        setup = setup._replace(program=program)
    if inspection.own_flags(config):
        inspection.check_own_protocol(config, key, program.initial_model.result[0])
    if group.size > 1:
        _require_same_code(identity, group)
    if config.communication.share_statistics and not config.spec.averages_gradients:
        statistics.check(config, program.step.turns)
    size = capacity.num_bytes(setup.worker_state)
    share = capacity.host_share(group, len(workers))
    in_use = capacity.in_use(program.placement, program.frozen)
    setup = setup._replace(
        host=capacity.Host(capacity.states_on_host(present, group) * size, share, in_use),
        local_bytes=len(setup.local_workers) * size,
    )
    with capacity.with_task_remedy(setup.config.data.task, program.frozen):
        capacity.require_fit(program.stacked_state, program.placement, program.frozen, setup.host)
    jax.eval_shape(measurements.reported, setup.worker_state.opt_state)
    return setup._replace(turns=program.step.turns and program.step.parts(config.traced)[1].turns)


def with_derived(config: Resolved, num_steps: int, group: ProcessGroup) -> Resolved:
    """Returns the settings with the outer optimizer's defaults. All processes must call it."""
    names = tuple(outer.open_defaults(config)) or config.communication.derived_defaults
    if not names:
        return config
    # A process that joins a run takes the run's values, since the run may have been extended.
    every = group.barrier("the outer optimizer's defaults", config.select(names))
    stored = next((values for values in every if None not in values.values()), None)
    values = stored or outer.derive(config, num_steps)
    return Resolved.unchecked(config, **values, derived_defaults=names)


def _count_examples(batches: Batches, num_workers: int, group: ProcessGroup) -> np.ndarray:
    """Returns float32 [W]. Each process asks its own stream, so lost workers have none."""
    if batches.shards is not None:
        return sizes_of(batches.shards).astype(np.float32)
    count = getattr(batches.train, "num_examples", None)
    if count is None:
        raise ValueError(
            f"the task streams its training data, so {flag('worker_weights', 'examples')} needs its "
            "method num_examples(worker, num_workers)"
        )
    with user_code("the num_examples of the task's stream"):
        own = [(one, float(count(one, num_workers))) for one in group.local_workers(num_workers)]
    found = np.zeros(num_workers, np.float32)
    for worker, size in itertools.chain(*group.all_gather(own, "the sizes of the data")):
        if not 0 < size < 2**63:
            raise ValueError(
                f"the stream's num_examples must be positive; got {size} for worker {worker}"
            )
        found[worker] = size
    return found


def _require_same_kind(examples: PyTree, group: ProcessGroup) -> None:
    """Raises ValueError unless the examples of all processes consist of equally many arrays."""
    num_arrays = len(jax.tree.leaves(batch_shapes(examples, 1)))
    if len(set(group.all_gather(num_arrays, "the kind of the data"))) > 1:
        raise ValueError(
            "the processes have read different kinds of data, such as plain text and chats: give all "
            "the same kind"
        )


def _with_data_by_worker(
    about: dict[str, Any], num_workers: int, group: ProcessGroup
) -> dict[str, Any]:
    """Adds the checksum of each present worker's stream, so that resuming can check every file."""
    local = group.local_workers(num_workers)
    if len(local) == num_workers or "sha256" not in about:
        return about
    gathered = group.all_gather([local, str(about["sha256"])], "the checksums of the data")
    return about | {"by_worker": {str(one): checksum for ones, checksum in gathered for one in ones}}


def _require_same_code(identity: Identity, group: ProcessGroup) -> None:
    """Raises ValueError unless all processes communicate alike. Their tasks may name other paths."""
    for name, digest in identity.of_communication().items():
        if len(set(group.all_gather(str(digest), f"the code of the {name}"))) > 1:
            raise ValueError(
                f"the {name} differs between the processes: give all the same files, and seed what is "
                f"random in them"
            )


def _with_own_task(setup: Setup, program_for: Callable[..., Program]) -> Setup:
    """Traces a user's functions, and returns the setup with a program that suits them."""
    config = setup.config
    scored = (setup.validation, setup.test)
    found = inspection.inspect(config, setup.program, setup.batches.batch, *scored)
    setup.batches.require(used_columns.used(setup.program, setup.batches.batch, setup.test))
    used = optimizer_needs.find(config, setup.updates_per_epoch, found.params, found.loss)
    program = program_for(used, found.values, found.shared, found.once_a_step)
    return setup._replace(
        program=program,
        warnings=(*setup.warnings, *found.warnings),
        own_keys=inspection.own_keys(program, found.streams),
        sums=found.sums,
    )


def init_arguments(setup: Setup) -> tuple[Array, dict[str, Any]]:
    """Returns the arguments of `Program.init`, on the devices."""
    return setup.program.placement.share((setup.key, setup.traced))


def infinite(setup: Setup) -> measurements.Infinite:
    """Returns the arrays of a state that may hold infinities. All processes must call it."""
    return setup.program.infinite(*init_arguments(setup))


def initial_progress(setup: Setup) -> Progress:
    """Returns the state before the first step: every worker holds the same replica."""
    num_workers = setup.config.training.workers
    state = setup.program.init(*init_arguments(setup))
    if setup.own_keys:
        placement = setup.program.placement
        common = worker_keys.select(state, setup.own_keys)
        workers = placement.scatter(np.array(setup.workers, np.int32))
        own = placement.map(worker_keys.initial)(common, workers)
        state = worker_keys.replaced(state, own)
    lost = {worker: 1 for worker in range(num_workers) if worker not in setup.workers}
    shares = Shares.initial(setup.config) if setup.config.communication.balance else None
    sent = traffic.Traffic.zero(num_workers)
    return Progress(state, epoch=0, traffic=sent, seconds=0.0, isolated=lost, shares=shares)


def traffic_of(setup: Setup, rounds: gj.Round) -> traffic.Traffic:
    """Counts what the workers of stacked rounds send: for the protocol, and their shared statistics."""
    config = setup.config
    state = setup.worker_state
    step = setup.program.step
    steps = np.asarray(rounds.step)
    sending = rounds
    averages = steps <= step.sums_until
    if averages.any():
        sending = traffic.select_rounds(rounds, ~averages | step.completes_gradient(steps))
    found = config.spec.count(sending, step.exchanged(state.params), **config.protocol_options)
    if config.communication.share_statistics and (turns := setup.turns):
        found += statistics.count_traffic(turns, rounds, state.model_state)
    if step.shared:
        leaves = step.shared_leaves(state.model_state)
        found += shared_state.count_traffic(rounds, steps <= step.averages_until, leaves)
    return found


def count_traffic(setup: Setup, rounds: gj.Round) -> traffic.Traffic:
    """Counts the traffic of all W workers in stacked rounds of the present ones."""
    found = traffic_of(setup, rounds)
    sent, unneeded = np.zeros((2, setup.config.training.workers))  # a lost worker sends nothing
    sent[list(setup.workers)] = found.bytes_sent
    unneeded[list(setup.workers)] = found.bytes_unneeded
    return traffic.Traffic(found.exchanges, sent, unneeded)
