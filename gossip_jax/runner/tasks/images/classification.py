"""Image classification, the task of the thesis."""

import functools
import re
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from gossip_jax._base import axis
from gossip_jax._training.metrics import num_correct
from gossip_jax.runner.tasks.data import Examples, Images
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec
from gossip_jax.runner.util.flag_names import flag

_RESNETS = ("resnet18", "resnet18_narrow", "resnet18_thesis", "resnet18_thesis_narrow", "resnet20")
FIXED_WIDTH_MODELS = (*_RESNETS, "vgg11")

_EVAL_BATCH_SIZE = 500

ACCURACY = Metric(
    name="accuracy",
    label="accuracy",
    is_higher_better=True,
    is_mean=True,
    is_share=True,
    format=".4f",
    report_format=".2f",
)


def classification(
    model: Any, dataset: Images, augment: bool = False, dtype: str = "float32"
) -> Learner:
    """Returns the initialisation, cross-entropy loss and accuracy of a classifier.

    Args:
      model: a Flax module from images [B, height, width, channels] and `train` to logits.
      dataset: gives the shape and the normalisation of the images.
      augment: whether to crop and flip training images at random.
      dtype: the dtype in which the model computes during training. It is scored in float32.

    Raises:
      ValueError: a label is out of range, which would make the loss NaN.
    """
    for examples in (dataset.train, dataset.test):
        low = examples.label.min()
        high = examples.label.max()
        if not 0 <= low <= high < dataset.num_classes:
            raise ValueError(
                f"classes must be from 0 to {dataset.num_classes - 1}; got {low} to {high}"
            )
    # These are copied, so that the closures below do not hold the dataset in memory.
    white = dataset.white
    shape = dataset.train.image.shape[1:]
    # The statistics have rank 4, so that no implicit rank promotion is needed.
    mean = jnp.asarray(dataset.mean).reshape(1, 1, 1, -1)
    std = jnp.asarray(dataset.std).reshape(1, 1, 1, -1)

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
            normalise(image).astype(dtype),
            train=True,
            rngs={"dropout": key},
            mutable=list(model_state),
        )
        losses = optax.softmax_cross_entropy_with_integer_labels(
            logits.astype(jnp.float32), batch.label
        )
        return losses.mean(), (model_state, {})

    def score(params: Any, model_state: Any, examples: Examples) -> dict[str, Array]:
        def logits(image: Array) -> Any:  # an Array, since no collection is mutable
            return model.apply({"params": params, **model_state}, normalise(image), train=False)

        return {ACCURACY.name: num_correct(logits, examples.image, examples.label)}

    return Learner(init, loss, score, eval_batch_size=_EVAL_BATCH_SIZE)


def user_dataset_task(dataset: str, built_in: tuple[str, ...]) -> TaskSpec:
    """Returns the task of a user's dataset, without touching its files.

    Args:
      dataset: an .npz file, a folder of images, or the name of a prepared dataset.
      built_in: the names to suggest if it is not found.
    """
    load = functools.partial(datasets.load_user_dataset, dataset, built_in=built_in)
    # The name becomes part of the names of folders.
    name = re.sub(r"[^\w.-]+", "_", PurePath(dataset).name).strip("._")[:50] or "images"
    reads = ("task_dir",) if dataset.lower().endswith(".npz") else ("task_dir", "image_size")
    return _task(name, load, datasets.may_be_prepared(dataset), (*reads, "reader"))


def _make_learner(
    dataset: Images, model: str, augment: bool, dtype: str, **mlp_options: Any
) -> Learner:
    from gossip_jax.runner.tasks.images.models import make_model  # Flax is slow to import

    if 1 in dataset.train.image.shape[1:3] and (augment or model != "mlp"):
        setting = flag("augment", True) if augment else flag("model", model)
        raise ValueError(f"{setting} needs images, but the inputs of this dataset are flat features")
    return classification(
        make_model(model, dataset.num_classes, **mlp_options), dataset, augment, dtype
    )


def _task(
    name: str, load: Callable[..., Images], uses_data_dir: bool, reads: tuple[str, ...] = ()
) -> TaskSpec:
    """Returns the classification task of a dataset. `reads` names the settings that `load` takes."""
    return TaskSpec(
        name=name,
        metrics=(ACCURACY,),
        models=("mlp", *FIXED_WIDTH_MODELS),
        load=load,
        make=_make_learner,
        options=("model", "width", "dropout", "augment", "dtype"),
        reads=reads,
        uses_data_dir=uses_data_dir,
        labels=lambda examples: examples.label,
    )


def _built_in_task(name: str) -> TaskSpec:
    load = functools.partial(datasets.load, name)
    if name == "digits":  # it is part of the package
        return _task(name, load, uses_data_dir=False)
    return _task(name, load, uses_data_dir=True, reads=("download",))


TASKS = tuple(_built_in_task(name) for name in datasets.NAMES)
"""A task for each built-in image dataset."""


def random_crop_and_flip(key: Array, images: Array, padding: int = 4) -> Array:
    """Applies the standard CIFAR-10 augmentation to each image: a random crop and horizontal flip.

    An image is padded with black pixels on every side, cropped at a random offset to its original size,
    and flipped left to right with probability 1/2. Each image has its own offset and flip.

    Args:
      key: a random key; the same key gives the same crops and flips.
      images: raw pixels [B, height, width, channels], so that 0 is black; of any dtype.
      padding: the largest shift, in pixels.

    Returns:
      Images of the shape and dtype of `images`.
    """
    offset_key, flip_key = jax.random.split(key)
    offsets = jax.random.randint(offset_key, (len(images), 2), 0, 2 * padding + 1, dtype=jnp.int32)
    flips = jax.random.bernoulli(flip_key, shape=(len(images),))
    padded = jnp.pad(images, ((0, 0), (padding, padding), (padding, padding), (0, 0)))

    def augment(image: Array, offset: Array, flip: Array) -> Array:
        if axis.is_on_cpu() or axis.is_on_gpu():
            image = lax.dynamic_slice(image, (*offset, 0), images.shape[1:])
        else:
            # Under vmap, a dynamic slice is a gather, which a TPU may run as a loop over the images.
            # So this selects among static slices, first for the height and then for the width.
            for side, size in enumerate(images.shape[1:3]):
                shifts = [
                    lax.slice_in_dim(image, i, i + size, axis=side) for i in range(2 * padding + 1)
                ]
                image = lax.select_n(offset[side], *shifts)
        return jnp.where(flip, image[:, ::-1], image)

    return jax.vmap(augment)(padded, offsets, flips)
