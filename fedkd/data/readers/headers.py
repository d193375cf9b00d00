"""Location of the header in a CSV file or a sheet, below any title, comments and empty rows.

A record is a row as a list of strings. The functions only see the first records of a file.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import dropwhile, zip_longest

from fedkd.data.readers.tables import ColumnNames

Record = Sequence[str]
NUM_PROBED_RECORDS = 200
_NUM_PROBED_COLUMNS = 1000
_MIN_ROW_NAMES = 3  # One or two rows may each have a stray delimiter instead.
_NUMBER_OR_DATE = re.compile(r"[-+<>]?[\d.,]*\d([eE][-+]?\d+|[-/.: \dT]*)")


def find_header(splits: Mapping[str, Sequence[Record]], columns: ColumnNames) -> tuple[str, int]:
    """Return the delimiter, and the index of the header among the records that it gives.

    The shape of the table decides, unless another record has the expected names. Under DP, only
    names count, since a row must not affect how the others are read.

    Args:
        splits: The first records under each possible delimiter. A tie goes to the earlier one.
        columns: The columns to look for.
    """
    if not columns.infer_labels:
        return _find_named(splits, columns) or _first_record(splits)
    guesses = {delimiter: _guess_header(records) for delimiter, records in splits.items()}
    delimiter = max(splits, key=lambda d: _rate_header(splits[d], guesses[d]))
    index = guesses[delimiter]
    header = splits[delimiter][index]
    if len(header) > 1 and columns.is_header(header):
        return delimiter, index
    return _find_named(splits, columns) or (delimiter, index)


def has_row_names(header: Record, rows: Sequence[Record], *, is_escaped: bool) -> bool:
    """Return whether each row starts with a name that has no heading, as R writes tables.

    Args:
        header: The header.
        rows: The records below it.
        is_escaped: Whether the file's format makes a stray delimiter in a cell unlikely.

    Example:
        >>> has_row_names(["age", "ill"], [["p1", "63", "yes"]], is_escaped=True)
        True
    """
    rows = list(filter(is_filled, rows))
    width = len(header)
    if width < 2 or any(len(row) != width + 1 for row in rows) or not any(r[-1] for r in rows):
        return False
    names = {row[0] for row in rows}
    are_ids = len(rows) >= _MIN_ROW_NAMES and not any(" " in name for name in names)
    return len(names) == len(rows) and (is_escaped or are_ids)


def is_filled(record: Record) -> bool:
    """Return whether a record has any cell that is not blank."""
    return any(map(str.strip, record))


def _find_named(
    splits: Mapping[str, Sequence[Record]], columns: ColumnNames
) -> tuple[str, int] | None:
    for index, records in enumerate(zip_longest(*splits.values(), fillvalue=())):
        for delimiter, record in zip(splits, records, strict=True):
            if columns.is_header(record):
                return delimiter, index
    return None


def _first_record(splits: Mapping[str, Sequence[Record]]) -> tuple[str, int]:
    """Return the first record that is not blank, under the delimiter that splits it most."""
    first = {
        delimiter: next((index for index, record in enumerate(records) if is_filled(record)), 0)
        for delimiter, records in splits.items()
    }
    return max(first.items(), key=lambda pair: len(splits[pair[0]][pair[1]]))


def _guess_header(records: Sequence[Record]) -> int:
    """Return the index of the first record that names all columns of the rows at the end."""
    rows = {i: r[:_NUM_PROBED_COLUMNS] for i, r in enumerate(records) if is_filled(r)}
    if len(rows) < 2:
        return min(rows, default=0)
    filled = {i: {k for k, cell in enumerate(row) if cell.strip()} for i, row in rows.items()}
    indices = list(rows)
    table = list(dropwhile(lambda i: len(filled[i]) == 1 or _is_comment(rows[i]), indices))
    body = table[len(table) // 2 :] or indices[-1:]
    ((width, _),) = Counter(len(rows[index]) for index in body).most_common(1)
    used = {column for index in body for column in filled[index] if column < width}
    if len(used) < 2:
        return indices[0]
    for index in indices[:-1]:
        is_complete = used - {0} <= filled[index]  # An index has no heading.
        if is_complete and index + 1 in rows and not _is_comment(rows[index]):
            if _has_only_names(rows[index], [rows[i] for i in indices if i > index]):
                return index
            break
    # The headings are numbers, or some are missing. Then only skip what cannot be a header.
    for index in indices[:-1]:
        is_title = len(filled[index]) == 1 and not used - {0} <= filled[index]
        if not is_title and not (_is_comment(rows[index]) and len(filled[index]) < len(used)):
            return index
    return indices[0]


def _is_comment(record: Record) -> bool:
    return record[0].startswith("#") and record[0] != "#"


def _has_only_names(record: Record, rows: Sequence[Record]) -> bool:
    """Return whether no cell is a number, a date or a value that recurs in its column."""
    cells = {column: cell for column, cell in enumerate(record) if cell.strip()}
    if any(_NUMBER_OR_DATE.fullmatch(cell.strip()) for cell in cells.values()):
        return False
    others = (row for row in rows if row != record)  # Joined files repeat their header.
    return not any(cells.get(column) == cell for row in others for column, cell in enumerate(row))


def _rate_header(records: Sequence[Record], index: int) -> tuple[float, ...]:
    """Rate a delimiter by how well the rows fit its header. Higher tuples are better.

    The rows count, since names such as ``k__Bacteria|p__Firmicutes`` can hold more false
    delimiters than there are true ones, and so can numbers with a decimal comma.
    """
    header = records[index]
    lengths = [len(row) for row in records[index + 1 :] if is_filled(row)] or [len(header)]
    width = min(len(header), lengths[0])
    fit = sum(0 <= length - len(header) <= 1 for length in lengths) / len(lengths)
    # A false delimiter leaves the true header in one piece, which then looks like a title.
    is_plausible = _has_only_names(header[:_NUM_PROBED_COLUMNS], ()) or not any(
        map(is_filled, records[:index])
    )
    return len(header) > 1, is_plausible, round(fit, 1), -index, width, len(header)
