"""The categories and words of a table that are common enough to be named in a report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from fedkd._utils.columns import Coded
from fedkd._utils.text import find_words
from fedkd.data.schema.model import DataSchema

MIN_PEOPLE_TO_NAME = 20


def find_common_values(
    schema: DataSchema, arrays: Mapping[str, Any], groups: Sequence[str] = ()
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
        cells = Coded.of(arrays[column.name])
        if column.kind == "text":
            counts = count_words(cells, groups)
            declared = column.vocabulary or ()
        else:
            counts = cells.counter(groups)
            declared = column.levels or ()
        values = {value for value, count in counts.items() if count >= MIN_PEOPLE_TO_NAME}
        if schema.origin == "declared":
            values.update(declared)
        common[column.name] = sorted(values)
    return common


def count_words(texts: Coded, groups: Sequence[str] = ()) -> Counter[str]:
    """Count the rows that have each lowercase word, or the distinct ``groups`` of these rows."""
    words = texts.apply(lambda text: tuple(set(find_words(text))))
    if not len(groups):
        return Counter(chain.from_iterable(words))
    owned = {(person, word) for person, row in zip(groups, words, strict=True) for word in row}
    return Counter(word for _, word in owned)


def hide_rare_values(values: Sequence[str], common: Sequence[str]) -> list[str]:
    """Replace the values that are not ``common`` by their position. "" means missing, and is kept.

    Example:
        >>> hide_rare_values(["north", "Quill ward", ""], common=["north"])
        ['north', '(rare value 2)', '']
    """
    shown = {"", *common}
    return [value if value in shown else f"(rare value {i})" for i, value in enumerate(values, 1)]
