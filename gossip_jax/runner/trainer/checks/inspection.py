"""Traces a user's task and the protocol before anything is written, for their errors and needs.

`streams` are streams of random numbers, as in Flax: the paths of the keys in the model's state from
which the loss draws.
"""

import contextlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax.runner.config import Resolved, user_objects
from gossip_jax.runner.tasks import arguments, data
from gossip_jax.runner.tasks.nnx import LossAsScore
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.tasks.user.loading import UserCodeError, user_code
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.trainer.tracing.loss_analysis import Effects, TracedLoss
from gossip_jax.runner.trainer.tracing.traces import Trace, signature
from gossip_jax.runner.trainer.update import optimizer
from gossip_jax.runner.trainer.update.accumulation import OnceAStep
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import silent_round

# The built-in protocols that have been traced without an error, with their options and rounds.
_passed: set[object] = set()


class Findings(NamedTuple):
    """What tracing tells about a task."""

    params: PyTree  # their shapes
    loss: jax.ShapeDtypeStruct
    values: tuple[str, ...]  # the names of the loss's auxiliary values, sorted
    sums: PyTree  # the shapes of the result of `score`
    streams: frozenset[str]  # the paths in the model's state of the keys from which the loss draws
    shared: tuple[int, ...]  # the indices of the state's leaves that are averaged with the gradients
    warnings: tuple[str, ...]
    once_a_step: OnceAStep  # the state that advances with each step, and not with each micro-batch


def inspect(config: Resolved, program: Program, batch: PyTree, *evaluation_sets: PyTree) -> Findings:
    """Traces the task's functions for the shapes of a step's batch, and of the scored batches.

    Raises:
      ValueError: a function fails, or the scores would not be those of the exported model.
    """
    task = config.task.import_task()
    params, model_state = program.initial_model.result
    with user_code("the gradient of the task's loss function"):
        gradient = program.gradient(batch)
    (loss, (_, values)), _ = gradient.result
    sums = score_shapes(config, program, *evaluation_sets)
    traced_loss = _traced_loss(program, gradient)
    streams: frozenset[str] = frozenset()
    if worker_keys.paths_of_keys(model_state):
        streams = traced_loss.effects(()).streams
    once_a_step = _once_a_step(config, program, traced_loss, batch, streams)
    # These leaves affect training, and would differ between workers whose parameters are equal.
    shared = traced_loss.drifting(streams) if _shares_state(config, program) else ()
    if shared and config.communication.share_statistics is None:
        path = _paths(model_state)[shared[0]]
        raise ValueError(
            f"the task's loss reads state{path}, which depends on a worker's batch. Give "
            f"{flag('share_statistics', True)} to average such state with the gradients, as a bias "
            f"that balances experts needs; or {flag('share_statistics', False)} if it belongs to the "
            f"worker's own examples, as a recurrent carry does"
        )
    warnings: list[str] = []
    if is_loss_default_score(task):
        scored_loss = traced_loss
        if isinstance(task.score, LossAsScore):  # An NNX model's loss is scored after `model.eval()`.
            scored_size = min(task.eval_batch_size, data.number_of(evaluation_sets[0]))
            scored = data.batch_shapes(evaluation_sets[0], scored_size)
            inputs = program.frozen, params, model_state, scored, keys.run_key(0)
            first_state_index = len(jax.tree.leaves((program.frozen, params)))
            scored_loss = TracedLoss(_in_evaluation_mode(task.score, *inputs), first_state_index)
        metric_names = {metric.name for metric in task.metrics}
        warnings += _check_loss_as_score(config, scored_loss.effects(metric_names))
        if arguments.takes_step(task.loss):
            warnings.append(
                f"the task has no score, so its loss is scored, always with the same step: that "
                f"argument's default, or else {arguments.SCORED_STEP}, by when any annealing has "
                f"ended. Give it score=, or score=loss if that is the right score"
            )
    if config.optimization.optimizer == OWN and (task.stacked or task.outputs_first):
        warnings.append(
            "the task's own optimizer gets the arrays as they are: stacked and outputs_first apply "
            "only to a named one, as in Task(defaults={'optimizer': 'lamb'})"
        )
    return Findings(
        params,
        loss,
        values=tuple(sorted(values)),
        sums=sums,
        streams=streams,
        shared=shared,
        warnings=tuple(warnings),
        once_a_step=once_a_step,
    )


def score_shapes(config: Resolved, program: Program, *evaluation_sets: PyTree) -> PyTree:
    """Returns the shapes of the task's score. Raises ValueError if it fails, or they vary by batch."""
    task = config.task.import_task()
    learner = program.learner(program.frozen)
    model = program.initial_model.result
    by_signature = {}
    for examples in evaluation_sets:
        for batch in scoring.batches_of(learner, examples):
            shapes = data.batch_shapes(batch, data.number_of(batch))
            by_signature[signature(shapes)] = shapes
    scores = [program.trace("score", *model, shapes).result for shapes in by_signature.values()]
    sums = scores[0]
    if any(jax.tree.map(np.shape, score) != jax.tree.map(np.shape, sums) for score in scores):
        if task.finish:
            raise ValueError(
                "the task has a finish function, so its score function must return sums over a batch, "
                "whose shapes do not depend on the number of examples"
            )
        raise ValueError("the task's score function must return the same names for batches of any size")
    if learner.finish is not None:  # A faulty `finish` then fails before training.
        learner.finish(jax.tree.map(lambda leaf: np.ones(leaf.shape), sums))
    return sums


def _traced_loss(program: Program, gradient: Trace) -> TracedLoss:
    """Prepares the gradient's trace for analysis, by locating the model's state among its inputs."""
    params, _ = program.initial_model.result
    takes_step = program.learner(program.frozen).loss_at is not None
    first_state_index = len(jax.tree.leaves((program.frozen, params)))
    if takes_step:  # the step is the trace's first argument
        first_state_index += 1
    return TracedLoss(gradient, first_state_index)


def _paths(tree: PyTree) -> list[str]:
    return [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(tree)]


def _once_a_step(
    config: Resolved, program: Program, traced: TracedLoss, batch: PyTree, streams: frozenset[str]
) -> OnceAStep:
    """Returns the model state that advances once a step, however many micro-batches that has.

    The sets in this function hold indices of the state's leaves.

    Raises:
      ValueError: training reads state that micro-batches cannot advance as the whole batch does.
    """
    model = program.initial_model.result
    paths = _paths(model[1])
    if config.training.accumulate == 1 or not paths:
        return OnceAStep()
    dependencies = traced.dependencies()
    # `downstream` adds the leaves that the given ones affect, and `upstream` those that affect them.
    depend_on_batch = dependencies.downstream(dependencies.reads_batch)
    read_by_training = dependencies.upstream(dependencies.of_training)
    conflicting = read_by_training & depend_on_batch
    if conflicting:
        raise ValueError(
            f"{flag('accumulate', config.training.accumulate)} would train another model: the task's "
            f"loss reads state{paths[min(conflicting)]}, which depends on the batch, and would "
            f"advance with each micro-batch. Give {flag('accumulate', 1)}, and a smaller "
            f"{flag('batch_size')} if memory is short. To follow the run's progress, a loss can take "
            f"the argument step"
        )
    # State that serves only the statistics of batches, such as their count, must advance with them.
    per_micro_batch = dependencies.upstream(depend_on_batch) - read_by_training
    leaves = dependencies.of_leaf.keys() - per_micro_batch  # `of_leaf` has the leaves that change
    if not leaves:
        return OnceAStep()
    key_leaves = {index for index, path in enumerate(paths) if path in streams} - per_micro_batch
    # A count of examples reads only the batch's shape, so it seems not to depend on the batch. Such a
    # leaf is found by tracing again: its jaxpr for a whole batch differs from that for a micro-batch.
    reads_size = False
    with contextlib.suppress(UserCodeError):  # the loss may take only the size of a micro-batch
        shapes = data.batch_shapes(batch, data.number_of(batch))
        whole_batch_loss = _traced_loss(
            program, program.trace("gradient", *model, shapes, keys.run_key(0))
        )
        reads_size = any(
            whole_batch_loss.code_of_leaf(index) != traced.code_of_leaf(index) for index in leaves
        )
    return OnceAStep(tuple(sorted(leaves | key_leaves)), tuple(sorted(key_leaves)), reads_size)


def is_loss_default_score(task: Task) -> bool:
    """Returns whether the loss is scored because the user gave no score."""
    return task.score is None or (isinstance(task.score, LossAsScore) and not task.score.is_declared)


def is_loss_declared_score(task: Task) -> bool:
    """Returns whether the user gave `score=loss`, and so accepts the loss as it is."""
    return task.score == task.loss or (isinstance(task.score, LossAsScore) and task.score.is_declared)


def per_worker_keys(program: Program, streams: frozenset[str]) -> frozenset[str]:
    """Returns the paths of the keys in a worker's state that must differ between workers."""
    state = program.worker_state
    step = program.step
    differing = {f".model_state{path}" for path in streams}
    paths = worker_keys.paths_of_keys(state.opt_state)
    # After an all-reduce, an optimizer with different keys would make the replicas differ.
    if paths and not step.config.spec.averages_gradients:
        _, protocol = step.parts(optimizer.placeholders(step.config))
        init = protocol.join(optax.identity()).init
        axes = [("workers", step.config.training.workers)]
        trace_init = jax.make_jaxpr(init, axis_env=axes, return_shape=True)
        with retracing.anew():
            _, protocol_state = trace_init(step.exchanged(state.params))
        shared = worker_keys.paths_of_keys(protocol_state)
        # The protocol's keys must stay equal. They are found by the ends of their paths: what follows
        # the first index, as in "[1].key", is the same whichever optimizer the protocol is joined to.
        shared_suffixes = tuple(path.partition("]")[2] or path for path in shared)
        differing |= {f".opt_state{path}" for path in paths if not path.endswith(shared_suffixes)}
    return frozenset(differing)


def _shares_state(config: Resolved, program: Program) -> bool:
    """Returns whether the state that training reads may be averaged wherever the gradients are."""
    # `strict_task` is off only in runs of earlier releases. `averages_until` is the last step at which
    # the gradients are averaged, or 0 if they never are.
    is_wanted = config.data.strict_task and config.communication.share_statistics is not False
    return is_wanted and program.step.averages_until > 0 and config.training.workers > 1


def _in_evaluation_mode(score: LossAsScore, *inputs: PyTree) -> Trace:
    """Traces the loss of an NNX model as it is scored, in the form that `TracedLoss` takes."""

    def loss(frozen: PyTree, params: PyTree, state: PyTree, batch: PyTree, key: Array) -> PyTree:
        value, state, values = score.loss(params, batch, state, frozen, key)
        return (value, (state, values)), None

    return Trace(loss, *inputs)


def _check_loss_as_score(config: Resolved, effects: Effects) -> list[str]:
    """Refuses a random or stateful loss as the score. An earlier release's run gets a warning."""
    if effects.collects_statistics:
        behaviour = "collects statistics that it does not use, as batch norm does in training"
    elif effects.is_random:
        behaviour = "draws random numbers, as dropout does in training"
    elif effects.changes_state:
        behaviour = "changes state that it reads"
    else:
        return []
    if config.task.import_task().score is not None:
        behaviour += ", even after model.eval()"
    text = (
        f"the task has no score, and its loss {behaviour}: give it score=, a function that runs the "
        f"model in evaluation mode, or score=loss if the loss is the right score as it is"
    )
    if config.data.strict_task:
        raise ValueError(text)
    return [text]


def own_flags(config: Resolved) -> str:
    """Returns the flags that put a user's code into the protocol; empty if there are none."""
    names = [name for name in ("protocol", "compressor") if user_objects.names_user_code(config[name])]
    return " ".join(flag(name, config[name]) for name in names)


def check_options(config: Resolved, key: Array) -> None:
    """Raises ValueError if the protocol refuses its options or its rounds.

    A protocol with a user's code is not built here, but by `check_own_protocol`.
    """
    round = jax.eval_shape(config.draw, key, 1)
    # α is checked here, since the program gets it as an argument and cannot check its value.
    config.spec.check(round, **config.protocol_options)
    if own_flags(config):
        return
    config.spec.build(**config.protocol_options)  # This checks the ranges of all options.
    # The trace depends only on the options that are compile-time constants.
    variant = config.spec.name, repr(config.select(config.spec.compiled)), signature(round)
    if variant not in _passed:
        _trace_protocol(config, jax.ShapeDtypeStruct((1,), jnp.float32), round)
        _passed.add(variant)


def check_own_protocol(config: Resolved, key: Array, params: PyTree) -> None:
    """Traces a user's code for the shapes of one worker's parameters. Raises ValueError if it fails."""
    what = own_flags(config)
    if config.spec.needs_schedule:
        rounds = [jax.jit(config.draw)(key, 1)]
        # `num_routes` is the static range of how many routes a round may use. If that includes 0,
        # silent steps are compiled separately, so one is traced too.
        if 0 in rounds[0].num_routes:
            rounds.append(rounds[0].replace(num_routes=range(1)))
    else:
        rounds = [silent_round(config.training.workers, 1)]
    for round in rounds:
        try:
            with user_code("it"):
                before, after = _trace_protocol(config, params, round)
        except ValueError as error:
            raise ValueError(f"{what} cannot take a step: {error}") from error
        if signature(before) != signature(after):
            raise ValueError(
                f"{what}: update must return (updates, state) with the structure and the shapes that "
                f"it got, and the same dtypes in the state"
            )
    # A faulty count of traffic fails here, before training.
    stacked = jax.tree.map(lambda leaf: np.asarray(leaf)[None], rounds[0])
    config.spec.count(stacked, params, **config.protocol_options)
    if config.has_separate_exchanges:  # Exchanges run outside the steps, as with --overlap.
        protocol = config.spec.build(**config.protocol_options)
        weights = config.communication.worker_weights
        is_weighted = weights == "examples" or (weights == "steps" and config.communication.balance)
        if protocol.place != "after" or (is_weighted and not protocol.allows_weights):
            raise ValueError(
                f"{what}: can_overlap needs a protocol that goes after the optimizer, and "
                f"{flag('worker_weights', 'equal')}, unless it is one of the library's"
            )


@retracing.anew()
def _trace_protocol(config: Resolved, params: PyTree, round: gj.Round) -> tuple[PyTree, PyTree]:
    """Returns the shapes of the parameters and the state, before and after a step."""
    protocol = config.spec.join(
        optax.identity(), **optimizer.protocol_arguments(config, lambda step: 1.0, None)
    )

    def step(params: PyTree, round: gj.Round) -> tuple[PyTree, PyTree]:
        state = protocol.init(params)
        updates, new_state = protocol.update(params, state, params, round=round)
        return (params, state), (optax.apply_updates(params, updates), new_state)

    stacked = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((round.num_workers, *leaf.shape), leaf.dtype), params
    )
    return jax.eval_shape(jax.vmap(step, in_axes=(0, None), axis_name="workers"), stacked, round)
