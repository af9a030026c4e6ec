"""Lets the random maps of a Grain dataset draw new random numbers in each pass over it.

Grain seeds a random map with the index, and its later epochs are the indices beyond its length. But
there, `shuffle` and `mix` also give an index another example, which may be held out or be another
worker's. So each pass reads the same indices from a copy, in which only the random maps have moved on.
"""

import copy
from typing import Any, NamedTuple

import numpy as np


def stages(source: Any) -> list[Any]:
    """Returns a Grain dataset and all datasets that it is made from. Any other source gives []."""
    if not (hasattr(source, "random_map") and hasattr(source, "parents")):
        return []
    all_stages = [source]
    for parent in source.parents:
        all_stages += stages(parent)
    return all_stages


def is_random(stage: Any) -> bool:
    """Returns whether a stage is a `random_map`."""
    return hasattr(stage, "_rng_pool")


def repeats(stage: Any) -> bool:
    """Returns whether a stage has several indices for one example of its parent, as `repeat` has."""
    return len(stage.parents) == 1 and len(stage) > len(stage.parents[0])


def in_pass(stage: Any, number: int, is_repeated: bool) -> Any:
    """Returns a copy of a dataset whose random maps draw as in Grain's epoch of that number.

    A dataset that `is_repeated` has already used the draws of later epochs, so it gets another seed.
    """
    stage_copy = copy.copy(stage)
    stage_copy._parents = tuple(in_pass(parent, number, is_repeated) for parent in stage.parents)
    if is_random(stage):
        if is_repeated:
            stage_copy._rng_pool = _LaterPool(stage._rng_pool, shift=0, op_seed=number)
        else:
            stage_copy._rng_pool = _LaterPool(stage._rng_pool, shift=number * len(stage), op_seed=0)
    return stage_copy


class _LaterPool(NamedTuple):
    """Replaces Grain's `RngPool`, and gives the generators of a later pass."""

    pool: Any
    shift: int  # added to an example's index, which seeds its generator
    op_seed: int  # Grain's additional seed

    def acquire_rng(self, index: int) -> np.random.Generator:
        return self.pool.acquire_rng(index + self.shift, op_seed=self.op_seed)

    def release_rng(self, generator: np.random.Generator) -> None:
        self.pool.release_rng(generator)
