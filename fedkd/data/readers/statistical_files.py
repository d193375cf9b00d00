"""Reader for the files of Stata and SAS.

pandas has readers too, but in a transport file they turn 0 into 5e-79, leave dates as numbers and
can lose the last row. They also refuse Stata's value labels unless all are distinct.

Stata's value labels are read, and its ``.a`` to ``.z`` are missing. SAS's format catalogs are
not read.
"""

import mmap
import re
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyreadstat

from fedkd.data.readers.rows import pack_stored
from fedkd.data.readers.tables import AllColumns, ColumnNames, RawTable
from fedkd.data.schema.cells import NamedNumber, is_missing_word
from fedkd.errors import DataError

_READERS: dict[str, Callable[..., Any]] = {
    ".dta": pyreadstat.read_dta,
    ".xpt": partial(pyreadstat.read_xport, encoding="LATIN1"),  # keeps the bytes for `_decode`
    ".sas7bdat": pyreadstat.read_sas7bdat,
}
_EPOCH = datetime(1960, 1, 1)
# pyreadstat knows only some display formats of dates. Its `extra_date_formats` would stay in effect
# for the whole process. Each function converts a stored number, and the first match counts.
_DATE_FORMATS: dict[str, Callable[[float], datetime]] = {
    r"%-?t[cC].*": lambda n: _EPOCH + timedelta(milliseconds=n),
    r"%-?t?d.*": lambda n: _EPOCH + timedelta(days=n),
    r"%-?tw.*": lambda n: _add_months(n // 52 * 12) + timedelta(weeks=n % 52),
    r"%-?tm.*": lambda n: _add_months(n),  # noqa: PLW0108  # defined below
    r"%-?tq.*": lambda n: _add_months(3 * n),
    r"%-?th.*": lambda n: _add_months(6 * n),
    r"(DT(MONYY|WKDATX|YEAR|YYQC)|NLDATM[A-Z]*|EURDFDT|(E|B|IS)8601(D[NTXZ]|LX))[\d.]*": (
        lambda n: _EPOCH + timedelta(seconds=n)
    ),
    r"(MONYY|YYMON|WORDDAT[EX]|JULIAN|NLDATE[A-Z]*|EURDF(DD|DE|MY|WDX|WKX)|YEAR|WEEK[UVW]"
    r"|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?)[\d.]*": (
        lambda n: _EPOCH + timedelta(days=n)
    ),
}
_NO_ANSWER = re.compile(
    r"refus|declin|applica|answer|respon[ds]|asked|know|miss|skip", re.IGNORECASE
)
_MISSING_CODE = re.compile(r"-.*|9+[6-9]")
_TABLE_NAME = re.compile(rb"DSC(?:RPTR|PTV8) HEADER RECORD!{7}.{32}SAS {5}(\w+?)(?: |SASDATA)")


def read_statistical_file(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    """Read the selected variables. A value that has a label is replaced by it."""
    suffix = path.suffix.lower()
    if suffix == ".xpt":
        _refuse_several_tables(path, origin)
    try:
        variables, metadata = _READERS[suffix](str(path), output_format="dict")
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError) as error:
        raise ValueError(str(error)) from error
    names = list(variables)
    headings = list(map(_decode, names)) if suffix == ".xpt" else names
    values = {}
    literal = {}
    for key, index in columns.find(headings, origin).items():
        name = names[index]
        cells = variables[name]
        kind = metadata.readstat_variable_types[name]
        if kind == "float":
            cells = [_shorten_float(cell) if isinstance(cell, float) else cell for cell in cells]
        elif kind == "string" and suffix == ".xpt":
            cells = [cell and _decode(cell) for cell in cells]
        labels = metadata.variable_value_labels.get(name, {})
        stored = [labels.get(cell) or cell for cell in cells] if labels else cells
        values[key] = pack_stored(stored, columns)
        if key in ("group", "text") and not isinstance(columns, AllColumns):
            continue  # Privacy budgets recognize people and texts by these.
        to_date = _date_converter(metadata.original_variable_types[name] or "")
        if to_date or labels:
            literal[key] = values[key]
            may_infer = columns.infer_types and columns.infer_labels and key != "label"
            shown = (
                _to_dates(stored, to_date) if to_date else _label(cells, labels, infer=may_infer)
            )
            values[key] = pack_stored(shown, columns)
    return RawTable(tuple(columns.name(headings)), values, literal_values=literal)


def _refuse_several_tables(path: Path, origin: str) -> None:
    """Refuse a library of tables, whose later ones ReadStat would take for rows of the first."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        names = [name.decode() for name in _TABLE_NAME.findall(content)]
    if len(names) > 1:
        raise DataError(
            "The transport file has several tables: $value.",
            value=names,
            file=origin,
            code="several_tables",
            hint="Export the one that you need to a file of its own.",
        )


def _decode(text: str) -> str:
    """Decode a string of a transport file, which names no encoding, as UTF-8 or Windows-1252."""
    if text.isascii():
        return text
    stored = text.encode("latin-1")
    with suppress(UnicodeDecodeError):
        return stored.decode()
    return stored.decode("cp1252", "replace")


def _label(cells: list[Any], labels: Mapping[Any, str], *, infer: bool) -> list[Any]:
    """Replace numbers with their labels, in a way that leaves a quantity its numbers.

    Args:
        cells: The stored numbers.
        labels: The labels of some or all of them.
        infer: Whether the cells may show that they are a quantity: most distinct ones then have no
            label. Otherwise, only a schema can say so.
    """
    counts = Counter(labels.values())
    named = {n: text for n, text in labels.items() if counts[text] == 1 and _is_amount(n, text)}
    distinct = set(cells) - {None}
    is_quantity = infer and len(distinct - labels.keys()) > len(distinct & named.keys())
    shown = dict(labels) | {n: n if is_quantity else NamedNumber.of(t, n) for n, t in named.items()}
    return [shown.get(cell) or cell for cell in cells]


def _is_amount(number: object, label: str) -> bool:
    """Return whether a labeled value can be a measurement, unlike a code for a missing answer.

    Example:
        >>> _is_amount(0, "None"), _is_amount(8, "eight or more"), _is_amount(9, "Refused")
        (True, True, False)
    """
    is_missing = _NO_ANSWER.search(label) or (is_missing_word(label) and label.lower() != "none")
    is_code = isinstance(number, str) or _MISSING_CODE.fullmatch(f"{number:.0f}")
    return bool(label) and not (is_missing or is_code)


def _date_converter(display: str) -> Callable[[float], datetime] | None:
    return next((f for pattern, f in _DATE_FORMATS.items() if re.fullmatch(pattern, display)), None)


def _to_dates(cells: list[Any], convert: Callable[[float], datetime]) -> list[Any]:
    """Convert the cells that are still numbers, unless they are beyond the calendar."""

    def to_date(cell: object) -> object:
        with suppress(OverflowError, ValueError):
            return convert(cell) if isinstance(cell, int | float) else cell
        return cell

    return list(map(to_date, cells))


def _add_months(count: float) -> datetime:
    years, months = divmod(int(count), 12)
    return _EPOCH.replace(year=_EPOCH.year + years, month=months + 1)


def _shorten_float(cell: float) -> float:
    """Undo the widening of a 32-bit float, which makes 0.10000000149 of 0.1."""
    return float(str(np.float32(cell)))
