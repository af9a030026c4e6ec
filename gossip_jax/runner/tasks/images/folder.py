"""Reads a folder of images that has a subfolder for each class, optionally inside train/ and test/."""

import concurrent.futures
import contextlib
import hashlib
import itertools
import math
import os
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

import numpy as np
import PIL
from PIL import ExifTags, Image, ImageOps

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, layout, pixels
from gossip_jax.runner.tasks.images.pixels import Picture, Shades
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.messages import counted
from gossip_jax.runner.util.spelling import flag

MAX_PIXELS = 2**27
"""The largest image file, in pixels."""

_FORMATS = ("PNG", "JPEG", "BMP", "GIF", "TIFF", "WEBP", "PPM", "AVIF")
_DECODED_AT_ONCE = 256

T = TypeVar("T")


def read(folder: Path, image_size: int | None, is_partial: bool = False) -> dict[str, Examples]:
    """Returns the images of each split, labelled by the names of their subfolders.

    Hidden files, and files without the extension of an image, are skipped. The result is cached.

    Args:
      folder: holds CLASS/IMAGE, or train/CLASS/IMAGE and optionally test/ and val/.
      image_size: the side of the square that images are scaled to. Default: see `pixels.common_size`.
      is_partial: as `Reader.PARTIAL`: 8 bits, and without what it cannot use.

    Raises:
      ValueError: there are no classes, an image is damaged or unusable, or a size is past its limit.
      OSError: a file cannot be read.
    """
    splits = layout.splits(folder, is_partial)
    files = [file for found in splits.values() for file, _ in found]
    key = [pixels.REVISION, PIL.__version__, image_size, is_partial, paths.fingerprint(files)]
    name = f"folder-{hashlib.sha256(bytes(folder.resolve())).hexdigest()[:16]}"
    images = cache.arrays(name, key, lambda: {"images": _decode(files, image_size, is_partial)})[
        "images"
    ]
    parts = np.split(images, np.cumsum([len(found) for found in splits.values()])[:-1])
    return {
        split: Examples(part, np.array([label for _, label in found]))
        for (split, found), part in zip(splits.items(), parts, strict=True)
    }


class _Header(NamedTuple):
    size: pixels.Size  # upright
    is_grey: bool
    needs_survey: bool
    has_frames: bool


def _decode(files: list[Path], image_size: int | None, is_partial: bool) -> np.ndarray:
    def upright(image: Image.Image) -> Picture:
        if pixels.is_deep_coloured(image) and not is_partial:
            return pixels.deep_colours(image)
        ImageOps.exif_transpose(image, in_place=True)
        return np.asarray(image)[..., None] if pixels.is_deep_grey(image) else image

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of broken metadata, and of sizes that `_opened` checks
        sizes, greys, to_survey, have_frames = zip(*map(_header, files), strict=True)
        if (several := list(itertools.compress(files, have_frames))) and not is_partial:
            raise ValueError(
                f"{len(several)} file(s) hold several frames, such as {several[0]}; save the frames "
                f"that are examples as files of their own, or stacks of frames in an .npz file"
            )
        size, channels = pixels.common_size(sizes, image_size), 1 if all(greys) else 3
        # Threads pay only for large images, but very large ones must not be in memory together.
        largest = max(width * height for width, height in sizes)
        threads = min(os.cpu_count() or 1, 8, MAX_PIXELS // largest) if largest > 2**14 else 1
        surveyed = list(itertools.compress(files, to_survey))
        tones = Shades.of(_each(lambda one: pixels.survey(upright(one)), surveyed, threads), is_partial)
        shape = len(files), size[1], size[0], channels
        arrays.check_size(
            math.prod(shape) * tones.dtype.itemsize, (f"use a smaller {flag('image_size')}")
        )

        def decode(image: Image.Image) -> np.ndarray:
            image.draft(None, (2 * max(size), 2 * max(size)))  # a JPEG decodes faster if smaller
            return pixels.to_array(tones.apply(upright(image)), size, channels)

        images = np.empty(shape, tones.dtype)
        for index, image in enumerate(_each(decode, files, threads)):
            images[index] = image
    return pixels.without_equal_channels(images)


def _each(function: Callable[[Image.Image], T], files: list[Path], threads: int) -> Iterator[T]:
    """Yields the result of a function for the image of each file, and shows progress."""

    def of_file(file: Path) -> T:
        with _opened(file) as image:
            return function(image)

    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        each = pool.map if threads > 1 else map
        results = (
            result
            for start in range(0, len(files), _DECODED_AT_ONCE)
            for result in each(of_file, files[start : start + _DECODED_AT_ONCE])
        )
        yield from counted(results, len(files))


def _header(file: Path) -> _Header:
    with _opened(file) as image:
        needs_survey = (
            pixels.is_deep_grey(image) or pixels.is_deep_coloured(image) or image.has_transparency_data
        )
        # Without the first test, Pillow would decode every PNG to look for the tag.
        orientation = "exif" in image.info and image.getexif().get(ExifTags.Base.Orientation)
        size = (image.height, image.width) if orientation in (5, 6, 7, 8) else image.size
        # The further frames of a photo (MPO) are previews or depth maps.
        has_frames = getattr(image, "is_animated", False) and image.format != "MPO"
        return _Header(size, pixels.is_grey(image), needs_survey, has_frames)


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[Image.Image]:
    Image.init()
    formats = [name for name in _FORMATS if name in Image.OPEN]
    try:
        # Given a path, Pillow maps an uncompressed TIFF into memory, and scrambles it if it is turned.
        with file.open("rb") as stream, Image.open(stream, formats=formats) as image:
            if image.width * image.height > MAX_PIXELS:
                raise Image.DecompressionBombError
            yield image
    except Image.DecompressionBombError:
        raise ValueError(f"{file} has more than {MAX_PIXELS:,} pixels, which is the limit") from None
    except (OSError, SyntaxError, ValueError, EOFError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise
        cause = (
            "its format is unknown" if isinstance(error, PIL.UnidentifiedImageError) else brief(error)
        )
        raise ValueError(f"{file} is not a valid image ({cause}); remove or replace it") from error
