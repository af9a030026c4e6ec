"""The built-in tasks. To add one, define it in a module and list it here."""

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from gossip_jax.finetune import settings as finetuning
from gossip_jax.runner.tasks import quadratic
from gossip_jax.runner.tasks.images import classification
from gossip_jax.runner.tasks.spec import Arguments, TaskSpec
from gossip_jax.runner.tasks.text import language
from gossip_jax.runner.util.spelling import flag

TASKS: dict[str, TaskSpec] = {
    task.name: task for task in (*classification.TASKS, quadratic.TASK, *language.TASKS)
}
"""The built-in tasks by name, in the order in which `--help` lists them."""


def is_built_in(task: str | None) -> bool:
    """Returns whether a value of `--task` runs none of a user's code."""
    return task in (None, finetuning.TASK)


def is_published(task: str | None, dataset: str, text_file: object) -> bool:
    """Returns whether the settings of these names select data that is the same for everyone."""
    return task is None and dataset in TASKS and not text_file


def arguments_of(task: str | None) -> Arguments:
    """Describes the arguments of a value of `--task`."""
    return finetuning.ARGUMENTS if task == finetuning.TASK else Arguments()


def frozen_for_export(task: str | None, frozen: PyTree) -> PyTree:
    """Returns frozen parameters in their own dtypes: fine-tuning holds bfloat16 as uint16 bits."""
    if task != finetuning.TASK:
        return frozen
    return jax.tree.map(lambda one: one.view(jnp.bfloat16) if one.dtype == jnp.uint16 else one, frozen)


def is_quantised(task: str | None, frozen: PyTree) -> bool:
    """Returns whether frozen parameters are packed, several to a byte."""
    return task == finetuning.TASK and any(one.dtype == jnp.uint8 for one in jax.tree.leaves(frozen))


def memory_remedy(task: str | None, frozen: PyTree) -> str:
    """Returns the task's own flags that make its frozen parameters smaller, if it has any."""
    return finetuning.IN_4_BITS if task == finetuning.TASK and not is_quantised(task, frozen) else ""


def find(dataset: str) -> TaskSpec:
    """Returns the task of a value of `--dataset`. Any name that is not built in is a user's images.

    It touches no file, since reports call it on machines that do not have the data.
    """
    if not dataset.strip() or "\0" in dataset:
        raise ValueError(
            f"{flag('dataset')} must be {', '.join(TASKS)}, a path or a name; got {dataset!r}"
        )
    return TASKS.get(dataset) or classification.own_task(dataset, tuple(TASKS))
