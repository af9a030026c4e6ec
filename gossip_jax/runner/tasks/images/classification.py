"""The thesis's tasks: to name the class of each image."""

import functools
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax.metrics import num_correct
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Examples, Images
from gossip_jax.runner.tasks.images.augmentation import random_crop_and_flip
from gossip_jax.runner.tasks.images.models import MODELS, make_model
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec

ACCURACY = Metric(
    name="accuracy",
    label="accuracy",
    is_higher_better=True,
    is_mean=True,
    is_share=True,
    format=".4f",
    report_format=".2f",
)


def classification(model: nn.Module, dataset: Images, augment: bool = False) -> Learner:
    """The functions of a model that learns the classes of a dataset.

    Args:
      model: from images [B, height, width, channels], float32, and `train` to logits [B, classes].
      dataset: what to learn.
      augment: crop and flip the images that are trained on.

    Raises:
      ValueError: the dataset has other classes than it says, of which the loss would be NaN.
    """
    for examples in (dataset.train, dataset.test):
        low, high = examples.label.min(), examples.label.max()
        if not 0 <= low <= high < dataset.num_classes:
            raise ValueError(
                f"classes must be from 0 to {dataset.num_classes - 1}; got {low} to {high}"
            )
    # What the functions below need of the dataset, so that they do not keep all of it in memory.
    white, shape = dataset.white, dataset.train.image.shape[1:]
    # Of the shape of a batch, which channels alone would be promoted to.
    mean, std = (jnp.asarray(of).reshape(1, 1, 1, -1) for of in (dataset.mean, dataset.std))

    def normalise(image: Array) -> Array:
        return (image.astype(jnp.float32) / white - mean) / std

    def init(key: Array) -> tuple[Any, Any]:
        image = jnp.zeros((1, *shape), jnp.uint8)
        variables = dict(model.init(key, normalise(image), train=False))
        return variables.pop("params"), variables

    def loss(params: Any, model_state: Any, batch: Examples, key: Array) -> tuple[Array, Any]:
        image = batch.image
        if augment:
            key, augment_key = jax.random.split(key)
            image = random_crop_and_flip(augment_key, image)
        logits, model_state = model.apply(
            {"params": params, **model_state},
            normalise(image),
            train=True,
            rngs={"dropout": key},
            mutable=list(model_state),
        )
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch.label)
        return losses.mean(), model_state

    def score(params: Any, model_state: Any, examples: Examples) -> dict[str, Array]:
        def logits(image: Array) -> Any:  # of flax's apply: an Array, as nothing is mutable
            return model.apply({"params": params, **model_state}, normalise(image), train=False)

        return {ACCURACY.name: num_correct(logits, examples.image, examples.label)}

    return Learner(init, loss, score)


def _task(name: str) -> TaskSpec:
    def make(dataset: Images, model: str, width: int, augment: bool) -> Learner:
        return classification(make_model(model, dataset.num_classes, width), dataset, augment)

    return TaskSpec(
        name=name,
        metrics=(ACCURACY,),
        models=MODELS,
        load=functools.partial(data.load, name),
        make=make,
        options=("model", "width", "augment"),
        labels=lambda examples: examples.label,
    )


TASKS = tuple(map(_task, data.NAMES))
"""One for each dataset."""
