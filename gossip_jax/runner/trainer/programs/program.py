"""The compiled functions of a run. Runs that differ only in traced settings or seed share them.

The *traced* settings, such as the learning rate, are arguments of those functions. They are passed in
the dictionary `traced`, which also holds the frozen parameters.
"""

import dataclasses
import functools
import weakref
from collections.abc import Callable, Hashable
from typing import Any

import jax
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, TrainingConfig, user_objects
from gossip_jax.runner.config.config import FIELDS
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.data import Dataset, batch_shapes, number_of
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer import control
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.process_group import (
    SINGLE_PROCESS,
    DisagreementError,
    ProcessGroup,
)
from gossip_jax.runner.trainer.programs import collectives
from gossip_jax.runner.trainer.programs.participation import Cohorts
from gossip_jax.runner.trainer.programs.scoring import Model, Scorer
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.tracing.traces import (
    Trace,
    Traces,
    Unique,
    compiled_once,
    equations,
    make_cache,
    signature,
)
from gossip_jax.runner.trainer.update import measurements, one_model
from gossip_jax.runner.trainer.update.accumulation import OnceAStep
from gossip_jax.runner.trainer.update.optimizer import GRADIENTS_ONLY, Usage, as_arguments, placeholders
from gossip_jax.runner.trainer.update.step import FROZEN, Step
from gossip_jax.runner.util import retracing, xla
from gossip_jax.runner.util.messages import log

_SMALL_MODEL = 2**18  # bytes, which even unoptimised code initialises in milliseconds


class Programs:
    """Builds and caches the programs of one dataset."""

    def __init__(self, dataset: Dataset, processes: ProcessGroup = SINGLE_PROCESS):
        self._dataset = dataset
        self._processes = processes
        self.digests: dict[Hashable, Any] = {}  # the cached traces, and `Identity`'s digests
        self._programs: dict[tuple[Hashable, ...], Program] = {}  # Each key begins with the settings.
        # The frozen parameters, by task and devices, since several programs share them.
        self._frozen: dict[tuple[Hashable, ...], PyTree] = {}
        # The batches of the runs that exist, each with the settings that determine them.
        self._batches = weakref.WeakKeyDictionary[Batches, object]()

    def __call__(
        self,
        config: Resolved,
        updates_per_epoch: int,
        usage: Usage = GRADIENTS_ONLY,
        values: tuple[str, ...] = (),
        shared: tuple[int, ...] = (),
        once_a_step: OnceAStep = OnceAStep(),  # noqa: B008
        holds_one_model: bool = False,
    ) -> Program:
        """Returns a run's program, which is built on the first call. The arguments are as in `Program`.

        Raises ValueError if the devices do not suit the run.
        """
        # `usage.code` is the cache key of the user's optimizer. Runs on one dataset have the same
        # optimizer, so `key` says only whether it has been traced. That is not yet so for the first
        # program, with which the task is inspected. If that program trained, a later run of this
        # process with another optimizer could reuse its compiled steps.
        compiled = config.compiled()
        usage_key = usage._replace(code=bool(usage.code))
        key = compiled, updates_per_epoch, usage_key, values, shared, once_a_step, holds_one_model
        if key not in self._programs:
            placement = _place(config.training, self._processes)
            frozen_key = config.data_key, placement.devices, placement.mesh
            if frozen_key not in self._frozen:
                host = capacity.Host(share=capacity.host_share(self._processes, placement.num_workers))
                frozen = config.task.frozen(memory_limit=int(host.available))
                with capacity.with_task_remedy(config.data.task, frozen):
                    capacity.require_frozen_fit(frozen, placement, host)
                self._frozen[frozen_key] = layout.for_all_workers(placement, frozen)
            self._programs[key] = Program(
                compiled,
                updates_per_epoch,
                traces=traces_of(config, self._dataset, self.digests),
                placement=placement,
                frozen=self._frozen[frozen_key],
                usage=usage,
                values=values,
                shared=shared,
                once_a_step=once_a_step,
                holds_one_model=holds_one_model,
                is_reusable=config.output.cache,
            )
        return self._programs[key]

    def batches(self, config: Resolved, worker: int) -> Batches:
        """Returns a run's batches. Runs that exist at once share them, if they read the same arrays.

        `worker` is any worker of this process. It matters only for a stream, which is never shared.
        """
        settings = config.data, config.training, config.asynchrony
        for batches, their_settings in self._batches.items():
            if their_settings == settings:
                return batches
        batches = Batches(config, self._dataset, worker)
        if batches.is_in_memory:
            self._batches[batches] = settings
        return batches

    def drop(self, compiled: Resolved) -> None:
        """Forgets the programs of some compiled settings, and frozen parameters that only they use."""
        self._programs = {key: program for key, program in self._programs.items() if key[0] != compiled}
        in_use = {id(program.frozen) for program in self._programs.values()}
        self._frozen = {key: frozen for key, frozen in self._frozen.items() if id(frozen) in in_use}


class Program:
    """The functions of a run, placed on devices. Each is compiled when it is first needed.

    Attributes:
      placement: the placement of the workers of all processes.
      local: the placement of this process's workers.
      stepping: the one of those two on which the steps run.
      holders: a placement with one worker for each row of the parameters and of the optimizer's state.
        It is `placement`, unless the workers of a device share one row.
      cohorts: the subsets of workers that a step computes at once under `--participation`.
      can_fuse: whether the gradient and the update may be compiled into one program.
    """

    def __init__(
        self,
        compiled: Resolved,
        updates_per_epoch: int,
        traces: Traces,
        placement: gj.Placement,
        frozen: PyTree = None,
        *,
        usage: Usage = GRADIENTS_ONLY,
        values: tuple[str, ...] = (),
        shared: tuple[int, ...] = (),
        once_a_step: OnceAStep = OnceAStep(),  # noqa: B008
        holds_one_model: bool = False,
        is_reusable: bool = False,
    ):
        """Builds the functions.

        Args:
          compiled: the settings that are compiled into the functions; all others have their defaults.
          updates_per_epoch: the length of an epoch, for the learning-rate schedule.
          traces: the jaxprs of the task's functions. Unless they are `is_portable`, those functions
            depend on the placement, and each program traces them again.
          placement: where the workers run.
          frozen: the task's frozen parameters, on every device. They are always passed as an argument:
            as constants, they would be copied into each compiled program.
          usage: what the task's optimizer needs beside gradients.
          values: the names of the auxiliary values that the loss returns.
          shared: the leaves of the model state that are averaged with the gradients.
          once_a_step: the leaves of the model state that micro-batches do not advance.
          holds_one_model: whether the workers of a device share their parameters, under All-reduce.
          is_reusable: whether later runs of this process may use what is compiled here.
        """
        self._config = compiled
        self.can_fuse = True  # until the processes find that they compile the gradient differently
        self.placement = placement
        self.frozen = frozen
        self.local = layout.placement_of_process(placement)
        self.holders = layout.of_devices(placement) if holds_one_model else placement
        # With --balance or --participation, each process runs its steps on its local devices.
        participation = compiled.communication.participation
        self.stepping = self.local if compiled.communication.balance or participation < 1 else placement
        self.jit = xla.Jits()  # for the small functions that depend on the model's shapes
        self.cohorts = Cohorts(self.stepping, participation)
        self.traces = traces
        self.learner = traces.learner
        self.cache = make_cache(placement, for_process=is_reusable and traces.is_portable)

        # This is not a method, since the reference cycle through `step` would keep arrays alive.
        def learner(frozen: PyTree, step: Array | int = 1) -> Learner:
            return layout.data_parallel(placement, traces.learner(frozen, step))

        self.step = Step(
            compiled,
            learner,
            updates_per_epoch,
            usage,
            values=values,
            shared=shared,
            once_a_step=once_a_step,
            holds_one_model=holds_one_model,
        )
        # `_code` is the cache key of the step, except for the task's functions. A user's protocol has
        # no complete trace, so its programs are never reused. The key leaves out the task object,
        # which would keep its data alive.
        has_user_protocol = (
            user_objects.names_user_code(compiled.communication.protocol) or compiled.has_own_compressor
        )
        settings = compiled.select(name for name in FIELDS if name != "task_object")
        step_options = usage, values, shared, once_a_step, holds_one_model
        self._code = (
            Unique() if has_user_protocol else (repr(settings), updates_per_epoch, *step_options)
        )
        self._init = self.holders.map(self.step.init, in_axes=(0, 0, None), donate_argnums=(0, 1))
        # This projects each replica at random, for a controller's estimate of the consensus distance.
        self.sketch = placement.map(control.sketch, in_axes=(0, None))
        self._infinite: measurements.Infinite | None = None
        self._workloads: dict[Hashable, workload.Workload] = {}
        self.steps: dict[Hashable, Compiled] = {}  # the steps that `Compiler` has compiled
        self.too_large: set[Hashable] = set()  # the launch plans that did not fit in memory
        self.exchanges: dict[Hashable, jax.stages.Compiled] = {}  # compiled by `Exchanges`
        self.drawings: dict[Hashable, Callable[..., gj.Round]] = {}  # the programs that draw rounds
        self.memory: tuple[capacity.Memory, capacity.Host] | None = None  # set by `MemoryBudget`

    def trace(self, name: str, *arguments: PyTree) -> Trace:
        """Returns the cached trace of a task's function for the shapes of these arguments.

        The trace's `result` holds the shapes that the function returns, and its `code` is a cache key
        for what the function computes.
        """
        return self.traces(name, self.frozen, *arguments)

    @functools.cached_property
    def initial_model(self) -> Trace:
        """The trace of the task's `init`, which returns the parameters and the model state."""
        return self.trace("init", keys.run_key(0))

    def gradient(self, batch: PyTree) -> Trace:
        """Returns the trace of the task's loss and its gradient, on one micro-batch of a step."""
        return self.trace("gradient", *self._arguments_of_loss(batch))

    def can_hold_one_model(self, batch: PyTree) -> bool:
        """Returns whether the workers of a device can share their parameters, on such batches."""
        if self.placement.workers_per_device == 1 or not self.traces.is_portable:
            return False
        if not self.step.needs_only_mean_gradient:
            return False
        loss = self.trace("loss", *self._arguments_of_loss(batch))
        # The device would differentiate the mean of its workers' losses. That fails if JAX has lowered
        # a user's primitives, which loses their derivatives. And a custom backward pass need not be
        # linear: it may clip each worker's gradient.
        names = {equation.primitive.name for equation, _ in equations(loss.jaxpr)}
        return not loss.is_lowered and "custom_vjp_call" not in names

    def _arguments_of_loss(self, batch: PyTree) -> tuple[PyTree, ...]:
        """Returns the shapes of the parameters, the model state and a micro-batch, and a key."""
        micro_batch = batch_shapes(batch, number_of(batch) // self._config.training.accumulate)
        return *self.initial_model.result, micro_batch, keys.run_key(0)

    def code_of_steps(self, batch: PyTree) -> Hashable:
        """Returns a cache key for all that is compiled into the steps on batches like this one."""
        batch_size = number_of(batch)
        micro_batch_size = batch_size // self._config.training.accumulate
        gradient = self.gradient(batch)
        count_of_batch = self.trace("count", batch_shapes(batch, batch_size))
        count_of_micro_batch = self.trace("count", batch_shapes(batch, micro_batch_size))
        trace_keys = gradient.code, count_of_batch.code, count_of_micro_batch.code
        return self._code, self.step.orders_products, *trace_keys

    def matches_peers(
        self,
        processes: ProcessGroup,
        compiled: jax.stages.Compiled,
        platform: str,
        is_fused: bool = False,
    ) -> bool:
        """Returns whether a new program can communicate with those of the other processes.

        If not, the caller must compile again, and this object changes so that the programs are more
        likely to agree. After the first mismatch, the gradient gets a program of its own, if it had
        none. After the next, matrix products are computed in a fixed order. All processes must call it.

        Args:
          processes: the processes.
          compiled: the program with the collectives.
          platform: the platform of the program's devices.
          is_fused: whether the program also holds the gradient.

        Raises:
          DisagreementError: the programs differ even so.
        """
        local_digest = collectives.digest(compiled, platform)
        answers = processes.barrier("the compiled programs", [local_digest, is_fused])
        digests, are_fused = zip(*answers, strict=True)
        if len(set(digests)) == 1:
            return True
        if self.can_fuse and any(are_fused):
            self.can_fuse = False
        elif not self.step.orders_products:
            self.step = dataclasses.replace(self.step, orders_products=True)
            log.info(
                "the processes compile unlike programs: trying slower matrix products in a fixed order"
            )
        else:
            other = next(rank for rank, digest in enumerate(digests) if digest != digests[0])
            differing = "loss, optimizer" if any(are_fused) else "optimizer"
            raise DisagreementError(
                f"processes {processes.ids[0]} and {processes.ids[other]} compile different "
                f"programs for their exchange, and would wait for each other for ever: give all the "
                f"same {differing}, shapes of examples and XLA_FLAGS"
            )
        return False

    def init(self, key: Array, traced: dict[str, Any]) -> WorkerState:
        """Returns the stacked initial state of all workers, given the run's key."""
        model = self.init_model(key, traced)
        init = compiled_once(self.cache, ("state", self._code), self._init, *model, traced)
        state = init(*model, traced)
        if self.step.holds_one_model:
            return state._replace(
                model_state=one_model.for_each_worker(self.placement, state.model_state)
            )
        return state

    def init_model(self, key: Array, traced: dict[str, Any]) -> Model:
        """Returns the initial parameters and model state, with a row for each of the `holders`."""
        trace = self.initial_model
        learner = self.learner

        def init(constants: list[Array] | None, frozen: PyTree, run_key: Array) -> Model:
            key = keys.derive(run_key, Purpose.INITIALISE)
            if constants is None:  # the trace is not valid on this placement, so `init` is traced again
                return learner(frozen).init(key)
            return trace(frozen, key, constants=constants)

        # This program has no optimizer, so that it serves all protocols. The trace's constants, such as
        # pretrained weights, are arguments, since a program that holds them takes long to compile.
        constants = self.placement.share(trace.constants) if self.traces.is_portable else None
        arguments = (constants, traced.get(FROZEN), key)
        mapped = self.holders.map(init, None)
        options = xla.for_small_program() if capacity.num_bytes(trace.result) <= _SMALL_MODEL else None
        cache_key = ("model", trace.code, self.holders.num_workers)
        program = compiled_once(self.cache, cache_key, mapped, *arguments, options=options)
        return program(*arguments)

    @functools.cached_property
    def scorer(self) -> Scorer:
        """Scores replicas on this process's devices."""
        frozen = layout.view(self.frozen, self.placement, self.local, is_stacked=False)
        model = self.initial_model.result
        metrics = self._config.task.metrics
        return Scorer(
            self.local, self.traces, frozen, model, metrics, self.cache, self.step.holds_one_model
        )

    def to_local(self, tree: PyTree) -> PyTree:
        """Returns this process's rows of stacked arrays, as arrays of the placement `local`."""
        return layout.view(tree, self.placement, self.local)

    def from_local(self, tree: PyTree) -> PyTree:
        """Returns this process's rows as stacked arrays of all workers. Inverts `to_local`."""
        return layout.view(tree, self.local, self.placement)

    def for_steps(self, tree: PyTree) -> PyTree:
        """Returns stacked arrays as the steps take them: as arrays of the placement `stepping`."""
        return layout.view(tree, self.placement, self.stepping)

    def from_steps(self, tree: PyTree) -> PyTree:
        """Returns the steps' arrays as stacked arrays of all workers. Inverts `for_steps`."""
        return layout.view(tree, self.stepping, self.placement)

    @functools.cached_property
    def measured(self) -> tuple[str, ...]:
        """The recorded names of what each step measures beside the loss."""
        norms = jax.eval_shape(self.step.gradient_norms, self.worker_state.params)
        values = [f"training_{name}" for name in self.step.values]
        return (*values, *sorted(norms))

    def infinite(self, key: Array, traced: dict[str, Any]) -> measurements.Infinite:
        """Returns the paths of the arrays that hold infinities from the start, such as masks.

        An infinity in those arrays is no sign of divergence. All processes must call it.
        """

        @retracing.anew()
        def of_worker(key: Array, traced: dict[str, Any]) -> WorkerState:
            model = self.learner(traced.get(FROZEN)).init(keys.derive(key, Purpose.INITIALISE))
            return measurements.infinities(self.step.init(*model, traced))

        if self._infinite is None:
            has_infinity = self.placement.map(of_worker, in_axes=(None, None))(key, traced)
            self._infinite = measurements.Infinite.of(self.local.gather(self.to_local(has_infinity)))
        return self._infinite

    @functools.cached_property
    def worker_state(self) -> WorkerState:
        """The shapes and dtypes of one worker's state."""
        traced: dict[str, PyTree] = as_arguments(placeholders(self._config))
        if self.frozen is not None:
            traced[FROZEN] = self.frozen
        num_holders = self.holders.num_workers
        model = self.initial_model.result

        def compute_shapes() -> WorkerState:
            stacked = jax.tree.map(lambda leaf: leaf.update(shape=(num_holders, *leaf.shape)), model)
            state = jax.eval_shape(self._init, *stacked, traced)
            return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), state)

        return self.cache(("shapes", self._code, signature(model)), compute_shapes)

    @property
    def stacked_state(self) -> WorkerState:
        """The shapes and dtypes of the state of all workers."""

        def stacked(tree: PyTree, count: int) -> PyTree:
            return jax.tree.map(lambda leaf: leaf.update(shape=(count, *leaf.shape)), tree)

        model_state = stacked(self.worker_state.model_state, self.placement.num_workers)
        return stacked(self.worker_state, self.holders.num_workers)._replace(model_state=model_state)

    def workload(self, batch: PyTree) -> "workload.Workload":
        """Classifies the size of a worker's step on batches like this one."""
        shapes = signature(batch)
        if shapes not in self._workloads:
            state = self.worker_state
            micro_batches = self._config.training.accumulate
            if self._config.has_separate_exchanges:
                # Exchanges have their own program, so a step holds only the local optimizer's state,
                # which comes before the protocol's.
                state = state._replace(opt_state=state.opt_state[0])
            # The trace returns the loss's results and the gradient. Only the former are wanted.
            forward, _ = self.gradient(batch).part((True, False))
            self._workloads[shapes] = workload.of(forward, capacity.num_bytes(state), micro_batches)
        return self._workloads[shapes]

    @property
    def temporary_bytes(self) -> int:
        """The last estimate of a step's temporary bytes, over all devices in one memory; 0 if none."""
        if self.memory is None:
            return 0
        device_memory, _ = self.memory
        return capacity.num_sharing(self.local) * device_memory.temporary

    @property
    def local_frozen(self) -> PyTree:
        """The frozen parameters on the devices of this process's first worker."""
        return layout.on_local_worker(self.placement, self.frozen)


def traces_of(config: Resolved, dataset: Dataset, known: dict[Hashable, Any]) -> Traces:
    """Returns the traces of a run's task, and caches them in `known`, which belongs to its dataset."""
    key = ("traces", config.data_key, *config.select(config.task.options).values())
    if key not in known:
        if config.data.task is None:
            # The task of a `--dataset` has no frozen parameters. Its learner is made here, because
            # a function that made it later would keep the dataset alive with the traces.
            learner = make_learner(config, dataset)
            known[key] = Traces(lambda frozen: learner)
        else:
            is_user_task = not registry.is_built_in(config.data.task)
            known[key] = Traces(functools.partial(make_learner, config, None), is_portable=is_user_task)
    return known[key]


def make_learner(config: Resolved, dataset: Dataset | None, frozen: PyTree = None) -> Learner:
    """Returns the functions of a run's task. A task that `--task` names does not read `dataset`."""
    options = config.select(config.task.options)
    if frozen is None:
        return config.task.make(dataset, **options)
    return config.task.make(dataset, **options, frozen=frozen)


def _place(settings: TrainingConfig, processes: ProcessGroup) -> gj.Placement:
    """Places the workers on devices, without a warning about idle ones: the commands report those."""
    num_workers = settings.workers
    backend = settings.backend
    if settings.devices_per_worker > 1:
        return layout.place_sharded(num_workers, settings.devices_per_worker, processes)
    devices = None
    if jax.process_count() == 1:
        devices = jax.devices()[:num_workers]
    elif processes.size > 1:
        devices = layout.choose_devices(
            layout.devices_by_rank(processes), processes.worker_counts(num_workers)
        )
    return gj.place(num_workers, backend, devices=devices)
