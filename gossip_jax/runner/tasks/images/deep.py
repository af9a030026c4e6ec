"""Reads all bits of images that have more than 8 a channel.

Pillow has no mode for deep colours, and keeps only the upper byte of each value. So such a file is
decoded twice, the second time in the other byte order, which gives the lower bytes.
"""

import io
import sys
from typing import Any

import numpy as np
from PIL import ExifTags, Image, ImageOps

_SWAPPED = {"16B": "16L", "16L": "16B", "16N": "16B" if sys.byteorder == "little" else "16L"}


def is_grey(image: Image.Image) -> bool:
    """Whether an image is deep and grey, which Pillow reads in full."""
    return image.mode == "F" or image.mode.startswith("I")


def is_coloured(image: Any) -> bool:
    """Whether an image that is not decoded yet is deep, and has colours or an alpha channel."""
    if is_grey(image):
        return False
    if image.format == "TIFF":
        return 16 in image.tag_v2.get(ExifTags.Base.BitsPerSample, ())
    if image.format == "PPM":
        return isinstance(layout := image.tile[0].args, tuple) and layout[-1] > 255
    return image.format == "PNG" and any(tile.args.endswith(";16B") for tile in image.tile)


def colours(image: Any) -> np.ndarray:
    """Returns an image that `is_coloured`, upright, as uint16 [height, width, RGB or RGBA].

    Raises:
      ValueError: its layout is not supported.
    """
    first = image.tile[0]
    rawmode = first.args if isinstance(first.args, str) else first.args[0]
    bands, _, order = ("RGB;16B" if first.codec_name == "ppm" else rawmode).partition(";")
    has_planes = image.format == "TIFF" and image.tag_v2.get(ExifTags.Base.PlanarConfiguration) == 2
    if bands not in ("RGB", "RGBX", "RGBA", "LA") or order not in _SWAPPED or has_planes:
        raise ValueError("16-bit colours are read only as interleaved, binary RGB or RGBA")
    image.fp.seek(0)
    content = image.fp.read()

    def decoded(rawmode: str) -> np.ndarray:
        copy: Any = Image.open(io.BytesIO(content), formats=[image.format])
        if first.codec_name == "ppm":  # which would scale to 8 bits
            copy.tile = [first._replace(codec_name="raw", args=rawmode)]
        copy.tile = [
            tile._replace(args=rawmode if isinstance(tile.args, str) else (rawmode, *tile.args[1:]))
            for tile in copy.tile
        ]
        ImageOps.exif_transpose(copy, in_place=True)
        return np.asarray(copy)

    if bands == "LA":  # its two values are four bytes
        return decoded("RGBA").view(">u2").astype(np.uint16)[..., [0, 0, 0, 1]]
    return decoded(f"{bands};{order}").astype(np.uint16) << 8 | decoded(f"{bands};{_SWAPPED[order]}")
