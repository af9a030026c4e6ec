"""A least-squares problem with heterogeneous classes of examples, and a known optimum."""

from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from gossip_jax.runner.tasks.data import Dataset, take
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec

_NUM_CLASSES = 16
_CLASS_SIZE = 64
_DIMENSION = 10

DISTANCE = Metric(name="distance", label="distance to the optimum", is_higher_better=False)


class Equations(NamedTuple):
    """Linear equations, each with its class."""

    inputs: Any  # float32 [n, d]
    target: Any  # float32 [n]
    label: Any  # int32 [n]


def optimum(examples: Equations) -> np.ndarray:
    """Returns the least-squares solution, float64 [d]."""
    inputs = np.asarray(examples.inputs, np.float64)
    target = np.asarray(examples.target, np.float64)
    return np.linalg.lstsq(inputs, target, rcond=None)[0]


def least_squares(dataset: Dataset, train_examples: int | None) -> Learner:
    """Learns the parameters θ that minimise `mean (x θ - y)² / 2` over the training examples.

    A replica's score is its distance to the optimum of the whole training set, so it does not depend
    on the validation or test examples.

    Args:
      dataset: holds `Equations`.
      train_examples: how many are trained on; None for all.
    """
    solution = optimum(take(dataset.train, slice(train_examples)))
    best = jnp.asarray(solution, jnp.float32)

    def init(key: Array) -> tuple[Any, Any]:
        return jnp.zeros(_DIMENSION), {}

    def loss(params: Any, model_state: Any, batch: Equations, key: Array) -> tuple[Array, Any]:
        return ((batch.inputs @ params - batch.target) ** 2).mean() / 2, (model_state, {})

    def score(params: Any, model_state: Any, examples: Equations) -> dict[str, Array]:
        return {DISTANCE.name: jnp.linalg.norm(params - best)}

    return Learner(init, loss, score)


def load(data_dir: Path | None) -> Dataset:
    """Generates the equations from a fixed seed; `data_dir` is unused.

    Each class has its own solution and its own anisotropic inputs, so the global optimum is not the
    mean of the classes' optima.
    """
    random = np.random.default_rng(0)
    label = np.repeat(np.arange(_NUM_CLASSES, dtype=np.int32), _CLASS_SIZE)
    solutions = 1 + random.normal(size=(_NUM_CLASSES, _DIMENSION))
    input_scales = random.uniform(0.5, 1.5, size=(_NUM_CLASSES, _DIMENSION))
    inputs = input_scales[label] * random.normal(size=(len(label), _DIMENSION))
    target = (inputs * solutions[label]).sum(axis=1)
    # The examples are shuffled, so that --train-examples takes examples of all classes.
    order = random.permutation(len(label))
    train = take(Equations(inputs.astype(np.float32), target.astype(np.float32), label), order)
    # The score ignores its examples, so one is enough.
    any_examples = take(train, slice(1))
    return Dataset(train, any_examples, num_validation=1, validation=Equations(*any_examples))


TASK = TaskSpec(
    name="quadratic",
    metrics=(DISTANCE,),
    models=("linear",),
    load=load,
    make=least_squares,
    options=("train_examples",),
    uses_data_dir=False,
    labels=lambda examples: examples.label,
)
"""With `--shards by_label`, each worker's local optimum differs from the global one."""
