"""The labels that only mark a row as unlabeled, such as scikit-learn's -1."""

import re
from collections.abc import Collection, Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.schema.cells import is_missing, is_missing_word

CODES = (-1, -9, -99, -100, -999, -9999, -99999)  # -100 is PyTorch's `ignore_index`.
HIGH_CODES = (99, 999, 9999, 99999)
MAX_SCALE = 20  # The end of a scale beyond which a high code is no class.
_MAX_SPARSE_SCALE = 10  # Likewise, if the data lack some of its levels.
_SURVEY_CODE = re.compile(r"9+[678]|77+|88+")  # Beside 99, "refused" and "don't know" have these.
_NUMBER = re.compile(r"[+-]?\d+(\.\d+)?", re.ASCII)
_RATING = re.compile(r"[+-]?\d|[★⭐]")
_WORD = re.compile(
    r"[\[(<_]*((un|not?[ _-]?)(label(l?ed)?|annotated|rated)|no[ _-]rating|unsup|tbd)[\])>_]*"
    r"|nan|<na>"
    r"|#(n/a|div/0!|value!|ref!|name\?|num!|null!)",  # the errors of a spreadsheet's formulas
    re.IGNORECASE,
)


def find_unlabeled(
    labels: Collection[str], *, declared: Collection[str] = (), is_table: bool = False
) -> set[str]:
    """Return the labels that are no classes, but mark rows as unlabeled.

    A code such as -1 is one if no class is negative, and it is not the lower end of -1, 0 and 1.
    One such as 99 is if the classes are few, and any numbers among them form a short scale.
    A word such as "unknown" may be a class like "other". It is a marker only among numbered
    classes, or beside the two outcomes of a table.

    Args:
        labels: The distinct labels of all sites. At least two of them remain classes.
        declared: The classes that settings, a source or a parent list. They are never markers.
        is_table: Whether the inputs are table rows.

    Example:
        >>> find_unlabeled(["-1", "0", "1", "2"]), find_unlabeled(["-1", "0", "1"])
        ({'-1'}, set())
        >>> find_unlabeled(["1", "2", "5", "99"]), find_unlabeled(["9", "19", "99"])
        ({'99'}, set())
    """
    free = set(labels).difference(declared)
    markers = set(filter(_WORD.fullmatch, free))
    if not any(label.endswith(("+", "!")) for label in labels):  # Otherwise, they are symbols too.
        markers |= free & {"-", "?"}
    spelled = {label: label.replace("−", "-") for label in labels}
    numbers = {label: float(text) for label, text in spelled.items() if _NUMBER.fullmatch(text)}
    codes = {label for label in free if numbers.get(label) in CODES}
    others = [number for label, number in numbers.items() if label not in codes]
    for code in codes:
        is_scale = len(others) <= 2 and max(others, default=0) == -numbers[code]
        if min(others, default=0) >= 0 and not is_scale:
            markers.add(code)
    words = set(filter(is_unknown_outcome, free))
    high = {label for label in free if numbers.get(label) in HIGH_CODES}
    high |= {label for label in free if high and _SURVEY_CODE.fullmatch(label)}
    scale = set(labels) - markers - words - high
    end = max((abs(numbers.get(label, 0)) for label in scale), default=0)
    if len(scale) <= MAX_SCALE + 1 and end <= max(_MAX_SPARSE_SCALE, len(scale)):
        markers |= high
    rest = set(labels) - markers - words
    if (is_table and len(rest) == 2) or all(map(_RATING.match, rest)):
        markers |= words
    return markers if len(set(labels) - markers) >= 2 else set()


def blank_codes(target: Float64Array, edges: Sequence[float]) -> Float64Array:
    """Replace the codes in a quantity by NaN, unless its bins' ``edges`` come near them.

    Example:
        >>> blank_codes(np.array([3.0, -1.0]), [0, 5, 9]).tolist()
        [3.0, nan]
    """
    codes = (*(CODES if edges[0] >= 0 else ()), *(HIGH_CODES if edges[-1] <= MAX_SCALE else ()))
    return np.where(np.isin(target, codes), np.nan, target)


def is_unknown_outcome(name: str) -> bool:
    """Return whether a label says that the outcome is not known. "None" is one, like "mild"."""
    is_code = re.fullmatch(r"-9{2,}", name) is not None
    return name.lower() != "none" and (is_missing(name) or is_missing_word(name) or is_code)
