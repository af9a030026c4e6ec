"""Maps deep and transparent images to opaque shades, in the same way for a whole dataset."""

import dataclasses
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageColor, ImageStat

from gossip_jax.runner.tasks.images.pixels import Picture
from gossip_jax.runner.util.messages import progress

_FULL_SCALES = (1, 255, 65_535)
_LIGHT, _DARK = 208, 47  # mean values of content that vanishes on white, and on black
_RESOLUTION = 2**-20  # of the range: float32 keeps 16 shades of an image that spans this much


class Survey(NamedTuple):
    """What an image needs in order to keep its content."""

    kind: str | None = None  # "integer" or "float" if it has more than 8 bits
    low: float = 0.0
    high: float = 0.0
    is_light: bool = False  # what is drawn on its transparent background
    is_dark: bool = False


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
    def of(cls, surveys: Iterable[Survey], rounds: bool) -> "Shades":
        """Chooses ranges and a background that keep the content of all surveyed images.

        Raises:
          ValueError: no range does.
        """
        found, ranges = list(surveys), {}
        for kind in ("integer", "float"):
            if spans := [(one.low, one.high) for one in found if one.kind == kind]:
                ranges[kind] = _range(kind, spans, 0 if rounds else _RESOLUTION)
        background = "white"
        if any(one.is_light for one in found):
            background = "grey" if any(one.is_dark for one in found) else "black"
            progress.info(f"transparent pixels become {background}, since some images are light")
        return cls(ranges, background, rounds)

    @property
    def dtype(self) -> np.dtype:
        """The type that holds all shades of the dataset."""
        return np.dtype(np.float32 if self.ranges and not self.rounds else np.uint8)

    def apply(self, image: Picture) -> Picture:
        """Returns an opaque image with values from 0 to 255, which have fractions if it is deep."""
        if isinstance(image, np.ndarray):
            low, high = self.ranges.get(_kind(image), (0, 1))
            values = np.nan_to_num(image[..., :3].astype(np.float64), nan=low).clip(low, high)
            values = (values - low) * (255 / (high - low))
            if self.rounds:
                return Image.fromarray(np.rint(values[..., 0]).astype(np.uint8))
            if (alpha := image[..., 3:]).any():  # it too may use only some of its bits
                opacity, behind = alpha / alpha.max(), ImageColor.getrgb(self.background)[0]
                values = values * opacity + behind * (1 - opacity)
            return values.astype(np.float32)
        if image.has_transparency_data:
            behind = Image.new("RGBA", image.size, self.background)
            return Image.alpha_composite(behind, image.convert("RGBA"))
        return image


def _kind(values: np.ndarray) -> str:
    return "float" if values.dtype.kind == "f" else "integer"


def _range(kind: str, spans: list[tuple[float, float]], resolution: float) -> tuple[float, float]:
    """Returns a usual full scale if the values fill half of it, and otherwise their own range."""
    lows, highs = np.array(spans).T
    low, high = float(lows.min()), float(highs.max())
    fitting = [scale for scale in _FULL_SCALES if low >= 0 and scale / 2 < high - low and high <= scale]
    if kind == "integer" and 0 <= low <= high <= 255:
        return 0, 255
    if fitting or low == high:
        low, high = (0, fitting[0]) if fitting else (low, low + max(abs(low), 1))
    else:
        progress.info(f"pixel values from {low:g} to {high:g} are scaled to the range 0 to 255")
    if flat := np.count_nonzero((highs > lows) & (highs - lows < (high - low) * resolution)):
        raise ValueError(
            f"its pixels range from {low:g} to {high:g}, beside which the content of {flat} image(s) "
            f"vanishes; if such a value marks missing data, replace it by NaN"
        )
    return low, high
