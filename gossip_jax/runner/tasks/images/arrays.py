"""Turns a user's inputs and labels, such as those of an .npz file, into a classification dataset.

Equivalent forms give identical datasets: pixels as bytes or as floats, with the channels first, last or
missing; labels as numbers, strings or one-hot rows.

`is_partial` selects the earlier behaviour of `Reader.PARTIAL`, which skips data that is now read or
refused. *White* is the input value that is scaled to 1.
"""

import math
import re
import tokenize
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from gossip_jax.runner.tasks import data, paths
from gossip_jax.runner.tasks.data import Examples, Images
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress

MAX_BYTES = 2**35
"""The largest size of a dataset in memory. The limit is also a quarter of the machine's memory."""

MAX_CLASSES = 100_000

SPLIT_WORDS = {
    "train": ("train", "training"),
    "validation": ("val", "valid", "validation"),
    "test": ("test", "testing"),
}
"""The words that name each split, also as part of a longer name such as seg_train."""
_SPLIT_NAMES = SPLIT_WORDS | {
    "validation": (*SPLIT_WORDS["validation"], "dev", "eval", "evaluation"),
    "test": (*SPLIT_WORDS["test"], "holdout", "heldout"),
}
"""The whole names of each split. Unlike `SPLIT_WORDS`, they do not count as part of a longer name."""

_TEST_SHARE = 5  # without a test set, one example in five is held out
_BLOCK = 2**20  # numbers converted at once, which bounds temporary memory

# The key of an array in an .npz file joins one of these words with a split's word, as in x_train.
_INPUTS = ("x", "images", "image", "inputs", "features", "data")
_LABELS = ("y", "labels", "label", "targets", "target")
# The empty word stands for keys that name no split, such as x and y.
_NPZ_SPLITS = _SPLIT_NAMES | {"train": ("train", "", "training")}
_PARTIAL_SPLITS = {
    "train": ("train", ""),
    "validation": ("val", "valid", "validation"),
    "test": ("test",),
}


def split_named(name: str) -> str | None:
    """Returns the split that a usual name refers to, such as "validation" for dev, or None."""
    word = re.sub(r"[^a-z0-9]", "", name.lower())
    for split, names in _SPLIT_NAMES.items():
        if word in names:
            return split
    return None


def check_size(num_bytes: int, remedy: str = "") -> None:
    """Raises ValueError if a dataset of this size is past the limit. Call it before allocating."""
    limit = min(MAX_BYTES, memory.host_limit() / 4)  # splitting and sharding make copies
    if num_bytes > limit:
        remedy = remedy or f"use a smaller {flag('image_size')}"
        raise ValueError(
            f"it needs {num_bytes / 2**30:,.1f} GiB, and the limit is {limit / 2**30:,.1f} GiB (a "
            f"quarter of the memory, at most {MAX_BYTES >> 30} GiB); {remedy}"
        )


def to_dataset(name: str, splits: Mapping[str, Examples], is_partial: bool = False) -> Images:
    """Returns a dataset that is normalised by the statistics of its training set.

    Args:
      name: the dataset's name, for `about`.
      splits: "train", and optionally "validation" and "test". A validation set replaces a missing test
        set; if both are missing, a fixed fifth of the training set is held out.
      is_partial: whether a validation set that copies the test set may select models, as with
        `Reader.PARTIAL`.

    Raises:
      ValueError: the arrays are no classification dataset; the message says why.
    """
    labels, classes = _class_indices({split: examples.label for split, examples in splits.items()})
    inputs, white = _as_images({split: examples.image for split, examples in splits.items()})
    for split in splits:
        if len(inputs[split]) != len(labels[split]):
            raise ValueError(
                f"the {split} set has {len(inputs[split])} inputs and {len(labels[split])} labels"
            )
    sets = {split: Examples(inputs[split], labels[split]) for split in splits}
    train = sets["train"]
    test = sets.get("test")
    validation = sets.get("validation")
    if test is None:
        test = validation
        validation = None
    elif validation and not is_partial and all(map(np.array_equal, test, validation)):
        # A copy of the test set must not select models. `Images.selects_by` knows it by identity.
        validation = test
    if test is None or validation is not None:
        # The first examples will be held out, or taken by `--train-examples`, so they must be random.
        train = data.take(train, np.random.default_rng(0).permutation(len(train.label)))
    if test is None:
        num_test = max(len(train.label) // _TEST_SHARE, 1)
        train, test = data.take(train, slice(num_test, None)), data.take(train, slice(num_test))
    if len(train.label) < 2:
        raise ValueError("it has too few examples to train and validate on")
    unseen = np.setdiff1d(test.label, train.label)
    if unseen.size:
        progress.warning(f"{name} has no training example of the class {classes[unseen[0]]!r}")
    mean, std = _statistics(train.image, white)
    about = {
        "dataset": name,
        "examples": len(train.label),
        "shape": list(train.image.shape[1:]),
        "classes": len(classes),
        "sha256": data.checksum((*train, *test, *(validation or ()))),
    }
    return Images(
        train,
        test,
        validation=validation,
        about=about,
        num_classes=len(classes),
        white=white,
        mean=mean,
        std=std,
        classes=tuple(classes),
    )


def _class_indices(labels: Mapping[str, np.ndarray]) -> tuple[dict[str, np.ndarray], list[str | int]]:
    """Returns the class indices of each split, and the label of each class, in natural order."""
    columns = {split: _label_column(split, np.asarray(array)) for split, array in labels.items()}
    if len({column.dtype.kind for column in columns.values()}) > 1:
        raise ValueError("its labels are strings in one set and numbers in another")
    values = np.unique(np.concatenate(list(columns.values())))
    if not 2 <= len(values) <= MAX_CLASSES:
        raise ValueError(f"it must have 2 to {MAX_CLASSES:,} classes; got {len(values):,}")
    classes = values.tolist()
    if values.dtype.kind == "U":
        classes.sort(key=paths.natural_key)
    index_of = {value: index for index, value in enumerate(classes)}
    # `values` are in NumPy's order, and this holds the class index of each.
    rank = np.array([index_of[value] for value in values.tolist()], np.int32)
    return {split: rank[np.searchsorted(values, column)] for split, column in columns.items()}, classes


def _label_column(split: str, labels: np.ndarray) -> np.ndarray:
    """Returns int64 or string labels [n]."""
    subject = f"the labels of the {split} set"
    if labels.size == 0 or labels.ndim == 0:
        raise ValueError(f"the {split} set is empty")
    if labels.dtype.kind not in "biufSU":
        raise ValueError(f"{subject} must be integers, strings or one-hot rows; got {labels.dtype}")
    if labels.dtype.kind == "f" and not np.isfinite(labels).all():
        raise ValueError(f"{subject} hold NaN or infinity")
    is_string = labels.dtype.kind in "SU"
    rows = labels.reshape(len(labels), -1)
    is_one_hot = (
        rows.shape[1] > 1
        and not is_string
        and ((rows == 1).sum(1) == 1).all()
        and rows.sum() == len(rows)
    )
    if is_one_hot:
        return rows.argmax(axis=1).astype(np.int64)
    if 1 not in rows.shape:  # Labels may be one column or one row.
        raise ValueError(
            f"{subject} have the shape {labels.shape}, but are not one-hot; each example needs one "
            f"class"
        )
    column = labels.ravel()
    if is_string:
        return np.char.decode(column, "utf-8", "replace") if column.dtype.kind == "S" else column
    if column.dtype.kind == "f":
        non_integers = column[(column % 1 != 0) | (abs(column) > np.float64(2**53))]
        if non_integers.size:
            raise ValueError(
                f"{subject} must be classes; got {non_integers[0]:g}. For regression, write a "
                f"{flag('task')}"
            )
    return column.astype(np.int64)


def _as_images(inputs: Mapping[str, np.ndarray]) -> tuple[dict[str, np.ndarray], int]:
    """Returns uint8 or float32 [n, height, width, channels], and the value that is scaled to 1."""
    for split, array in inputs.items():
        if array.dtype.kind not in "biuf":
            raise ValueError(f"the inputs of the {split} set must be real numbers; got {array.dtype}")
        if array.size == 0 or array.ndim == 0:
            raise ValueError(f"the {split} set is empty")
    arrays = {split: _channels_last(array) for split, array in inputs.items()}
    shape = arrays["train"].shape[1:]
    for split, array in arrays.items():
        if array.shape[1:] != shape:
            raise ValueError(
                f"an input has the shape {inputs['train'].shape[1:]} in the train set, but "
                f"{inputs[split].shape[1:]} in the {split} set"
            )
    # Floats that all lie in [0, 1] may be bytes divided by 255. One factor undoes that in all splits of
    # floats, so that they keep a common scale; a split of integers is not scaled.
    float_splits = [split for split, array in arrays.items() if array.dtype.kind in "bf"]
    integer_splits = [split for split in arrays if split not in float_splits]
    nonbinary_splits = [split for split in integer_splits if not _in_unit_range(arrays[split])]
    unit_splits = [split for split in float_splits if _in_unit_range(arrays[split])]
    are_fractions = bool(float_splits) and unit_splits == float_splits
    # Integers that are all 0 or 1 already have the scale of the fractions.
    are_integers_binary = bool(integer_splits) and not nonbinary_splits
    scale = 255 if are_fractions and not are_integers_binary else 1
    pixels = {split: _as_bytes(array, scale) for split, array in arrays.items()}
    # Bytes that were cast to floats cannot stand beside fractions either.
    cast_splits = [
        split for split in float_splits if pixels[split] is not None and split not in unit_splits
    ]
    fraction_splits = [split for split in unit_splits if pixels[split] is None]
    if all(array is not None for array in pixels.values()):
        arrays = {split: array for split, array in pixels.items() if array is not None}
        white = 255
    elif are_fractions and nonbinary_splits:
        raise _unequal_scales(nonbinary_splits[0], float_splits[0])
    elif cast_splits and fraction_splits:
        raise _unequal_scales(cast_splits[0], fraction_splits[0])
    else:
        arrays = {split: _as_finite_floats(split, array) for split, array in arrays.items()}
        white = 1
    if len(shape) == 1:
        shape = _shape_of_flat_inputs(arrays["train"])
    return {split: array.reshape(-1, *shape) for split, array in arrays.items()}, white


def _unequal_scales(whole_split: str, fraction_split: str) -> ValueError:
    return ValueError(
        f"the inputs of the {whole_split} set are whole numbers outside [0, 1], but those of the "
        f"{fraction_split} set are floats in [0, 1]; save all sets as floats on one scale, for example "
        f"by dividing bytes by 255"
    )


def _channels_last(array: np.ndarray) -> np.ndarray:
    """Returns [n, height, width, channels], or [n, features] if the inputs are no images."""
    if array.ndim == 3:
        return array[..., None]
    if array.ndim != 4:
        return array.reshape(len(array), -1)
    _, first, middle, last = array.shape
    # An axis of at most 4 is taken for the channels, and so is a smaller axis before a square.
    is_channels_first = last > 4 and (first <= 4 or first < middle == last)
    return array.transpose(0, 2, 3, 1) if is_channels_first else array


def _in_unit_range(array: np.ndarray) -> bool:
    return bool(array.min() >= 0 and array.max() <= 1)


def _as_bytes(array: np.ndarray, float_scale: int) -> np.ndarray | None:
    """Returns an array as uint8 pixels, or None if its values were not made from bytes.

    Floats and booleans are first multiplied by `float_scale`.
    """
    if array.dtype == np.uint8:
        return array
    if not (array.min() >= 0 and array.max() <= 255):
        return None
    scale = float_scale if array.dtype.kind in "bf" else 1
    tolerance = 0.13 if array.dtype == np.float16 and scale > 1 else 1e-4  # the rounding of k / 255
    result = np.empty(array.shape, np.uint8)
    for block, out in zip(_blocks(array), _blocks(result), strict=True):
        scaled = block.astype(np.float32) * scale
        rounded = np.rint(scaled)
        if np.abs(scaled - rounded).max() > tolerance:
            return None
        out[...] = rounded
    if not result.any() and array.any():  # tiny numbers round to zero, although they are no pixels
        return None
    return result


def _as_finite_floats(split: str, array: np.ndarray) -> np.ndarray:
    with np.errstate(over="ignore"):
        array = array.astype(np.float32, copy=False)
    if not np.isfinite([array.min(), array.max()]).all():
        example = np.argmin(np.isfinite(array).reshape(len(array), -1).all(axis=1))
        raise ValueError(f"example {example} of the {split} set holds NaN or infinity (in float32)")
    return array


def _shape_of_flat_inputs(train: np.ndarray) -> tuple[int, int, int]:
    """Returns the image shape for flat inputs [n, features].

    Pixels become a square or a row. Other features become channels, so that each feature is normalised
    separately. At least 64 features count as pixels if they lie in [0, 1] or have at most 256 values.
    """
    num_features = train.shape[1]
    side = math.isqrt(num_features)
    are_pixels = num_features >= 64 and (
        _in_unit_range(train) or len(np.unique(next(_blocks(train)))) <= 256
    )
    if not are_pixels:
        return 1, 1, num_features
    return (side, side, 1) if side**2 == num_features else (1, num_features, 1)


def _statistics(images: np.ndarray, white: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Returns each channel's mean and standard deviation, in units of `white`.

    `images` is [n, height, width, channels]. A constant channel gets a deviation of 1.
    """
    channels = images.shape[-1]
    origin = images[0, 0, 0].astype(np.float64)[:, None]  # avoids cancellation if the mean is large
    total = np.zeros(channels)
    squares = np.zeros(channels)
    for block in _blocks(images):
        values = np.array(block.reshape(-1, channels).T, np.float64, order="C")
        values -= origin
        total += values.sum(axis=1)
        squares += np.square(values, out=values).sum(axis=1)
    num_pixels = images.size // channels
    mean = (origin[:, 0] + total / num_pixels) / white
    std = np.sqrt(np.maximum(squares / num_pixels - (total / num_pixels) ** 2, 0)) / white
    return tuple(mean.tolist()), tuple(np.where(std > 0, std, 1).tolist())


def _blocks(array: np.ndarray) -> Iterator[np.ndarray]:
    """Yields views of consecutive examples, with about `_BLOCK` numbers in each view."""
    rows_per_block = max(_BLOCK * len(array) // array.size, 1)
    return (array[start : start + rows_per_block] for start in range(0, len(array), rows_per_block))


def read_npz(path: Path, is_partial: bool = False) -> dict[str, Examples]:
    """Returns the arrays of each split in an .npz file. It checks sizes first, and never unpickles.

    The keys are x_train, y_train and optionally x_test, y_test and x_val, y_val, or common variants
    such as X_train and train_images. Other arrays, such as class names, are ignored, unless they look
    like inputs. With `is_partial`, those are ignored too, as by `Reader.PARTIAL`.

    Raises:
      ValueError: the file is no .npz, is damaged or too large, lacks a key, or holds pickled objects
        or inputs of no split.
      OSError: it cannot be read.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            split_names = _PARTIAL_SPLITS if is_partial else _NPZ_SPLITS
            members = _array_names(archive.namelist(), split_names)
            headers: dict[str, tuple[tuple[int, ...], np.dtype]] = {}
            for inputs, labels in members.values():
                headers[inputs] = _header(archive, inputs, is_input=True)
                headers[labels] = _header(archive, labels, is_input=False)
            if not is_partial:
                train_inputs, _ = members["train"]
                train_shape, _ = headers[train_inputs]
                for name in sorted(set(archive.namelist()) - headers.keys()):
                    _check_unused(archive, name, train_shape)
            num_bytes = sum(math.prod(shape) * dtype.itemsize for shape, dtype in headers.values())
            check_size(num_bytes, "use fewer examples, or save images as uint8")

            def read_array(name: str) -> np.ndarray:
                _, dtype = headers[name]
                with archive.open(name) as stream, np.errstate(over="ignore"):
                    return np.lib.format.read_array(stream).astype(dtype, copy=False)

            return {
                split: Examples(read_array(inputs), read_array(labels))
                for split, (inputs, labels) in members.items()
            }
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise ValueError(
            f"it is not a complete .npz file, as numpy.savez writes: {brief(error)}"
        ) from error


def _array_names(
    names: list[str], split_names: Mapping[str, tuple[str, ...]]
) -> dict[str, tuple[str, str]]:
    """Returns the names under which an archive holds each split's inputs and labels."""
    names_by_spelling = {
        re.sub(r"[^a-z0-9]", "", name.lower().removesuffix(".npy")): name for name in names
    }

    def find(roles: tuple[str, ...], split_words: tuple[str, ...]) -> str | None:
        for word in split_words:
            for role in roles:
                for spelling in (role + word, word + role):
                    if spelling in names_by_spelling:
                        return names_by_spelling[spelling]
        return None

    members = {}
    for split, words in split_names.items():
        inputs = find(_INPUTS, words)
        labels = find(_LABELS, words)
        if inputs and labels:
            members[split] = inputs, labels
        elif inputs or labels or split == "train":
            present = ", ".join(name.removesuffix(".npy") for name in names[:12]) or "none"
            raise ValueError(
                f"it has no array {'y' if inputs else 'x'}_{words[0]} (it has {present}); save it with "
                f"numpy.savez(FILE, x_train=..., y_train=..., x_test=..., y_test=...)"
            )
    return members


def _check_unused(archive: zipfile.ZipFile, name: str, train_shape: tuple[int, ...]) -> None:
    """Refuses an array that is not read, if it has the shape or the name of inputs."""
    key = name.removesuffix(".npy")
    try:
        shape, dtype = _header(archive, name, is_input=True)
    except ValueError:  # such as a pickled description
        return
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]", key)
    has_input_name = len(shape) == len(train_shape) and any(word.lower() in _INPUTS for word in words)
    has_input_size = math.prod(shape[1:]) == math.prod(train_shape[1:]) > 1
    has_several_rows = len(shape) > 0 and shape[0] > 1
    if dtype.kind in "biuf" and has_several_rows and (has_input_name or has_input_size):
        raise ValueError(
            f"{key} looks like inputs, but is not its training, validation or test set; name the "
            f"arrays x_train, y_train, x_val, y_val, x_test and y_test, and leave out other examples"
        )


def _header(archive: zipfile.ZipFile, name: str, is_input: bool) -> tuple[tuple[int, ...], np.dtype]:
    """Returns the shape of an array in an archive, and the dtype that it will have in memory."""
    key = name.removesuffix(".npy")
    npy = np.lib.format
    try:
        with archive.open(name) as stream:
            is_first_version = npy.read_magic(stream) == (1, 0)
            read = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
            shape, _, dtype = read(stream)
            num_stored_bytes = archive.getinfo(name).file_size - stream.tell()
    except (ValueError, TypeError, SyntaxError, tokenize.TokenError) as error:
        raise ValueError(f"{key} is not a NumPy array: {brief(error)}") from error
    if dtype.hasobject:
        raise ValueError(
            f"{key} holds pickled Python objects, which are unsafe to load; save it with "
            f".astype({'float' if is_input else 'str'}), all examples in one shape"
        )
    if not dtype.itemsize or math.prod(shape) * dtype.itemsize != num_stored_bytes:
        raise ValueError(f"{key} is damaged: its size does not match its shape {shape}")
    if is_input and dtype.kind in "iuf" and dtype.itemsize > 4:
        return shape, np.dtype(np.float32)
    return shape, dtype.newbyteorder("=")
