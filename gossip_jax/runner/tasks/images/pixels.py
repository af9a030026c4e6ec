"""Brings images of mixed sizes and colour modes into one array."""

import collections
import statistics
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageOps

from gossip_jax.runner.tasks.images import deep
from gossip_jax.runner.util.messages import progress
from gossip_jax.runner.util.spelling import flag

MAX_KEPT_SIDE = 128
"""Larger images are scaled down by default, because the built-in models are made for small ones."""

DEFAULT_SIDE = 64

REVISION = 3
"""Of the decoding of images: a new one invalidates cached arrays."""

Size = tuple[int, int]  # width, height

Picture = Image.Image | np.ndarray
"""An image of 8 bits, or the values [height, width, grey or RGB or RGBA] of a deeper one."""


def common_size(sizes: Sequence[Size], image_size: int | None) -> Size:
    """Returns the size to train on: `image_size`, that of most images if it is small, or a square."""
    if image_size is not None:
        return image_size, image_size
    ((size, count),) = collections.Counter(sizes).most_common(1)
    if 2 * count <= len(sizes) or max(size) > MAX_KEPT_SIDE:
        side = min(statistics.median_low(map(min, sizes)), DEFAULT_SIDE)
        size = side, side
    if any(other != size for other in sizes):
        progress.info(
            f"images are scaled and cropped to {size[0]} × {size[1]}; see {flag('image_size')}"
        )
    return size


def is_grey(image: Image.Image) -> bool:
    """Whether an image's mode has no colours."""
    return image.mode in ("1", "L", "LA") or deep.is_grey(image)


def to_array(image: Picture, size: Size, channels: int) -> np.ndarray:
    """Returns an opaque image as [height, width, channels], scaled and centre-cropped."""

    def fitted(one: Image.Image) -> np.ndarray:
        return np.asarray(
            one if one.size == size else ImageOps.fit(one, size, Image.Resampling.BILINEAR)
        )

    if isinstance(image, np.ndarray):
        bands = [fitted(Image.fromarray(band)) for band in np.moveaxis(image, -1, 0)]
        return np.broadcast_to(np.stack(bands, axis=-1), (size[1], size[0], channels))
    return fitted(image.convert("L" if channels == 1 else "RGB")).reshape(size[1], size[0], channels)


def without_equal_channels(images: np.ndarray) -> np.ndarray:
    """Returns one channel if all images are grey, although some were saved in colour."""
    is_coloured = images.shape[-1] == 1 or any((image != image[..., :1]).any() for image in images)
    return images if is_coloured else images[..., :1].copy()
