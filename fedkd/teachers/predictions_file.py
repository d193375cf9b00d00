"""A file of answers as a teacher: label probabilities that anything made, a row a public text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc
import pyarrow.parquet as pq
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays
from fedkd.errors import ModelError, expected
from fedkd.protocol.release import fingerprint
from fedkd.teachers.base import TOLERANCE, LabelMappedTeacher, TeacherContext, require_predictions

MIN_LOGIT = -1e300  # a score that no sum feels, so that rows without any stay finite
ValueScale = Literal["probabilities", "log-probabilities", "logits"]


class PredictionsFileTeacher(LabelMappedTeacher):
    """A parquet, csv or npz file with a row for each public text and a column for each label.

    The column ``text`` holds the exact text, or ``id`` its number in the transfer set, from 0. An
    npz file has one of these as an array, ``labels`` (names) and ``probs`` (rows, labels). Labels
    that a row leaves empty share what its others leave of 1. Texts without a row have no answer.
    """

    accepts_any_text = False

    model: Literal["predictions"] = "predictions"
    path: str = Field(description="parquet, csv or npz file with the answers")
    output_type: ValueScale = Field(
        "probabilities", description="what the columns of the labels hold"
    )
    transfer_hash: Annotated[str, Field(min_length=8)] | None = Field(
        None, description="first digits of the fingerprint of the transfer set that `id` counts"
    )

    def files(self) -> Iterable[Path]:
        """Return the file."""
        return (Path(self.path).expanduser(),)

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Return how many texts have no answer.

        Raises :class:`ModelError` for a damaged file, or one for another transfer set.
        """
        if not self._table().by_text and not self._counts(texts):
            relation = "be the fingerprint of the transfer set, in which `id` counts rows"
            remedy = (
                f"a column 'text', or transfer_hash = {fingerprint(texts)[:12]!r} if it is this one"
            )
            raise ModelError(
                expected("teacher.transfer_hash", self.transfer_hash, relation, remedy)
            )
        probs = self.predict_proba(texts, context)
        require_predictions(self, probs)
        missing = int((~probs.any(axis=1)).sum())
        if not missing:
            return ()
        name = Path(self.path).name
        return (f"{name} has no answer for {missing} of {len(texts)} texts of the transfer set",)

    def predict_raw(self, texts: Sequence[str]) -> tuple[tuple[str, ...], Float64Array]:
        """Return the columns' names and what they say of each text, zeros where there is no row."""
        table = self._table()
        keys: Iterable[str | int] = texts
        if not table.by_text:
            keys = range(len(texts)) if self._counts(texts) else ()
        probs = np.zeros((len(texts), len(table.names)))
        for row, key in enumerate(keys):
            if key in table.row_index:
                probs[row] = table.probs[table.row_index[key]]
        return table.names, probs

    def _counts(self, texts: Sequence[str]) -> bool:
        """Whether row numbers of the file count in these texts."""
        return self.transfer_hash is not None and fingerprint(texts).startswith(self.transfer_hash)

    def _table(self) -> PredictionTable:
        (file,) = self.files()
        if not file.is_file():
            remedy = "a parquet, csv or npz file"
            raise ModelError(expected("teacher.path", self.path, "be a file that exists", remedy))
        return _read_table(file, file.stat().st_mtime_ns, self.output_type)


@dataclass(frozen=True)
class PredictionTable:
    """A checked file of answers.

    Attributes:
        names: of the columns with answers.
        probs: distributions, (rows, names).
        row_index: the row of each text, or of each row number of the transfer set.
        by_text: which of these it is.
    """

    names: tuple[str, ...]
    probs: Float64Array
    row_index: Mapping[str | int, int]
    by_text: bool


@lru_cache(maxsize=4)
def _read_table(file: Path, changed: int, values: ValueScale) -> PredictionTable:
    """Read and check a file; ``changed`` is its time, so that a new version is read anew."""
    try:
        columns = _READERS[file.suffix](file)
        by_text = "text" in columns
        keys: list[str | int] = list(columns.pop("text" if by_text else "id"))
        columns.pop("id", None)
        numbers = np.array([np.asarray(column, np.float64) for column in columns.values()]).T
    except (KeyError, ValueError, TypeError, OSError, pa.ArrowException) as error:
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:160]}"
        relation = f"be parquet, csv or npz with 'text' or 'id' and numbers by label ({reason})"
        raise ModelError(expected("teacher.path", file.name, relation, "another export")) from error
    probs, rows = _distributions(numbers, values, file.name), dict[str | int, int]()
    for row, key in enumerate(keys):
        # Sources are read without the blanks around their texts, of which some may come again.
        first = rows.setdefault(key.strip() if isinstance(key, str) else key, row)
        if first != row and not np.array_equal(probs[first], probs[row]):
            relation = f"be one, but the rows {first} and {row} differ"
            raise ModelError(
                expected(f"answer for {key!r}"[:80], file.name, relation, "one of them")
            )
    return PredictionTable(tuple(columns), probs, rows, by_text)


def _distributions(numbers: Float64Array, values: ValueScale, name: str) -> Float64Array:
    """Return distributions (rows, labels) of a file's numbers, of which some may be missing.

    Raises :class:`ModelError` for rows that are off the simplex.
    """
    listed = ~np.isnan(numbers)
    if values != "probabilities":
        numbers = np.where(listed, numbers, -np.inf)
        if values == "logits":
            numbers = numbers - np.logaddexp.reduce(
                numbers, axis=1, keepdims=True, initial=MIN_LOGIT
            )
        numbers = np.exp(numbers)
    probs = np.where(listed, numbers, 0.0)
    sums, missing = probs.sum(axis=1), (~listed).sum(axis=1)
    wrong = (probs < 0).any(axis=1) | (sums > 1 + TOLERANCE)
    wrong |= (missing == 0) & ~(sums >= 1 - TOLERANCE)
    if wrong.any():
        row = int(wrong.argmax())
        relation = f"be probabilities that sum to 1 ({int(wrong.sum())} rows are not)"
        remedy = "output_type = 'logits' or 'log-probabilities', if they are"
        got = [round(float(value), 4) for value in probs[row]][:8]
        raise ModelError(expected(f"row {row} of {name}", got, relation, remedy))
    tail = np.maximum(1 - sums, 0) / np.maximum(missing, 1)
    tail[~listed.any(axis=1)] = 0  # a row without any number has no answer
    return np.where(listed, probs, tail[:, None])


def _read_csv(file: Path) -> dict[str, Any]:
    parsing = pc.ParseOptions(newlines_in_values=True)
    columns = pc.ConvertOptions(column_types={"text": pa.string()})
    return _by_name(pc.read_csv(file, parse_options=parsing, convert_options=columns))


def _read_parquet(file: Path) -> dict[str, Any]:
    return _by_name(pq.read_table(file))


def _by_name(table: pa.Table) -> dict[str, Any]:
    return {name: table[name].to_pylist() for name in table.column_names}


def _read_npz(file: Path) -> dict[str, Any]:
    arrays = read_arrays(file)
    names, probs = arrays.pop("labels").tolist(), arrays.pop("probs")
    keys = {name: array.tolist() for name, array in arrays.items() if name in ("text", "id")}
    return keys | {str(name): probs[:, column] for column, name in enumerate(names)}


_READERS = {".csv": _read_csv, ".parquet": _read_parquet, ".npz": _read_npz}
