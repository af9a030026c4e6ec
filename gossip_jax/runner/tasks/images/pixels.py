"""Brings images of mixed sizes and colour modes into one array.

A *deep* image has more than 8 bits per channel. Deep and transparent images are converted to opaque
values from 0 to 255, called *shades*. One conversion serves a whole dataset, and is chosen from a
*survey* of each such image.
"""

import collections
import dataclasses
import io
import statistics
import sys
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from PIL import ExifTags, Image, ImageColor, ImageOps, ImageStat

from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress

MAX_KEPT_SIDE = 128
"""Larger images are scaled down by default, because the built-in models are made for small ones."""

DEFAULT_SIDE = 64
"""The largest side, in pixels, of the square that large or unequal images are scaled to by default."""

REVISION = 3
"""The version of the decoding of images. Increasing it invalidates the cached arrays."""

Size = tuple[int, int]  # width, height

Picture = Image.Image | np.ndarray
"""An image of 8 bits, or the values [height, width, grey or RGB or RGBA] of a deeper one."""

_FULL_SCALES = (1, 255, 65_535)  # the usual values of white: in floats, in 8 bits and in 16 bits
_LIGHT, _DARK = 208, 47  # mean values of content that vanishes on white, and on black
# The least share of the dataset's range that an image must span. float32 then keeps 16 of its shades.
_RESOLUTION = 2**-20

# Pillow's raw modes name big-endian (B), little-endian (L) and native (N) values.
_OTHER_BYTE_ORDER = {"16B": "16L", "16L": "16B", "16N": "16B" if sys.byteorder == "little" else "16L"}


def common_size(sizes: Sequence[Size], image_size: int | None) -> Size:
    """Returns the size to train on.

    That is a square of `image_size` if it is given, or the size of most images if that is small, or
    else a square of at most `DEFAULT_SIDE`.
    """
    if image_size is not None:
        return image_size, image_size
    ((size, count),) = collections.Counter(sizes).most_common(1)
    if 2 * count <= len(sizes) or max(size) > MAX_KEPT_SIDE:
        shorter_sides = [min(other) for other in sizes]
        side = min(statistics.median_low(shorter_sides), DEFAULT_SIDE)
        size = side, side
    if any(other != size for other in sizes):
        progress.info(
            f"images are scaled and cropped to {size[0]} × {size[1]}; see {flag('image_size')}"
        )
    return size


def to_array(image: Picture, size: Size, channels: int) -> np.ndarray:
    """Returns an opaque image as [height, width, channels], scaled and centre-cropped."""

    def fitted(picture: Image.Image) -> np.ndarray:
        if picture.size != size:
            picture = ImageOps.fit(picture, size, Image.Resampling.BILINEAR)
        return np.asarray(picture)

    if isinstance(image, np.ndarray):
        bands = [fitted(Image.fromarray(band)) for band in np.moveaxis(image, -1, 0)]
        return np.broadcast_to(np.stack(bands, axis=-1), (size[1], size[0], channels))
    return fitted(image.convert("L" if channels == 1 else "RGB")).reshape(size[1], size[0], channels)


class Survey(NamedTuple):
    """The properties of an image from which `Shades` chooses a conversion that preserves content."""

    kind: str | None = None  # "integer" or "float" if it has more than 8 bits
    low: float = 0.0  # the least finite value of a deep image
    high: float = 0.0  # the greatest
    is_light: bool = False  # whether the content on its transparent background is nearly white
    is_dark: bool = False  # whether that content is nearly black


def survey(image: Picture) -> Survey:
    """Returns the range of a deep image, or the brightness of a transparent one."""
    if isinstance(image, np.ndarray):
        values = image[..., :3][np.isfinite(image[..., :3])]
        if not values.size:
            return Survey()
        return Survey(_kind(image), float(values.min()), float(values.max()))
    rgba = image.convert("RGBA")
    alpha = rgba.getchannel("A")
    if alpha.getextrema() in ((0, 0), (255, 255)):
        return Survey()
    colour = ImageStat.Stat(rgba, mask=alpha).mean[:3]
    return Survey(is_light=min(colour) >= _LIGHT, is_dark=max(colour) <= _DARK)


@dataclasses.dataclass(frozen=True)
class Shades:
    """How the images of a dataset become opaque, and get one scale."""

    ranges: dict[str, tuple[float, float]]
    """The values that become 0 and 255, for each kind of deep image."""
    background: str
    rounds: bool
    """Whether deep images are rounded to bytes, as by `Reader.PARTIAL`."""

    @classmethod
    def of(cls, surveys: Iterable[Survey], rounds: bool) -> Shades:
        """Chooses ranges and a background that keep the content of all surveyed images.

        Raises:
          ValueError: the common range is so wide that some image would lose its content.
        """
        surveys = list(surveys)
        ranges = {}
        for kind in ("integer", "float"):
            spans = [(image.low, image.high) for image in surveys if image.kind == kind]
            if spans:
                ranges[kind] = _value_range(kind, spans, 0 if rounds else _RESOLUTION)
        background = "white"
        if any(image.is_light for image in surveys):
            background = "grey" if any(image.is_dark for image in surveys) else "black"
            progress.info(f"transparent pixels become {background}, since some images are light")
        return cls(ranges, background, rounds)

    @property
    def dtype(self) -> np.dtype:
        """The dtype that can hold all shades of the dataset."""
        return np.dtype(np.float32 if self.ranges and not self.rounds else np.uint8)

    def apply(self, image: Picture) -> Picture:
        """Returns an opaque image with values from 0 to 255, which have fractions if it is deep."""
        if isinstance(image, np.ndarray):
            low, high = self.ranges.get(_kind(image), (0, 1))
            values = np.nan_to_num(image[..., :3].astype(np.float64), nan=low).clip(low, high)
            values = (values - low) * (255 / (high - low))
            if self.rounds:
                return Image.fromarray(np.rint(values[..., 0]).astype(np.uint8))
            alpha = image[..., 3:]
            if alpha.any():  # An image without alpha, or with only zeros there, counts as opaque.
                # The largest alpha counts as opaque, since the channel may use only some of its bits.
                opacity = alpha / alpha.max()
                background_shade = ImageColor.getrgb(self.background)[0]
                values = values * opacity + background_shade * (1 - opacity)
            return values.astype(np.float32)
        if image.has_transparency_data:
            backdrop = Image.new("RGBA", image.size, self.background)
            return Image.alpha_composite(backdrop, image.convert("RGBA"))
        return image


def _kind(values: np.ndarray) -> str:
    return "float" if values.dtype.kind == "f" else "integer"


def _value_range(kind: str, spans: list[tuple[float, float]], resolution: float) -> tuple[float, float]:
    """Returns the values that become 0 and 255, given the least and greatest value of each image.

    Integers from 0 to 255 stay as they are. Other values get a usual full scale if they fill more than
    half of it, and otherwise their own range, which is widened if they are all equal.

    Raises:
      ValueError: an image spans less than `resolution` of that range, and so would lose its content.
    """
    lows, highs = np.array(spans).T
    low = float(lows.min())
    high = float(highs.max())
    if kind == "integer" and 0 <= low <= high <= 255:
        return 0, 255
    fitting_scales = [
        scale for scale in _FULL_SCALES if low >= 0 and scale / 2 < high - low and high <= scale
    ]
    if fitting_scales:
        low = 0
        high = fitting_scales[0]
    elif low == high:
        high = low + max(abs(low), 1)
    else:
        progress.info(f"pixel values from {low:g} to {high:g} are scaled to the range 0 to 255")
    num_flat = np.count_nonzero((highs > lows) & (highs - lows < (high - low) * resolution))
    if num_flat:
        raise ValueError(
            f"its pixels range from {low:g} to {high:g}, beside which the content of {num_flat} "
            f"image(s) vanishes; if such a value marks missing data, replace it by NaN"
        )
    return low, high


def is_deep_grey(image: Image.Image) -> bool:
    """Whether an image is deep and grey, which Pillow reads in full."""
    return image.mode == "F" or image.mode.startswith("I")


def is_deep_coloured(image: Any) -> bool:
    """Whether an image that is not decoded yet is deep, and has colours or an alpha channel."""
    if is_deep_grey(image):
        return False
    if image.format == "TIFF":
        return 16 in image.tag_v2.get(ExifTags.Base.BitsPerSample, ())
    if image.format == "PPM":
        layout = image.tile[0].args  # its last entry is the largest value
        return isinstance(layout, tuple) and layout[-1] > 255
    return image.format == "PNG" and any(tile.args.endswith(";16B") for tile in image.tile)


def deep_colours(image: Any) -> np.ndarray:
    """Returns an image that `is_deep_coloured`, upright, as uint16 [height, width, RGB or RGBA].

    Pillow has no mode for deep colours, and keeps only the upper byte of each value. So the file is
    decoded twice, the second time in the other byte order, which gives the lower bytes.

    Raises:
      ValueError: its layout is not supported.
    """
    first_tile = image.tile[0]
    rawmode = first_tile.args if isinstance(first_tile.args, str) else first_tile.args[0]
    if first_tile.codec_name == "ppm":
        rawmode = "RGB;16B"
    bands, _, byte_order = rawmode.partition(";")
    has_planes = image.format == "TIFF" and image.tag_v2.get(ExifTags.Base.PlanarConfiguration) == 2
    if bands not in ("RGB", "RGBX", "RGBA", "LA") or byte_order not in _OTHER_BYTE_ORDER or has_planes:
        raise ValueError("16-bit colours are read only as interleaved, binary RGB or RGBA")
    image.fp.seek(0)
    content = image.fp.read()

    def decoded(rawmode: str) -> np.ndarray:
        copy: Any = Image.open(io.BytesIO(content), formats=[image.format])
        if first_tile.codec_name == "ppm":  # this codec would scale to 8 bits
            copy.tile = [first_tile._replace(codec_name="raw", args=rawmode)]
        copy.tile = [
            tile._replace(args=rawmode if isinstance(tile.args, str) else (rawmode, *tile.args[1:]))
            for tile in copy.tile
        ]
        ImageOps.exif_transpose(copy, in_place=True)
        return np.asarray(copy)

    if bands == "LA":  # the four bytes of a grey value and an alpha value are decoded as RGBA
        return decoded("RGBA").view(">u2").astype(np.uint16)[..., [0, 0, 0, 1]]
    upper_bytes = decoded(f"{bands};{byte_order}").astype(np.uint16)
    lower_bytes = decoded(f"{bands};{_OTHER_BYTE_ORDER[byte_order]}")
    return upper_bytes << 8 | lower_bytes
