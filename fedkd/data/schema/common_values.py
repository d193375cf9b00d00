"""The categories and words of a table that are common enough to be named in a report."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence

from fedkd._utils.arrays import AnyArray
from fedkd.data.schema.cells import WORD_PATTERN
from fedkd.data.schema.model import DataSchema

MIN_PEOPLE_TO_NAME = 20


def find_common_values(
    schema: DataSchema, arrays: Mapping[str, AnyArray], groups: Sequence[str] = ()
) -> dict[str, list[str]]:
    """List the values of each string column that are declared or that many people have.

    Args:
        schema: The columns. What a drafted schema lists came from private data.
        arrays: The cells of each column, shape (num_rows,).
        groups: The person behind each row, or nothing if each row is another person.

    Returns:
        The categories of each categorical column and the words of each text column, sorted.
    """
    common = {}
    for column in schema.fields:
        if column.is_numeric:
            continue
        cells = arrays[column.name].tolist()
        owned = set(zip(groups or range(len(cells)), cells, strict=True))
        declared = column.levels
        if column.kind == "text":
            owned = {
                (p, word) for p, cell in owned for word in re.findall(WORD_PATTERN, cell.lower())
            }
            declared = tuple(word.lower() for word in column.vocabulary or ())
        counts = Counter(value for _, value in owned)
        values = {value for value, count in counts.items() if count >= MIN_PEOPLE_TO_NAME}
        if schema.origin == "declared":
            values.update(declared or ())
        common[column.name] = sorted(values)
    return common


def hide_rare_values(values: Sequence[str], common: Sequence[str]) -> list[str]:
    """Replace the values that are not ``common`` by their position. "" means missing, and is kept.

    Example:
        >>> hide_rare_values(["north", "Quill ward", ""], common=["north"])
        ['north', '(rare value 2)', '']
    """
    shown = {"", *common}
    return [value if value in shown else f"(rare value {i})" for i, value in enumerate(values, 1)]
