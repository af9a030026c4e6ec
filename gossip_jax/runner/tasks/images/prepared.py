"""Decodes a classification dataset that tensorflow-datasets has prepared.

Images that must be scaled are first *surveyed*, so that one conversion to opaque values from 0 to 255
(`Shades`) can be chosen for the whole dataset.
"""

import itertools
import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, pixels
from gossip_jax.runner.tasks.images.pixels import Picture, Shades
from gossip_jax.runner.tasks.tfds import Prepared
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import counted, progress

_SIZES_SAMPLED = 200  # images that decide the size, if sizes vary


def read(
    name: str, folder: Path, image_size: int | None = None, is_partial: bool = False
) -> dict[str, Examples]:
    """Returns the labelled splits among train, validation and test. The result is cached.

    Args:
      name: the dataset's name.
      folder: the folder of its version.
      image_size: the side of the square that images are scaled to. Default: see `pixels.common_size`.
      is_partial: whether to accept only those three names and scale in 8 bits, as `Reader.PARTIAL`.

    Raises:
      ValueError: it is damaged, too large, or no classification dataset.
      OSError: a file cannot be read.
    """
    key = [pixels.REVISION, image_size, is_partial, paths.fingerprint(paths.files(folder))]
    cache_name = re.sub(r"[^\w.-]", "_", name)
    decoded = cache.arrays(
        cache_name, key, lambda: _decode(Prepared(name, folder), image_size, is_partial)
    )
    return {
        split: Examples(decoded[f"{split}_image"], decoded[f"{split}_label"])
        for split in arrays.SPLIT_WORDS
        if f"{split}_image" in decoded
    }


def _decode(dataset: Prepared, image_size: int | None, is_partial: bool) -> dict[str, np.ndarray]:
    """Returns the arrays SPLIT_image and SPLIT_label of each split that has labels."""
    split_sizes = {name: split.num_examples for name, split in dataset.info.splits.items()}
    if "train" not in split_sizes:
        raise ValueError(
            f"it has no split train, only {list(split_sizes)}; give another {flag('data_dir')}"
        )
    input_key, label_key = _feature_names(dataset.info)
    # `synonyms` and `splits` give the stored name of each split, such as dev for validation.
    synonyms = (
        {}
        if is_partial
        else {arrays.split_named(stored_name): stored_name for stored_name in split_sizes}
    )
    splits: dict[str, str] = {}
    for split in arrays.SPLIT_WORDS:
        if split in split_sizes:
            splits[split] = split
        elif split in synonyms:
            splits[split] = synonyms[split]
    unused_splits = ", ".join(
        stored_name for stored_name in split_sizes if stored_name not in splits.values()
    )
    if unused_splits:
        if len(splits) == 1 and not is_partial:
            raise ValueError(
                f"none of its splits {unused_splits} is named as a test set; write a {flag('task')}"
            )
        progress.info(f"{dataset.info.name}: left out the split(s) {unused_splits}")

    def examples(stored_name: str) -> Iterator[dict[str, Any]]:
        return counted(dataset.examples(stored_name), split_sizes[stored_name])

    feature = dataset.info.features[input_key]
    shape, dtype = _input_type(dataset, input_key, image_size)
    is_opaque_bytes = feature.np_dtype == np.uint8 and feature.shape[-1:] in ((1,), (3,))
    surveys: list[pixels.Survey] = []
    if feature.shape != shape and not is_opaque_bytes:
        for stored_name in splits.values():
            surveys += [
                pixels.survey(_picture(example[input_key])) for example in examples(stored_name)
            ]
    shades = Shades.of(surveys, is_partial)
    if dtype == np.uint8:
        dtype = shades.dtype  # float32 if the surveys have found images of more than 8 bits
    num_examples = sum(split_sizes[stored_name] for stored_name in splits.values())
    arrays.check_size(num_examples * math.prod(shape) * dtype.itemsize)
    decoded = {}
    for split, stored_name in splits.items():
        images = np.empty((split_sizes[stored_name], *shape), dtype)
        labels = np.empty(split_sizes[stored_name], np.int32)
        for index, example in enumerate(examples(stored_name)):
            values = np.asarray(example[input_key])
            if values.shape != shape or (len(shape) == 3 and values.dtype != dtype):
                values = pixels.to_array(shades.apply(_picture(values)), (shape[1], shape[0]), shape[2])
            images[index] = values
            labels[index] = example[label_key]
        if split != "train" and (labels == -1).all():  # the labels of some test sets are secret
            continue
        if not 0 <= labels.min() <= labels.max() < dataset.info.features[label_key].num_classes:
            raise ValueError(f"{split} has labels from {labels.min()} to {labels.max()}")
        decoded[f"{split}_image"] = images
        decoded[f"{split}_label"] = labels
    return decoded


def _feature_names(info: Any) -> tuple[str, str]:
    """Returns the names of the features that hold the inputs and the labels."""
    features = dict(info.features.items()) if hasattr(info.features, "items") else {}
    kinds = {key: type(feature).__name__ for key, feature in features.items()}
    usual_names = [
        key for key in (*(info.supervised_keys or ()), "image", "label") if isinstance(key, str)
    ]

    def choose(wanted_kind: str) -> str | None:
        """Returns the feature of this kind that has a usual name, or that is the only one."""
        candidates = [key for key, kind in kinds.items() if kind == wanted_kind]
        for key in usual_names:
            if key in candidates:
                return key
        return candidates[0] if len(candidates) == 1 else None

    inputs = choose("Image") or choose("Tensor")
    labels = choose("ClassLabel")
    if inputs and labels and (kinds[inputs] == "Image" or None not in features[inputs].shape):
        return inputs, labels
    listed = ", ".join(f"{key} ({kind})" for key, kind in kinds.items())
    raise ValueError(
        f"classification needs one image and one class label, and it has {listed}; give another "
        f"{flag('data_dir')}, or write a {flag('task')}"
    )


def _input_type(
    dataset: Prepared, input_key: str, side: int | None
) -> tuple[tuple[int, ...], np.dtype]:
    """Returns the shape and dtype of one input, after images are scaled to a common size.

    `side` is the `image_size` of `read`. Images that need converting get uint8 here, which `_decode`
    widens if they have more than 8 bits.
    """
    feature = dataset.info.features[input_key]
    if type(feature).__name__ != "Image":
        return feature.shape, np.dtype(feature.np_dtype)
    height, width, channels = feature.shape
    sizes = [(width, height)]
    if None in (height, width):
        first_examples = itertools.islice(dataset.examples("train"), _SIZES_SAMPLED)
        sizes = [
            (example[input_key].shape[1], example[input_key].shape[0]) for example in first_examples
        ]
    size = pixels.common_size(sizes, side)
    if size == (width, height) and channels:
        return feature.shape, np.dtype(feature.np_dtype)
    return (size[1], size[0], 1 if channels == 1 else 3), np.dtype(np.uint8)


def _picture(values: np.ndarray) -> Picture:
    """Returns [height, width, channels] as a Pillow image if it holds bytes, and else unchanged."""
    if values.dtype != np.uint8:
        return values
    return Image.fromarray(values[..., 0] if values.shape[-1] == 1 else values)
