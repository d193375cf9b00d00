"""A teacher that reads precomputed predictions on the transfer set from a file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, Literal
from zipfile import BadZipFile

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays
from fedkd._utils.remote_files import fetch_input
from fedkd._utils.text import to_number, to_text
from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.readers.files import read_files
from fedkd.data.readers.tables import NPZ_SUFFIX, AllColumns
from fedkd.data.types import to_inputs
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, ModelError, Notice
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    require_file,
    require_predictions,
)

MIN_LOGIT = -1e300  # keeps the log-sum-exp of an empty row finite without affecting others
MIN_TOLERANCE = 0.01  # of a row sum; covers bfloat16 and rounded log-probabilities
ValueScale = Literal["probabilities", "log-probabilities", "logits"]


class PredictionsFileTeacher(PretrainedTeacher):
    """Precomputed predictions in a CSV, JSON, Parquet or NPZ file, with one column per class.

    Rows are identified by a ``text`` column or by ``id``, the zero-based index in the transfer set.
    An NPZ file has one of these arrays, ``labels`` (class names) and ``probs``. Empty cells split
    the remaining probability of their row equally. Texts without a row have no prediction.
    """

    input_types = None
    cpu_only = True
    accepts_any_text = False
    is_self_contained = True

    model: Literal["predictions"] = "predictions"
    path: str = Field(description="CSV, JSON, Parquet or NPZ file of teacher predictions.")
    output_type: ValueScale = Field(
        "probabilities", description="Type of the values in the predictions file."
    )
    transfer_hash: Annotated[str, Field(min_length=8)] | None = Field(
        None, description="Hash prefix of the public texts. Required if rows are matched by `id`."
    )

    def files(self) -> Iterable[Path]:
        """Return the path of the predictions file."""
        return (fetch_input(self.path),)

    def check(self, texts: Sequence[str], class_names: Sequence[str]) -> Sequence[str]:
        """Validate the file against the transfer set and warn about texts without a prediction."""
        if not self._table().by_text and not self._matches_hash(texts):
            raise ModelError(
                "Rows are matched by `id`, but $key ($value) is not the transfer set's hash.",
                key="teacher.transfer_hash",
                value=self.transfer_hash,
                hint=f"Add a `text` column, or set `transfer_hash = {fingerprint(texts)[:12]!r}` "
                "if the file was made for this transfer set.",
            )
        probs = self.predict_proba(texts, class_names)
        require_predictions(self, probs)
        missing = int((~probs.any(axis=1)).sum())
        if not missing:
            return ()
        message = f"{Path(self.path).name} has no prediction for {missing} of {len(texts)} texts."
        return (Notice(message, code="missing_predictions", count=missing),)

    def predict_raw(self, texts: Sequence[str]) -> tuple[tuple[str, ...], Float64Array]:
        """Return the class names and probabilities, with zeros for texts missing from the file."""
        table = self._table()
        keys: Iterable[str | int] = to_inputs(texts).as_text()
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
        file = require_file(self.path, "teacher.path")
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
        columns = _read_columns(file)
        by_text = "text" in columns
        ids = columns.pop("id", ())
        texts = columns.pop("text", ())
        keys = list[str | int](
            map(to_text, texts) if by_text else map(int, map(to_class_name, ids))
        )
        if not keys or not columns:
            raise ValueError("it has no predictions identified by `text` or `id`")
        scores = np.array([list(map(to_number, column)) for column in columns.values()]).T
    except (KeyError, ValueError, TypeError, OSError, EOFError, BadZipFile, DataError) as error:
        raise ModelError(
            f"Cannot read the predictions file $value ({str(error)[:300]}).",
            key="teacher.path",
            value=file.name,
            hint="It needs a `text` or `id` column, a numeric column per class, and no others.",
        ) from error
    probs = _to_probs(scores, output_type, file.name)
    rows: dict[str | int, int] = {}
    for row, key in enumerate(keys):
        first = rows.setdefault(key, row)
        if first != row and not np.array_equal(probs[first], probs[row]):
            message = f"Rows {first + 1} and {row + 1} have different predictions for $value."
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
    sums = probs.sum(axis=1)
    missing = (~present).sum(axis=1)
    # Each rounded value is off by up to half a unit in the last place.
    digits = next((d for d in range(1, 6) if np.allclose(probs, probs.round(d))), 6)
    tolerance = np.clip(present.sum(axis=1) * 0.501 * 10.0**-digits, MIN_TOLERANCE, 0.5)
    bad = (probs < 0).any(axis=1) | ~(sums <= 1 + tolerance)
    bad |= (missing == 0) & (sums < 1 - tolerance)
    if bad.any():
        row = int(bad.argmax())
        hint = "Each row must sum to 1."
        if (probs < 0).any():  # a softmax would silently distort percentages or sigmoid outputs
            hint = "If the values are 'logits' or 'log-probabilities', set `output_type`."
        raise ModelError(
            f"{bad.sum()} rows of {name} are not valid probabilities. Row {row + 1} is $value.",
            value=[round(float(value), 4) for value in probs[row]][:8],
            code="invalid_predictions",
            hint=hint,
        )
    probs = np.where(present, probs, (np.maximum(1 - sums, 0) / np.maximum(missing, 1))[:, None])
    # An empty row means no prediction.
    return np.where(present.any(axis=1, keepdims=True), probs / probs.sum(axis=1)[:, None], 0.0)


def _read_columns(file: Path) -> dict[str, Any]:
    if file.suffix.lower() == NPZ_SUFFIX:
        arrays = read_arrays(file)
        names = tuple(map(str, arrays["labels"].tolist()))
        columns: dict[str, Any] = dict(zip(names, arrays["probs"].T, strict=True))
        columns |= {name: arrays[name].tolist() for name in ("text", "id") if name in arrays}
    else:
        table = read_files([file], file.name, AllColumns())
        names = table.columns
        columns = dict(table.values)
        for row, reason in table.row_errors.items():
            raise ValueError(f"row {row + 1} has {reason}")
    if any(names.count(name) > 1 for name in columns) or len({*map(len, columns.values())}) > 1:
        raise ValueError("its columns must have distinct names and equal lengths")
    return columns
