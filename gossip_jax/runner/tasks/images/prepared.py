"""Decodes a classification dataset that tensorflow-datasets has prepared."""

import itertools
import math
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from gossip_jax.runner.tasks import paths, tfds
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, pixels
from gossip_jax.runner.tasks.images.pixels import Picture, Shades
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.messages import counted, progress
from gossip_jax.runner.util.spelling import flag

_SPLITS = ("train", "validation", "test")
_SIZES_SAMPLED = 200  # images that decide the size, if sizes vary


def read(
    name: str, data_dir: Path, folder: Path, image_size: int | None = None, is_partial: bool = False
) -> dict[str, Examples]:
    """Returns the labelled splits among train, validation and test. The result is cached.

    Args:
      name: the dataset's name.
      data_dir: where it was looked up, for messages.
      folder: the folder of its version.
      image_size: the side of the square that images are scaled to. Default: see `pixels.common_size`.
      is_partial: as `Reader.PARTIAL`: only those three names, and scaled in 8 bits.

    Raises:
      ValueError: it is damaged, too large, or no classification dataset.
      OSError: a file cannot be read.
    """
    key = [
        pixels.REVISION,
        image_size,
        is_partial,
        paths.fingerprint(tfds.files(name, data_dir, folder)),
    ]
    cached = re.sub(r"[^\w.-]", "_", name)
    found = cache.arrays(cached, key, lambda: _decode(name, data_dir, folder, image_size, is_partial))
    return {
        split: Examples(found[f"{split}_image"], found[f"{split}_label"])
        for split in _SPLITS
        if f"{split}_image" in found
    }


def _decode(
    name: str, data_dir: Path, folder: Path, image_size: int | None, is_partial: bool
) -> dict[str, np.ndarray]:
    found = {}
    with tfds.opened(name, data_dir, folder) as builder:
        if "train" not in builder.info.splits:
            raise _unsuitable(
                name, data_dir, f"it has no split train, only {list(builder.info.splits)}"
            )
        inputs, labels = _feature_names(builder.info, name, data_dir)
        named = {} if is_partial else {arrays.split_named(one): one for one in builder.info.splits}
        named |= {split: split for split in _SPLITS if split in builder.info.splits}
        splits = {split: named[split] for split in _SPLITS if split in named}  # as validation: dev
        shape, dtype = _input_type(builder, inputs, image_size)
        total = sum(builder.info.splits[stored].num_examples for stored in splits.values())
        try:
            tones = Shades.of(_surveys(builder, splits.values(), inputs, shape), is_partial)
            dtype = tones.dtype if dtype == np.uint8 else dtype
            arrays.check_size(
                total * math.prod(shape) * dtype.itemsize, (f"use a smaller {flag('image_size')}")
            )
        except ValueError as error:
            raise _unsuitable(name, data_dir, str(error)) from error
        for split, stored in splits.items():
            image, label = _read_split(builder, stored, inputs, labels, shape, dtype, tones)
            if split != "train" and (label == -1).all():  # the labels of some test sets are secret
                continue
            if not 0 <= label.min() <= label.max() < builder.info.features[labels].num_classes:
                raise ValueError(f"{split} has labels from {label.min()} to {label.max()}")
            found |= {f"{split}_image": image, f"{split}_label": label}
        others = [stored for stored in builder.info.splits if stored not in splits.values()]
    if others and len(splits) == 1 and not is_partial:
        raise _unsuitable(
            name,
            data_dir,
            f"none of its splits {', '.join(others)} is named as a test set; write a {flag('task')}",
        )
    if others:
        progress.info(f"{name}: left out the split(s) {', '.join(others)}")
    return found


def _feature_names(info: Any, name: str, data_dir: Path) -> tuple[str, str]:
    """The features that hold the inputs and the labels."""
    features = dict(info.features.items()) if hasattr(info.features, "items") else {}
    kinds = {key: type(feature).__name__ for key, feature in features.items()}
    usual = [key for key in (*(info.supervised_keys or ()), "image", "label") if isinstance(key, str)]

    def choose(*wanted: str) -> str | None:
        candidates = [key for key, kind in kinds.items() if kind in wanted]
        preferred = [key for key in usual if key in candidates]
        return (preferred or candidates)[0] if preferred or len(candidates) == 1 else None

    inputs, labels = choose("Image") or choose("Tensor"), choose("ClassLabel")
    if inputs and labels and (kinds[inputs] == "Image" or None not in features[inputs].shape):
        return inputs, labels
    listed = ", ".join(f"{key} ({kind})" for key, kind in kinds.items())
    raise _unsuitable(name, data_dir, f"it needs one image and one class label, and has {listed}")


def _input_type(builder: Any, inputs: str, image_size: int | None) -> tuple[tuple[int, ...], np.dtype]:
    feature = builder.info.features[inputs]
    if type(feature).__name__ != "Image":
        return feature.shape, np.dtype(feature.np_dtype)
    height, width, channels = feature.shape
    sizes = [(width, height)]
    if None in (height, width):
        first = itertools.islice(tfds.examples(builder, "train"), _SIZES_SAMPLED)
        sizes = [(example[inputs].shape[1], example[inputs].shape[0]) for example in first]
    size = pixels.common_size(sizes, image_size)
    if size == (width, height) and channels:
        return feature.shape, np.dtype(feature.np_dtype)
    return (size[1], size[0], 1 if channels == 1 else 3), np.dtype(np.uint8)


def _surveys(
    builder: Any, splits: Iterable[str], inputs: str, shape: tuple[int, ...]
) -> Iterator[pixels.Survey]:
    """Surveys the images if they must be converted, and may be deep or transparent."""
    feature = builder.info.features[inputs]
    if feature.shape == shape or (feature.np_dtype == np.uint8 and feature.shape[-1] in (1, 3)):
        return
    for split in splits:
        total = builder.info.splits[split].num_examples
        for example in counted(tfds.examples(builder, split), total):
            yield pixels.survey(_picture(np.asarray(example[inputs])))


def _picture(values: np.ndarray) -> Picture:
    if values.dtype != np.uint8:
        return values
    return Image.fromarray(values[..., 0] if values.shape[-1] == 1 else values)


def _read_split(
    builder: Any,
    split: str,
    inputs: str,
    labels: str,
    shape: tuple[int, ...],
    dtype: np.dtype,
    tones: Shades,
) -> Examples:
    total = builder.info.splits[split].num_examples
    image, label = np.empty((total, *shape), dtype), np.empty(total, np.int32)
    for index, example in enumerate(counted(tfds.examples(builder, split), total)):
        one = np.asarray(example[inputs])
        if one.shape != shape or (len(shape) == 3 and one.dtype != dtype):
            one = pixels.to_array(tones.apply(_picture(one)), (shape[1], shape[0]), shape[2])
        image[index], label[index] = one, example[labels]
    return Examples(image, label)


def _unsuitable(name: str, data_dir: Path, why: str) -> ValueError:
    return tfds.UnsuitableError(
        f"the dataset {name} in {data_dir} ({flag('data_dir')}) cannot be used for classification: "
        f"{why}"
    )
