"""Column selection, and the raw and cleaned tables shared by all readers."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Self

from numpy import float64

from fedkd._utils.arrays import GenericArray, Int64Array
from fedkd.columns.names import column_key, column_name, name_columns
from fedkd.columns.splits import split_headings
from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.config import ReaderConfig
from fedkd.data.samples import Columns, Samples, select_rows
from fedkd.data.schema import DataSchema, ImageSchema
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError

INPUT_ROLE = "input:"  # precedes a column's name, which could itself be "label" or "domain"
SPLIT_ROLE = "split:"  # precedes the name of a column that may assign the rows to splits
NPZ_SUFFIX = ".npz"
IMPORTED_SUFFIXES = (".xlsx", ".dta", ".sas7bdat", ".xpt")
SUFFIXES = (".csv", ".tsv", ".jsonl", ".json", ".parquet", NPZ_SUFFIX, *IMPORTED_SUFFIXES)
MAX_COLUMNS = 100_000
TIED_VOTES = "a tie between annotators"  # Such a row is no mistake, so it is always dropped.
_PANDAS_INDEX = re.compile(r"|Unnamed: 0(\.\d+)*|__index_level_\d+__")


def to_python_values(values: GenericArray) -> list[Any]:
    """Convert a 1-D array to a list, keeping a float32 0.1 as 0.1 rather than 0.10000000149.

    Args:
        values: One column, shape (num_rows,).
    """
    if values.dtype.kind == "f" and values.dtype.itemsize < float64().itemsize:
        return [float(str(value)) for value in values]
    return list(values.tolist())


@dataclass(frozen=True)
class ColumnNames:
    """The columns to read from a data source, and parsing options.

    Attributes:
        text: Name of the text column.
        label: Name of the label column, or None to skip it.
        domain: Name of the domain column, or None to skip it.
        label_required: Whether every row must have a label.
        delimiter: CSV delimiter, or None to detect it from the header.
        on_bad_rows: Whether invalid rows raise an error or are dropped with a warning.
        counts_blank_rows: Whether a CSV row of empty cells is an invalid row, instead of being
            skipped. The later rows then keep their numbers.
        keeps_half_pairs: Whether a text pair with one empty text is valid, as it is for prediction.
        input_type: Name of the input type, or None for the reader's choice.
        inputs: Names of the input columns. By default, ``text`` or the input type's choice.
        inputs_required: Whether a file must have all of ``inputs``, rather than one of them.
        ignored: Columns that are never inputs by default, such as labels that are not read.
        infer_types: Whether to infer a table's column types, which lets one row affect the others.
        group: Name of the group column, or None to skip it.
        group_required: Whether a file must have the group column.
        bins: Bin edges if the label column is a continuous target.
        image: The declared size, channels and pixel range of images.
        infer_images: Whether to infer a folder's layout and pixel range from all of its images.
        infer_labels: Whether the labels are judged together, as names or indices and for mixed
            spellings. If not, each label and group ID is read alone and invalidates only its row.
            Nor do the CSV parser, the header and the limits then depend on another row.
        label_schema: The label column's declaration, with its notation and missing-value codes.
        spellings: Further known names, such as those of a schema or of other sites. A heading in
            another letter case gets such a name, as it gets that of a selected column.
        literal: Whether to read the :attr:`RawTable.literal_values`, as some saved models do.
        finds_splits: Whether to read the columns without a role that may assign splits.
        keeps_spaces: Whether a CSV file's cells and headings keep their leading spaces.
    """

    text: str = "text"
    label: str | None = None
    domain: str | None = None
    label_required: bool = True
    delimiter: str | None = None
    on_bad_rows: Literal["error", "drop"] = "error"
    counts_blank_rows: bool = field(default=False, kw_only=True)
    keeps_half_pairs: bool = field(default=False, kw_only=True)
    input_type: str | None = None
    inputs: Sequence[str] = ()
    inputs_required: bool = True
    ignored: Sequence[str | None] = ()
    infer_types: bool = True
    group: str | None = None
    group_required: bool = True
    bins: Sequence[float] | None = None
    image: ImageSchema | None = None
    infer_images: bool = True
    infer_labels: bool = True
    label_schema: DataSchema | None = None
    spellings: Sequence[str] = ()
    literal: bool = False
    finds_splits: bool = False
    keeps_spaces: bool = False

    @classmethod
    def of(cls, data: ReaderConfig, **changes: Any) -> ColumnNames:
        """Select the input and label columns of a ``[data]`` table, then apply ``changes``.

        Raises:
            DataError: If one column has two of the roles input, label and group.
        """
        schema = DataSchema.read(data.schema_) if data.schema_ else DataSchema()
        has_label = data.label_column in schema.names
        columns = cls(
            data.text_column,
            data.label_column,
            delimiter=data.delimiter,
            on_bad_rows=data.on_bad_rows,
            input_type=data.input_type,
            inputs=data.input_columns,
            infer_types=data.schema_ is None,
            ignored=(data.label_column, getattr(data, "domain_column", None)),
            group=data.group_column,
            image=schema.image_format,
            label_schema=schema.select([data.label_column]) if has_label else None,
            spellings=schema.names,
        )
        get_input_type(data.input_type or "text")  # A typo must not look like an unreadable file.
        if data.label_column in data.input_columns:
            message = "$key must not contain the label column $value."
            raise DataError(message, key="data.input_columns", value=data.label_column)
        inputs = data.input_columns or ([] if data.input_type == "table" else [data.text_column])
        if data.group_column in (*inputs, data.label_column):
            message = "$key is $value, which is also an input or the label."
            hint = "Remove it from `data.input_columns`, or name a column of IDs."
            raise DataError(message, key="data.group_column", value=data.group_column, hint=hint)
        return replace(columns, **changes)

    def check_built_in(self, origin: str) -> None:
        """Raise :class:`DataError` for columns that built-in datasets do not have."""
        if self.bins:
            message = f"$key is $value, but {origin} has no continuous target."
            raise DataError(message, key="labels.bins", value=self.bins, hint="Remove the key.")
        for key, column in self._selected():
            if key == "group" and not self.group_required:
                continue
            if key == "group" or (column != key and not key.startswith(INPUT_ROLE)):
                valid = [] if key == "group" else [key]
                raise unknown_name_error(f"column in {origin}", f"data.{key}_column", column, valid)

    def with_spellings(self, names: Iterable[str]) -> Self:
        """Return this selection with further known names, such as those of the previous file."""
        return replace(
            self, spellings=tuple(dict.fromkeys([*self.spellings, *filter(None, names)]))
        )

    def name(self, headings: Sequence[str]) -> list[str]:
        """Return the distinct name of each heading, in the spelling that is already known."""
        known = [*(name for _, name in self._selected()), *filter(None, self.ignored)]
        names = name_columns(headings, [*map(column_name, known), *self.spellings])
        if self.has_default_inputs and self.input_type != "table":  # such as "Image" for "image"
            return name_columns(names, (name for _, name in self._selected(names)))
        return names

    def find(self, headings: Sequence[str], origin: str) -> dict[str, int]:
        """Return the index among ``headings`` of each selected column, by role, such as "label".

        Raises:
            DataError: If a required column is missing, the heading of a text, label, domain or
                group is repeated, or there are too many columns to read.
        """
        if self.has_default_inputs:
            _limit_columns(headings, origin)
        names = self.name(headings)
        indices = {name: index for index, name in enumerate(names)}
        counts = Counter(map(column_name, headings))
        positions = {}
        for key, heading in self._selected(names):
            column = heading if heading in indices else column_name(heading)
            is_input = key.startswith(INPUT_ROLE)
            setting = "data.input_columns" if is_input else f"data.{key}_column"
            if column not in indices:
                if self._is_required(key):
                    _limit_columns(headings, origin)  # Such a table is probably transposed.
                    valid = [name for name in names if name]
                    raise unknown_name_error(f"column in {origin}", setting, column, valid)
                continue
            positions[key] = indices[column]
            count = counts[column_name(headings[indices[column]])]
            if count > 1 and not key.startswith((INPUT_ROLE, SPLIT_ROLE)):
                message = f"{origin} has {count} columns named $value. Keep only one."
                raise DataError(message, key=setting, value=column)
        return positions

    def is_header(self, record: Sequence[str]) -> bool:
        """Return whether a row of a file has the names of the columns that are expected."""
        required, optional = self._expected_keys
        if not (required or optional) or 2 * len(record) < len(optional):
            return False
        keys = set(map(column_key, set(record))) - {""}
        has_inputs = len(keys) > len(required) or not self.has_default_inputs
        return required <= keys and has_inputs and 2 * len(optional & keys) >= len(optional)

    @property
    def required(self) -> frozenset[str]:
        """Names of the required columns."""
        return frozenset(column for key, column in self._selected() if self._is_required(key))

    @cached_property
    def _expected_keys(self) -> tuple[set[str], set[str]]:
        """The names that a header must have, and those of which it must have half."""
        optional = set() if self.inputs_required else set(map(column_key, self.inputs))
        return set(map(column_key, self.required)) - optional, optional

    @property
    def has_default_inputs(self) -> bool:
        """Whether the input type chooses among the columns that have no other role."""
        return not self.inputs and self.input_type not in (None, "text")

    def _is_required(self, role: str) -> bool:
        return {"label": self.label_required, "group": self.group_required}.get(role, True)

    def _selected(self, names: Sequence[str] = ()) -> Iterator[tuple[str, str]]:
        columns: dict[str, str | None] = {"text": self.text}
        if self.inputs or self.input_type not in (None, "text"):
            roles = filter(None, (self.label, self.domain, self.group, *self.ignored))
            taken = set(map(column_name, roles))
            free = [n for n in names if n not in taken and not _PANDAS_INDEX.fullmatch(n)]
            default = get_input_type(self.input_type or "text").default_columns
            inputs = self.inputs or (names and (default(free) or ["an input column"]))
            if not self.inputs_required:
                present = set(names)
                inputs = [name for name in inputs if column_name(name) in present] or inputs
            columns = {INPUT_ROLE + name: name for name in inputs}
        columns |= {"label": self.label, "domain": self.domain, "group": self.group}
        if self.finds_splits:
            named = (*self.inputs, self.text, self.label, self.domain, self.group)
            taken = set(map(column_name, filter(None, named)))
            columns |= {SPLIT_ROLE + n: n for n in split_headings(names) if n not in taken}
        for key, column in columns.items():
            if column is not None:
                yield key, column


class AllColumns(ColumnNames):
    """Column selection that reads every column, for files whose column roles are unknown."""

    def name(self, headings: Sequence[str]) -> list[str]:
        """Return the distinct name of each heading, as ``spellings`` has it."""
        return name_columns(headings, map(column_name, self.spellings))

    def find(self, headings: Sequence[str], origin: str) -> dict[str, int]:
        """Return the index of every column but a saved pandas index."""
        _limit_columns(headings, origin)
        found = enumerate(self.name(headings))
        return {name: i for i, name in found if not _PANDAS_INDEX.fullmatch(name)}

    @property
    def required(self) -> frozenset[str]:
        """No column is required."""
        return frozenset()

    @cached_property
    def _expected_keys(self) -> tuple[set[str], set[str]]:
        return set(), set(map(column_key, self.spellings))


def respell_columns(rows: TableRows, known: Iterable[str]) -> TableRows:
    """Give the columns of rows that are already read the letter case of ``known`` names."""
    names = dict(zip(rows.columns, name_columns(rows.columns, known), strict=True))
    return replace(
        rows,
        columns=tuple(names.values()),
        categorical=tuple(names[name] for name in rows.categorical),
        raw_cells=rows.raw_cells and {names[name]: c for name, c in rows.raw_cells.items()},
    )


def _limit_columns(headings: Sequence[str], origin: str) -> None:
    if len(headings) > MAX_COLUMNS:
        raise DataError(
            f"The table has $value columns, but the limit is {MAX_COLUMNS:,}.",
            value=len(headings),
            file=origin,
            code="too_many_columns",
            hint="Select some of them. If each column is a sample, transpose the table.",
        )


@dataclass(frozen=True)
class RawTable:
    """The selected columns of one split, before cleaning.

    Attributes:
        columns: All column names of the source.
        values: Column values by role ("text", "label", ...).
        row_errors: Description of each row that could not be parsed, by row index.
        classes: Class names indexed by integer labels, if the source declares them.
        inputs: The samples, if the reader built them instead of returning their columns.
        root: The directory that paths in the input columns are relative to.
        warnings: The reader's warnings, such as for skipped files.
        literal_values: Those of the ``values`` that a file stores otherwise than it shows them, as
            they are stored: merged cells are empty, and some dates are numbers. Privacy budgets
            recognize rows by these, and models up to fedkd 0.13 were trained on them.
    """

    columns: tuple[str, ...]
    values: Mapping[str, Sequence[Any]]
    row_errors: Mapping[int, str] = field(default_factory=dict)
    classes: tuple[str, ...] | None = None
    inputs: Inputs | None = None
    root: Path | None = None
    warnings: tuple[str, ...] = ()
    literal_values: Mapping[str, Sequence[Any]] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(next(iter(self.values.values()), ()) if self.inputs is None else self.inputs)


@dataclass(frozen=True)
class Table:
    """One dataset split after cleaning, with invalid rows removed.

    Attributes:
        origin: Name of the file or split to show in messages.
        inputs: The sample in each row.
        label: Class name of each row ("" if unlabeled), or None without a label column.
        row_numbers: One-based row numbers in the file, excluding the header, for messages.
        columns: All column names of the source.
        annotations: The other selected columns by role, which become those of its ``Samples``.
    """

    origin: str
    inputs: Inputs
    label: tuple[str, ...] | None
    row_numbers: Sequence[int]
    columns: tuple[str, ...] = ()
    annotations: Columns = field(default_factory=dict)

    def select(self, rows: Int64Array) -> Table:
        """Return the rows at these indices, shape (num_selected,)."""
        positions = rows.tolist()
        return replace(
            self,
            inputs=self.inputs[rows],
            label=self.label and tuple(map(self.label.__getitem__, positions)),
            row_numbers=tuple(map(self.row_numbers.__getitem__, positions)),
            annotations=select_rows(self.annotations, rows),
        )

    @property
    def samples(self) -> Samples:
        """The rows without their labels, which are still names."""
        return Samples(self.inputs, self.annotations)

    @property
    def domain(self) -> tuple[str, ...]:
        """The domain of each row, or "" if it has none."""
        return self.samples.domain

    @property
    def group(self) -> tuple[str, ...]:
        """The group of each row, or () without a group column."""
        return self.samples.group
