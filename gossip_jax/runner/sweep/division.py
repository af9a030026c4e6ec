"""Decides which jobs a command gets, from its devices and its missing runs."""

import contextlib
import io
from collections.abc import Callable, Hashable, Sequence

import jax
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.sweep.devices import Devices, Needs
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import Failed, Failure
from gossip_jax.runner.sweep.planned_run import PlannedRun, distinct
from gossip_jax.runner.sweep.pool import Job
from gossip_jax.runner.sweep.sweep import Plan
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.runner.trainer.setup import Setup, set_up
from gossip_jax.runner.util import children, xla
from gossip_jax.runner.util.interrupts import exit_code
from gossip_jax.runner.util.messages import log, progress, redirected
from gossip_jax.runner.util.spelling import flag

_PROCESS = 2**30  # bytes of the interpreter, the libraries and the compiler
_STATES = 3  # a worker's state, its copy for a checkpoint, and its gradients and messages
_DATASETS = 3  # the examples, their shards, and an epoch's batches


def choose(options: SweepOptions, start: Callable[[], Plan]) -> list[list[Job]]:
    """Returns the ways to divide the devices, to be tried in turn; none for one job in this process.

    With `auto`, several jobs that fail give way to one with all devices. A single job on several
    accelerators gives way to one on each half, since one of the halves may be healthy.

    Args:
      options: the command's flags.
      start: creates the devices and the plan. It is called in a forked process.

    Raises:
      ValueError, Failed: the input is bad.
    """
    is_auto = options.num_jobs == "auto"

    def survey() -> tuple[Devices, Needs] | Failure:
        try:
            # The jobs print the same again.
            with contextlib.redirect_stdout(io.StringIO()), redirected(progress, lambda text: None):
                plan, devices = start(), Devices.of_jax()
                return devices, _needs(options, plan, devices)
        except Exception as error:
            return Failure.before_training(error)

    try:  # in a child, which frees the devices when it ends
        found = children.ask(survey, "the preparation of the jobs")
    except children.ChildEndedError as error:
        found = Failure("", (), str(error), exit_code(error.code or 1))
    if isinstance(found, Failure):
        if not is_auto or found.is_final:
            raise Failed([found])
        log.warning(f"{flag('jobs', 'auto')} takes one job: {found.cause}")
        return []
    devices, needs = found
    shares = devices.divide(options.num_jobs, needs)
    jobs, whole = [*map(Job, shares)], [*map(Job, devices.divide(1, needs))]
    log.info(f"jobs on the {devices}: {'; '.join(share.name for share in shares)}")
    if len(jobs) > 1:
        return [jobs, whole] if is_auto else [jobs]
    if is_auto and devices.platform != "cpu" and devices.chips > 1 and needs.runs:
        return [whole, [*map(Job, devices.divide(2, needs._replace(runs=2)))], whole]
    return []


def _needs(options: SweepOptions, plan: Plan, devices: Devices) -> Needs:
    """Returns those of the missing runs. Their memory, which is slow to estimate, only if needed."""
    runs = [run for run in distinct(plan.expected()) if not run.has_record(options.out)]
    workers = max((run.config.training.workers for run in runs), default=1)
    needs = Needs(len(runs), 1 if options.backend == "vmap" else workers)
    if options.num_jobs == "auto" and devices.platform == "cpu" and devices.best_jobs(needs) > 1:
        return needs._replace(memory=footprint(runs, options.seeds_at_once))
    return needs


def footprint(runs: Sequence[PlannedRun], seeds_at_once: int = 1) -> int:
    """Estimates the bytes that a process on CPU needs for the largest of these runs.

    A run that cannot be set up does not count, since it will not train.
    """
    loaded: dict[Hashable, Dataset] = {}
    activations: dict[Hashable, int] = {}
    most = 0
    for config in {(run.config.source, run.config.compiled()): run.config for run in runs}.values():
        with contextlib.suppress(Exception):
            if config.source not in loaded:
                loaded[config.source] = _load(config)
            setup, training = set_up(config, loaded[config.source]), config.training
            model = config.source, *config.select(config.task.options).values()
            if (key := (*model, training.batch_size // training.workers)) not in activations:
                activations[key] = _activations(setup)
            each = _STATES * num_bytes(setup.worker_state) + activations[key]
            most = max(
                most, seeds_at_once * training.workers * each + num_bytes(setup.program.local_frozen)
            )
    # A process keeps all datasets that it has read.
    arrays = jax.tree.leaves([(one.train, one.validation, one.test) for one in loaded.values()])
    return _PROCESS + most + _DATASETS * sum(getattr(array, "nbytes", 0) for array in arrays)


def _load(config: Resolved) -> Dataset:
    """Reads a dataset, or returns blank examples for one that has yet to be downloaded."""
    try:
        return config.load(may_download=False)
    except ValueError:
        if not config.data.download:
            raise
        return datasets.blank(config.data.dataset)


def _activations(setup: Setup) -> int:
    """Returns the temporary bytes of one worker's gradient and of its evaluation."""
    program, state = setup.program, setup.worker_state
    frozen = program.local_frozen

    def gradient(frozen: PyTree, params: PyTree, model_state: PyTree, batch: PyTree) -> PyTree:
        return jax.grad(program.learner(frozen).loss, has_aux=True)(
            params, model_state, batch, setup.key
        )

    def score(frozen: PyTree, params: PyTree, model_state: PyTree, batch: PyTree) -> PyTree:
        return program.learner(frozen).score(params, model_state, batch)

    sets = [examples for examples in (setup.validation, setup.test) if examples is not None]
    size = program.learner(frozen).eval_batch_size or max(map(data.number_of, sets))
    scored = data.batch_shapes(sets[0], size)
    total = 0
    for function, batch in ((gradient, setup.micro_batch), (score, scored)):
        lowered = jax.jit(function).lower(frozen, state.params, state.model_state, batch)
        sizes = lowered.compile(xla.quick_to_compile()).memory_analysis()
        total += sizes.temp_size_in_bytes if sizes else 0
    return total
