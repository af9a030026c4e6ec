"""The compiled functions of a run. Runs that differ only in traced settings or seed share them."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

import gossip_jax as gj
from gossip_jax import axis, health, training
from gossip_jax.absence import skip_inactive
from gossip_jax.health import Tracked
from gossip_jax.rounds import silent_round
from gossip_jax.runner.config import Config, TrainingConfig
from gossip_jax.runner.elastic.group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.tasks.data import Dataset, number_of
from gossip_jax.runner.tasks.loading import user_code
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer import capacity, fsdp, local
from gossip_jax.runner.trainer.accumulation import accumulated
from gossip_jax.runner.trainer.optimizer import make_optimizer
from gossip_jax.runner.util import memory, xla
from gossip_jax.training import WorkerState

# Keys of `traced`, the program's shared arguments, beside the traced settings.
WORKERS = "workers"  # int32 [W]: the original IDs of the present workers, if some were lost
FROZEN = "frozen"  # the task's frozen parameters, if it has any


class Programs:
    """Builds and caches the programs of one dataset."""

    def __init__(self, dataset: Dataset, group: ProcessGroup = SINGLE_PROCESS):
        self._dataset, self._group = dataset, group
        self._programs: dict[tuple[Config, int], Program] = {}
        self._frozen: dict[tuple[Any, ...], Any] = {}  # by task and devices: programs share them

    def __call__(self, config: Config, updates_per_epoch: int) -> "Program":
        """Returns the program for these settings. Raises ValueError if the devices do not fit."""
        key = config.compiled(), updates_per_epoch
        if key not in self._programs:
            placement = _place(config.training, self._group)
            where = config.source, placement.devices, placement.mesh
            if where not in self._frozen:
                self._frozen[where] = fsdp.for_all_workers(placement, config.task.frozen())
            self._programs[key] = Program(*key, self._dataset, placement, self._frozen[where])
        return self._programs[key]


class Program:
    """The functions of a run, placed on devices. Each is compiled when it is first needed."""

    init: Callable[[Array, dict[str, Any]], WorkerState]
    """(key, traced) -> the stacked state of all workers."""

    def __init__(
        self,
        compiled: Config,
        updates_per_epoch: int,
        dataset: Dataset,
        placement: gj.Placement,
        frozen: Any = None,
    ):
        """Builds the functions.

        Args:
          compiled: the result of `Config.compiled`.
          updates_per_epoch: the length of an epoch, for the learning-rate schedule.
          dataset: the task's data.
          placement: where the workers run.
          frozen: the task's frozen parameters, on every device. They are always passed as an argument:
            as constants, they would be copied into each compiled program.
        """
        self._config, self._updates_per_epoch = compiled, updates_per_epoch
        self.placement, self.frozen = placement, frozen
        self.local = local.placement_of_process(placement)
        self._learner = make_learner(compiled, dataset, frozen)
        self._epochs: dict[Any, Any] = {}  # compiled, by `_signature`
        self.init = placement.map(self._init_worker, in_axes=(None, None))
        self._score_all = self.local.map(self._score, in_axes=(0, 0, None, None))
        self._score_one = jax.jit(self._score)

    def score(self, params: Any, model_state: Any, examples: Any) -> dict[str, Array]:
        """Returns the task's scores of this process's workers, given the stacked replicas of all."""
        frozen = local.view(self.frozen, self.placement, self.local, is_stacked=False)
        return self._score_all(*self.to_local((params, model_state)), examples, frozen)

    def count(self, examples: Any) -> float:
        """Returns the number of units, such as examples or tokens, that scores average over."""
        return float((self._learner.count or number_of)(examples))

    def to_local(self, tree: Any) -> Any:
        """Returns this process's rows of stacked arrays, as arrays of the placement `local`."""
        return local.view(tree, self.placement, self.local)

    def from_local(self, tree: Any) -> Any:
        """Inverts `to_local`."""
        return local.view(tree, self.local, self.placement)

    def score_one(self, params: Any, model_state: Any, examples: Any) -> dict[str, Array]:
        """Returns the task's scores of one replica on the devices of this process's first worker."""
        return self._score_one(params, model_state, examples, self.local_frozen)

    @property
    def can_write(self) -> bool:
        """Whether the task generates text."""
        return self._learner.write is not None

    def write(self, params: Any, model_state: Any, key: Array) -> Any:
        """Returns a text generated by one replica."""
        write = self._with(self.local_frozen).write
        assert write is not None
        return write(params, model_state, key)

    def trace_task(self, key: Array, batch: Any, *evaluation_sets: Any) -> None:
        """Traces the task's functions without running them, to raise their errors."""

        def trace(frozen: Any, batch: Any, evaluation_sets: Any) -> None:
            learner = self._with(frozen)
            params, model_state = learner.init(key)
            with user_code("the gradient of the task's loss function"):
                jax.grad(learner.loss, has_aux=True)(params, model_state, batch, key)
            for examples in evaluation_sets:
                learner.score(params, model_state, examples)

        jax.eval_shape(trace, self.local_frozen, batch, evaluation_sets)

    @property
    def memory(self) -> Any:
        """The compiler's memory analysis of the latest epoch, for one device; None if there is none."""
        return next((compiled.memory_analysis() for compiled in reversed(self._epochs.values())), None)

    @property
    def is_compiled(self) -> bool:
        """Whether an epoch has been compiled for any arguments."""
        return bool(self._epochs)

    def is_compiled_for(self, *inputs: Any) -> bool:
        """Whether an epoch has been compiled for arguments like these."""
        return _signature(*inputs) in self._epochs

    def compile_epoch(
        self, states: Any, shards: Any, rounds: Any, keys: Any, traced: Any, absent: Any
    ) -> Any:
        """Returns an epoch compiled for arguments like these. S is the number of seeds, if several.

        Args:
          states: of all workers, [W, ...] or [W, S, ...].
          shards: the training examples, likewise.
          rounds: the epoch's stacked rounds, [T, ...] or [S, T, ...].
          keys: the run's key, or [S] of them.
          traced: float32 settings by name, the same for all seeds, and maybe `WORKERS` and `FROZEN`.
          absent: who skips which step, bool [..., T, W]. None leaves that logic out of the program.

        Returns:
          A program that takes such arguments. It returns the states, the mean losses, and, with
          `absent`, the step at which each worker became non-finite, or 0; each [W] or [W, S].
        """
        inputs = states, shards, rounds, keys, traced, absent
        signature = _signature(*inputs)
        if signature in self._epochs:
            return self._epochs[signature]
        epoch = self._epoch
        if keys.ndim:
            axes = (0, 0, 0, 0, None, None if absent is None else 0)
            epoch = jax.vmap(functools.partial(epoch, lockstep="seeds"), axes, axis_name="seeds")
        over_workers = self.placement.pmap if self.placement.supports_pmap else self.placement.map
        mapped: Any = over_workers(epoch, in_axes=(0, 0, None, None, None, None), donate_argnums=(0,))
        compiled = mapped.lower(*inputs).compile(compiler_options=compiler_options(self.placement))
        capacity.require_epoch_fits(compiled, states, self.placement, self._config)
        self._epochs[signature] = compiled
        memory.trim()
        return compiled

    def _epoch(
        self,
        state: WorkerState,
        shard: Any,
        rounds: gj.Round,
        key: Array,
        traced: Any,
        absent: Any,
        lockstep: str | None = None,
    ) -> tuple[Any, Array, Any]:
        settings = self._config.training
        worker = traced[WORKERS][axis.worker_index()] if WORKERS in traced else None
        if not self._config.spec.needs_schedule:
            rounds = silent_round(settings.workers, rounds.step)  # makes that known at compile time
        learner = self._with(traced.get(FROZEN))
        mean_loss = fsdp.data_parallel(self.placement, learner.loss)
        make_epoch = functools.partial(
            training.train_epoch,
            accumulated(mean_loss, settings.accumulate, learner.count),
            self._optimizer(traced, key),
            settings.batch_size // settings.workers,
            lockstep=lockstep,
        )
        if absent is None:
            state, loss = make_epoch()(state, shard, rounds, key, worker)
            return state, loss, None

        def wrap(step: training.Update) -> training.Update:
            return health.track_nonfinite(skip_inactive(step, absent, rounds.step[0]))

        start = Tracked(state, jnp.int32(0))
        (state, first_nonfinite), loss = make_epoch(wrap=wrap)(start, shard, rounds, key, worker)
        return state, loss, first_nonfinite

    def _init_worker(self, key: Array, traced: Any) -> WorkerState:
        params, model_state = self._with(traced.get(FROZEN)).init(key)
        return training.init_worker(params, model_state, self._optimizer(traced))

    def _score(self, params: Any, model_state: Any, examples: Any, frozen: Any) -> dict[str, Array]:
        return self._with(frozen).score(params, model_state, examples)

    def _optimizer(
        self, traced: Any, key: Array | None = None
    ) -> optax.GradientTransformationExtraArgs:
        settings = {name: value for name, value in traced.items() if name not in (WORKERS, FROZEN)}
        return make_optimizer(self._config, settings, self._updates_per_epoch, key)

    def learner(self, frozen: Any) -> Learner:
        """Returns the task's functions for a step other than this program's own."""
        return self._with(frozen)

    def _with(self, frozen: Any) -> Learner:
        """Returns the task's functions, reading these (usually traced) frozen parameters."""
        return self._learner if frozen is None else make_learner(self._config, None, frozen)

    @property
    def local_frozen(self) -> Any:
        """The frozen parameters on the devices of this process's first worker."""
        return fsdp.on_local_worker(self.placement, self.frozen)


def make_learner(config: Config, dataset: Dataset | None, frozen: Any = None) -> Learner:
    """Returns the functions of a run's task. A task with frozen parameters does not read `dataset`."""
    options = config.select(config.task.options)
    return config.task.make(dataset, **options, **({} if frozen is None else {"frozen": frozen}))


def compiler_options(placement: gj.Placement) -> dict[str, Any]:
    """Returns the compiler options for the placement's platform."""
    return xla.compiler_options(placement.devices[0].platform)


def _signature(states: Any, shards: Any, rounds: Any, keys: Array, traced: Any, absent: Any) -> Any:
    """Returns what distinguishes the compiled epochs of one program."""
    static = jax.tree.structure((rounds, traced))
    return keys.shape, jax.tree.leaves(shards)[0].shape, rounds.step.shape, static, absent is not None


def _place(settings: TrainingConfig, group: ProcessGroup) -> gj.Placement:
    """Places the workers. Spare CPU devices were created for other rows of a table, and stay idle."""
    num_workers, backend = settings.workers, settings.backend
    if settings.devices_per_worker > 1:
        return fsdp.place(num_workers, settings.devices_per_worker, group)
    devices = None
    if jax.process_count() == 1 and jax.default_backend() == "cpu" and backend != "vmap":
        devices = jax.devices()[:num_workers]
    placement = gj.place(num_workers, backend, devices=devices)
    devices = group.sort_devices(placement.devices)
    if devices == [*placement.devices]:
        return placement
    return gj.place(num_workers, backend, devices=devices)
