"""The parts of one run, and how they are built from its settings."""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.tasks.data import Dataset, batch_shapes
from gossip_jax.runner.tasks.shards import sizes_of
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.checks import inspection, used_columns
from gossip_jax.runner.trainer.checks.finish_samples import FinishCalls
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.control import Control
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.devices.resident import Resident
from gossip_jax.runner.trainer.engine import Engine, SharedSettings
from gossip_jax.runner.trainer.programs import statistics
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.progress.state import OtherBytes, Progress, Shares
from gossip_jax.runner.trainer.progress.timesheet import SpeedMeter, Timesheet
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.trainer.update import measurements, optimizer, optimizer_needs, shared_state
from gossip_jax.runner.trainer.update.step import FROZEN
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules import traffic
from gossip_jax.spec._protocol import Turns


@dataclasses.dataclass
class RunLog:
    """What a run accumulates beside its `Progress`. A replay of some steps does not roll it back.

    Attributes:
      control: gives each step its p and α, and holds the decisions of a controller.
      other_bytes: counts the bytes that the protocol does not send.
      finish_samples: some of the arguments and results of a task's `finish`.
      speed: counts the work since the last validation.
    """

    control: Control
    other_bytes: OtherBytes
    finish_samples: FinishCalls = dataclasses.field(default_factory=FinishCalls)
    speed: SpeedMeter = dataclasses.field(default_factory=SpeedMeter)


class RunSpec(NamedTuple):
    """What is fixed for one run, and may differ between the runs of a group.

    It also refers to the `engine` that trains the run, and to the `log` that training changes.
    """

    engine: Engine
    log: RunLog
    config: Resolved
    key: Array
    draw: gj.CommunicationSchedule
    turns: Turns | None  # the steps at which a periodic protocol synchronises
    batches: Batches
    examples: np.ndarray | None  # float32 [W]: each worker's examples, with --worker-weights examples
    validation: PyTree
    has_validation: bool  # if not, the test set is scored in its place, but selects no best epoch
    test: PyTree
    scores_initial: bool  # whether the model is also scored before the first step
    about: dict[str, Any]  # identifies the data in records
    identity: Identity
    preprocessing: dict[str, Any] | None  # of inputs, for the user of an exported model
    warnings: tuple[str, ...]  # about the data and the task

    @property
    def traced(self) -> dict[str, Any]:
        """The program's arguments that all workers share.

        They are the frozen parameters, and the settings that are not compiled in, such as the learning
        rate.
        """
        arguments = optimizer.as_arguments(self.config.traced)
        frozen = self.engine.program.frozen
        if frozen is None:
            return arguments
        return arguments | {FROZEN: frozen}

    @property
    def step_key(self) -> Array:
        """The key from which the steps draw their random numbers.

        A run that continues another run's order of examples gets a new key, and so repeats no noise.
        """
        cursor = self.config.cursor  # the position in that order; None if the run starts its own
        if not cursor:
            return self.key
        return keys.derive(self.key, Purpose.INITIALISE, cursor.steps % 2**32)

    @property
    def has_own_data(self) -> bool:
        """Whether other processes may have read other data than this one."""
        # `_with_data_by_worker` records the checksums. Without any, the data are unknown.
        checksums = set(self.about.get("by_worker", {}).values())
        return self.batches.is_streamed and self.engine.processes.size > 1 and len(checksums) != 1

    def weights(self, shares: Shares | None, step: int) -> np.ndarray | None:
        """Returns the weight of each of the W workers after a step, or None if all are equal."""
        if shares and self.config.communication.worker_weights == "steps":
            return shares.weights(step)
        return self.examples

    def participant_weights(self, shares: Shares | None, step: int) -> np.ndarray:
        """Returns float32 [W]: the `weights` after a step, with 0 for workers that do not take part."""
        weights = self.weights(shares, step)
        if weights is None:
            weights = np.ones(self.config.training.workers, np.float32)
        if self.config.communication.participation == 1:
            return weights
        (takes_part,) = sampled(self.config, self.engine.workers, np.array([step]))
        return weights * takes_part

    def mean_weights(self, progress: Progress) -> np.ndarray | None:
        """Returns the weight of each of the W workers in the mean replica, or None if all are equal."""
        if progress.shares is not None and not progress.shares.weigh_mean:
            return None
        weights = self.participant_weights(progress.shares, self.engine.steps_done(progress))
        return weights if np.ptp(weights) else None


def set_up(
    config: Resolved,
    dataset: Dataset,
    programs: Programs | None = None,
    workers: Sequence[int] | None = None,
    processes: ProcessGroup = SINGLE_PROCESS,
) -> RunSpec:
    """Partitions the data, places the workers, and builds the functions of a run.

    Args:
      config: the settings.
      dataset: the dataset that they name.
      programs: the programs built so far for that dataset; runs that share them compile less.
      workers: the workers that are not lost, in ascending order. Default: those of the `processes`.
      processes: the processes that train the run.

    Raises:
      ValueError: the settings do not fit the dataset, the devices or the memory.
    """
    num_workers = config.training.workers
    key = keys.run_key(config.training.seed)
    inspection.check_options(config, key)
    programs = programs or Programs(dataset, processes)
    batches = programs.batches(config, processes.local_workers(num_workers)[0])
    config = with_derived(config, batches.num_steps, processes)
    workers = tuple(processes.workers(num_workers) if workers is None else workers)
    present_config = config.of_workers(len(workers))
    # This first program only serves to inspect the task. Later ones replace it, using the findings.
    program_for = functools.partial(programs, present_config, batches.updates_per_epoch)
    program = program_for()
    # The identity holds the digests of the code and the data, by which a later change is noticed.
    identity = Identity(config, dataset, lambda: program.local_frozen, programs.digests, batches)
    about = dataset.about
    if batches.is_streamed:  # each process may have read its own file
        _require_same_kind(dataset.test, processes)
        about = _with_data_by_worker(about, num_workers, processes)
    draw = config.draw
    control = Control(config, batches.num_steps)
    examples = None
    if config.communication.worker_weights == "examples":
        examples = _count_examples(batches, num_workers, processes)

    warnings = batches.warnings
    per_worker_keys: frozenset[str] = frozenset()
    sums = None
    if config.data.task is not None:  # the program must suit what the user's functions do
        task = inspection.inspect(config, program, batches.batch, batches.validation, dataset.test)
        batches.require(used_columns.used(program, batches.batch, dataset.test))
        usage = optimizer_needs.find(config, batches.updates_per_epoch, task.params, task.loss)
        program = program_for(usage, task.values, task.shared, task.once_a_step)
        warnings = (*warnings, *task.warnings)
        per_worker_keys = inspection.per_worker_keys(program, task.streams)
        sums = task.sums
    if program.can_hold_one_model(batches.batch):  # a device's workers can share their parameters
        step = program.step
        program = program_for(
            step.usage, step.values, step.shared, step.once_a_step, holds_one_model=True
        )

    if inspection.own_flags(config):  # the protocol holds a user's code
        # The result of the task's `init` is the pair (parameters, model state).
        inspection.check_own_protocol(config, key, program.initial_model.result[0])
    if processes.size > 1:
        _require_same_code(identity, processes)
    if config.communication.share_statistics and not config.spec.averages_gradients:
        statistics.check(config, program.step.turns)
    state_bytes = capacity.num_bytes(program.worker_state)
    copied_bytes = capacity.states_on_host(present_config, processes) * state_bytes
    if len(program.placement.devices) == 1 and processes.snapshots is None:
        # A checkpoint copies a row that all workers share only once.
        copied_bytes = min(copied_bytes, capacity.num_bytes(program.stacked_state))
    host = capacity.Host(
        copied_bytes,
        capacity.host_share(processes, len(workers)),
        capacity.in_use(program.placement, program.frozen),
    )
    with capacity.with_task_remedy(config.data.task, program.frozen):
        capacity.require_fit(program.stacked_state, program.placement, program.frozen, host)
    # This raises before the first step if the values that a protocol reports are not valid.
    jax.eval_shape(measurements.reported, program.worker_state.opt_state)

    engine = Engine(
        settings=SharedSettings.of(config),
        program=program,
        processes=processes,
        workers=workers,
        updates_per_epoch=batches.updates_per_epoch,
        num_steps=batches.num_steps,
        train=batches.train,
        batch=batches.batch,
        is_in_memory=batches.is_in_memory,
        is_streamed=batches.is_streamed,
        per_worker_keys=per_worker_keys,
        sums=sums,
        host=host,
        local_bytes=processes.worker_counts(len(workers))[processes.rank] * state_bytes,
        resident=Resident(),
        timesheet=Timesheet(processes),
    )
    # `turns` says at which steps a periodic protocol acts. The program's protocol has a placeholder for
    # the period, so the protocol is built again with the real one.
    turns = None
    if program.step.turns:
        _, protocol = program.step.parts(config.traced)
        turns = protocol.turns
    scores_initial = batches.is_streamed if dataset.scores_initial is None else dataset.scores_initial
    uses_network = processes.spans_hosts or config.asynchrony.ray
    return RunSpec(
        engine=engine,
        log=RunLog(control, OtherBytes(num_workers, 0.0 if uses_network else None)),
        config=config,
        key=key,
        draw=draw,
        turns=turns,
        batches=batches,
        examples=examples,
        validation=batches.validation,
        has_validation=dataset.selects_by(batches.validation),
        test=dataset.test,
        scores_initial=scores_initial and config.training.origin is None,  # not in a branch
        about=about,
        identity=identity,
        preprocessing=dataset.preprocessing,
        warnings=warnings,
    )


def with_derived(config: Resolved, num_steps: int, processes: ProcessGroup) -> Resolved:
    """Returns the settings with the outer optimizer's defaults, which depend on the run's length.

    All processes must call it.
    """
    # These are the settings that this process has yet to derive, or else those that it has derived.
    names = tuple(outer.open_defaults(config)) or config.communication.derived_defaults
    if not names:
        return config
    # A process that joins a run has None for them, and takes the others' values. Deriving them again
    # could give different ones, since the run may have been extended.
    values_by_process = processes.barrier("the outer optimizer's defaults", config.select(names))
    stored = [values for values in values_by_process if None not in values.values()]
    values = stored[0] if stored else outer.derive(config, num_steps)
    return Resolved.unchecked(config, **values, derived_defaults=names)


def _count_examples(batches: Batches, num_workers: int, processes: ProcessGroup) -> np.ndarray:
    """Returns each worker's number of training examples: float32 [W].

    Each process asks its own stream, so the number is 0 for the lost workers of a streamed task.
    """
    if batches.shards is not None:
        return sizes_of(batches.shards).astype(np.float32)
    num_examples = getattr(batches.train, "num_examples", None)
    if num_examples is None:
        raise ValueError(
            f"the task streams its training data, so {flag('worker_weights', 'examples')} needs its "
            "method num_examples(worker, num_workers)"
        )
    with user_code("the num_examples of the task's stream"):
        local_workers = processes.local_workers(num_workers)
        local_sizes = [(worker, float(num_examples(worker, num_workers))) for worker in local_workers]
    sizes = np.zeros(num_workers, np.float32)
    for worker, size in itertools.chain(*processes.all_gather(local_sizes, "the sizes of the data")):
        if not 0 < size < 2**63:
            raise ValueError(
                f"the stream's num_examples must be positive; got {size} for worker {worker}"
            )
        sizes[worker] = size
    return sizes


def _require_same_kind(examples: PyTree, processes: ProcessGroup) -> None:
    """Raises ValueError unless the examples of all processes consist of equally many arrays."""
    num_arrays = len(jax.tree.leaves(batch_shapes(examples, 1)))
    if len(set(processes.all_gather(num_arrays, "the kind of the data"))) > 1:
        raise ValueError(
            "the processes have read different kinds of data, such as plain text and chats: give all "
            "the same kind"
        )


def _with_data_by_worker(
    about: dict[str, Any], num_workers: int, processes: ProcessGroup
) -> dict[str, Any]:
    """Adds the checksum of each present worker's stream, so that resuming can check every file."""
    local = processes.local_workers(num_workers)
    if len(local) == num_workers or "sha256" not in about:
        return about
    gathered = processes.all_gather([local, str(about["sha256"])], "the checksums of the data")
    by_worker = {str(worker): checksum for workers, checksum in gathered for worker in workers}
    return about | {"by_worker": by_worker}


def _require_same_code(identity: Identity, processes: ProcessGroup) -> None:
    """Raises ValueError unless all processes have the same code for communicating.

    The paths by which their tasks are named may differ.
    """
    for name, digest in identity.of_communication().items():
        if len(set(processes.all_gather(str(digest), f"the code of the {name}"))) > 1:
            raise ValueError(
                f"the {name} differs between the processes: give all the same files, and seed what is "
                f"random in them"
            )


def init_arguments(setup: RunSpec) -> tuple[Array, dict[str, Any]]:
    """Returns the arguments of `Program.init`, on the devices."""
    return setup.engine.program.placement.share((setup.key, setup.traced))


def infinite(setup: RunSpec) -> measurements.Infinite:
    """Returns the arrays of a state that may hold infinities. All processes must call it."""
    return setup.engine.program.infinite(*init_arguments(setup))


def initial_progress(setup: RunSpec) -> Progress:
    """Returns the state before the first step: every worker holds the same replica."""
    engine = setup.engine
    num_workers = engine.settings.num_workers
    state = engine.program.init(*init_arguments(setup))
    if engine.per_worker_keys:  # some random keys in the state must differ between the workers
        placement = engine.program.placement
        common_keys = worker_keys.select(state, engine.per_worker_keys)
        workers = placement.scatter(np.array(engine.workers, np.int32))
        distinct_keys = placement.map(worker_keys.initial)(common_keys, workers)
        state = worker_keys.replaced(state, distinct_keys)
    # `isolated` maps a worker to the first step without it, which is step 1 for a lost worker.
    lost = {worker: 1 for worker in range(num_workers) if worker not in engine.workers}
    shares = Shares.initial(setup.config) if engine.settings.balance else None
    sent = traffic.Traffic.zero(num_workers)
    return Progress(state, epoch=0, traffic=sent, seconds=0.0, isolated=lost, shares=shares)


def traffic_of(setup: RunSpec, rounds: gj.Round) -> traffic.Traffic:
    """Counts what the workers of stacked rounds send: for the protocol, and their shared statistics."""
    config = setup.config
    state = setup.engine.worker_state
    step = setup.engine.program.step
    steps = np.asarray(rounds.step)
    sending_rounds = rounds
    averages_gradients = steps <= step.sums_until  # the last step that all-reduces gradients, or 0
    if averages_gradients.any():  # All-reduce sends nothing at steps that only accumulate a gradient
        sending_rounds = traffic.select_rounds(
            rounds, ~averages_gradients | step.completes_gradient(steps)
        )
    total = config.spec.count(sending_rounds, step.exchanged(state.params), **config.protocol_options)
    if config.communication.share_statistics and setup.turns:
        total += statistics.count_traffic(setup.turns, rounds, state.model_state)
    if step.shared:  # some leaves of the model state are averaged with the gradients
        leaves = step.shared_leaves(state.model_state)
        total += shared_state.count_traffic(rounds, steps <= step.averages_until, leaves)
    return total


def count_traffic(setup: RunSpec, rounds: gj.Round) -> traffic.Traffic:
    """Counts the traffic of all W workers, in stacked rounds that leave out the lost ones."""
    present_traffic = traffic_of(setup, rounds)
    present = list(setup.engine.workers)
    sent, unneeded = np.zeros((2, setup.config.training.workers))  # a lost worker sends nothing
    sent[present] = present_traffic.bytes_sent
    unneeded[present] = present_traffic.bytes_unneeded
    return traffic.Traffic(present_traffic.exchanges, sent, unneeded)
