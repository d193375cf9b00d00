"""The typical names of columns and of ordered classes, and the search for a column of texts."""

import tomllib
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from fedkd.columns.names import IDENTIFIER, matches
from fedkd.errors import Notice
from fedkd.text import approximate_words

_PATTERNS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
NAMES = _PATTERNS["columns"]
TABLE_NAMES = _PATTERNS["table"]
SCALES = _PATTERNS["scales"]
DOMAINS = [f"{name}( name| id)?" for name in NAMES["domain"]]
_NUM_PROBES = 1000  # rows


def is_metadata(name: str) -> bool:
    """Return whether a name suggests an ID, a time or an origin rather than content."""
    is_internal = name.startswith("_") or name.endswith(".suggestion")
    return is_internal or matches(name, NAMES["metadata"], NAMES["export"], *DOMAINS)


def only_match(*rankings: Sequence[str]) -> str | None:
    """Return the name in the first non-empty list, or None if that list has several."""
    names: Sequence[str] = next(filter(None, rankings), ())
    return names[0] if len(names) == 1 else None


def count_words(texts: Iterable[str]) -> int:
    """Count the words of some texts, without their numbers."""
    return sum(word[0].isalpha() for word in approximate_words(" ".join(texts)))


def choose_text_column(words_per_row: Mapping[str, float]) -> str | None:
    """Return the column with the most typical name, or else with by far the most words, if any."""
    words = {name: count for name, count in words_per_row.items() if not is_metadata(name)}
    named = [[name for name in words if matches(name, typical)] for typical in NAMES["text"]]
    return only_match(*named, [n for n in words if 1.5 * words[n] > max(words.values())])


def find_text_column(columns: Mapping[str, Iterable[Any]]) -> str | None:
    """Return the column with a source's texts, whatever its heading, or None if that is unclear.

    Repeated cells count once, so that a category is no text even if its name has several words.

    Example:
        >>> find_text_column({"id": ["a 1", "b 2"], "note": ["Too late", "Fine"]})
        'note'
    """
    words = {}
    for name, column in columns.items():
        cells = list(islice(column, _NUM_PROBES))
        count = count_words({cell for cell in cells if isinstance(cell, str)})
        is_text = count > len(cells) or (count and matches(name, *NAMES["text"]))
        if is_text and not matches(name, NAMES["person"]):
            words[name] = count / len(cells)
    prose = {name: count for name, count in words.items() if not matches(name, IDENTIFIER)}
    return choose_text_column(prose or words)


def describe_text_column(origin: str, found: str, expected: str) -> Notice:
    """Return the warning that the source ``origin`` has the heading ``found`` for ``expected``."""
    text = f"{origin} has no column {expected!r}, so its column {found!r} is read as the text."
    return Notice(text, code="other_text_column", column=found)
