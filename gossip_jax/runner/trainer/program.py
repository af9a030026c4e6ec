"""The compiled functions of a run. Runs that differ only in traced settings or seed share them."""

import functools
import zlib
from collections.abc import Hashable
from typing import Any

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, TrainingConfig
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer import capacity, control, layout, measurements
from gossip_jax.runner.trainer.group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.optimizer import GRADIENTS_ONLY, Usage
from gossip_jax.runner.trainer.participation import Cohorts
from gossip_jax.runner.trainer.scoring import Model, Scorer
from gossip_jax.runner.trainer.step import FROZEN, Step
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.util import xla


class Programs:
    """Builds and caches the programs of one dataset."""

    def __init__(self, dataset: Dataset, group: ProcessGroup = SINGLE_PROCESS):
        self._dataset, self._group = dataset, group
        self.digests: dict[Hashable, Any] = {}  # of `Identity`
        self._programs: dict[tuple[Resolved, int, Usage, tuple[str, ...]], Program] = {}
        self._frozen: dict[tuple[Any, ...], Any] = {}  # by task and devices: programs share them

    def __call__(
        self,
        config: Resolved,
        updates_per_epoch: int,
        usage: Usage = GRADIENTS_ONLY,
        values: tuple[str, ...] = (),
    ) -> "Program":
        """Returns the program of such a `Step`. Raises ValueError if the devices do not fit."""
        key = config.compiled(), updates_per_epoch, usage, values
        if key not in self._programs:
            placement = _place(config.training, self._group)
            where = config.source, placement.devices, placement.mesh
            if where not in self._frozen:
                host = capacity.Host(share=capacity.host_share(self._group, placement.num_workers))
                frozen = config.task.frozen(memory_limit=int(host.available))
                with capacity.with_task_remedy(config.data.task, frozen):
                    capacity.require_frozen_fit(frozen, placement, host)
                self._frozen[where] = layout.for_all_workers(placement, frozen)
            is_uniform = _is_uniform(config, placement, self._group)
            self._programs[key] = Program(
                *key[:2], self._dataset, placement, self._frozen[where], is_uniform, usage, values
            )
        return self._programs[key]

    def drop(self, config: Resolved) -> None:
        """Forgets the programs for these settings, and frozen parameters that no other one reads."""
        compiled = config.compiled()
        self._programs = {key: one for key, one in self._programs.items() if key[0] != compiled}
        read = {id(program.frozen) for program in self._programs.values()}
        self._frozen = {where: one for where, one in self._frozen.items() if id(one) in read}


class Program:
    """The functions of a run, placed on devices. Each is compiled when it is first needed."""

    def __init__(
        self,
        compiled: Resolved,
        updates_per_epoch: int,
        dataset: Dataset,
        placement: gj.Placement,
        frozen: Any = None,
        is_uniform: bool = True,
        usage: Usage = GRADIENTS_ONLY,
        values: tuple[str, ...] = (),
    ):
        """Builds the functions.

        Args:
          compiled: the result of `Resolved.compiled`.
          updates_per_epoch: the length of an epoch, for the learning-rate schedule.
          dataset: the task's data.
          placement: where the workers run.
          frozen: the task's frozen parameters, on every device. They are always passed as an argument:
            as constants, they would be copied into each compiled program.
          is_uniform: whether all processes compile the same gradient.
          usage: see `Step`.
          values: likewise.
        """
        self._config, self.is_uniform = compiled, is_uniform
        self.placement, self.frozen = placement, frozen
        self.local = layout.placement_of_process(placement)
        # Where the steps run. If processes take different ones, none of those communicates.
        share = compiled.communication.participation
        self.stepping = self.local if compiled.communication.balance or share < 1 else placement
        self.jit = xla.Jits()  # for the small functions that depend on the model's shapes
        self.cohorts = Cohorts(self.stepping, share)
        self._learner = make_learner(compiled, dataset, frozen)
        self.step = Step(compiled, self._data_parallel, updates_per_epoch, usage, values)
        # Apart from the optimizer, so that the compilation cache serves all protocols with it.
        self._init_model = placement.map(self.step.init_model, in_axes=(None, None))
        self._init = placement.map(self.step.init, in_axes=(0, 0, None), donate_argnums=(0, 1))
        self.sketch = placement.map(control.sketch, in_axes=(0, None))
        self._infinite: measurements.Infinite | None = None
        self._workloads: dict[Hashable, workload.Workload] = {}
        self.steps: dict[Hashable, Compiled] = {}  # those of `Compiler`
        self.too_large: set[Hashable] = set()  # its ways that do not fit in memory
        self.exchanges: dict[Hashable, jax.stages.Compiled] = {}  # those of `Exchanges`
        self.memory: tuple[capacity.Memory, capacity.Host] | None = None  # of the latest check

    def init(self, key: Array, traced: dict[str, Any]) -> WorkerState:
        """Returns the stacked initial state of all workers."""
        return self._init(*self.init_model(key, traced), traced)

    def init_model(self, key: Array, traced: dict[str, Any]) -> Model:
        """Like `init`, without the optimizer's state."""
        return self._init_model(key, traced.get(FROZEN))

    @functools.cached_property
    def scorer(self) -> Scorer:
        """Scores replicas on this process's devices."""
        frozen = layout.view(self.frozen, self.placement, self.local, is_stacked=False)
        return Scorer(self.local, self.learner, frozen, self._config.task.metrics)

    def to_local(self, tree: Any) -> Any:
        """Returns this process's rows of stacked arrays, as arrays of the placement `local`."""
        return layout.view(tree, self.placement, self.local)

    def from_local(self, tree: Any) -> Any:
        """Inverts `to_local`."""
        return layout.view(tree, self.local, self.placement)

    def for_steps(self, tree: PyTree) -> PyTree:
        """Returns stacked arrays as arrays of the placement `stepping`."""
        return layout.view(tree, self.placement, self.stepping)

    def of_all(self, tree: PyTree) -> PyTree:
        """Inverts `for_steps`."""
        return layout.view(tree, self.stepping, self.placement)

    @functools.cached_property
    def measured(self) -> tuple[str, ...]:
        """The recorded names of what each step measures beside the loss."""
        norms = jax.eval_shape(self.step.gradient_norms, self.worker_state.params)
        return *(f"training_{name}" for name in self.step.values), *sorted(norms)

    def infinite(self, key: Array, traced: dict[str, Any]) -> measurements.Infinite:
        """Finds the infinities that `init` returns, once. All processes must call it."""

        def of_worker(key: Array, traced: dict[str, Any]) -> WorkerState:
            model = self.step.init_model(key, traced.get(FROZEN))
            return measurements.infinities(self.step.init(*model, traced))

        if self._infinite is None:
            found = self.placement.map(of_worker, in_axes=(None, None))(key, traced)
            self._infinite = measurements.Infinite.of(self.local.gather(self.to_local(found)))
        return self._infinite

    @functools.cached_property
    def worker_state(self) -> WorkerState:
        """The shapes and dtypes of one worker's state."""
        traced = {name: np.float32(value) for name, value in self._config.traced.items()}
        traced |= {} if self.frozen is None else {FROZEN: self.frozen}
        stacked = jax.eval_shape(self.init, keys.run_key(0), traced)
        return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), stacked)

    def workload(self, batch: PyTree) -> workload.Workload:
        """Classifies a worker's step on batches like this one."""

        def loss(state: WorkerState, batch: PyTree, frozen: PyTree) -> PyTree:
            part = jax.tree.map(lambda leaf: leaf[: len(leaf) // parts], batch)
            return self.learner(frozen).loss(state.params, state.model_state, part, keys.run_key(0))

        parts = self._config.training.accumulate
        if (shapes := signature(batch)) not in self._workloads:
            state = self.worker_state
            if self._config.exchanges_apart:
                state = state._replace(opt_state=state.opt_state[0])
            rest = jax.eval_shape(lambda tree: tree, (batch, self.frozen))  # a stream may have 64 bits
            traced = jax.make_jaxpr(loss)(state, *rest)
            self._workloads[shapes] = workload.of(traced.jaxpr, capacity.num_bytes(state), parts)
        return self._workloads[shapes]

    @property
    def temporary_bytes(self) -> int:
        """The temporary memory of the latest check, summed over the devices that share a memory."""
        return capacity.num_sharing(self.local) * self.memory[0].temporary if self.memory else 0

    def _data_parallel(self, frozen: Any) -> Learner:
        learner = self.learner(frozen)
        return learner._replace(with_values=layout.data_parallel(self.placement, learner.measured_loss))

    def learner(self, frozen: Any) -> Learner:
        """Returns the task's functions, reading these (usually traced) frozen parameters."""
        return self._learner if frozen is None else make_learner(self._config, None, frozen)

    @property
    def local_frozen(self) -> Any:
        """The frozen parameters on the devices of this process's first worker."""
        return layout.on_local_worker(self.placement, self.frozen)


def signature(tree: PyTree) -> Hashable:
    """Returns all that a compiled program knows of its arguments."""
    leaves, structure = jax.tree.flatten(tree)
    return structure, *((leaf.shape, leaf.dtype) for leaf in leaves)


def make_learner(config: Resolved, dataset: Dataset | None, frozen: Any = None) -> Learner:
    """Returns the functions of a run's task. A task with frozen parameters does not read `dataset`."""
    options = config.select(config.task.options)
    return config.task.make(dataset, **options, **({} if frozen is None else {"frozen": frozen}))


def _is_uniform(config: Resolved, placement: gj.Placement, group: ProcessGroup) -> bool:
    """A task may choose dtypes and kernels by the device, and rematerialise to suit its memory."""
    if group.size == 1:
        return True
    limit = None if jax.default_backend() == "cpu" else capacity.memory_of(placement)[1]
    choices = repr((config.training.accumulate, config.data.task_args, limit))
    every = group.barrier("the kind of step", zlib.crc32(choices.encode()))
    return len({*every}) == len({*group.device_kinds.values()}) == 1


def _place(settings: TrainingConfig, group: ProcessGroup) -> gj.Placement:
    """Places the workers. The commands themselves say if devices stay idle."""
    num_workers, backend = settings.workers, settings.backend
    if settings.devices_per_worker > 1:
        return layout.place_sharded(num_workers, settings.devices_per_worker, group)
    devices = None
    if jax.process_count() == 1:
        devices = jax.devices()[:num_workers]
    elif group.size > 1:
        devices = layout.choose_devices(layout.devices_by_rank(group), group.worker_counts(num_workers))
    return gj.place(num_workers, backend, devices=devices)
