"""Read a source's table as its user has it, and find the parsed samples among its rows."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast, get_args

import numpy as np
import pandas as pd

from fedkd._utils.session import current_session
from fedkd.columns.cells import Coded
from fedkd.columns.dataframes import INDEX_COLUMNS
from fedkd.columns.names import name_columns
from fedkd.columns.people import MIN_COUNT
from fedkd.data.config import ReaderConfig
from fedkd.data.readers.files import read_files
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.readers.tables import NPZ_SUFFIX, AllColumns
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import DataError
from fedkd.models.tabular.user_rows import ColumnLayout, Dtype, Layout
from fedkd.models.teachers.originals import GAP_WORDS, Origin, Originals
from fedkd.text import to_text

MAX_SPELLINGS = 10_000  # per column. One with more has IDs or free text.
_BOOLEANS = {"true": True, "false": False}


class _Headings(AllColumns):
    """Column selection that reads every column by position, and leaves the headings as they are."""

    def name(self, headings: Sequence[str]) -> list[str]:
        return list(headings)

    def find(self, headings: Sequence[str], origin: str) -> dict[str, int]:
        return {str(index): index for index in AllColumns().find(headings, origin).values()}


@dataclass(frozen=True, eq=False)
class UserTable:
    """One split of a source, before fedkd has parsed it.

    Attributes:
        frame: The user's DataFrame, or a file as ``pandas.read_csv`` would type it.
        origin: Which of the two it is, or "array" for samples without column names.
        cells: A file's cells as they are written, by position.
    """

    frame: pd.DataFrame
    origin: Origin
    cells: Sequence[Any] = ()

    @classmethod
    def read(
        cls,
        source: ResolvedSource,
        split: str,
        delimiter: str | None = None,
        categories: Collection[str] = (),
    ) -> UserTable | None:
        """Return a split's table, or None if it is not a table in memory or in files.

        Args:
            source: The source, which may be the snapshot of the command's own DataFrames.
            split: One of its splits.
            delimiter: The delimiter of a CSV file, if it is stated.
            categories: Cells such as "None" that do not stand for a gap in a file.
        """
        if split in (tables := current_session().tables.get(source.spec, {})):
            frame, has_names = tables[split]
            return cls(frame, "frame" if has_names else "array")
        paths = source.files.get(split, ())
        if not paths or any(path.is_dir() or path.suffix.lower() == NPZ_SUFFIX for path in paths):
            return None
        with suppress(DataError, ValueError):  # The run's own reader reports those.
            if paths[0].suffix.lower() == ".parquet":
                return cls(pd.concat(map(_read_parquet, paths), ignore_index=True), "frame")
            columns = _Headings(input_type="table", delimiter=delimiter, keeps_spaces=True)
            raw = read_files(paths, source.name, columns, split)
            typed = [_infer_dtype(cells, categories) for cells in raw.values.values()]
            headings = [raw.columns[int(position)] for position in raw.values]
            frame = pd.concat(typed, axis=1).set_axis(headings, axis=1)
            return cls(frame, "file", list(raw.values.values()))
        return None

    def layout(self, known: Iterable[str] = ()) -> Layout:
        """Describe the columns, under the ``known`` names where they have one."""
        start = self.frame.attrs.get(INDEX_COLUMNS, 0)  # A pipeline's positions skip an index.
        named = zip(name_columns(self.frame.columns, known), self.frame.items(), strict=True)
        return {
            name: ColumnLayout(
                None if self.origin == "file" else _dtype(cells),
                _heading(heading),
                _spellings(cells),
            )
            for name, (heading, cells) in list(named)[start:]
        }

    def match(self, inputs: Inputs, columns: Sequence[str], label: str) -> Originals | None:
        """Index the rows by the content keys that they have as samples like ``inputs``.

        Args:
            inputs: Parsed samples, of which at least one is from this table.
            columns: The names of the input columns.
            label: The name of the label column, which is left out.
        """
        names = name_columns(self.frame.columns, [*columns, label])
        frame = self.frame.set_axis(names, axis=1).drop(columns=[label, ""], errors="ignore")
        headings = dict(zip(names, map(_heading, self.frame.columns), strict=True))
        cells = dict(zip(names, self.cells, strict=False)) or dict(frame.items())
        if isinstance(inputs, Texts) and columns[0] not in frame:  # It has another heading.
            wanted = set(inputs)
            texts = (n for n in frame if wanted.intersection(_parse_texts(frame[n], cells[n])))
            columns = [next(texts, columns[0])]
        if not set(columns) <= set(frame):
            return None
        parsed: Inputs
        if isinstance(inputs, TableRows):
            rows = TableRows.from_columns({n: cells[n] for n in columns}, "", None, infer=False)
            parsed = rows.apply(to_data_schema(inputs.schema))[0]
            if self.origin == "file":
                frame = frame.assign(**_parsed_numbers(frame, parsed))
        elif isinstance(inputs, Texts | TextPairs):
            sides = [_parse_texts(frame[name], cells[name]) for name in columns]
            parsed = type(inputs)(zip(*sides, strict=True) if len(sides) > 1 else sides[0])
            renamed = dict(zip(columns, inputs.columns, strict=True))
            frame = frame.drop(columns=list({*inputs.columns} - {*columns}), errors="ignore")
            frame = frame.assign(**{n: _as_strings(cells[n]) for n in columns}).rename(
                columns=renamed
            )
            headings |= {new: headings[old] for old, new in renamed.items()}
        else:
            return None
        frame = frame.set_axis(pd.Index(list(parsed.content_keys())))
        frame = frame[~frame.index.duplicated() & (frame.index != "")]
        typical = pd.DataFrame({name: _typical(frame[name], inputs) for name in frame})
        frame = pd.concat([frame, typical]) if len(frame) else frame
        return Originals(frame, {name: headings[name] for name in frame}, self.origin)


def _read_parquet(path: Any) -> pd.DataFrame:
    frame = pd.read_parquet(path)
    return frame.loc[:, frame.notna().any() | (frame.dtypes != np.dtype(object))]


def _infer_dtype(cells: Sequence[Any], categories: Collection[str]) -> pd.Series:
    """Type a file's column as pandas would. Only its distinct cells are looked at."""
    coded = Coded.of(cells)
    values = pd.Series(coded.values, dtype=object)
    gaps = {"", *GAP_WORDS}
    is_missing = values.map(lambda cell: cell is None or (isinstance(cell, str) and cell in gaps))
    present = values.mask(is_missing.astype(bool))
    if pd.api.types.infer_dtype(present) != "string":
        typed = present.infer_objects()
    elif present.dropna().str.lower().isin(_BOOLEANS).all():
        typed = present.str.lower().map(_BOOLEANS)
    else:
        try:
            typed = pd.to_numeric(present)
        except ValueError:
            typed = present.mask(values.isin(list(categories)), values).astype("str")
    return typed.iloc[coded.codes].reset_index(drop=True)


def _parsed_numbers(frame: pd.DataFrame, rows: TableRows) -> dict[str, Any]:
    """Return the numeric columns that pandas leaves as text, such as those with "?" or "1,5"."""
    fields = to_data_schema(rows.schema).fields
    names = [field.name for field in fields if field.kind == "number" and not field.true_values]
    arrays = rows.with_special_numbers().cells()
    return {name: arrays[name] for name in names if frame[name].dtype.kind not in "biuf"}


def _as_strings(cells: Iterable[Any]) -> Any:
    return pd.array(["" if pd.isna(cell) is True else str(cell) for cell in cells], "str")


def _parse_texts(column: pd.Series, cells: Iterable[Any]) -> Texts:
    with suppress(TypeError):
        return Texts(map(to_text, _as_strings(cells))).without_html()
    return Texts([""] * len(column))


def _typical(cells: pd.Series, inputs: Inputs) -> pd.Series:
    """Return the median, or the most frequent cell unless it is rare, as a row under ""."""
    with suppress(TypeError):
        if cells.name not in getattr(inputs, "columns", ()) and cells.notna().any():
            if cells.dtype.kind in "iufM":
                value = cells.quantile(0.5, interpolation="lower")
            else:
                counts = cells.value_counts()
                value = counts.index[0] if counts.iloc[0] >= MIN_COUNT else None
            return pd.Series([value], [""], cells.dtype if value is not None else _gappy(cells))
    return cells.iloc[:1].set_axis([""][: len(cells)])


def _gappy(cells: pd.Series) -> Any:
    return object if cells.dtype.kind == "b" else cells.dtype


def _heading(heading: Any) -> str | int:
    return int(heading) if isinstance(heading, int | np.integer) else str(heading)


def _dtype(cells: pd.Series) -> Dtype | None:
    dtype = getattr(cells.dtype, "numpy_dtype", cells.dtype)
    if dtype.kind in "biu" and cells.hasnans:
        return "float64"
    name = {"string": "str"}.get(dtype.name, "datetime64[ns]" if dtype.kind == "M" else dtype.name)
    if name == "object" and pd.api.types.infer_dtype(cells) not in ("string", "mixed"):
        return None
    return cast("Dtype", name) if name in get_args(Dtype) else None


def _spellings(cells: pd.Series) -> tuple[str | None, ...]:
    """Return a column's distinct strings, and None for its gaps, the most frequent first."""
    if cells.dtype.kind != "O":
        return ()
    with suppress(TypeError):  # unhashable cells
        counts = cells.value_counts(dropna=False)
        values = counts.index[counts.to_numpy() > 0][:MAX_SPELLINGS]
        return tuple(None if pd.isna(v) else v for v in values if isinstance(v, str) or pd.isna(v))
    return ()


def merge_layouts(layouts: Sequence[Layout], ignored: Collection[str]) -> Layout:
    """Return the columns of the first of the widest tables, as ``X``: without the ``ignored``."""
    merged = {}
    for name, column in max(layouts, key=len).items():
        others: list[ColumnLayout] = [layout[name] for layout in layouts if name in layout]
        # One missing cell turns a site's integers into floats.
        has_floats = any(other.dtype == "float64" for other in others)
        dtype = "float64" if has_floats and "int" in str(column.dtype) else column.dtype
        spellings = dict.fromkeys(text for own in (column, *others) for text in own.spellings)
        merged[name] = ColumnLayout(dtype, column.heading, tuple(spellings))
    return {name: column for name, column in merged.items() if name not in ignored}


def match_source(
    source: ResolvedSource, like: Inputs, data: ReaderConfig, categories: Collection[str]
) -> tuple[Layout, list[Originals | None]]:
    """Return a source's columns without the label, and the rows of each split that is a table.

    Args:
        source: The source. Its training split comes first, and gives the columns.
        like: Parsed samples, of which at least one is from this source.
        data: The ``[data]`` table that reads them.
        categories: As in :meth:`UserTable.read`.
    """
    splits = sorted(source.files, key=lambda split: split != "train")
    read = (UserTable.read(source, split, data.delimiter, categories) for split in splits)
    tables = [table for table in read if table is not None]
    names = _input_names(like, data)
    layout = tables[0].layout([*names, data.label_column]) if tables else {}
    layout = {name: column for name, column in layout.items() if name != data.label_column}
    return layout, [table.match(like, names, data.label_column) for table in tables]


def _input_names(inputs: Inputs, data: ReaderConfig) -> Sequence[str]:
    """Return the columns that a ``[data]`` table reads these samples from."""
    if isinstance(inputs, TableRows):
        return inputs.columns
    return data.input_columns or (
        TextPairs.columns if inputs.name == "pair" else [data.text_column]
    )
