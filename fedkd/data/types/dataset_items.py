"""The reader of Datasets, which sees the same items as the user's own training loop."""

import hashlib
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedkd._utils.array_checks import as_array
from fedkd.errors import ArgumentError

_TABLE_FORMATS = (None, "arrow", "pandas", "polars")  # Hugging Face formats that change no value


@dataclass(frozen=True, eq=False)
class Items:
    """The items of a Dataset, or the rows of arrays, in memory.

    Attributes:
        columns: The cells of each column. Those of ``(x, y)`` items are named "x" and "y".
        key: The name of the argument, for errors.
        is_named: Whether the items were dicts, so that the user named the columns.
        dataset: The Dataset that was read, which may declare class names.
    """

    columns: Mapping[str, Any]
    key: str
    is_named: bool = False
    dataset: Any = None

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def labels(self, column: str) -> Any:
        """Return the cells of the label column, which is "y" in pairs, or None without one."""
        return self.columns.get(column if self.is_named else "y")

    def sample_column(self, wanted: Sequence[str]) -> str | None:
        """Return the column that holds whole samples, or None if columns are selected by name.

        Unless dicts have all ``wanted`` columns, their tensor is the sample. This finds the result
        of a transform that adds "pixel_values" and keeps the original image.

        Raises:
            ValueError: If several columns could be the sample.
        """
        if not self.is_named:
            return "x"
        if wanted and set(wanted) <= self.columns.keys():
            return None
        arrays = [name for name, cells in self.columns.items() if is_array(cells[0])]
        images = [name for name, cells in self.columns.items() if is_image(cells[0])]
        if len(arrays or images) > 1:
            raise ArgumentError(
                "The items of $key have the tensors or images $value, but a model takes only one.",
                key=self.key,
                value=arrays or images,
                code="several_inputs",
                hint="Return only one of them, and a label that is a number or a name. Derive any "
                "mask from the padding in `forward`.",
            )
        return arrays[0] if arrays else None

    def inputs(self, wanted: Sequence[str]) -> Any:
        """Return the samples as an array or list, or else all columns as a dict."""
        column = self.sample_column(wanted)
        if column is None:
            return self.columns
        samples = list(map(from_tensor, self.columns[column]))
        is_regular = all(map(is_array, samples)) and len({x.shape for x in samples}) == 1
        return np.stack(samples) if is_regular else samples


def is_instance(value: object, module: str, name: str) -> bool:
    """Check for a library's class without importing it, which no instance could exist without."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_arrow_dataset(value: object) -> bool:
    """Return whether a value is a Hugging Face Dataset that is not streamed."""
    return is_instance(value, "datasets", "Dataset")


def is_dataset(value: object) -> bool:
    """Return whether a value is a map-style or iterable Dataset of PyTorch or Hugging Face."""
    return (
        is_arrow_dataset(value)
        or is_instance(value, "datasets", "IterableDataset")
        or is_instance(value, "torch.utils.data", "Dataset")
    )


def is_tensor(value: object) -> bool:
    """Return whether a value is a PyTorch tensor."""
    return is_instance(value, "torch", "Tensor")


def is_image(value: object) -> bool:
    """Return whether a value is a PIL image."""
    return is_instance(value, "PIL.Image", "Image")


def is_array(value: Any) -> bool:
    """Return whether a value is a numeric array or tensor with at least one axis."""
    is_numeric = isinstance(value, np.ndarray) and value.dtype.kind in "biuf"
    return (is_numeric or is_tensor(value)) and value.ndim > 0


def from_tensor(value: Any) -> Any:
    """Convert a tensor to NumPy, with bfloat16 as float32, and return anything else unchanged."""
    return as_array("inputs", value) if is_tensor(value) else value


def read_dataset(data: Any, key: str, *, allow_random: bool = False) -> Any:
    """Read a Dataset through its format and transform, and return any other data unchanged.

    Args:
        data: The user's argument.
        key: Its name in errors.
        allow_random: Whether one draw of a random transform will do, as it does for a prediction.

    Returns:
        The Dataset's :class:`Items`. A Hugging Face Dataset that yields just what it stores stays
        a Dataset of its selected columns, which keeps their types and leaves images encoded.

    Raises:
        ValueError: If the Dataset is empty or random, or its items have an unsupported form.
    """
    if not is_dataset(data):
        return data
    if is_arrow_dataset(data):
        stored = data.with_format(None).select_columns(_selected_columns(data))
        if not _changes_cells(data.format, stored.features.values()):
            return stored
    rows = list(_iterate(data))
    items = _to_items(rows, data, key)
    if not allow_random:
        _check_repeatable(rows, data, key)
    return items


def _selected_columns(dataset: Any) -> list[str]:
    """Return the columns that a Hugging Face Dataset's format shows, in their stored order."""
    settings = dataset.format
    shown = dataset.column_names if settings["output_all_columns"] else settings["columns"]
    return [name for name in dataset.column_names if name in shown]


def _changes_cells(settings: Mapping[str, Any], features: Iterable[Any]) -> bool:
    """Return whether a Hugging Face format does more than wrap numbers and strings."""
    if settings["type"] in _TABLE_FORMATS:
        return False
    are_scalars = all(type(feature).__name__ in ("Value", "ClassLabel") for feature in features)
    return bool(settings["format_kwargs"]) or not are_scalars  # The kwargs hold any transform.


def _iterate(dataset: Any) -> Iterator[Any]:
    """Yield a copy of each item, since a Dataset may write the next one into the same buffer."""
    if not isinstance(dataset, Iterable):  # Not every Dataset raises IndexError at its end.
        dataset = map(dataset.__getitem__, range(len(dataset)))
    return map(_copy, dataset)


def _copy(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(name): _copy(cell) for name, cell in value.items()}
    if isinstance(value, tuple | list):
        parts = map(_copy, value)
        return tuple(parts) if isinstance(value, tuple) else list(parts)
    if is_image(value):
        return value.copy()
    if is_tensor(value) and value.ndim:
        return value.detach().cpu().clone()
    if hasattr(value, "__array__"):
        return np.array(from_tensor(value))[()]  # An array without axes becomes a scalar.
    return value


def _to_items(rows: Sequence[Any], dataset: Any, key: str) -> Items:
    """Arrange items that are all dicts, all ``(x, y)`` or all ``x`` in columns."""
    if rows and all(isinstance(row, dict) and row and row.keys() == rows[0].keys() for row in rows):
        columns = {name: _unwrap_numbers([row[name] for row in rows]) for name in rows[0]}
        return Items(columns, key, is_named=True, dataset=dataset)
    tuples = [row if isinstance(row, tuple | list) else (row,) for row in rows]
    if set(map(len, tuples)) not in ({1}, {2}) or any(isinstance(row, dict) for row in rows):
        message = (
            "$key must have at least one item. All must be `(x, y)`, an unlabeled `x`, or dicts "
            "with the same keys."
        )
        raise ArgumentError(message, key=key, code="bad_dataset")
    cells = list(map(list, zip(*tuples, strict=True)))
    for sample in filter(_has_parts, cells[0]):
        raise ArgumentError(
            "The `x` in the items of $key is a $value of inputs, but a model takes only one.",
            key=key,
            value=type(sample).__name__,
            code="several_inputs",
            hint="Return one tensor. Derive any length or mask from its padding in `forward`.",
        )
    return Items(dict(zip("xy", cells, strict=False)), key, dataset=dataset)


def _unwrap_numbers(cells: list[Any]) -> list[Any]:
    """Convert a column of one-element tensors to numbers, so that a label is not the sample."""
    are_numbers = all(is_array(cell) and cell.shape == (1,) for cell in cells)
    return [from_tensor(cell)[0] for cell in cells] if are_numbers else cells


def _has_parts(sample: Any) -> bool:
    """Return whether a sample is several inputs, rather than nested lists that form one array."""
    if not isinstance(sample, tuple | list):
        return isinstance(sample, dict)
    if all(part is None or np.isscalar(part) for part in sample):
        return False
    are_rows = isinstance(sample, list) and all(isinstance(part, list) for part in sample)
    return not are_rows or len(set(map(len, sample))) > 1 or any(map(_has_parts, sample))


def _check_repeatable(rows: Sequence[Any], dataset: Any, key: str) -> None:
    """Refuse a Dataset whose second pass has other items than ``rows``.

    All items are compared, because a transform may apply to few of them. Their order is not, since
    a stream may shuffle. A stream that can only be read once passes.
    """
    remaining = Counter(map(_fingerprint, rows))
    for index, fingerprint in enumerate(map(_fingerprint, _iterate(dataset))):
        if not remaining[fingerprint]:
            raise ArgumentError(
                "Item $value of $key changed when it was read again. A Dataset is kept in memory, "
                "so one random draw would be used for all epochs and for evaluation.",
                key=key,
                value=index,
                code="random_dataset",
                hint="Remove its random transforms. To augment the batches of your own module, "
                "pass a `training_step` to `fit` or `run`.",
            )
        remaining[fingerprint] -= 1


def _fingerprint(value: Any) -> object:
    """Return a hashable value that is equal for equal items, even if they contain NaN."""
    if np.isscalar(value):
        return repr(value)
    if is_array(value) or is_image(value):
        return hashlib.sha256(from_tensor(value).tobytes()).digest()
    if isinstance(value, dict):
        return frozenset((name, _fingerprint(cell)) for name, cell in value.items())
    if isinstance(value, tuple | list | np.ndarray):
        return hash(tuple(map(_fingerprint, value)))
    return type(value)  # Other objects, such as open files, need not equal their copies.
