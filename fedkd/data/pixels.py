"""Decoding of images, and the scaling of those with more than 8 bits per channel.

Models take 8-bit pixels. A *deep* image, such as a 16-bit PNG, does not say which of its values the
sensor uses, so it keeps its stored values until a pixel range maps them to 0 to 255.
"""

import io
import math

import numpy as np
from PIL import Image, ImageOps

from fedkd._utils.arrays import AnyArray
from fedkd.errors import DataError

PixelRange = tuple[float, float]

# Not EPS, which runs Ghostscript. AVIF is last, because older versions of Pillow fail on its name.
FORMATS = ("PNG", "JPEG", "BMP", "GIF", "WEBP", "TIFF", "PPM", "AVIF")
# The ranges of floats, and of 8, 10, 12, 14 and 16 bits.
_USUAL_RANGES = tuple((0.0, 2.0**bits - 1) for bits in (1, 8, 10, 12, 14, 16))
FULL_RANGES = ((0, 1), (0, 255), (0, 65535))  # need no confirmation when they are inferred
MIN_LEVELS = 24  # of 255, for an image to have contrast; 12-bit values on a 16-bit scale span 16
_MIN_USED_FRACTION = 0.25  # of a usual range; any less would fit two bits fewer


def infer_pixel_range(low: float, high: float) -> PixelRange:
    """Return the usual range that values from ``low`` to ``high`` fill, or else a rounded window.

    Example:
        >>> infer_pixel_range(12, 3980), infer_pixel_range(1003, 1077)
        ((0.0, 4095.0), (1000.0, 1080.0))
    """
    for black, white in _USUAL_RANGES:
        is_filled = high - low >= _MIN_USED_FRACTION * white or low == high
        if black <= low and high <= white and is_filled:
            return black, white
    step = 10.0 ** math.floor(math.log10((high - low) / 2 or 1))
    return math.floor(low / step) * step, math.ceil(high / step) * step + step * (low == high)


def to_pixels(batch: AnyArray, origin: str) -> AnyArray:
    """Convert a batch of any layout to shape (num_images, height, width, channels).

    16-bit integers are deep, and become int32. Everything else becomes uint8.

    Raises:
        DataError: If the shape is not that of images, or the range of the values is unclear.
    """
    pixels = batch[..., None] if batch.ndim == 3 else batch
    pixels = np.moveaxis(pixels, 1, -1) if pixels.shape[-1] > 4 else pixels
    scale = {"f": 255, "b": 255, "i": 1, "u": 1}.get(batch.dtype.kind)
    if scale and pixels.ndim == 4 and pixels.shape[3] <= 4 and all(pixels.shape[1:]):
        if pixels.dtype == np.uint8:
            return pixels
        if pixels.dtype.kind in "iu" and pixels.dtype.itemsize == 2:
            return pixels.astype(np.int32)
        if pixels.min(initial=0) >= 0 and pixels.max(initial=0) <= 255.4 / scale:
            return np.asarray(np.rint(pixels * scale), np.uint8)
    message = "Images need 1 to 4 channels of 16-bit or [0, 255] integers, or floats in [0, 1]."
    hint = f"Reshape or rescale these {batch.dtype} arrays of shape {batch.shape[1:]}."
    raise DataError(message, file=origin, code="bad_array", hint=hint)


def open_image(data: AnyArray, target_size: int | None = None) -> Image.Image | AnyArray:
    """Decode a file's bytes, shape (size,), or pixels, shape (height, width, channels).

    With a ``target_size``, a much larger JPEG is decoded at a lower resolution.

    Returns:
        The result of :func:`standardize`.
    """
    if data.ndim == 1:
        image = Image.open(io.BytesIO(data.data), formats=FORMATS)
        if target_size:  # JPEG can skip fine detail. Twice the size avoids aliasing (`thumbnail`).
            image.draft(None, (2 * target_size, 2 * target_size))
        return standardize(image)
    if data.dtype != np.uint8:
        return data
    return standardize(Image.fromarray(data[..., 0] if data.shape[2] == 1 else data))


def standardize(image: Image.Image) -> Image.Image | AnyArray:
    """Convert to upright 8-bit grayscale or RGB, filling transparent pixels.

    A deep image gives its stored values instead, as int32 or float32 of shape (height, width, 1).
    """
    image = ImageOps.exif_transpose(image) if "exif" in image.info else image
    if image.mode[0] in "IF":  # `convert` would clip 16-bit values and round floats
        values = np.asarray(image, np.float32 if image.mode == "F" else np.int32)
        if not np.isfinite(values).all():
            raise DataError("An image contains NaN or infinity.", code="bad_array")
        return values[..., None]
    if image.has_transparency_data:
        image = _fill_transparency(image.convert("RGBA"))
    return image.convert("L" if image.mode in ("1", "L") else "RGB")


def _fill_transparency(image: Image.Image) -> Image.Image:
    """Put an RGBA image on white, or on black if its ink is too light to show on white."""

    def put_on(color: str) -> Image.Image:
        return Image.alpha_composite(Image.new("RGBA", image.size, color), image)

    def contrast(filled: Image.Image) -> int:
        return int(np.ptp(np.asarray(filled), axis=(0, 1)).max())

    on_white = put_on("white")
    if contrast(on_white) >= MIN_LEVELS:
        return on_white
    return max(on_white, put_on("black"), key=contrast)


def to_8_bit(image: Image.Image | AnyArray, pixel_range: PixelRange | None) -> Image.Image:
    """Scale a result of :func:`open_image` if it is deep, clipping values outside the range.

    Args:
        image: An 8-bit image, or stored values of shape (height, width, channels).
        pixel_range: The values of black and white. The default is 16 bits, or 0 to 1 for floats.
    """
    if isinstance(image, Image.Image):
        return image
    black, white = pixel_range or (0, 1 if image.dtype.kind == "f" else 65535)
    levels = np.rint((image.clip(black, white) - black) / (white - black) * 255)
    return to_8_bit(open_image(levels.astype(np.uint8)), None)
