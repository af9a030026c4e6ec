"""The tasks there are. A new one is a file that defines it, and its name here."""

from gossip_jax.runner.tasks import quadratic
from gossip_jax.runner.tasks.images import classification
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.text import language as text

TASKS: dict[str, Task] = {
    task.name: task for task in (*classification.TASKS, quadratic.TASK, *text.TASKS)
}
"""What can be learnt, by name, in the order in which a command line lists them."""
