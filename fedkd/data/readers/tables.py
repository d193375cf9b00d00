"""What files and data sets hold: raw columns, and rows with a text and the name of a label."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from numpy import float64

from fedkd._utils.arrays import GenericArray
from fedkd.errors import DataError, expected, one_of

NPZ_SUFFIX = ".npz"
SUFFIXES = (".csv", ".tsv", ".jsonl", ".parquet", NPZ_SUFFIX)


def to_python_values(values: GenericArray) -> list[Any]:
    """Return the values (rows,) as Python has them; 0.1 in single precision is 0.1 still."""
    if values.dtype.kind == "f" and values.dtype.itemsize < float64().itemsize:
        return [float(str(value)) for value in values]
    return list(values.tolist())


@dataclass(frozen=True)
class ColumnNames:
    """Names of the columns to read, None where there is nothing to read, and how to read them.

    Attributes:
        text: column of the texts.
        label: column of the labels.
        domain: column of the domains.
        label_required: whether the column of the labels must be there, and a label in every row.
        delimiter: what separates the columns of a csv file; found by the header where None.
        on_bad_rows: refuse a source with rows that cannot be used, or drop and count them.
        context: earlier utterances of a dialogue that are joined to each text.
        dialogue: column that names the dialogue, read where there is a context.
        turn: column of an utterance's number in it, likewise.
    """

    text: str
    label: str | None
    domain: str | None
    label_required: bool = True
    delimiter: str | None = None
    on_bad_rows: Literal["error", "drop"] = "error"
    context: int = 0
    dialogue: str = "dialogue_id"
    turn: str = "utterance_id"

    def check_generated(self, origin: str) -> None:
        """Raise :class:`DataError` for columns that a generated set does not have."""
        self.check_no_context(origin)
        for key, column in self._wanted():
            if column != key:
                remedy = f"data.{key}_column = {key!r}"
                raise DataError(
                    expected(f"data.{key}_column", column, f"be a column of {origin}", remedy)
                )

    def check_no_context(self, origin: str) -> None:
        """Raise :class:`DataError` where a source that holds no dialogues is read for them."""
        if self.context:
            relation = f"be 0 for {origin}, which holds no dialogues"
            raise DataError(
                expected("data.context_turns", self.context, relation, "removing context_turns")
            )

    def find(self, names: Sequence[str], origin: str) -> dict[str, int]:
        """Return the position of each wanted column by its key: text, label, domain and so on.

        Args:
            names: every column of the source.
            origin: what messages call the source.

        Raises:
            DataError: a wanted column is missing, or several have its name.
        """
        positions = {}
        for key, column in self._wanted():
            if column in names:
                positions[key] = names.index(column)
            elif key != "label" or self.label_required:
                relation = f"be a column of {origin}"
                remedy = one_of(column, [name for name in names if name])
                raise DataError(expected(f"data.{key}_column", column, relation, remedy))
            if names.count(column) > 1:
                relation = f"be one column of {origin}, not {names.count(column)}"
                raise DataError(
                    expected(f"data.{key}_column", column, relation, "renaming the others")
                )
        return positions

    @property
    def required(self) -> frozenset[str]:
        """Names of the columns that must be there."""
        return frozenset(
            column for key, column in self._wanted() if key != "label" or self.label_required
        )

    def _wanted(self) -> Iterator[tuple[str, str]]:
        columns = {"text": self.text, "label": self.label, "domain": self.domain}
        if self.context:
            columns |= {"dialogue": self.dialogue, "turn": self.turn}
        for key, column in columns.items():
            if column is not None:
                yield key, column


@dataclass(frozen=True)
class RawTable:
    """The wanted columns of one split as they stand in a source.

    Attributes:
        columns: every column of the source.
        values: a value for each row, by the keys of :class:`ColumnNames`.
        row_errors: what is wrong with rows that could not be read, by their positions.
        classes: the names that integer labels count from 0, where the source declares them.
    """

    columns: tuple[str, ...]
    values: Mapping[str, Sequence[Any]]
    row_errors: Mapping[int, str] = field(default_factory=dict)
    classes: tuple[str, ...] | None = None


@dataclass(frozen=True)
class Table:
    """The rows of one split that can be used.

    Attributes:
        origin: what messages call the file or split.
        text: a text for each row.
        label: the name of each row's label, "" where it has none; None without such a column.
        domain: "" where there is none.
        row_numbers: the rows' numbers from 1, without the header, so that a message can name them.
        columns: every column of the source.
    """

    origin: str
    text: tuple[str, ...]
    label: tuple[str, ...] | None
    domain: tuple[str, ...]
    row_numbers: tuple[int, ...]
    columns: tuple[str, ...] = ()

    def locate_row(self, row: int) -> str:
        """Return where a reader finds a row, for a message."""
        return f"row {self.row_numbers[row]} of {self.origin}"
