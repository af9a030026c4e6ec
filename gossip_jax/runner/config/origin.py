"""What a run with `--init-from` stores about its parent run, so that it can resume without it."""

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
    """The number of steps for which a stream has been read."""
    examples: int = 0
    """The examples that all workers together have read."""
    epoch: tuple[int, int] | None = None
    """The steps and the examples of an epoch, if the first run drew its order by epochs."""
    resized: tuple[int, Cursor] | None = None
    """If the number of workers has changed: the earlier number, and the last cursor before the change.
    The order from there on was divided into the present shards, and `examples` counts from there."""
    holds_out_tenth: bool = True
    """The first run's setting of this name. It was True for cursors that were stored without it."""


@dataclasses.dataclass(frozen=True)
class Origin:
    """The checkpoint from which a run has started."""

    run: str
    """The name of the parent run, which does not change if its folder is moved."""
    start: str
    """The name of the parent's start that trained the checkpoint. A run starts again whenever it is
    resumed, and so may have trained a step twice."""
    step: int
    cursor: Cursor | None
    """The parent's position in the data, or None if it was trained on other data."""
    has_outer_momentum: bool
    """Whether the parent had the same protocol with an outer momentum, which this run takes over."""


def split_step(given: Sequence[str]) -> tuple[list[str], int | None]:
    """Returns the runs that `--init-from` names, and its step if it has one. Raises ValueError.

    Examples:
      >>> split_step(["host0/run@200", "host1/run"])
      (['host0/run', 'host1/run'], 200)
    """
    runs: list[str] = []
    steps: set[int] = set()
    for text in given:
        match = re.fullmatch(r"(?P<run>.+)@(?P<step>[0-9]{1,18})", text)
        if match:
            runs.append(match["run"])
            steps.add(int(match["step"]))
        else:
            runs.append(text)
    if len(steps) > 1 or 0 in steps or "" in given:
        raise ValueError(
            f"{flag('init_from')} takes RUN or RUN@STEP, with one step of 1 or more; got {list(given)}"
        )
    step = steps.pop() if steps else None
    return runs, step
