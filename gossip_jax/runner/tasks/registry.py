"""The built-in tasks. To add one, define it in a module and list it here."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from gossip_jax.runner.tasks import quadratic
from gossip_jax.runner.tasks.images import classification
from gossip_jax.runner.tasks.spec import TaskSpec
from gossip_jax.runner.tasks.text import language
from gossip_jax.runner.util.flag_names import flag

TASKS: dict[str, TaskSpec] = {
    task.name: task for task in (*classification.TASKS, quadratic.TASK, *language.TASKS)
}
"""The built-in tasks by name, in the order in which `--help` lists them."""

FINETUNE = "gossip_jax.finetune.task:finetune"
"""The value of `--task` in a fine-tuning run. Stored runs depend on this name."""


class Traits(NamedTuple):
    """What is known of a `--task` without importing it."""

    paths: tuple[str, ...] = ()
    """Arguments stored as absolute paths. A checksum identifies the files, which may move."""
    local: tuple[str, ...] = ()
    """Arguments that only adapt the run to a machine, and change no result."""
    packs_frozen: bool = False
    """Whether frozen uint16 arrays hold the bits of bfloat16, and frozen uint8 arrays 4-bit weights."""
    quantised_by: str = ""
    """The flags that quantise the frozen parameters to 4 bits, for messages."""


_PROVIDED = {  # the values of `--task` that come with the package
    FINETUNE: Traits(
        paths=("model", "eval_file", "adapter"),
        local=("remat", "drop"),
        packs_frozen=True,
        quantised_by="LoRA with --base-bits 4",
    )
}


def is_built_in(task: str | None) -> bool:
    """Returns whether a value of `--task` runs none of a user's code. None stands for no `--task`."""
    return task is None or task in _PROVIDED


def is_published(task: str | None, dataset: str, text_file: object) -> bool:
    """Returns whether these settings select a built-in dataset, which is the same for everyone."""
    return task is None and dataset in TASKS and not text_file


def traits_of(task: str | None) -> Traits:
    """Describes a value of `--task`. A user's task has no traits."""
    return _PROVIDED.get(task or "", Traits())


def frozen_for_export(task: str | None, frozen: PyTree) -> PyTree:
    """Returns frozen parameters in their true dtypes: fine-tuning holds bfloat16 as uint16 bits."""
    if not traits_of(task).packs_frozen:
        return frozen
    return jax.tree.map(
        lambda leaf: leaf.view(jnp.bfloat16) if leaf.dtype == jnp.uint16 else leaf, frozen
    )


def is_quantised(task: str | None, frozen: PyTree) -> bool:
    """Returns whether frozen parameters are packed, several to a byte."""
    if not traits_of(task).packs_frozen:
        return False
    return any(leaf.dtype == jnp.uint8 for leaf in jax.tree.leaves(frozen))


def memory_remedy(task: str | None, frozen: PyTree) -> str:
    """Returns the flags of a task that would make its frozen parameters smaller, or ""."""
    return "" if is_quantised(task, frozen) else traits_of(task).quantised_by


def find(dataset: str) -> TaskSpec:
    """Returns the task of a value of `--dataset`. Any name that is not built in is a user's images.

    It touches no file, since reports call it on machines that do not have the data.
    """
    if not dataset.strip() or "\0" in dataset:
        raise ValueError(
            f"{flag('dataset')} must be {', '.join(TASKS)}, a path or a name; got {dataset!r}"
        )
    return TASKS.get(dataset) or classification.user_dataset_task(dataset, tuple(TASKS))
