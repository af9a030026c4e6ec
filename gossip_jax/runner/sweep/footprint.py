"""Estimates the host memory of a run on CPU, from shapes and from the compiler's figures."""

import contextlib
from collections.abc import Hashable, Sequence

import jax
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.sweep.planned_run import PlannedRun
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.runner.trainer.setup import Setup, set_up
from gossip_jax.runner.util import xla

_PROCESS = 2**30  # bytes of the interpreter, the libraries and the compiler
_STATES = 3  # a worker's state, its copy for a checkpoint, and its gradients and messages
_DATASETS = 3  # the examples, their shards, and an epoch's batches


def largest(runs: Sequence[PlannedRun], seeds_at_once: int = 1) -> int:
    """Returns the bytes that a process needs for the largest of these runs.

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
