"""Reads a folder of images that has a subfolder for each class, optionally inside train/ and test/.

An image is *deep* if it has more than 8 bits per channel. Deep and transparent images are *surveyed*
before they are decoded, so that one conversion (`Shades`) can be chosen for the whole dataset.
`is_partial` selects the earlier behaviour of `Reader.PARTIAL`, which skips what is now read or refused.
"""

import concurrent.futures
import contextlib
import hashlib
import math
import os
import re
import unicodedata
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import PIL
from PIL import ExifTags, Image, ImageOps

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, pixels
from gossip_jax.runner.tasks.images.pixels import Picture, Shades
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.messages import counted

MAX_PIXELS = 2**27
"""The largest image file, in pixels."""

_FORMATS = ("PNG", "JPEG", "BMP", "GIF", "TIFF", "WEBP", "PPM", "AVIF")

_SUFFIXES = {
    *(".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".avif"),
    *(".ppm", ".pgm", ".pbm", ".pnm"),
}
_UNSUPPORTED = {
    *(".heic", ".heif", ".jp2", ".j2k", ".jxl", ".tga", ".exr", ".hdr", ".dcm", ".dng", ".cr2"),
    *(".nef", ".arw", ".psd", ".svg"),
}


def read(folder: Path, image_size: int | None, is_partial: bool = False) -> dict[str, Examples]:
    """Returns the images of each split, labelled by the names of their subfolders.

    Hidden files, and files without the extension of an image, are skipped. The result is cached.

    Args:
      folder: holds CLASS/IMAGE, or train/CLASS/IMAGE and optionally test/ and val/.
      image_size: the side of the square that images are scaled to. Default: see `pixels.common_size`.
      is_partial: whether to read 8 bits only and skip unusable images, as `Reader.PARTIAL` does.

    Raises:
      ValueError: there are no classes, an image is damaged or unusable, or a size is past its limit.
      OSError: a file cannot be read.
    """
    splits = _files_by_split(folder, is_partial)
    files = [file for labelled in splits.values() for file, _ in labelled]
    key = [pixels.REVISION, PIL.__version__, image_size, is_partial, paths.fingerprint(files)]
    name = f"folder-{hashlib.sha256(bytes(folder.resolve())).hexdigest()[:16]}"
    cached = cache.arrays(name, key, lambda: {"images": _decode(files, image_size, is_partial)})
    ends = np.cumsum([len(labelled) for labelled in splits.values()])
    images_by_split = np.split(cached["images"], ends[:-1])
    examples = {}
    for (split, labelled), images in zip(splits.items(), images_by_split, strict=True):
        examples[split] = Examples(images, np.array([label for _, label in labelled]))
    return examples


class _Header(NamedTuple):
    """What is known of an image before its pixels are decoded."""

    size: pixels.Size  # after the image is rotated upright
    is_grey: bool
    needs_survey: bool  # it is deep or transparent; see `pixels.survey`
    has_frames: bool


def _decode(files: list[Path], image_size: int | None, is_partial: bool) -> np.ndarray:
    """Returns the images of all files as one array [n, height, width, channels]."""

    def upright(image: Image.Image) -> Picture:
        if pixels.is_deep_coloured(image) and not is_partial:
            return pixels.deep_colours(image)
        ImageOps.exif_transpose(image, in_place=True)
        return np.asarray(image)[..., None] if pixels.is_deep_grey(image) else image

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Pillow warns of bad metadata, and of sizes that we check
        headers = {file: _header(file) for file in files}
        animated = [file for file in files if headers[file].has_frames]
        if animated and not is_partial:
            raise ValueError(
                f"{len(animated)} file(s) hold several frames, such as {animated[0]}; save the frames "
                f"that are examples as files of their own, or stacks of frames in an .npz file"
            )
        sizes = [headers[file].size for file in files]
        size = pixels.common_size(sizes, image_size)
        channels = 1 if all(header.is_grey for header in headers.values()) else 3
        # Threads pay only for large images, but very large ones must not be in memory together.
        max_pixels = max(width * height for width, height in sizes)
        num_threads = min(os.cpu_count() or 1, 8, MAX_PIXELS // max_pixels) if max_pixels > 2**14 else 1
        surveyed = [file for file in files if headers[file].needs_survey]
        surveys = _map_images(lambda image: pixels.survey(upright(image)), surveyed, num_threads)
        shades = Shades.of(surveys, is_partial)
        shape = len(files), size[1], size[0], channels
        arrays.check_size(math.prod(shape) * shades.dtype.itemsize)

        def decode(image: Image.Image) -> np.ndarray:
            image.draft(None, (2 * max(size), 2 * max(size)))  # a JPEG decodes faster if smaller
            return pixels.to_array(shades.apply(upright(image)), size, channels)

        images = np.empty(shape, shades.dtype)
        for index, image in enumerate(_map_images(decode, files, num_threads)):
            images[index] = image
    is_grey_in_colour = channels == 3 and all((image == image[..., :1]).all() for image in images)
    return images[..., :1].copy() if is_grey_in_colour else images


def _map_images[T](
    function: Callable[[Image.Image], T], files: list[Path], num_threads: int
) -> Iterator[T]:
    """Yields the result of a function for the image of each file, and shows progress."""

    def apply_to_file(file: Path) -> T:
        with _opened(file) as image:
            return function(image)

    with concurrent.futures.ThreadPoolExecutor(num_threads) as pool:
        results = pool.map(apply_to_file, files) if num_threads > 1 else map(apply_to_file, files)
        yield from counted(results, len(files))


def _header(file: Path) -> _Header:
    with _opened(file) as image:
        needs_survey = (
            pixels.is_deep_grey(image) or pixels.is_deep_coloured(image) or image.has_transparency_data
        )
        # Without the test of `image.info`, Pillow would decode every PNG to look for the tag.
        orientation = image.getexif().get(ExifTags.Base.Orientation) if "exif" in image.info else None
        # The EXIF orientations 5 to 8 swap the width and the height.
        size = (image.height, image.width) if orientation in (5, 6, 7, 8) else image.size
        # The additional frames of a photo (MPO) are previews or depth maps.
        has_frames = getattr(image, "is_animated", False) and image.format != "MPO"
        is_grey = image.mode in ("1", "L", "LA") or pixels.is_deep_grey(image)
        return _Header(size, is_grey, needs_survey, has_frames)


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[Image.Image]:
    """Opens an image file. Raises ValueError if the image is damaged or too large."""
    try:
        # Given a path, Pillow maps an uncompressed TIFF into memory, and scrambles it if it is rotated.
        with file.open("rb") as stream, Image.open(stream, formats=_FORMATS) as image:
            if image.width * image.height > MAX_PIXELS:
                raise Image.DecompressionBombError
            yield image
    except Image.DecompressionBombError:
        raise ValueError(f"{file} has more than {MAX_PIXELS:,} pixels, which is the limit") from None
    except (OSError, SyntaxError, ValueError, EOFError) as error:
        # An OSError with a number is the system's. Pillow raises one without, for damaged content.
        if isinstance(error, OSError) and error.errno is not None:
            raise
        cause = (
            "its format is unknown" if isinstance(error, PIL.UnidentifiedImageError) else brief(error)
        )
        raise ValueError(f"{file} is not a valid image ({cause}); remove or replace it") from error


def _files_by_split(folder: Path, is_partial: bool = False) -> dict[str, list[tuple[Path, str]]]:
    """Returns the image files of each split, with their classes.

    With `is_partial`, images that cannot be used are skipped, as by `Reader.PARTIAL`.

    Raises:
      ValueError: there are no classes, the splits are ambiguous, or an image has no place in them.
    """
    folder = folder.resolve()
    while True:  # unpacking an archive often adds enclosing folders
        inner = _subfolders(folder)
        if len(inner) != 1 or inner[0].is_symlink() or not _subfolders(inner[0]):
            break
        folder = inner[0]
    roots = _split_folders(folder)  # for each split, the folder that holds its classes
    is_train_a_class = len(roots) == 1 and not _subfolders(roots["train"])
    if not roots or is_train_a_class:  # The folder has no splits, and holds the classes itself.
        roots = {"train": folder}
        if not is_partial:
            _refuse_splits_as_classes(folder)
    elif not is_partial:
        roots = _with_other_folders(folder, roots)
    # A split may have a single class, so only a repeated name (test/test/CLASS) is an enclosing folder.
    for split, root in roots.items():
        if _subfolders(root) == [root / root.name]:
            roots[split] = root / root.name
    labelled = {split: _labelled_files(root, is_partial) for split, root in roots.items()}
    if not labelled["train"]:
        raise ValueError(
            f"{roots['train']} has no images in subfolders; it needs a subfolder for each class, such "
            f"as cat/1.png and dog/1.jpg"
        )
    if not is_partial:
        for root in roots.values():
            unlabelled = [path for path in paths.entries(root) if _is_image(path) and path.is_file()]
            if unlabelled:
                raise ValueError(
                    f"{len(unlabelled)} image(s) have no class, such as {unlabelled[0]}; move them "
                    f"into a subfolder for their class, or away"
                )
    return {split: files for split, files in labelled.items() if files}


def _split_folders(folder: Path) -> dict[str, Path]:
    """Returns the folder of each split, or nothing if there is no folder of training images.

    A folder counts if it has the split's name, such as train, or if it has subfolders and a similar
    name, such as training_set.
    """
    inner = _subfolders(folder)
    by_name = {path.name.lower(): path for path in inner}
    candidates: dict[str, list[Path]] = {}
    for split, names in arrays.SPLIT_WORDS.items():
        exact = [by_name[name] for name in names if name in by_name]
        similar = [path for path in inner if _split_named_in(path) == split and _subfolders(path)]
        if exact:
            # Of train and training, the last counts here. `_with_other_folders` refuses the other.
            candidates[split] = [exact[-1]]
        elif similar:
            candidates[split] = similar
    if "train" not in candidates:
        return {}
    # Without a second split, a folder such as train_station with day/ and night/ is just a class.
    if len(candidates) == 1 and by_name.keys().isdisjoint(arrays.SPLIT_WORDS["train"]):
        return {}
    roots = {}
    for split, (first, *others) in candidates.items():
        if others:
            raise ValueError(f"{first} and {others[0]} could both be the {split} set; name one {split}")
        roots[split] = first
    return roots


def _with_other_folders(folder: Path, roots: dict[str, Path]) -> dict[str, Path]:
    """Returns the splits' folders with those of rarer names, such as holdout. Refuses other images."""
    roots = dict(roots)
    for path in _subfolders(folder):
        if path in roots.values() or not any(_is_image(file) for file in paths.files(path)):
            continue
        split = arrays.split_named(path.name)
        if split is None or split in roots:
            root_names = ", ".join(root.name for root in roots.values())
            raise ValueError(
                f"{path} holds images beside {root_names}; merge it into train, val or test, or move "
                f"it away"
            )
        roots[split] = path
    return {split: roots[split] for split in arrays.SPLIT_WORDS if split in roots}


def _split_named_in(path: Path) -> str | None:
    """Returns the split that a name such as seg_train, TestSet or val2017 refers to."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", path.name)
    stems = {re.sub(r"(set|data|dataset|images)$", "", word.lower()) for word in words}
    named = [split for split, names in arrays.SPLIT_WORDS.items() if stems.intersection(names)]
    return named[0] if len(named) == 1 else None


def _refuse_splits_as_classes(folder: Path) -> None:
    """Refuses subfolders that are more likely to be splits than classes.

    That is so if all are named as splits, and not all as the same one; or if the first two share two
    names of inner folders, unless `folder` itself is named as a training set.
    """
    classes = _subfolders(folder)
    named_splits = {_split_named_in(path) for path in classes}
    if len(named_splits) > 1 and None not in named_splits:
        raise ValueError(
            f"{', '.join(path.name for path in classes)} in {folder} are splits, not classes; it needs "
            f"train/CLASS/IMAGE, and optionally val/ and test/"
        )
    if len(classes) < 2:
        return
    inner_names = []
    for class_folder in classes:
        inner_names.append({path.name for path in _subfolders(class_folder)})
    shared_names = sorted(inner_names[0] & inner_names[1])
    if len(shared_names) > 1 and arrays.split_named(folder.name) != "train":
        raise ValueError(
            f"{classes[0].name} and {classes[1].name} in {folder} both hold {shared_names[0]} and "
            f"{shared_names[1]}, so either pair may be the classes; arrange it as train/CLASS, and "
            f"optionally val/CLASS and test/CLASS"
        )


def _subfolders(folder: Path) -> list[Path]:
    return [path for path in paths.entries(folder) if path.is_dir()]


def _labelled_files(root: Path, is_partial: bool) -> list[tuple[Path, str]]:
    """Returns the images of a split with their classes, and refuses those that would be left out."""
    labelled = []
    for folder in _subfolders(root):
        label = unicodedata.normalize("NFC", os.fsencode(folder.name).decode(errors="replace"))
        files = list(paths.files(folder, frozenset([root.resolve()])))
        labelled += [(file, label) for file in files if _is_image(file)]
        if is_partial:
            continue
        # A raw file or a drawing may lie beside the image that was made from it.
        converted = {file.with_suffix("") for file in files if _is_image(file)}
        for file in files:
            if file.suffix.lower() in _UNSUPPORTED and file.with_suffix("") not in converted:
                raise ValueError(f"{file}: {file.suffix} is not supported; convert it to JPEG or PNG")
    return labelled


def _is_image(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES
