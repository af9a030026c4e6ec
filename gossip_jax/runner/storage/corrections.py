"""Says how a run that an earlier release began trains otherwise from here on."""

import re
from collections.abc import Mapping, Sequence

from jaxtyping import PyTree

from gossip_jax.runner.trainer.update.step import Step

_CORRECTED_IN = (0, 12)


def since(starts: Sequence[Mapping[str, PyTree]], step: Step) -> list[str]:
    """Returns a sentence for each correction that changes a run's steps since its last start.

    Args:
      starts: the run's provenance.
      step: the step with which it continues.
    """
    if not starts:
        return []
    release = re.findall(r"\d+", str(starts[-1]["versions"].get("gossip_jax")))
    if tuple(int(number) for number in release[:2]) >= _CORRECTED_IN:
        return []
    sentences = []
    if step.usage.has_own_pace:
        sentences.append(
            "the learning rate now follows the run's steps, not the count of the task's optimizer"
        )
    if step.once_a_step.leaves:
        sentences.append("the model state now advances once a step, not once a micro-batch")
    return sentences
