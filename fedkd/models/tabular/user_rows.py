"""Turn parsed table rows back into the DataFrame or array that a user's estimator expects."""

from collections.abc import Collection, Mapping, Sequence
from itertools import compress
from typing import Any, Literal, NamedTuple, Self

import numpy as np
import pandas as pd
from pydantic import BaseModel

from fedkd.data.schema import Column, DataSchema, apply_schema
from fedkd.data.schema.cells import number_name
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.models.training.rare_features import RARE_CATEGORY

Dtype = Literal[
    "bool",
    "int8",
    "int16",
    "int32",
    "int64",
    "uint8",
    "float32",
    "float64",
    "str",
    "object",
    "category",
    "datetime64[ns]",
]


class ColumnLayout(NamedTuple):
    """How a user's table has one column.

    Attributes:
        dtype: Its dtype, if that is known.
        heading: Its heading, if that is known.
        spellings: Its distinct strings, and None for its gaps, the most frequent first.
    """

    dtype: Dtype | None = None
    heading: str | int | None = None
    spellings: tuple[str | None, ...] = ()


Layout = Mapping[str, ColumnLayout]
"""The columns of a user's table without the label, in order, by fedkd's names for them."""

_NUM_EXAMPLES = 9
_MADE_UP_TEXTS = [f"word{index} term{index % 3}" for index in range(_NUM_EXAMPLES)]


class UserColumn(BaseModel, frozen=True):
    """How an estimator gets one column.

    Attributes:
        dtype: Its dtype in the DataFrame.
        values: The categories in the training rows, or else some typical values. The first is the
            most frequent category, or the median.
        fills_missing: Whether that first value replaces missing cells.
        accepted: If set, it also replaces the categories that are not in this list.
        spellings: How the user writes each string that parsing has changed, and a gap under "".
    """

    dtype: Dtype
    values: list[float] | list[str]
    fills_missing: bool = False
    accepted: list[str] | None = None
    spellings: dict[str, str] = {}

    @classmethod
    def fit(cls, cells: pd.Series, field: Column, dtype: Dtype | None) -> Self:
        """Describe the parsed cells of a training set, shape (num_samples,)."""
        dtype = dtype or _default_dtype(field)
        if field.kind == "text":
            return cls(dtype=dtype, values=_MADE_UP_TEXTS)
        if field.is_numeric:
            levels = [0.5, *np.linspace(0.1, 0.9, _NUM_EXAMPLES)]
            typical = cells.quantile(levels, interpolation="lower").fillna(0)
            return cls(dtype=dtype, values=typical.tolist())
        ranked = cells[cells != ""].value_counts().index.tolist()
        if not set(ranked) - {RARE_CATEGORY}:
            ranked += (field.levels or ("0",))[:1]
        return cls(dtype=dtype, values=sorted(ranked, key=lambda value: value == RARE_CATEGORY))

    def with_spellings(self, spellings: Sequence[str | None], schema: DataSchema) -> Self:
        """Learn how the user writes the values, given the ``schema`` of this column alone."""
        (field,) = schema.fields
        if field.kind == "text" or self.dtype not in ("str", "object", "category"):
            return self
        cells = apply_schema(schema, {field.name: [text or "" for text in spellings]})[0]
        parsed = pd.Series(cells[field.name])
        # The strings of numbers and dates are too many, and a rare category must not be stored.
        is_kept = parsed.isin(self.values) & (not field.is_numeric) | bool(field.true_values)
        is_kept |= parsed.isin([""]) | (parsed.isna() & (not field.special_values))
        plain = self._to_values(parsed, field).astype(object).fillna("")
        first: dict[Any, str | None] = {}
        for value, text in zip(plain[is_kept], compress(spellings, is_kept), strict=True):
            first.setdefault(value, text)
        changed = {
            v: text for v, text in first.items() if isinstance(v, str) and text not in (v, None)
        }
        return self.model_copy(update={"spellings": changed})

    @property
    def strings(self) -> list[str]:
        """The categories of the training rows as the user writes them, if they are strings."""
        values = () if self.values == _MADE_UP_TEXTS else self.values
        return [self.spellings.get(value, value) for value in values if isinstance(value, str)]

    def restore(self, cells: pd.Series, field: Column) -> pd.Series:
        """Convert parsed cells, shape (num_samples,), to the user's values and dtype."""
        if field.kind == "text":  # Vectorizers refuse NaN, so a missing text stays empty.
            return _to_strings(cells, self.dtype)
        if self.accepted is not None:
            cells = cells.where(cells.isin([*self.accepted, ""]), self.values[0])
        cells = self._to_values(cells, field)
        if self.fills_missing and cells.hasnans:
            cells = cells.where(cells.notna(), self._to_values(pd.Series(self.values), field)[0])
        if self.dtype == "category" and field.kind == "category":
            # Some libraries read the codes, so every batch needs the same categories.
            known = self._to_values(pd.Series([*self.values, ""]), field)
            dtype = pd.CategoricalDtype(sorted(set(known.dropna())))
            return cells.where(cells.isin(known)).astype(dtype)
        if self.dtype in ("str", "object") or cells.dtype == object:
            return _to_strings(cells, self.dtype)
        if self.dtype in ("category", "float32", "float64", "datetime64[ns]"):
            return cells.astype(self.dtype)
        whole = cells.fillna(0).astype(self.dtype)
        return whole if (whole == cells).all() else cells.astype(float)  # as pandas stores NaN

    def _to_values(self, cells: pd.Series, field: Column) -> pd.Series:
        """Undo all parsing. Missing cells become NaN, unless the user has a word for them."""
        cells = self._to_plain_values(cells, field)
        if not self.spellings:
            return cells
        cells = cells.astype(object).replace(self.spellings)
        return cells.fillna(self.spellings[""]) if "" in self.spellings else cells

    def _to_plain_values(self, cells: pd.Series, field: Column) -> pd.Series:
        """Undo the parsing of dates, codes and strings. Missing cells become NaN."""
        is_string = self.dtype in ("str", "object")
        if field.kind == "date":
            dates = pd.to_datetime((cells * 86_400).round(), unit="s", errors="coerce")
            iso = "%Y-%m-%d" if field.type == "date" else "%Y-%m-%d %H:%M:%S"
            pattern = field.format if "%" in field.format else iso
            return dates.dt.strftime(pattern).astype(object) if is_string else dates
        if field.is_numeric and not is_string:
            return cells
        if field.true_values and field.false_values:
            return cells.map({1: field.true_values[0], 0: field.false_values[0]}).astype(object)
        if field.is_numeric:
            cells = cells.map(number_name)
        elif not is_string and (field.type != "string" or self.dtype != "category"):
            return pd.to_numeric(cells, errors="coerce")
        return cells.astype(object).where(cells != "")


class RowFormat(BaseModel, frozen=True):
    """The table that an estimator gets. It is as private as the estimator.

    Attributes:
        columns: The columns in the user's order. None marks one that is not an input, such as an
            ID. It is filled with zeros, so that the others keep their positions.
        as_array: Whether the estimator gets a NumPy array instead of a DataFrame.
        shape: The shape of one sample in that array, if it has several axes.
        headings: The user's heading of each column that fedkd names differently.
    """

    columns: list[tuple[str, UserColumn | None]]
    as_array: bool = False
    shape: tuple[int, ...] = ()
    headings: dict[str, str | int] = {}

    @classmethod
    def fit(cls, rows: TableRows, layout: Layout) -> Self:
        """Describe training rows. Any input that ``layout`` lacks comes last."""
        arrays = rows.with_special_numbers().arrays()
        columns: dict[str, UserColumn | None] = dict.fromkeys(layout)
        schema = to_data_schema(rows.schema)
        for field in schema.fields:
            dtype, _, spellings = layout.get(field.name, ColumnLayout())
            column = UserColumn.fit(pd.Series(arrays[field.name]), field, dtype)
            if any(spellings) and field.relative_to is None:
                column = column.with_spellings(spellings, schema.select([field.name]))
            columns[field.name] = column
        headings = {n: c.heading for n, c in layout.items() if c.heading not in (None, n)}
        is_unnamed = list(columns) == [f"x{index}" for index in range(len(columns))]
        return cls(columns=list(columns.items()), as_array=is_unnamed, headings=headings)

    @property
    def inputs(self) -> dict[str, UserColumn]:
        """The columns that are inputs, by name."""
        return {name: column for name, column in self.columns if column}

    def updated(self, names: Collection[str], **changes: Any) -> Self:
        """Return a copy in which the columns with these names have other attributes."""
        columns = [
            (name, column.model_copy(update=changes) if column and name in names else column)
            for name, column in self.columns
        ]
        return self.model_copy(update={"columns": columns})

    def to_frame(self, rows: TableRows) -> pd.DataFrame:
        """Return the rows with the user's column order, dtypes and spellings, but fedkd's names."""
        fields = {field.name: field for field in to_data_schema(rows.schema).fields}
        arrays = rows.with_special_numbers().arrays()
        return pd.DataFrame(
            {
                name: column.restore(pd.Series(arrays[name]), fields[name]) if column else 0.0
                for name, column in self.columns
            }
        )

    def convert(self, rows: TableRows) -> Any:
        """Return the rows as the estimator takes them, shape (num_samples, ...)."""
        frame = self.to_frame(rows)
        if self.shape:
            return np.array(frame).reshape(-1, *self.shape)
        return np.array(frame) if self.as_array else frame.rename(columns=self.headings)

    def made_up_rows(self, like: TableRows, count: int) -> TableRows:
        """Return rows with the schema of ``like``, whose cells are drawn independently."""
        rng = np.random.default_rng(0)
        inputs = self.inputs
        arrays = {}
        for name in like.columns:
            values = np.array(inputs[name].values, object if name in like.categorical else float)
            arrays[name] = rng.permutation(np.resize(values, count))
        return TableRows.from_arrays(arrays, like.data_schema)


def _default_dtype(field: Column) -> Dtype:
    """Return the dtype that ``pandas.read_csv`` would probably give a column."""
    if field.type == "string" or field.kind == "date" or field.true_values:
        return "str"
    if field.type == "boolean":
        return "bool"
    return "int64" if field.is_whole else "float64"


def _to_strings(cells: pd.Series, dtype: Dtype) -> pd.Series:
    default = pd.Series([""]).dtype  # "str" since pandas 3
    return cells.astype(object if dtype == "object" else default)
