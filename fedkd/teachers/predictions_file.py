"""A teacher that reads precomputed predictions on the transfer set from a file."""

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
from fedkd._utils.remote_files import fetch_input
from fedkd.errors import ModelError, Notice
from fedkd.protocol.release import fingerprint
from fedkd.teachers.base import TOLERANCE, LabelMappedTeacher, TeacherContext, require_predictions

MIN_LOGIT = -1e300  # keeps the log-sum-exp of an empty row finite without affecting others
ValueScale = Literal["probabilities", "log-probabilities", "logits"]


class PredictionsFileTeacher(LabelMappedTeacher):
    """Precomputed predictions in a Parquet, CSV or NPZ file, with one column per class.

    Rows are identified by a ``text`` column or by ``id``, the zero-based index in the transfer set.
    An NPZ file has one of these arrays, ``labels`` (class names) and ``probs``. Empty cells split
    the remaining probability of their row equally. Texts without a row have no prediction.
    """

    accepts_any_text = False
    is_self_contained = True

    model: Literal["predictions"] = "predictions"
    path: str = Field(description="Parquet, CSV or NPZ file with the teacher's predictions.")
    output_type: ValueScale = Field(
        "probabilities", description="Type of the values in the predictions file."
    )
    transfer_hash: Annotated[str, Field(min_length=8)] | None = Field(
        None, description="Hash prefix of the public texts. Required if rows are matched by `id`."
    )

    def files(self) -> Iterable[Path]:
        """Return the path of the predictions file."""
        return (fetch_input(self.path),)

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Validate the file against the transfer set and warn about texts without a prediction."""
        if not self._table().by_text and not self._matches_hash(texts):
            raise ModelError(
                "Rows are matched by `id`, but $key ($value) is not the transfer set's hash.",
                key="teacher.transfer_hash",
                value=self.transfer_hash,
                hint=f"Add a `text` column, or set `transfer_hash = {fingerprint(texts)[:12]!r}` "
                "if the file was made for this transfer set.",
            )
        probs = self.predict_proba(texts, context)
        require_predictions(self, probs)
        missing = int((~probs.any(axis=1)).sum())
        if not missing:
            return ()
        message = f"{Path(self.path).name} has no prediction for {missing} of {len(texts)} texts."
        return (Notice(message, code="missing_predictions", count=missing),)

    def predict_raw(self, texts: Sequence[str]) -> tuple[tuple[str, ...], Float64Array]:
        """Return the class names and probabilities, with zeros for texts missing from the file."""
        table = self._table()
        keys: Iterable[str | int] = texts
        if not table.by_text:
            keys = range(len(texts)) if self._matches_hash(texts) else ()
        probs = np.zeros((len(texts), len(table.names)))
        for row, key in enumerate(keys):
            if key in table.row_index:
                probs[row] = table.probs[table.row_index[key]]
        return table.names, probs

    def _matches_hash(self, texts: Sequence[str]) -> bool:
        return self.transfer_hash is not None and fingerprint(texts).startswith(self.transfer_hash)

    def _table(self) -> PredictionTable:
        (file,) = self.files()
        if not file.is_file():
            message = "The predictions file $value given by $key does not exist."
            raise ModelError(message, key="teacher.path", value=self.path)
        return _read_table(file, file.stat().st_mtime_ns, self.output_type)


@dataclass(frozen=True)
class PredictionTable:
    """A validated predictions file. ``row_index`` is keyed by text if ``by_text``, else by ID."""

    names: tuple[str, ...]
    probs: Float64Array
    row_index: Mapping[str | int, int]
    by_text: bool


@lru_cache(maxsize=4)
def _read_table(file: Path, mtime: int, output_type: ValueScale) -> PredictionTable:
    """Read and validate a predictions file. ``mtime`` only invalidates the cache."""
    try:
        columns = _READERS[file.suffix](file)
        by_text = "text" in columns
        keys: list[str | int] = list(columns.pop("text" if by_text else "id"))
        columns.pop("id", None)
        scores = np.array([np.asarray(column, np.float64) for column in columns.values()]).T
    except (KeyError, ValueError, TypeError, OSError, pa.ArrowException) as error:
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:160]}"
        raise ModelError(
            f"Cannot read the predictions file $value ({reason}).",
            key="teacher.path",
            value=file.name,
            hint="Use Parquet, CSV or NPZ with `text` or `id` and a numeric column per class.",
        ) from error
    probs, rows = _to_probs(scores, output_type, file.name), dict[str | int, int]()
    for row, key in enumerate(keys):
        # Dataset loading also strips whitespace, which can create duplicates.
        first = rows.setdefault(key.strip() if isinstance(key, str) else key, row)
        if first != row and not np.array_equal(probs[first], probs[row]):
            message = f"Rows {first} and {row} have different predictions for $value. Remove one."
            raise ModelError(message, value=str(key)[:70], code="conflicting_rows", file=file.name)
    return PredictionTable(tuple(columns), probs, rows, by_text)


def _to_probs(scores: Float64Array, output_type: ValueScale, name: str) -> Float64Array:
    """Convert a file's values to validated probabilities, filling in missing (NaN) entries."""
    present = ~np.isnan(scores)
    if output_type != "probabilities":
        scores = np.where(present, scores, -np.inf)
        if output_type == "logits":
            scores = scores - np.logaddexp.reduce(scores, axis=1, keepdims=True, initial=MIN_LOGIT)
        scores = np.exp(scores)
    probs = np.where(present, scores, 0.0)
    sums, missing = probs.sum(axis=1), (~present).sum(axis=1)
    bad = (probs < 0).any(axis=1) | (sums > 1 + TOLERANCE)
    bad |= (missing == 0) & ~(sums >= 1 - TOLERANCE)
    if bad.any():
        row = int(bad.argmax())
        raise ModelError(
            f"{int(bad.sum())} rows of {name} are not valid probabilities. Row {row} is $value.",
            value=[round(float(value), 4) for value in probs[row]][:8],
            code="invalid_predictions",
            hint="If the values are 'logits' or 'log-probabilities', set `output_type`.",
        )
    tail = np.maximum(1 - sums, 0) / np.maximum(missing, 1)
    tail[~present.any(axis=1)] = 0  # an empty row means no prediction
    return np.where(present, probs, tail[:, None])


def _read_csv(file: Path) -> dict[str, Any]:
    parsing = pc.ParseOptions(newlines_in_values=True)
    columns = pc.ConvertOptions(column_types={"text": pa.string()})
    return _to_dict(pc.read_csv(file, parse_options=parsing, convert_options=columns))


def _read_parquet(file: Path) -> dict[str, Any]:
    return _to_dict(pq.read_table(file))


def _to_dict(table: pa.Table) -> dict[str, Any]:
    # Unlike `Table.to_pydict`, lookup by name rejects duplicate columns.
    return {name: table[name].to_pylist() for name in table.column_names}


def _read_npz(file: Path) -> dict[str, Any]:
    arrays = read_arrays(file)
    names, probs = arrays.pop("labels").tolist(), arrays.pop("probs")
    keys = {name: array.tolist() for name, array in arrays.items() if name in ("text", "id")}
    return keys | {str(name): probs[:, column] for column, name in enumerate(names)}


_READERS = {".csv": _read_csv, ".parquet": _read_parquet, ".npz": _read_npz}
