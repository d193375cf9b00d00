"""Detection of columns whose cells are sets, such as "I10;E11.9" or the ticked boxes "2,7"."""

from collections import Counter, defaultdict
from collections.abc import Sequence

import numpy as np

from fedkd.columns.cells import Cells
from fedkd.data.schema.cells import (
    possible_numbers,
    split_amount,
    split_items,
    strip_limit,
)
from fedkd.data.schema.model import MAX_INTEGER_CODES
from fedkd.text import MISSING_SPELLINGS

_DELIMITERS = ";|,"
_NUM_PROBES = 2000  # rows
_MIN_REPEATS = 3  # distinct cells that have an item
_MAX_ITEM_WORDS = 4  # on average. Longer items are the clauses of a text.
_MIN_UNSORTED_PAIRS = 30  # Among so many measurements, some would be like "3,3" or "3,0".


def find_delimiter(cells: Cells) -> str:
    """Return what splits the cells into a small, repeating vocabulary, or "" if nothing does.

    The usual delimiter comes first. Another site or a later file may use another, so those follow,
    unless they are part of an item such as "diabetes, type 2".

    Example:
        >>> from itertools import combinations
        >>> from fedkd.columns.cells import to_cells
        >>> find_delimiter(to_cells([*"abcde", *map(";".join, combinations("abcde", 2))]))
        ';|,'
    """
    if len(cells) > _NUM_PROBES:
        cells = cells.select(np.linspace(0, len(cells) - 1, _NUM_PROBES).astype(np.int64))
    delimiters = list(filter(cells.has_substring, _DELIMITERS))
    if not delimiters:
        return ""
    texts = {str(cell).strip() for cell in cells.coded.values}.difference(MISSING_SPELLINGS)
    if any(
        text.startswith(("[", "(", "{")) and text.endswith(("]", ")", "}"))
        for text in texts
        if "," in text
    ):
        return ""  # intervals, vectors or Python's lists
    for delimiter in delimiters:
        sets = [split_items(text, delimiter) for text in texts]
        if _are_sets(sets) and not (delimiter == "," and _are_numbers(texts)):
            items = {item for cell in sets for item in cell}
            others = _DELIMITERS.replace(delimiter, "")
            return delimiter + "".join(other for other in others if _separates(other, items))
    return ""


def _separates(delimiter: str, items: set[str]) -> bool:
    """Return whether most of what ``delimiter`` would cut out of the items is an item too."""
    parts = [part for item in items if delimiter in item for part in split_items(item, delimiter)]
    return 3 * sum(part in items for part in parts) >= 2 * len(parts)


def _are_sets(cells: Sequence[list[str]]) -> bool:
    """Judge the items of the distinct cells. Tuples, such as "Smith, Ann", keep their positions."""
    if sum(len(items) > 1 for items in cells) <= MAX_INTEGER_CODES or len(set(map(len, cells))) < 2:
        return False
    counts = Counter(item for items in cells for item in set(items))
    positions = defaultdict(set)
    for items in cells:
        for position, item in enumerate(items):
            positions[item].add(position)
    repeating = [item for item, count in counts.items() if count >= _MIN_REPEATS]
    return (
        2 * sum(counts[item] for item in repeating) > counts.total()
        and 2 * sum(len(positions[item]) > 1 for item in repeating) >= len(repeating)
        and sum(len(item.split()) for item in counts) <= _MAX_ITEM_WORDS * len(counts)
    )


def _are_numbers(texts: set[str]) -> bool:
    """Return whether the commas are more likely decimal or thousands marks than delimiters."""
    amounts = [split_amount(strip_limit(text)) for text in texts if "," in text]
    numbers = [amount[0] for amount in amounts if amount and possible_numbers(amount[0])]
    if len(numbers) < 0.9 * len(amounts):
        return False
    pairs = [number.split(",") for number in numbers]
    if not all(len(p) == 2 and "".join(p).isdecimal() and len(p[1]) < 3 for p in pairs):
        return True
    if 2 * sum(second in texts for _, second in pairs) < len(pairs):
        return True  # An option is also ticked alone.
    if any(first == second or second[0] == "0" for first, second in pairs):
        return True
    are_sorted = all(int(first) < int(second) for first, second in pairs)
    if are_sorted:
        return len({first for first, _ in pairs}) < _MIN_REPEATS
    return len(pairs) < _MIN_UNSORTED_PAIRS
