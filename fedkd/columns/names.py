"""How column names are compared, and which ones denote IDs."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable

# Patterns for `matches`. Columns of either kind identify a person, or else are categories.
IDENTIFIER = (
    "(.* )?(id|uuid|key|name|surname|address|email|phone)|index|identifier|mrn"
    "|(row|case|record|sample|serial|account) (no|number)"
)
NUMBERED = ".* (no|nr|nbr|number)|nr"
_LINE_BREAK = re.compile(r"[\r\n]")


def column_name(heading: object) -> str:
    r"""Return the name by which a column is found, in files and in memory alike.

    Example:
        >>> column_name(" glucose"), column_name(3), column_name("age\n(years)")
        ('glucose', '3', 'age (years)')
    """
    name = str(heading).strip()
    if "\n" in name or "\r" in name:
        return " ".join(filter(None, map(str.strip, _LINE_BREAK.split(name))))
    return name


def column_key(heading: object) -> str:
    """Return what is left of a name without its letter case, kinds of space and Unicode form."""
    return " ".join(unicodedata.normalize("NFKC", str(heading)).casefold().split())


def name_columns(headings: Iterable[object], known: Iterable[str] = ()) -> list[str]:
    """Give each heading of a table a distinct name. Empty headings stay empty.

    Repeated headings are numbered as ``pandas.read_csv`` does. A heading that differs from a known
    name only in what :func:`column_key` ignores gets that name, unless another one does too.

    Args:
        headings: The table's headings, in order.
        known: The names that settings, a student or other sites use.

    Example:
        >>> name_columns(["AGE", "done", "done", "t", "T"], known=["age", "t"])
        ['age', 'done', 'done.1', 't', 'T']
    """
    names = _number_repeats(list(map(column_name, headings)))
    expected = dict.fromkeys(known)
    present = set(names)
    absent = [name for name in expected if name not in present]
    if not absent:
        return names
    keys = {name: column_key(name) for name in names if name and name not in expected}
    num_headings = Counter(keys.values())
    num_absent = Counter(map(column_key, absent))
    spellings = {
        key: name
        for name in absent
        if num_absent[key := column_key(name)] == num_headings[key] == 1
    }
    return [spellings.get(keys[name], name) if name in keys else name for name in names]


def _number_repeats(names: list[str]) -> list[str]:
    taken = set(names)
    if len(taken) == len(names):
        return names
    numbers: dict[str, int] = {}
    numbered = []
    for name in names:
        new = name
        while name and name in numbers and new in taken:
            numbers[name] += 1
            new = f"{name}.{numbers[name]}"
        numbers.setdefault(name, 0)
        taken.add(new)
        numbered.append(new)
    return numbered


def matches(name: str, *patterns: str) -> bool:
    """Return whether the lowercase words of a name match one of the regular expressions.

    Example:
        >>> matches("StarRating", "star rating"), matches("ward_id", IDENTIFIER)
        (True, True)
    """
    words = re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", " ", name).strip().lower()
    return any(re.fullmatch(pattern, words) for pattern in patterns)
