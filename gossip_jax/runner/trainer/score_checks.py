"""Refuses a task whose scores depend on how its examples are grouped into batches.

The score of a set is the mean of its batches' scores. That is right for an accuracy, but not for a
score such as F1, which is therefore "no mean".
"""

import itertools
from collections.abc import Callable

from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import data, registry
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer import mean_replica
from gossip_jax.runner.trainer.checks import batch_dependence, inspection
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.programs.scoring import Model
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log


def after_validation(setup: RunSpec, progress: Progress, count: int) -> None:
    """Checks the task's scores after the validations 1, 2, 4, 8 and so on. All processes must call it.

    A model may reveal only late that a score is no mean: its F1 is 0 in any grouping until it predicts
    a positive. `require_means` checks the final model.

    Args:
      setup: the run.
      progress: its state, which the caller must save if this raises.
      count: the number of validations so far.

    Raises:
      ValueError: a score depends on how examples are grouped into batches.
    """
    is_last = progress.epoch == setup.config.training.epochs
    is_power_of_two = count.bit_count() <= 1
    if not is_power_of_two or progress.state is None or is_last:
        return
    models = setup.engine.program.to_local((progress.state.params, progress.state.model_state))
    with setup.engine.timesheet.during("scoring"):
        require_means(setup, lambda: mean_replica.row_of(setup.engine, models, 0), seed=count)


def require_means(setup: RunSpec, model: Callable[[], Model], seed: int) -> None:
    """Raises UserCodeError in all processes if one finds that a score depends on the batches.

    A run of an earlier release, in which `strict_task` is off, only gets a warning, at the final check.

    Args:
      setup: the run.
      model: returns the model to score. It is called only if there is something to check.
      seed: seeds the check. It is the number of validations so far, or 0 for the final model.
    """
    config = setup.config
    if registry.is_built_in(config.data.task):
        return
    examples = max(setup.validation, setup.test, key=data.number_of)
    processes = setup.engine.processes
    local_rows = batch_dependence.share_of(processes.rank, processes.size)  # its part of the check
    local_names = _dependent(
        config.task.import_task(), setup.engine.program, model, examples, seed, local_rows
    )
    names_by_process = processes.barrier("the check of the scores", local_names)
    names = list(dict.fromkeys(itertools.chain.from_iterable(names_by_process)))
    if not names:
        return
    text = _explanation(config.task.import_task(), names)
    if config.data.strict_task:
        accept_flag = flag("accept_changes", True)
        raise UserCodeError(
            f"{text}. After that edit, {accept_flag} lets the run resume from its checkpoint"
        )
    if seed == 0:
        log.warning(text)


def require_means_of(config: Resolved, program: Program, model: Model, examples: PyTree) -> None:
    """Like `require_means`, for a stored model of a user's task, outside any run."""
    task = config.task.import_task()
    # The seed is 0, as for a run's final model, and a single process does the whole check.
    names = _dependent(task, program, lambda: model, examples, 0, batch_dependence.share_of(0, 1))
    if names and config.data.strict_task:
        raise UserCodeError(_explanation(task, names))
    if names:
        log.warning(_explanation(task, names))


def _dependent(
    task: Task, program: Program, model: Callable[[], Model], examples: PyTree, seed: int, share: range
) -> list[str]:
    """Returns the names of the scores that depend on how the examples are grouped into batches.

    The check scores batches made of copies of a few sampled examples. The processes divide those
    examples among them, and `share` holds the indices of this one's. If the task has a `finish`, its
    `score` must return sums, and the result names those that are means instead.
    """
    is_batched = data.number_of(examples) > task.eval_batch_size > 1
    if not is_batched or inspection.is_loss_declared_score(task):  # `score=loss` is accepted as it is
        return []
    check = batch_dependence.means_among_sums if task.finish else batch_dependence.dependent_scores
    return check(program, model(), examples, seed, share)


def _explanation(task: Task, dependent: list[str]) -> str:
    names = ", ".join(dependent)
    if task.finish:
        text = (
            f"the task's finish gets totals over all batches, but {names} is no sum over a batch: "
            f"return a sum and the number of examples, and divide them in finish"
        )
    else:
        text = (
            f"the task's score {names} depends on how examples are grouped into batches, so its mean "
            f"over batches is not its value on the whole set: let score return sums, and compute it "
            f"from their totals in Task(finish=...). A mean over tokens or unmasked entries needs "
            f"Task(count=...)"
        )
        if inspection.is_loss_default_score(task):
            text += ". If the loss's mean over batches is the right score, give score=loss"
    return f"{text}. A score that is defined within a batch needs Metric(is_in_batch=True)"
