"""Describes the corrections that change how a run of an earlier release trains when it resumes."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.update.step import Step

_CORRECTED_IN = (0, 12)  # the major and minor version of the release that made the corrections below
_FEWEST_IGNORING_P = 54  # earlier releases took p to have no effect on the pairing of so many workers


def since(starts: Sequence[Mapping[str, Any]], config: Resolved, step: Step) -> list[str]:
    """Returns a sentence for each correction that changes a run's steps since its last start.

    Args:
      starts: the run's provenance, with an entry for its first start and for each resumption.
      config: its settings.
      step: the training step that the resumed run will use.
    """
    if not starts:
        return []
    version = str(starts[-1]["versions"].get("gossip_jax"))
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    if release >= _CORRECTED_IN:
        return []
    sentences = []
    if step.usage.has_own_pace:  # the optimizer's count is not the run's step, as in `optax.MultiSteps`
        sentences.append(
            "the learning rate now follows the run's steps, not the count of the task's optimizer"
        )
    if step.once_a_step.leaves:  # the leaves of the model state that micro-batches do not advance
        sentences.append("the model state now advances once a step, not once a micro-batch")
    has_many_pairs = config["peers"] == "pairing" and config.training.workers >= _FEWEST_IGNORING_P
    if has_many_pairs and config.varies("p"):
        sentences.append("p now follows its schedule or controller")
    return sentences
