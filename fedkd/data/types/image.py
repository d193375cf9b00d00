"""Images of any size and color mode, which stay encoded until a model needs their pixels."""

from __future__ import annotations

import hashlib
import io
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np
from PIL import Image, ImageOps

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.progress import track
from fedkd.data.types.base import Inputs
from fedkd.errors import DataError

_FORMATS = ("PNG", "JPEG", "BMP", "GIF", "WEBP", "TIFF", "PPM")  # not EPS, which runs Ghostscript
_HEADER = struct.Struct("<3I")


@dataclass(slots=True, eq=False)
class _Entry:
    """A path, a file's bytes (1-D) or pixels (3-D), with hashes that all subsets share."""

    source: str | AnyArray
    key: str = ""
    pixel_key: str = ""

    def read(self) -> AnyArray:
        if not isinstance(self.source, str):
            return self.source
        with io.FileIO(self.source) as file:  # a fraction of the system calls of np.fromfile
            return np.frombuffer(file.read(), np.uint8)

    def hashed(self, *, decode: bool) -> Self:
        if not (self.pixel_key if decode else self.key):
            data = self.read()
            self.key = _hash(data)
            if decode:
                self.pixel_key = self.key if data.ndim == 3 else _hash(np.asarray(_decode(data)))
        return self


class Images(Inputs):
    """Image files, encoded bytes, PIL images or arrays. Each sample is a PIL image.

    Example:
        >>> Images.from_python(np.zeros((5, 28, 28)), "x")[:2].to_array((8, 8, 3)).shape
        (2, 8, 8, 3)
    """

    name = "image"
    default_model = "cnn"

    def __init__(self, entries: Sequence[_Entry]) -> None:
        self._entries = entries

    def __len__(self) -> int:
        return len(self._entries)

    def __str__(self) -> str:
        return "about {} × {} × {} pixels".format(*self.typical_shape(2**16))

    @classmethod
    def default_columns(cls, available: Sequence[str]) -> Sequence[str]:
        """Prefer the column names that Hugging Face datasets use."""
        return [name for name in ("image", "img", "file_name") if name in available] or available

    @classmethod
    def from_columns(cls, columns: Mapping[str, Any], origin: str, root: Path | None) -> Self:
        """Wrap one column without opening its files."""
        if len(columns) != 1:
            message = f"$key must name the image column of {origin}, which is one of $value."
            raise DataError(message, key="data.input_columns", value=list(columns))
        (cells,) = columns.values()
        if isinstance(cells, np.ndarray) and cells.ndim > 2:
            return cls(list(map(_Entry, _to_pixels(cells, origin))))
        return cls([_Entry(_parse_cell(cell, origin, root)) for cell in cells])

    @classmethod
    def from_python(cls, data: Any, origin: str) -> Self:
        """Wrap a list or array, or raise a ``DataError`` that names an unreadable image."""
        images = super().from_python(data, origin)
        for index, reason in images.invalid_samples().items():
            raise DataError(f"Sample $value of $key has {reason}.", key=origin, value=index)
        return images

    def sample(self, index: int) -> Image.Image:
        """Decode one image, in grayscale or RGB."""
        return _decode(self._entries[index].read())

    def select(self, indices: Int64Array) -> Self:
        """Return a view of the images at ``indices``, shape (num_selected,)."""
        return type(self)([self._entries[index] for index in indices.tolist()])

    def concat(self, others: Sequence[Self]) -> Self:
        """Return a view of these images followed by ``others``."""
        return type(self)([entry for part in (self, *others) for entry in part._entries])

    def display_names(self) -> Sequence[str]:
        """Name image files by their paths."""
        pairs = zip(self._entries, super().display_names(), strict=True)
        return [entry.source if isinstance(entry.source, str) else name for entry, name in pairs]

    def content_keys(self) -> list[str]:
        """Hash the stored bytes, since JPEG decoders differ between machines."""
        return [entry.key or entry.hashed(decode=False).key for entry in self._entries]

    def duplicate_keys(self) -> list[str]:
        """Hash the pixels, which ignores the file format and metadata."""
        return [entry.pixel_key or entry.hashed(decode=True).pixel_key for entry in self._entries]

    def invalid_samples(self) -> dict[int, str]:
        """Decode every file once, and name those that fail."""
        reasons = {}
        files = [(i, e) for i, e in enumerate(self._entries) if getattr(e.source, "ndim", 1) == 1]
        chunks = [files[start : start + 100] for start in range(0, len(files), 100)]
        for index, entry in chain.from_iterable(track(chunks, "Checking images")):
            try:
                entry.hashed(decode=True)
            except Exception:  # Pillow's decoders raise many types
                file = f" ({entry.source})" if isinstance(entry.source, str) else ""
                reasons[index] = f"a missing or unreadable image{file}"
        return reasons

    def write(self, file: BinaryIO) -> None:
        """Write each image's shape, or (size, 0, 0) if it is encoded, and then its bytes."""
        for entry in self._entries:
            data = entry.read()
            file.write(_HEADER.pack(*(*data.shape, 0, 0)[:3]) + data.tobytes())

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        """Return views of the buffer, which therefore cannot name a local file."""
        entries = []
        end = 0
        while end + _HEADER.size < len(buffer):
            start = end + _HEADER.size
            size, width, channels = shape = _HEADER.unpack_from(buffer, end)
            end = start + (size * width * channels if channels else size)
            if channels > 4 or not start < end <= len(buffer):
                raise ValueError("invalid image shape")
            entries.append(_Entry(np.ndarray(shape if channels else size, np.uint8, buffer, start)))
        if end != len(buffer):
            raise ValueError("truncated image")
        return cls(entries)

    def to_array(self, shape: Sequence[int]) -> AnyArray:
        """Resize to ``shape`` = (height, width, 1 or 3), as uint8 of shape (num_images, *shape)."""
        pixels = np.empty((len(self), *shape), np.uint8)
        for index, entry in enumerate(self._entries):
            data = entry.read()
            if data.shape != pixels.shape[1:]:
                image = _decode(data, max(shape[:2])).convert("L" if shape[2] == 1 else "RGB")
                data = np.asarray(image.resize((shape[1], shape[0]))).reshape(shape)
            pixels[index] = data
        return pixels

    def typical_shape(self, max_size: int) -> tuple[int, int, int]:
        """Estimate the median height and width, up to ``max_size``, and the number of channels."""
        shapes = np.array([np.atleast_3d(image).shape for image in self[:: len(self) // 64 + 1]])
        height, width, _ = np.median(shapes, axis=0).clip(max=max_size)
        return int(height), int(width), int(shapes[:, 2].max())

    def augment(self, count: int, rng: np.random.Generator) -> Self:
        """Blend random pairs of images (mixup, Zhang et al., 2018)."""
        shape = self.typical_shape(224)
        pairs = rng.integers(len(self), size=(count, 2))
        mixed = (np.average(self[p].to_array(shape), 0, rng.dirichlet((1, 1))) for p in pairs)
        return type(self)([_Entry(pixels.round().astype(np.uint8)) for pixels in mixed])

    def content_free(self, count: int, rng: np.random.Generator) -> Self:
        """Return images of uniform noise."""
        return self.from_python(rng.integers(0, 256, (count, *self.typical_shape(64)), "u1"), "")


def _hash(data: AnyArray) -> str:
    return hashlib.sha256(b"%d %d " % (*data.shape, 0)[:2] + data.tobytes()).hexdigest()


def _parse_cell(cell: Any, origin: str, root: Path | None) -> str | AnyArray:
    if isinstance(cell, Mapping):  # the storage of `datasets.Image`
        cell = cell.get("bytes") or cell.get("path")
    if isinstance(cell, str | Path):
        if root is not None:  # Only the data file is hashed, so edited images would go unnoticed.
            hint = "Name it metadata.csv, with a column `file_name`, and pass its directory."
            raise DataError(f"{origin} lists image paths.", code="image_paths", hint=hint)
        return str(cell)
    if isinstance(cell, Image.Image):
        cell = np.asarray(_standardize(cell))
    if isinstance(cell, bytes | memoryview):
        return np.frombuffer(cell, np.uint8)
    return _to_pixels(np.asarray(cell)[None], origin)[0] if np.ndim(cell) else np.empty(0, np.uint8)


def _to_pixels(batch: AnyArray, origin: str) -> AnyArray:
    """Convert a batch to uint8 of shape (num_images, height, width, channels)."""
    pixels = batch[..., None] if batch.ndim == 3 else batch
    pixels = np.moveaxis(pixels, 1, -1) if pixels.shape[-1] > 4 else pixels
    scale = {"f": 255, "b": 255, "i": 1, "u": 1}.get(batch.dtype.kind)
    if scale and pixels.ndim == 4 and pixels.shape[3] <= 4 and all(pixels.shape[1:]):
        if pixels.dtype == np.uint8:
            return pixels
        if pixels.min(initial=0) >= 0 and pixels.max(initial=0) <= 255.4 / scale:
            return np.asarray(np.rint(pixels * scale), np.uint8)
    message = "Images need 1 to 4 channels of integers in [0, 255] or floats in [0, 1]."
    hint = f"Reshape or rescale these {batch.dtype} arrays of shape {batch.shape[1:]}."
    raise DataError(message, file=origin, code="bad_array", hint=hint)


def _decode(data: AnyArray, target_size: int | None = None) -> Image.Image:
    if data.ndim == 1:
        image = Image.open(io.BytesIO(data.data), formats=_FORMATS)
        if target_size:  # JPEG can skip fine detail. Twice the size avoids aliasing (`thumbnail`).
            image.draft(None, (2 * target_size, 2 * target_size))
        return _standardize(image)
    return _standardize(Image.fromarray(data[..., 0] if data.shape[2] == 1 else data))


def _standardize(image: Image.Image) -> Image.Image:
    """Convert to upright 8-bit grayscale or RGB, with white for transparent pixels."""
    image = ImageOps.exif_transpose(image) if "exif" in image.info else image
    if image.mode[0] in "IF":  # `convert` would clip 16-bit values and round floats
        scaled = np.asarray(image)[None] / (1 if image.mode == "F" else 65535)
        return Image.fromarray(_to_pixels(scaled, "image")[0, ..., 0])
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("L" if image.mode in ("1", "L") else "RGB")
