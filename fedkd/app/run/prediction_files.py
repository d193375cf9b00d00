"""The file of ``fedkd predict --output``, which only ever replaces another file of predictions."""

import csv
import stat
from collections.abc import Iterable
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import IO, Any

from fedkd._utils.file_access import check_writable
from fedkd._utils.files import atomic_open
from fedkd.errors import DataError
from fedkd.text import guard_formula

OUTPUT_SUFFIXES = (".csv", ".parquet")
_SCORE_PREFIXES = ("expected_value", "probability_", "topic_")


def check_output(output: Path, inputs: Iterable[Path]) -> None:
    """Raise :class:`FedkdError` unless predictions can be written to a path without any loss."""
    if output.suffix.lower() not in OUTPUT_SUFFIXES:
        message = f"$key must end in {' or '.join(OUTPUT_SUFFIXES)}, but it is $value."
        raise DataError(message, key="--output", value=str(output))
    if output.resolve() in {file.resolve() for file in inputs}:
        message = "$key would overwrite the input $value."
        raise DataError(message, key="--output", value=str(output), hint="Choose another file.")
    check_writable(output, is_dir=False)
    if output.exists() and output.stat().st_size and not _has_predictions(output):
        raise DataError(
            "$key would overwrite $value, which holds something other than predictions.",
            key="--output",
            value=str(output),
            code="foreign_files",
            hint="Choose another file.",
        )


def write_output(table: Any, output: Path) -> None:
    """Write a DataFrame atomically. A file that it replaces keeps its links and permissions.

    Raises:
        DataError: If the file cannot be written.
    """
    write = _write_csv if output.suffix.lower() == ".csv" else _write_parquet
    try:
        permissions = stat.S_IMODE(output.stat().st_mode) if output.exists() else 0o666
        with atomic_open(output.resolve(), permissions) as file:
            write(table, file)
    except OSError as error:
        raise DataError(
            f"Cannot write $value ({error.strerror or error}). Any earlier file is unchanged.",
            key="--output",
            value=str(output),
            code="not_writable",
            hint="Free some space, or choose another path.",
        ) from error


def _has_predictions(file: Path) -> bool:
    """Return whether a file has the columns that we write, and none that a user has appended."""
    import pyarrow.parquet as pq  # noqa: PLC0415  # slow import

    names: list[str] = []
    with suppress(ValueError, OSError, csv.Error):
        if file.suffix.lower() == ".parquet":
            names = pq.read_schema(file).names
        else:
            with file.open(encoding="utf-8", newline="") as lines:
                names = next(csv.reader(lines))
    scores = list(dropwhile("prediction".__ne__, names))[1:]
    has_scores = bool(scores) and all(name.startswith(_SCORE_PREFIXES) for name in scores)
    return has_scores and "row" in names[:2]


def _write_csv(table: Any, file: IO[bytes]) -> None:
    guarded = table.copy(deep=False)
    for name in table.select_dtypes(exclude=["number", "bool", "datetime", "datetimetz"]):
        guarded[name] = table[name].astype(object).map(_guard_text, na_action="ignore")
    guarded.to_csv(file, index=False, header=list(map(guard_formula, table.columns)))


def _guard_text(cell: object) -> str:
    return guard_formula(str(cell))


def _write_parquet(table: Any, file: IO[bytes]) -> None:
    import pandas as pd  # noqa: PLC0415  # slow import

    # Parquet needs one type per column, but IDs may be numbers in one file and text in another.
    kinds = {name: pd.api.types.infer_dtype(table[name]) for name in table.columns}
    mixed = {name: "string" for name, kind in kinds.items() if kind.startswith("mixed")}
    table.astype(mixed).to_parquet(file, index=False)
