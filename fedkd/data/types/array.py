"""Numeric samples of any one shape, which reach a user's module unchanged."""

import hashlib
import io
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.data.coverage.findings import REFERENCE, Finding, Labels, Problem, Summary
from fedkd.data.types.base import Inputs, Schema, axes_hint, check_one_shape
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError

MAX_CHANNELS = 4  # of an image
MAX_ASPECT_RATIO = 4  # of arrays that are taken for images without being declared as such
# Sensors mark gaps with values near the limit of float32, which overflow in a network.
MAX_MAGNITUDE = np.float32(1e30)
OUT_OF_RANGE = "NaN, infinity or a magnitude above 1e30"
MIN_SAMPLES = 30  # for a range to be typical
MAX_VALUES = 2**20  # examined per dataset
# The intersection over union of two ranges. The mildest of the usual mistakes, [0, 1] against
# [-1, 1], has one half.
MIN_OVERLAP = 0.55
OTHER_SCALE = Problem(
    "different_array_scale",
    f"Samples on another scale than {REFERENCE}",
    "Normalize public and private samples alike. A Dataset's `.data` skips its transform.",
)


def encode_cell(sample: AnyArray) -> bytes:
    """Return one sample of any shape in the npy format, for a cell of a Parquet file."""
    buffer = io.BytesIO()
    np.save(buffer, sample, allow_pickle=False)
    return buffer.getvalue()


def decode_cell(cell: Any) -> Any:
    """Invert :func:`encode_cell`, and return any other cell as it is."""
    if isinstance(cell, bytes | memoryview) and bytes(cell[:6]) == np.lib.format.MAGIC_PREFIX:
        return np.load(io.BytesIO(cell), allow_pickle=False)
    return cell


def is_in_range(values: AnyArray) -> AnyArray:
    """Return whether a network can compute with each of the values, in their shape."""
    return np.asarray(np.abs(values) <= MAX_MAGNITUDE)


@dataclass(frozen=True, eq=False)
class Arrays(Inputs):
    """Signals, token IDs, normalized images or any other tensors.

    Attributes:
        values: The samples as float32 or integers, shape (num_samples, ...).
    """

    name = "array"
    default_model = "mlp"

    values: AnyArray

    @classmethod
    def from_columns(cls, columns: Mapping[str, Any], origin: str, root: Path | None) -> Self:
        """Stack one column of arrays or nested lists, or several columns of numbers."""
        try:
            decoded = [list(map(decode_cell, cells)) for cells in columns.values()]
            check_one_shape(decoded[0], origin)
            parts = list(map(np.asarray, decoded))
            values = parts[0] if parts[0].ndim > 1 and len(parts) == 1 else np.stack(parts, axis=1)
            return cls(values if values.dtype.kind in "biu" else values.astype(np.float32))
        except (ValueError, TypeError) as error:
            message = f"The samples of {origin} must be numeric arrays of one shape."
            hint = "Pad or resize them, and give all Datasets the same transform."
            raise DataError(message, code="bad_array", hint=hint) from error

    def __len__(self) -> int:
        return len(self.values)

    def __str__(self) -> str:
        return f"{self.values.dtype} arrays of shape {self.values.shape[1:]}"

    @property
    def schema(self) -> Schema:
        """The ``shape`` and ``dtype`` of a sample."""
        return {"shape": list(self.values.shape[1:]), "dtype": self.values.dtype.name}

    def conform(self, schema: Schema, origin: str) -> Self:
        """Refuse another shape, or integers in place of floats, which suggest another scale."""
        shape = tuple(schema["shape"])
        dtype = np.dtype(schema["dtype"])
        is_alike = self.values.shape[1:] == shape and self.values.dtype.kind == dtype.kind
        if len(self) and not is_alike:
            message = f"{origin} has {self}, but needs {dtype} samples of shape $value."
            hint = axes_hint(self.values.shape[1:], shape) or (
                "Preprocess all samples alike, such as to windows of one length. The first axis "
                "must index the samples."
            )
            raise DataError(message, value=shape, code="bad_array", hint=hint)
        return replace(self, values=self.values.astype(dtype, copy=False).reshape(-1, *shape))

    def invalid_samples(self) -> dict[int, str]:
        """Find the samples that are not finite, or would not be after a layer."""
        rows = np.flatnonzero(~is_in_range(self._flat).all(axis=1))
        return dict.fromkeys(rows.tolist(), OUT_OF_RANGE)

    def summarize(self) -> Summary:
        """Measure the range of the values."""
        return summarize_arrays(self.values)

    @classmethod
    def check_coverage(
        cls, reference: Summary, datasets: Mapping[str, Self], labels: Labels
    ) -> Iterator[Finding]:
        """Find datasets that are scaled or normalized differently from the transfer set."""
        return check_arrays(reference, {name: part.values for name, part in datasets.items()})

    def sample(self, index: int) -> AnyArray:
        """Return one sample, of the shape in :attr:`schema`."""
        return np.asarray(self.values[index])

    def select(self, indices: Int64Array) -> Self:
        """Return the samples at ``indices``, shape (num_selected,)."""
        return replace(self, values=self.values[indices])

    def concat(self, others: Sequence[Self]) -> Self:
        """Append other samples of the same shape."""
        return replace(self, values=np.concatenate([part.values for part in (self, *others)]))

    def content_keys(self) -> Sequence[str]:
        """Hash each sample."""
        return [hashlib.sha256(sample.tobytes()).hexdigest() for sample in self.values]

    def to_python(self) -> AnyArray:
        """Return a copy of the samples, shape (num_samples, ...)."""
        return self.values.copy()

    def to_table(self) -> TableRows:
        """Flatten each sample to a row, for an MLP or an estimator."""
        return TableRows.from_python(self._flat.astype(np.float64), "inputs")

    def write(self, file: BinaryIO) -> None:
        """Write the shape and dtype as a line of JSON, then the raw numbers."""
        header = json.dumps([self.values.shape, self.values.dtype.str])
        file.writelines([f"{header}\n".encode(), self.values.tobytes()])

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        """Invert :meth:`write`."""
        header, _, data = bytes(buffer).partition(b"\n")
        shape, dtype = json.loads(header)
        if np.dtype(dtype).kind not in "biuf" or min(shape[1:], default=0) < 1:
            raise ValueError("The samples are not numeric arrays.")
        return cls(np.frombuffer(data, dtype).reshape(shape))

    @property
    def _flat(self) -> AnyArray:
        return self.values.reshape(len(self), math.prod(self.values.shape[1:]))


def are_pixels(batch: AnyArray) -> bool:
    """Guess whether samples with several axes are images, rather than signals or other tensors.

    Images have the values of pixels, and sides of a similar length. A signal has far more time
    steps than channels, and would lose its precision and shape if it were resized as an image.

    Args:
        batch: The samples, shape (num_samples, ...).

    Example:
        >>> are_pixels(np.ones((9, 28, 28))), are_pixels(np.ones((9, 6, 100)))
        (True, False)
    """
    *channels, short, long = sorted(batch.shape[1:])
    if len(channels) > 1 or sum(channels) > MAX_CHANNELS or long >= MAX_ASPECT_RATIO * short:
        return False
    is_deep = batch.dtype.kind in "iu" and batch.dtype.itemsize == 2
    white = 255 if batch.dtype.kind in "iu" else 255.4 / 255  # as far as rounding allows
    return bool(is_deep or (batch.min(initial=0) >= 0 and batch.max(initial=0) <= white))


def summarize_arrays(values: AnyArray) -> Summary:
    """Return the range of most values, or nothing for few samples or for token IDs.

    Args:
        values: The samples, shape (num_samples, ...).
    """
    may_be_ids = values.dtype.kind == "i" and values.ndim == 2
    if len(values) < MIN_SAMPLES or may_be_ids:
        return {}
    step = min(values.size // MAX_VALUES + 1, len(values) // MIN_SAMPLES)
    examined = values[::step]
    examined = examined[np.isfinite(examined)].astype(np.float32)
    if not examined.size:
        return {}
    # In sparse data, percentiles of all values would measure the amount of background instead.
    median = np.median(examined)
    foreground = examined[examined != median]
    low, high = np.percentile(foreground if foreground.size else examined, [1, 99])
    return {"range": [float(min(low, median)), float(max(high, median))]}


def check_arrays(reference: Summary, datasets: Mapping[str, AnyArray]) -> Iterator[Finding]:
    """Compare the range of each dataset, shape (num_samples, ...), with the transfer set's."""
    if "range" not in reference:
        return
    public_low, public_high = reference["range"]
    for site, values in datasets.items():
        low, high = summarize_arrays(values).get("range", reference["range"])
        intersection = min(high, public_high) - max(low, public_low)
        union = max(high, public_high) - min(low, public_low)
        if intersection < MIN_OVERLAP * union:
            evidence = f"{low:.3g} to {high:.3g} instead of {public_low:.3g} to {public_high:.3g}"
            yield Finding(OTHER_SCALE, site, len(values), len(values), evidence=evidence)
