"""Images of any size and color mode, which stay encoded until a model needs their pixels."""

import hashlib
import io
import json
import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np
from PIL import Image

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.progress import track
from fedkd.data.coverage.findings import Finding, Labels, Summary
from fedkd.data.coverage.images import MAX_IMAGES, ImageSample, check_images, summarize_images
from fedkd.data.pixels import (
    PixelRange,
    infer_pixel_range,
    open_image,
    standardize,
    to_8_bit,
    to_pixels,
)
from fedkd.data.schema.model import ImageSchema
from fedkd.data.types.array import decode_cell
from fedkd.data.types.base import Inputs, Schema, single_sample_error
from fedkd.data.types.image_paths import image_paths_error
from fedkd.errors import DataError

_HEADER = struct.Struct("<3I")
_DEEP = 0x100  # added to the channels in the header of int32 pixels


@dataclass(slots=True, eq=False)
class _Entry:
    """A path, a file's bytes (1-D) or pixels (3-D), with hashes that all subsets share."""

    source: str | AnyArray
    key: str = ""
    pixel_key: str = ""
    extrema: PixelRange | None = None  # of a deep image, once it has been decoded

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
                pixels = data if data.ndim == 3 else np.asarray(open_image(data))
                if pixels.dtype != np.uint8:
                    self.extrema = float(pixels.min()), float(pixels.max())
                self.pixel_key = self.key if data.ndim == 3 else _hash(pixels)
        return self


class Images(Inputs):
    """Image files, encoded bytes, PIL images or arrays. Each sample is a PIL image.

    Attributes:
        declared: The size, channels and pixel range that a schema or a saved student declares.
        inferred_range: The pixel range that the deep images seem to have, if there are any.

    Example:
        >>> Images.from_python(np.zeros((5, 28, 28)), "x")[:2].to_array((8, 8, 3)).shape
        (2, 8, 8, 3)
    """

    name = "image"
    default_model = "cnn"

    def __init__(
        self,
        entries: Sequence[_Entry],
        declared: ImageSchema | None = None,
        inferred_range: PixelRange | None = None,
    ) -> None:
        self._entries = entries
        self.declared = declared or ImageSchema()
        self.inferred_range = inferred_range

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
            return cls(list(map(_Entry, to_pixels(cells, origin))))
        return cls([_Entry(_parse_cell(cell, origin, root)) for cell in cells])

    @classmethod
    def from_python(cls, data: Any, origin: str) -> Self:
        """Wrap a list or array of images.

        Raises:
            ValueError: If the array is one image.
            DataError: If an image is unreadable.
        """
        shape = tuple(getattr(data, "shape", ()))
        # As a batch, this would be grayscale images that are at most four pixels wide.
        has_channels_last = len(shape) == 3 and shape[2] <= 4 < shape[1]
        if len(shape) == 2 or has_channels_last:
            raise single_sample_error(origin, shape)
        images = super().from_python(data, origin)
        for index, reason in images.invalid_samples().items():
            raise DataError(f"Sample $value of $key has {reason}.", key=origin, value=index)
        return images.with_inferred_range()

    @property
    def pixel_range(self) -> PixelRange | None:
        """The stored values of black and white in deep images. It does not affect 8-bit ones."""
        return self.declared.pixel_range or self.inferred_range

    @property
    def schema(self) -> Schema:
        """The ``size``, ``channels`` and ``pixelRange``, as far as they are known."""
        known = self.declared.model_copy(update={"pixel_range": self.pixel_range})
        return known.model_dump(mode="json", by_alias=True, exclude_none=True)

    def conform(self, schema: Schema, origin: str) -> Self:
        """Adopt a schema, except where these images declare their own, such as a site's range."""
        own = self.declared.model_dump(by_alias=True, exclude_none=True)
        declared = ImageSchema.model_validate({**schema, **own})
        return type(self)(self._entries, declared, self.inferred_range)

    def with_declared(self, declared: ImageSchema | None) -> Self:
        """Return these images with nothing but a declared format, so each is read on its own."""
        return type(self)(self._entries, declared)

    def without_inferred_schema(self) -> Self:
        """Forget the pixel range that was inferred from all of these images."""
        return self.with_declared(self.declared)

    def draft_schema(self) -> ImageSchema:
        """Propose the typical size and channels, and a range in which deep images have contrast."""
        height, width, channels = self.typical_shape(2**16)
        sample = self.coverage_sample()
        pixel_range = self.pixel_range
        if sample.stored and sample.num_flat:  # Outliers, such as hot pixels, widened the range.
            pixel_range = sample.suggested_range
        return ImageSchema(
            size=(height, width), channels=1 if channels == 1 else 3, pixel_range=pixel_range
        )

    def with_inferred_range(self) -> Self:
        """Infer a pixel range that holds the values of all deep images, which must be readable."""
        unread = (entry for entry in self._entries if not _is_8_bit_array(entry.source))
        extrema = [value for entry in unread for value in entry.hashed(decode=True).extrema or ()]
        inferred = infer_pixel_range(min(extrema), max(extrema)) if extrema else None
        return type(self)(self._entries, self.declared, inferred)

    def sample(self, index: int) -> Image.Image:
        """Decode one image, in 8-bit grayscale or RGB."""
        return to_8_bit(open_image(self._entries[index].read()), self.pixel_range)

    def select(self, indices: Int64Array) -> Self:
        """Return a view of the images at ``indices``, shape (num_selected,)."""
        return self._with_entries([self._entries[index] for index in indices.tolist()])

    def _with_entries(self, entries: Sequence[_Entry]) -> Self:
        return type(self)(entries, self.declared, self.inferred_range)

    def concat(self, others: Sequence[Self]) -> Self:
        """Return a view of these images followed by ``others``, with the first pixel range."""
        first = next((part for part in (self, *others) if part.pixel_range), self)
        return first._with_entries([entry for part in (self, *others) for entry in part._entries])

    def as_vectors(self) -> AnyArray:
        """Return thumbnails of 4 × 4 pixels, and the contrast within each of those pixels."""
        blocks = self.to_array((32, 32, 3)).reshape(len(self), 4, 8, 4, 8, 3).astype(np.float32)
        parts = [blocks, *(np.abs(np.diff(blocks, axis=axis)) for axis in (2, 4))]
        return np.hstack([part.mean(axis=(2, 4)).reshape(len(self), -1) for part in parts])

    @property
    def paths(self) -> list[str | None]:
        """The file of each image, or None if it is in memory."""
        return [entry.source if isinstance(entry.source, str) else None for entry in self._entries]

    def display_names(self) -> Sequence[str]:
        """Name image files by their paths."""
        pairs = zip(self.paths, super().display_names(), strict=True)
        return [path or name for path, name in pairs]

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
        """Write each image's shape, or (size, 0, 0) if it is encoded, and then its bytes.

        A schema comes first, as JSON with the header (0, size, 0).
        """
        if self.schema:
            text = json.dumps(self.schema).encode()
            file.write(_HEADER.pack(0, len(text), 0) + text)
        for entry in self._entries:
            data = entry.read()
            size, width, channels = (*data.shape, 0, 0)[:3]
            channels += 0 if data.dtype == np.uint8 else _DEEP
            file.write(_HEADER.pack(size, width, channels) + data.tobytes())

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        """Return views of the buffer, which therefore cannot name a local file."""
        entries = []
        declared = None
        end = 0
        if len(buffer) > _HEADER.size and _HEADER.unpack_from(buffer)[0] == 0:
            end = _HEADER.size + _HEADER.unpack_from(buffer)[1]
            declared = ImageSchema.model_validate_json(bytes(buffer[_HEADER.size : end]))
        while end + _HEADER.size < len(buffer):
            start = end + _HEADER.size
            size, width, channels = _HEADER.unpack_from(buffer, end)
            dtype = np.dtype(np.int32 if channels > _DEEP else np.uint8)
            channels -= _DEEP if channels > _DEEP else 0
            shape = (size, width, channels) if channels else (size,)
            end = start + math.prod(shape) * dtype.itemsize
            if channels > 4 or not start < end <= len(buffer):
                raise ValueError("invalid image shape")
            entries.append(_Entry(np.ndarray(shape, dtype, buffer, start)))
        if end != len(buffer):
            raise ValueError("truncated image")
        return cls(entries, declared)

    def to_array(self, shape: Sequence[int]) -> AnyArray:
        """Resize to ``shape`` = (height, width, 1 or 3), as uint8 of shape (num_images, *shape)."""
        pixels = np.empty((len(self), *shape), np.uint8)
        for index, entry in enumerate(self._entries):
            data = entry.read()
            if data.shape != pixels.shape[1:] or data.dtype != np.uint8:
                image = to_8_bit(open_image(data, max(shape[:2])), self.pixel_range)
                image = image.convert("L" if shape[2] == 1 else "RGB")
                data = np.asarray(image.resize((shape[1], shape[0]))).reshape(shape)
            pixels[index] = data
        return pixels

    def typical_shape(self, max_size: int) -> tuple[int, int, int]:
        """Return the declared or median height and width, up to ``max_size``, and the channels."""
        shapes = np.array([np.atleast_3d(image).shape for image in self[:: len(self) // 64 + 1]])
        height, width, _ = np.median(shapes, axis=0)
        height, width = (min(side, max_size) for side in self.declared.size or (height, width))
        return int(height), int(width), self.declared.channels or int(shapes[:, 2].max())

    def summarize(self) -> Summary:
        """Measure the size, color and contrast of some of the images."""
        return summarize_images(self.coverage_sample())

    @classmethod
    def check_coverage(
        cls, reference: Summary, datasets: Mapping[str, Self], labels: Labels
    ) -> Iterator[Finding]:
        """Find images with almost no contrast, or with another scale, size or color."""
        samples = {name: images.coverage_sample() for name, images in datasets.items()}
        return check_images(reference, samples)

    def coverage_sample(self) -> ImageSample:
        """Decode evenly spaced images for the coverage check, and shrink them by striding."""
        sample = ImageSample(self.pixel_range, is_inferred=not self.declared.pixel_range)
        sample.channels = self.declared.channels
        for entry in self._entries[:: len(self) // MAX_IMAGES + 1]:
            stored = open_image(entry.read())
            deep = None if isinstance(stored, Image.Image) else stored
            sample.add(np.atleast_3d(np.asarray(to_8_bit(stored, self.pixel_range))), deep)
        return sample

    def augment(self, count: int, rng: np.random.Generator) -> Self:
        """Blend random pairs of images (mixup, Zhang et al., 2018)."""
        shape = self.typical_shape(224)
        pairs = rng.integers(len(self), size=(count, 2))
        mixed = (np.average(self[p].to_array(shape), 0, rng.dirichlet((1, 1))) for p in pairs)
        return self._with_entries([_Entry(pixels.round().astype(np.uint8)) for pixels in mixed])

    def content_free(self, count: int, rng: np.random.Generator) -> Self:
        """Return images of uniform noise."""
        noise = rng.integers(0, 256, (count, *self.typical_shape(64)), "u1")
        return self._with_entries(list(map(_Entry, noise)))


def _is_8_bit_array(source: str | AnyArray) -> bool:
    return not isinstance(source, str) and source.ndim == 3 and source.dtype == np.uint8


def _hash(data: AnyArray) -> str:
    return hashlib.sha256(b"%d %d " % (*data.shape, 0)[:2] + data.tobytes()).hexdigest()


def _parse_cell(cell: Any, origin: str, root: Path | None) -> str | AnyArray:
    if isinstance(cell, Mapping):  # the storage of `datasets.Image`
        cell = cell.get("bytes") or cell.get("path")
    cell = decode_cell(cell)
    if isinstance(cell, str | Path):
        if root is not None:  # Only the data file is hashed, so edited images would go unnoticed.
            raise image_paths_error(origin)
        return str(cell)
    if isinstance(cell, Image.Image):
        cell = np.asarray(standardize(cell))
        if cell.dtype == np.int32:
            return np.asarray(cell)
    if isinstance(cell, bytes | memoryview):
        return np.frombuffer(cell, np.uint8)
    return to_pixels(np.asarray(cell)[None], origin)[0] if np.ndim(cell) else np.empty(0, np.uint8)
