"""Coverage rules for images: contrast, pixel scale, size and color."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.data.coverage.findings import REFERENCE, Finding, Problem, Summary
from fedkd.data.pixels import FULL_RANGES, MIN_LEVELS, PixelRange, infer_pixel_range

MAX_IMAGES = 64  # decoded per dataset
MAX_SIDE = 256  # pixels examined per side
MIN_FRACTION = 0.25  # of the images, or of an image's pixels
MIN_IMAGES = 8  # for comparing medians
MAX_CONTRAST_RATIO = 3
MAX_BRIGHTNESS_SHIFT = 160  # levels, as when black and white are swapped
MAX_SIZE_RATIO = 4
MIN_SATURATION = 8  # levels between the channels; JPEG artifacts stay below

_SET_RANGE = "set `image.pixelRange` in the schema"
LOW_CONTRAST = Problem(
    "low_contrast",
    "Images with almost no contrast",
    f"Rescale them, or if they have more than 8 bits, {_SET_RANGE}.",
)
CLIPPED = Problem(
    "clipped_pixels",
    "Images that are clipped to white",
    f"Convert all images to one bit depth, or {_SET_RANGE}.",
)
UNDECLARED_RANGE = Problem(
    "inferred_pixel_range",
    "The model has no pixel range for images with more than 8 bits",
    f"Convert them to 8 bits, or {_SET_RANGE} and train again.",
)
OTHER_SCALE = Problem(
    "different_pixel_scale",
    f"Images with another brightness or contrast than {REFERENCE}",
    "Export all images with the same scaling.",
)
OTHER_SIZE = Problem(
    "different_image_size",
    f"Images of another size than {REFERENCE}",
    "Models resize them, so check that they show the same field of view.",
)
UNSEEN_COLOR = Problem(
    "unseen_color",
    f"Color images, although {REFERENCE} or the schema is grayscale",
    "If color matters, add color images to the transfer set and set `image.channels` to 3.",
)


@dataclass
class ImageSample:
    """Measurements of some images of a dataset, in 8-bit levels unless they are of stored values.

    Attributes:
        pixel_range: The range with which deep images are read, if there is one.
        is_inferred: Whether that range comes from the images themselves.
        channels: The declared number of channels.
        sides: The geometric mean of each image's height and width.
        contrast: Each image's range of levels.
        brightness: Each image's median level.
        is_color: Whether each image has visible color.
        is_rgb: Whether each image has three channels, even if they are equal.
        stored: The 1st and 99th percentile of each deep image's stored values.
        num_clipped: Number of deep images with many values above the range.
    """

    pixel_range: PixelRange | None
    is_inferred: bool
    channels: int | None = None
    sides: list[float] = field(default_factory=list)
    contrast: list[float] = field(default_factory=list)
    brightness: list[float] = field(default_factory=list)
    is_color: list[bool] = field(default_factory=list)
    is_rgb: list[bool] = field(default_factory=list)
    stored: list[PixelRange] = field(default_factory=list)
    num_clipped: int = 0

    def add(self, pixels: AnyArray, deep: AnyArray | None) -> None:
        """Measure one image.

        Args:
            pixels: Its 8-bit levels, shape (height, width, 1 or 3).
            deep: Its stored values if it has more than 8 bits, shape (height, width, channels).
        """
        self.sides.append(float(np.sqrt(pixels.shape[0] * pixels.shape[1])))
        step = max(pixels.shape) // MAX_SIDE + 1
        pixels = pixels[::step, ::step]
        contrast = float(np.ptp(pixels))
        if deep is not None:
            deep = deep[::step, ::step]
            low, high = np.percentile(deep, [1, 99]).tolist()
            self.stored.append((low, high))
            if low < high:  # A few hot pixels must not pass for contrast.
                contrast = float(np.ptp(np.percentile(pixels, [1, 99])))
            if self.pixel_range:
                self.num_clipped += bool(np.mean(deep > self.pixel_range[1]) > MIN_FRACTION)
        self.contrast.append(contrast)
        self.brightness.append(float(np.median(pixels)))
        self.is_rgb.append(pixels.shape[2] == 3)
        saturation = pixels.max(axis=2) - pixels.min(axis=2)
        self.is_color.append(bool(np.mean(saturation > MIN_SATURATION) > 0.01))

    @property
    def num_flat(self) -> int:
        """Number of images with almost no contrast."""
        return sum(contrast < MIN_LEVELS for contrast in self.contrast)

    @property
    def suggested_range(self) -> PixelRange | None:
        """A range that holds nearly all stored values of the deep images, if there are any."""
        if not self.stored:
            return None
        return infer_pixel_range(float(np.min(self.stored)), float(np.max(self.stored)))


def summarize_images(sample: ImageSample) -> Summary:
    """Return the median side, contrast and brightness, and whether a model sees any color."""
    return {
        "side": float(np.median(sample.sides)),
        "contrast": float(np.median(sample.contrast)),
        "brightness": float(np.median(sample.brightness)),
        "color": any(sample.is_color) and sample.channels != 1,
        "rgb": any(sample.is_rgb),
        "pixel_range": sample.pixel_range and list(sample.pixel_range),
    }


def check_images(reference: Summary, samples: Mapping[str, ImageSample]) -> Iterator[Finding]:
    """Check each dataset on its own, and against the summary of the transfer set if given."""
    for site, sample in samples.items():
        total = len(sample.sides)
        suggested = sample.suggested_range
        values = f"most values are {suggested[0]:g} to {suggested[1]:g}" if suggested else ""
        if sample.num_clipped >= MIN_FRACTION * total:
            yield Finding(CLIPPED, site, sample.num_clipped, total, evidence=values)
        elif sample.num_flat >= MIN_FRACTION * total:
            levels = f"under {MIN_LEVELS} of 255 levels"
            yield Finding(LOW_CONTRAST, site, sample.num_flat, total, evidence=values or levels)
        elif reference and total >= MIN_IMAGES:
            yield from _compare_scale(reference, site, sample)
        if not reference:
            continue
        used = sample.pixel_range
        is_guess = sample.stored and sample.is_inferred and not reference["pixel_range"]
        if is_guess and used and used not in FULL_RANGES:
            evidence = f"read as {used[0]:g} to {used[1]:g}"
            yield Finding(UNDECLARED_RANGE, site, len(sample.stored), total, evidence=evidence)
        side = float(np.median(sample.sides))
        if _ratio(side, reference["side"]) >= MAX_SIZE_RATIO:
            evidence = f"{side:.0f} pixels across instead of {reference['side']:.0f}"
            yield Finding(OTHER_SIZE, site, total, total, evidence=evidence)
        if not reference["color"] and sum(sample.is_color) >= MIN_FRACTION * total:
            yield Finding(UNSEEN_COLOR, site, sum(sample.is_color), total)


def _compare_scale(reference: Summary, site: str, sample: ImageSample) -> Iterator[Finding]:
    own = summarize_images(sample)
    total = len(sample.sides)
    if _ratio(own["contrast"], reference["contrast"]) >= MAX_CONTRAST_RATIO:
        evidence = f"they span {own['contrast']:.0f} levels instead of {reference['contrast']:.0f}"
        yield Finding(OTHER_SCALE, site, total, total, evidence=evidence)
    elif abs(own["brightness"] - reference["brightness"]) >= MAX_BRIGHTNESS_SHIFT:
        evidence = f"median level {own['brightness']:.0f} instead of {reference['brightness']:.0f}"
        yield Finding(OTHER_SCALE, site, total, total, evidence=evidence)


def _ratio(one: float, other: float) -> float:
    return max(one, other) / max(1, min(one, other))
