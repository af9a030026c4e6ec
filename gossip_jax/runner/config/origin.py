"""What a run with `--init-from` stores about its source, so that it resumes without that source."""

import dataclasses
import re
from collections.abc import Sequence

from gossip_jax.runner.util.flag_names import flag


@dataclasses.dataclass(frozen=True)
class Cursor:
    """The order in which earlier runs have read the data, and how far they have come in it."""

    seed: int
    """The seed of the order, the shards and the validation split."""
    validation_examples: int | None = None
    steps: int = 0
    """The steps that a stream has been asked for."""
    examples: int = 0
    """The examples that all workers together have read."""
    epoch: tuple[int, int] | None = None
    """The steps and the examples of an epoch, if the first run drew its order by epochs."""
    resized: tuple[int, Cursor] | None = None
    """The workers and the last cursor before their number changed. The order from there on was dealt
    out as the present shards, and `examples` counts from there."""
    holds_out_tenth: bool = True
    """That setting of the first run. A cursor that was stored without it had True."""


@dataclasses.dataclass(frozen=True)
class Origin:
    """The checkpoint from which a run has started."""

    run: str
    """The name of the source, which stays if its folder is moved."""
    start: str
    """The name of the start that trained the checkpoint. A run may have trained a step twice."""
    step: int
    cursor: Cursor | None
    """None if the source was trained on other data."""
    has_outer_momentum: bool
    """Whether the source had the run's protocol with an outer momentum, which the run takes over."""


def split_step(given: Sequence[str]) -> tuple[list[str], int | None]:
    """Returns the runs that `--init-from` names, and its step if it has one. Raises ValueError.

    Examples:
      >>> split_step(["host0/run@200", "host1/run"])
      (['host0/run', 'host1/run'], 200)
    """
    matches = [re.fullmatch(r"(.+)@([0-9]{1,18})", text) for text in given]
    steps = {int(match[2]) for match in matches if match}
    if len(steps) > 1 or 0 in steps or "" in given:
        raise ValueError(
            f"{flag('init_from')} takes RUN or RUN@STEP, with one step of 1 or more; got {list(given)}"
        )
    runs = [match[1] if match else text for match, text in zip(matches, given, strict=True)]
    return runs, min(steps, default=None)
