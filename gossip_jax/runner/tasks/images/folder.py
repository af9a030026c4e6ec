"""Reads a folder of images that has a subfolder for each class, optionally inside train/ and test/."""

import concurrent.futures
import contextlib
import hashlib
import os
import unicodedata
import warnings
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import PIL
from PIL import ExifTags, Image, ImageOps

from gossip_jax.runner.tasks import paths, progress
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, pixels
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import brief

MAX_PIXELS = 2**27
"""The largest image file, in pixels."""

_SPLITS = {
    "train": ("train", "training"),
    "validation": ("val", "valid", "validation"),
    "test": ("test", "testing"),
}
_FORMATS = ("PNG", "JPEG", "BMP", "GIF", "TIFF", "WEBP", "PPM", "AVIF")
_SUFFIXES = {
    *(".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".avif"),
    *(".ppm", ".pgm", ".pbm", ".pnm"),
}
_DECODED_AT_ONCE = 256
_REVISION = 1  # of the decoding: a new one invalidates cached arrays


def read(folder: Path, image_size: int | None) -> dict[str, Examples]:
    """Returns the images of each split, labelled by the names of their subfolders.

    Hidden files, and files without the extension of an image, are skipped. The result is cached.

    Args:
      folder: holds CLASS/IMAGE, or train/CLASS/IMAGE and optionally test/ and val/.
      image_size: the side of the square that images are scaled to. Default: see `pixels.common_size`.

    Raises:
      ValueError: there are no classes, or an image is damaged, or a size is past its limit.
      OSError: a file cannot be read.
    """
    splits = _splits(folder)
    files = [file for found in splits.values() for file, _ in found]
    key = [_REVISION, PIL.__version__, image_size, paths.fingerprint(files)]
    name = f"folder-{hashlib.sha256(bytes(folder.resolve())).hexdigest()[:16]}"
    images = cache.arrays(name, key, lambda: {"images": _decode(files, image_size)})["images"]
    parts = np.split(images, np.cumsum([len(found) for found in splits.values()])[:-1])
    return {
        split: Examples(part, np.array([label for _, label in found]))
        for (split, found), part in zip(splits.items(), parts, strict=True)
    }


def _splits(folder: Path) -> dict[str, list[tuple[Path, str]]]:
    """The files of each split, with their classes."""
    folder = folder.resolve()
    # Unpacking an archive often adds an enclosing folder.
    while len(inner := _subfolders(folder)) == 1 and not inner[0].is_symlink():
        if not _subfolders(inner[0]):
            break
        folder = inner[0]
    by_name = {path.name.lower(): path for path in inner}
    roots = {
        split: by_name[name] for split, names in _SPLITS.items() for name in names if name in by_name
    }
    if "train" not in roots or (len(roots) == 1 and not _subfolders(roots["train"])):
        roots = {"train": folder}  # a class may be called "train"
    splits = {split: _labelled_files(root) for split, root in roots.items()}
    if not splits["train"]:
        raise ValueError(
            f"{roots['train']} has no images in subfolders; it needs a subfolder for each class, such "
            f"as cat/1.png and dog/1.jpg"
        )
    for root in roots.values():
        if loose := [path for path in paths.entries(root) if _is_image(path) and path.is_file()]:
            progress.warn(f"skipped {len(loose)} image(s) without a class, such as {loose[0]}")
    return {split: found for split, found in splits.items() if found}


def _subfolders(folder: Path) -> list[Path]:
    return [path for path in paths.entries(folder) if path.is_dir()]


def _labelled_files(root: Path) -> list[tuple[Path, str]]:
    found = []
    for folder in _subfolders(root):
        label = unicodedata.normalize("NFC", os.fsencode(folder.name).decode(errors="replace"))
        files = list(paths.files(folder, frozenset([root.resolve()])))
        found += [(file, label) for file in files if _is_image(file)]
        if unsupported := [file for file in files if file.suffix.lower() in (".heic", ".heif")]:
            raise ValueError(f"{unsupported[0]}: HEIC is not supported; convert it to JPEG or PNG")
    return found


def _is_image(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES


def _decode(files: list[Path], image_size: int | None) -> np.ndarray:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of broken metadata, and of sizes that `_opened` checks
        sizes, greys = zip(*map(_describe, files), strict=True)
        size, channels = pixels.common_size(sizes, image_size), 1 if all(greys) else 3
        arrays.check_size(len(files) * size[0] * size[1] * channels, "use a smaller --image-size")
        images = np.empty((len(files), size[1], size[0], channels), np.uint8)

        def decode(index: int) -> None:
            with _opened(files[index]) as image:
                # A JPEG decodes faster at a lower resolution.
                image.draft(None, (2 * max(size), 2 * max(size)))
                ImageOps.exif_transpose(image, in_place=True)
                images[index] = pixels.to_array(image, size, channels)

        # Threads pay only for large images, but very large ones must not be in memory together.
        largest = max(width * height for width, height in sizes)
        threads = min(os.cpu_count() or 1, 8, MAX_PIXELS // largest) if largest > 2**14 else 1
        with concurrent.futures.ThreadPoolExecutor(threads) as pool:
            each = pool.map if threads > 1 else map
            done = (
                result
                for start in range(0, len(files), _DECODED_AT_ONCE)
                for result in each(decode, range(start, min(start + _DECODED_AT_ONCE, len(files))))
            )
            for _ in progress.examples(done, len(files)):
                pass
    return pixels.without_equal_channels(images)


def _describe(file: Path) -> tuple[pixels.Size, bool]:
    """An image's upright size, and whether it is grey."""
    with _opened(file) as image:
        # Without the first test, Pillow would decode every PNG to look for the tag.
        is_turned = "exif" in image.info and image.getexif().get(ExifTags.Base.Orientation) in (
            5,
            6,
            7,
            8,
        )
        width, height = image.size
        return (height, width) if is_turned else (width, height), pixels.is_grey(image)


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[Image.Image]:
    Image.init()
    try:
        with Image.open(file, formats=[name for name in _FORMATS if name in Image.OPEN]) as image:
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
