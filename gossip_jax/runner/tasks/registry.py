"""The tasks there are. A new one is a file that defines it, and its name here."""

from gossip_jax.runner.tasks import quadratic
from gossip_jax.runner.tasks.images import classification
from gossip_jax.runner.tasks.spec import TaskSpec
from gossip_jax.runner.tasks.text import language as text

TASKS: dict[str, TaskSpec] = {
    task.name: task for task in (*classification.TASKS, quadratic.TASK, *text.TASKS)
}
"""What can be learnt, by name, in the order in which a command line lists them."""


def find(dataset: str) -> TaskSpec:
    """Returns the task that a value of `--dataset` names, or raises ValueError."""
    if dataset not in TASKS:
        raise ValueError(f"--dataset must be one of {', '.join(TASKS)}; got {dataset}")
    return TASKS[dataset]
