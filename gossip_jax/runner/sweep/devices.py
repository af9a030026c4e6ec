"""Divides a host's devices and memory among `--jobs`."""

import contextlib
import math
import os
from collections.abc import Hashable, Sequence
from typing import Literal, NamedTuple

import jax

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.sweep.planned_run import PlannedRun
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.trainer.setup import RunSpec, set_up
from gossip_jax.runner.util import memory, xla
from gossip_jax.runner.util.flag_names import flag

_MEMORY_OF_A_JOB = 2**32  # the least host memory, in bytes, that `--jobs auto` reserves for a job
_PROCESS = 2**30  # bytes of the interpreter, the libraries and the compiler
# A worker's state counts 3 times: itself, its copy for a checkpoint, and its gradients and messages.
_STATES = 3
# A dataset counts 3 times: the examples, their shards, and an epoch's batches.
_DATASETS = 3
# The shape (x, y, z) of the grid of a process's TPU chips, by their number.
_TPU_BOUNDS = {1: "1,1,1", 2: "1,2,1", 4: "2,2,1"}
_FIRST_TPU_PORT = 8476


class Needs(NamedTuple):
    """The number of missing runs, and the devices and memory that the largest of them can use."""

    runs: int
    devices: int
    memory: int = 0  # bytes on the host; 0 if unknown


class Devices(NamedTuple):
    """What a host trains on."""

    platform: str
    number: int  # the number of devices, or of cores for the CPU
    per_chip: int = 1  # devices per chip; some TPU chips are two, and one process must own both

    @classmethod
    def of_jax(cls) -> Devices:
        """Asks JAX, which then holds the accelerators until this process ends."""
        platform = jax.default_backend()
        devices = jax.local_devices()
        if platform == "cpu":
            return cls(platform, _cores())
        chips = {tuple(getattr(device, "coords", [device.id])) for device in devices}
        return cls(platform, len(devices), len(devices) // len(chips))

    def __str__(self) -> str:
        unit = "CPU core" if self.platform == "cpu" else f"{self.platform.upper()} device"
        plural = "" if self.number == 1 else "s"
        return f"{self.number} {unit}{plural}"

    @property
    def chips(self) -> int:
        """The number of GPUs, TPU chips or CPU cores, which are the units that jobs divide."""
        return self.number // self.per_chip

    def best_jobs(self, needs: Needs) -> int:
        """Returns the largest number of jobs that each get enough devices and memory for any run.

        It is at least 1, and otherwise no more than the number of runs.
        """
        device_limit = self.chips // math.ceil(needs.devices / self.per_chip)
        memory_limit = memory.host_limit() // max(needs.memory, _MEMORY_OF_A_JOB)
        return max(min(device_limit, memory_limit, needs.runs), 1)

    def divide(self, jobs: int | Literal["auto"], needs: Needs) -> list[Share]:
        """Returns a share for each job, but for no more jobs than there are runs.

        Raises:
          ValueError: there are more jobs than GPUs or TPU chips.
        """
        unit = "TPU chip" if self.platform == "tpu" else "GPU"
        if jobs != "auto" and self.platform != "cpu" and jobs > self.chips:
            raise ValueError(
                f"{flag('jobs')} must be {self.chips} or less, since jobs cannot share a {unit}; got "
                f"{jobs}"
            )
        jobs = self.best_jobs(needs) if jobs == "auto" else min(jobs, needs.runs)
        if jobs <= 1:
            return [Share(self, {}, f"all {self}")]
        if self.platform == "cpu":
            # Jobs are not pinned to cores, because the number of cores changes the rounding.
            return [Share(self, {}, f"job {number + 1}") for number in range(jobs)]
        chips_per_job = self.chips // jobs
        selecting_variables = _gpu_variables
        if self.platform == "tpu":
            chips_per_job = max(size for size in _TPU_BOUNDS if size <= chips_per_job)
            selecting_variables = _tpu_variables
        devices = self._replace(number=chips_per_job * self.per_chip)
        plural = "s" if chips_per_job > 1 else ""
        shares: list[Share] = []
        for indices in equal_parts(jobs * chips_per_job, jobs):
            variables = selecting_variables(indices)
            listed, *_ = variables.values()  # The first variable lists the devices.
            shares.append(Share(devices, variables, f"{unit}{plural} {listed}"))
        return shares


class Share(NamedTuple):
    """The devices of one job, the environment variables that select them, and their name."""

    devices: Devices
    variables: dict[str, str]
    name: str

    def require_obeyed(self) -> None:
        """Raises ValueError if JAX has other devices in this process, which may be another job's."""
        visible = Devices.of_jax()
        if visible != self.devices:
            variables = " ".join(f"{name}={value}" for name, value in self.variables.items())
            raise ValueError(
                f"a job should have {self.devices}, but JAX finds {visible} with {variables}. Check "
                f"those devices, or start the command several times, each on devices of its own"
            )


def equal_parts(num_devices: int, num_processes: int) -> list[range]:
    """Returns the devices of each process of a host. Those that are left over stay idle."""
    per_process = num_devices // num_processes
    return [
        range(process * per_process, (process + 1) * per_process) for process in range(num_processes)
    ]


def footprint(runs: Sequence[PlannedRun], runs_at_once: int = 1) -> int:
    """Estimates the bytes that a process on CPU needs for the largest of these runs.

    A run that cannot be set up does not count, since it will not train.
    """
    loaded: dict[Hashable, Dataset] = {}
    activation_bytes: dict[Hashable, int] = {}
    largest_run_bytes = 0
    distinct_configs = {(run.config.data_key, run.config.compiled()): run.config for run in runs}
    for config in distinct_configs.values():
        with contextlib.suppress(Exception):
            if config.data_key not in loaded:
                loaded[config.data_key] = _load(config)
            setup = set_up(config, loaded[config.data_key])
            training = config.training
            model_key = config.data_key, *config.select(config.task.options).values()
            key = (*model_key, training.batch_size // training.workers)
            if key not in activation_bytes:
                activation_bytes[key] = _activations(setup)
            worker_bytes = _STATES * num_bytes(setup.engine.worker_state) + activation_bytes[key]
            frozen_bytes = num_bytes(setup.engine.program.local_frozen)
            largest_run_bytes = max(
                largest_run_bytes, runs_at_once * training.workers * worker_bytes + frozen_bytes
            )
    # A process keeps all datasets that it has read.
    splits = [(dataset.train, dataset.validation, dataset.test) for dataset in loaded.values()]
    data_bytes = sum(getattr(array, "nbytes", 0) for array in jax.tree.leaves(splits))
    return _PROCESS + largest_run_bytes + _DATASETS * data_bytes


def _load(config: Resolved) -> Dataset:
    """Reads a dataset, or returns blank examples for one that has yet to be downloaded."""
    try:
        return config.load(may_download=False)
    except ValueError:
        if not config.data.download:
            raise
        return datasets.blank(config.data.dataset)


def _activations(setup: RunSpec) -> int:
    """Returns the temporary bytes of one worker's gradient and of its evaluation."""
    program = setup.engine.program
    model = program.initial_model.result
    batch_size = program.learner(program.frozen).eval_batch_size or data.number_of(setup.test)
    score = program.trace("score", *model, data.batch_shapes(setup.test, batch_size))
    total_bytes = 0
    for trace in (program.gradient(setup.batches.batch), score):
        analysis = trace.staged().lower().compile(xla.quick_to_compile()).memory_analysis()
        if analysis:
            total_bytes += analysis.temp_size_in_bytes
    return total_bytes


def _cores() -> int:
    """Returns the cores that this process may use. A container's quota may allow fewer than it sees."""
    limits: list[list[str]] = []  # each with a quota and a period, in microseconds
    for folder in memory.cgroup_folders(""):  # cgroup v2
        with contextlib.suppress(OSError):
            limits.append((folder / "cpu.max").read_text().split())
    for folder in memory.cgroup_folders("cpu"):  # cgroup v1
        with contextlib.suppress(OSError):
            quota = (folder / "cpu.cfs_quota_us").read_text().strip()
            period = (folder / "cpu.cfs_period_us").read_text().strip()
            limits.append([quota, period])
    cores = xla.cores() or 1
    for quota, period in limits:
        if quota.isdecimal():  # Without a limit, the quota is max or -1.
            cores = min(cores, int(quota) // int(period))
    return max(cores, 1)


def _gpu_variables(indices: range) -> dict[str, str]:
    """Returns the environment variables that select these GPUs.

    It follows "CUDA Environment Variables" in NVIDIA's CUDA Programming Guide. AMD's runtime reads the
    same variable, unless HIP_VISIBLE_DEVICES is set.
    """
    names = ["CUDA_VISIBLE_DEVICES"]
    if os.environ.get("HIP_VISIBLE_DEVICES"):
        names.insert(0, "HIP_VISIBLE_DEVICES")
    return {name: _among_visible(name, indices) for name in names}


def _tpu_variables(indices: range) -> dict[str, str]:
    """Returns the variables that make these chips a separate slice, as in JAX's multi-process tests.

    The bounds are those for processes that do not communicate, from
    https://gist.github.com/skye/f82ba45d2445bb19d53545538754f9a3.
    """
    chips = _among_visible("TPU_VISIBLE_CHIPS", indices)
    port = _FIRST_TPU_PORT + int(chips.partition(",")[0])
    return {
        "TPU_VISIBLE_CHIPS": chips,
        "TPU_CHIPS_PER_PROCESS_BOUNDS": _TPU_BOUNDS[len(indices)],
        "TPU_PROCESS_BOUNDS": "1,1,1",
        "TPU_PROCESS_ADDRESSES": f"localhost:{port}",
        "TPU_PROCESS_PORT": str(port),
        "CLOUD_TPU_TASK_ID": "0",
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    }


def _among_visible(variable: str, indices: range) -> str:
    """Returns the devices at these indices of the list in an environment variable, as in "2,3".

    The user or a scheduler may have set that variable. If it is not set, the indices are the devices.
    """
    visible = os.environ[variable].split(",") if os.environ.get(variable) else range(indices.stop)
    return ",".join(str(device).strip() for device in visible[indices.start : indices.stop])
