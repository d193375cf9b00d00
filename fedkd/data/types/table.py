"""Table rows with numeric and categorical columns and missing values."""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.text import to_number
from fedkd.data.types.base import Inputs, Schema
from fedkd.errors import ArgumentError, DataError

SWAP_PROBABILITY = 0.25
MIN_NUMERIC_FRACTION = 0.95  # of a column's distinct values; the others are then invalid
_WORDS = {"true": 1.0, "false": 0.0} | dict.fromkeys(("?", ".", "n/a"), math.nan)
_DECIMAL_COMMA = re.compile(r"-?\d+,(\d\d?|\d{4,})")


@dataclass(frozen=True, eq=False)
class TableRows(Inputs):
    """Rows of a table. A column is categorical unless it holds numbers or booleans.

    Attributes:
        columns: All column names.
        categorical: Names of the categorical columns, in the same order.
        numbers: Numeric cells, NaN if missing, shape (num_samples, num_numeric).
        categories: Strings, "" if missing, shape (num_samples, num_categorical).

    Example:
        >>> TableRows.from_columns({"age": ["31", ""], "job": ["nurse", "cook"]}, "a.csv", None)[1]
        (nan, 'cook')
    """

    name = "table"
    default_model = "mlp"

    columns: tuple[str, ...]
    categorical: tuple[str, ...]
    numbers: Float64Array
    categories: AnyArray

    @classmethod
    def from_columns(
        cls, columns: Mapping[str, Any], origin: str, root: Path | None, *, infer: bool = True
    ) -> Self:
        """Read cells with :func:`parse_column`. A sole column of vectors is read as an array.

        Args:
            columns: Equally long sequences of cells by column name.
            origin: Name of the file or argument, for error messages.
            root: Unused, because tables do not refer to other files.
            infer: Whether to detect numeric columns from their cells; see :func:`parse_column`.

        Raises:
            DataError: If a column has nested values.
        """
        first, *others = columns.values()
        if not others and np.asarray(first, object).ndim == 2:
            return cls.from_python(first, origin)
        arrays = {}
        for name, cells in columns.items():
            try:
                arrays[name] = parse_column(cells, infer=infer)
            except TypeError as error:
                message = f"The column $value of {origin} has {error}. Omit it from $key."
                raise DataError(message, key="data.input_columns", value=name) from error
        return cls._from_arrays(arrays)

    @classmethod
    def from_python(cls, data: Any, origin: str) -> Self:
        """Read an array of shape (num_samples, num_columns), naming its columns x0, x1, ..."""
        array = np.asarray(data, None if hasattr(data, "shape") else object)
        if array.ndim != 2 or not array.shape[1]:
            message = "$key must have shape (num_samples, num_columns), got $value."
            raise ArgumentError(message, key=origin, value=array.shape)
        return cls.from_columns({f"x{i}": cells for i, cells in enumerate(array.T)}, origin, None)

    @classmethod
    def _from_arrays(cls, arrays: Mapping[str, AnyArray]) -> Self:
        strings = {name: array for name, array in arrays.items() if array.dtype == object}
        empty = np.empty((len(next(iter(arrays.values()))), 0))
        numbers = np.column_stack([empty, *(a for a in arrays.values() if a.dtype != object)])
        categories = np.column_stack([empty.astype(object), *strings.values()])
        return cls(tuple(arrays), tuple(strings), numbers, categories)

    def _arrays(self) -> dict[str, AnyArray]:
        numbers = iter(self.numbers.T)
        strings = iter(self.categories.T)
        return {n: next(strings if n in self.categorical else numbers) for n in self.columns}

    def __len__(self) -> int:
        return len(self.numbers)

    def __str__(self) -> str:
        return f"{len(self.numeric)} numeric and {len(self.categorical)} categorical columns"

    @property
    def numeric(self) -> list[str]:
        """Names of the numeric columns."""
        return [name for name in self.columns if name not in self.categorical]

    @property
    def schema(self) -> Schema:
        """The column names, and which are categorical."""
        return {"columns": list(self.columns), "categorical": list(self.categorical)}

    def conform(self, schema: Schema, origin: str) -> Self:
        """Give the columns the schema's order and types. Both must have the same names."""
        if schema == self.schema:
            return self
        arrays = self._arrays()
        key = "data.input_columns"
        for name in schema["columns"]:
            if name not in arrays:
                raise DataError(f"{origin} lacks the input column $value.", key=key, value=name)
            if name in self.categorical and name not in schema["categorical"]:
                word = next((c for c in arrays[name] if _parse_number(c) is None), "")
                message = f"The column $value must be numeric, but {origin} has {word!r} in it."
                raise DataError(message, key=key, value=name, hint="Leave missing values empty.")
            if name in schema["categorical"] and name not in self.categorical:
                arrays[name] = np.array(list(map(_category, arrays[name].tolist())), object)
        if extra := arrays.keys() - schema["columns"]:
            message = f"{origin} has the input column $value, which the other data lacks."
            hint = "List the shared columns in `data.input_columns`."
            raise DataError(message, key=key, value=min(extra), hint=hint)
        return self._from_arrays({name: arrays[name] for name in schema["columns"]})

    def with_numeric(self, names: Sequence[str]) -> tuple[Self, list[str]]:
        """Make columns numeric, with NaN for invalid cells, and list the columns that had any."""
        arrays = self._arrays()
        invalid = []
        for name in filter(set(names).__contains__, self.categorical):
            cells = [math.inf if n is None else n for n in map(_parse_number, arrays[name])]
            arrays[name] = np.where(np.isinf(cells), np.nan, cells)
            invalid += [name] if np.isinf(cells).any() else []
        return self._from_arrays(arrays), invalid

    def invalid_samples(self) -> Mapping[int, str]:
        """Report rows with text or infinity in a numeric column."""
        names = self.numeric
        cells = np.argwhere(np.isinf(self.numbers)).tolist()
        return {row: f"an invalid number in the column {names[i]!r}" for row, i in cells}

    def sample(self, index: int) -> tuple[float | str, ...]:
        """Return one row's cells."""
        return tuple(array.item(index) for array in self._arrays().values())

    def select(self, indices: Int64Array) -> Self:
        """Return the rows at ``indices``, shape (num_selected,)."""
        return replace(self, numbers=self.numbers[indices], categories=self.categories[indices])

    def concat(self, others: Sequence[Self]) -> Self:
        """Append the rows of other tables with the same schema."""
        numbers = np.concatenate([part.numbers for part in (self, *others)])
        categories = np.concatenate([part.categories for part in (self, *others)])
        return replace(self, numbers=numbers, categories=categories)

    def content_keys(self) -> Sequence[str]:
        """Hash each row, with a single bit pattern for zero and for NaN."""
        numbers = np.where(np.isnan(self.numbers), np.nan, self.numbers + 0.0)
        rows = zip(numbers, self.categories.tolist(), strict=True)
        return [hashlib.sha256(a.tobytes() + ascii(b).encode()).hexdigest() for a, b in rows]

    def write(self, file: BinaryIO) -> None:
        """Write the names and categories as a line of JSON, followed by the raw numbers."""
        header = json.dumps([self.columns, self.categorical, self.categories.tolist()])
        file.writelines([f"{header}\n".encode(), self.numbers.astype("<f8").tobytes()])

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        """Invert :meth:`write`, raising ``ValueError`` if the names or shapes are inconsistent."""
        header, _, data = bytes(buffer).partition(b"\n")
        names, categorical, rows = json.loads(header)
        columns = tuple(dict.fromkeys(map(str, names)))
        categorical = tuple(filter(set(categorical).__contains__, columns))
        numbers = np.frombuffer(data, "<f8").reshape(len(rows), len(columns) - len(categorical))
        cells = np.array([str(cell) for row in rows for cell in row], object)
        return cls(columns, categorical, numbers, cells.reshape(len(rows), len(categorical)))

    def to_python(self) -> Any:
        """Return a DataFrame with NaN for missing values."""
        import pandas as pd  # noqa: PLC0415  # slow import

        return pd.DataFrame(self._arrays()).replace("", np.nan)

    def augment(self, count: int, rng: np.random.Generator) -> Self:
        """Replace some cells of a row with those of another (cf. MUNGE, Bucila et al., 2006)."""
        first, second = rng.integers(len(self), size=(2, count))
        rows = np.where(rng.random((len(self.columns), count)) < SWAP_PROBABILITY, second, first)
        return self._from_arrays({n: a[rows[i]] for i, (n, a) in enumerate(self._arrays().items())})

    def content_free(self, count: int, rng: np.random.Generator) -> Self:
        """Resample each column independently."""
        return self._from_arrays({n: rng.choice(a, count) for n, a in self._arrays().items()})


def parse_column(cells: Any, *, infer: bool = True) -> AnyArray:
    """Convert cells to float64, with infinity for invalid ones, or else to category strings.

    Without ``infer``, no cell affects how another is read, so lists always become strings.
    """
    if isinstance(cells, np.ndarray) and cells.ndim == 1 and cells.dtype.kind in "biuf":
        return cells.astype(np.float64)
    if any(issubclass(kind, list | tuple | dict | np.ndarray) for kind in set(map(type, cells))):
        raise TypeError("nested values")
    texts = [str(cell).strip() for cell in cells]
    distinct = set(texts)
    comma = "." if infer and any(map(_DECIMAL_COMMA.fullmatch, distinct)) else ","
    parsed = {text: _parse_number(text.replace(",", comma)) for text in distinct}
    numbers = {text: number for text, number in parsed.items() if number is not None}
    if infer and len(numbers) >= MIN_NUMERIC_FRACTION * len(distinct):
        return np.array([numbers.get(text, math.inf) for text in texts], np.float64)
    return np.array([_category(numbers[t]) if t in numbers else t for t in texts], object)


def _parse_number(text: str) -> float | None:
    with suppress(ValueError):  # Python's float would read the category "18_24" as 1824.
        return None if "_" in text else to_number(text)
    return _WORDS.get(text.lower())


def _category(number: float) -> str:
    """Name a number in a categorical column, however a file spelled it."""
    return "" if math.isnan(number) else repr(number).removesuffix(".0")
