"""Matching of cells to categories, which keep their spelling: "0389" is not "389"."""

import ast
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress

from fedkd.text import MISSING_SPELLINGS, to_text

_DECIMAL = re.compile(r"([-+]?)([0-9]+)(\.[0-9]*|,[0-9]{0,2})?")  # "1,000" may be a thousand
_BYTES = re.compile(r"b'([^'\\]|\\x[0-9a-f]{2})*'")
_BOOLEANS = {"false": "0", "true": "1"}


def category_name(cell: object) -> str:
    """Return a cell as it is spelled, or "" if it is missing.

    Example:
        >>> [category_name(cell) for cell in (" 01", "250.0", 250.0, "NA")]
        ['01', '250.0', '250', '']
    """
    text = str(cell).strip()
    if text in MISSING_SPELLINGS:
        return ""
    return text if isinstance(cell, str) else text.removesuffix(".0")


def plain_spelling(text: str) -> str:
    """Return a text with composed accents and single, ordinary spaces."""
    return " ".join(unicodedata.normalize("NFC", text).split())


def merge_letter_cases(
    sites: Iterable[Iterable[str]], known: Collection[str] = ()
) -> dict[str, str]:
    """Return the spelling of most sites for each name that others have in another letter case.

    The first site breaks a tie. A site that has two such names tells them apart, so those stay.
    The ``known`` names, such as a parent's classes, keep their spelling against any majority.

    Example:
        >>> merge_letter_cases([["ill", "AA", "aa"], ["ILL", "Aa"]])
        {'ILL': 'ill'}
        >>> merge_letter_cases([["Ill"], ["ill"], ["ill"]])
        {'Ill': 'ill'}
        >>> merge_letter_cases([["Ill"], ["Ill"]], known=["ill"])
        {'Ill': 'ill'}
    """
    spellings = defaultdict(list)
    distinct: set[str] = set()
    for names in map(set, [known, *sites]):
        counts = Counter(map(str.lower, names))
        distinct.update(key for key, count in counts.items() if count > 1)
        for name in names:
            spellings[name.lower()].append(name)
    merged: dict[str, str] = {}
    for key, own in spellings.items():
        usual = own[0] if own[0] in known else Counter(own).most_common(1)[0][0]
        merged |= {name: usual for name in own if name != usual and key not in distinct}
    return merged


class CategoryMatcher:
    """Finds a cell's category: by its spelling, or as the only one with its value or its letters.

    Args:
        levels: The known categories. Even "NA" is one if it is listed.
        missing_codes: Further cells that mean "missing".

    Example:
        >>> matcher = CategoryMatcher(["01", "0389", "389"], ["-9"])
        >>> [matcher.match(cell) for cell in (1, "0389", "00389", -9.0)]
        ['01', '0389', '00389', None]
        >>> [CategoryMatcher(["yes", "AA", "aa"]).match(cell) for cell in ("YES", "Aa")]
        ['yes', 'Aa']
    """

    def __init__(self, levels: Iterable[str], missing_codes: Iterable[str] = ()) -> None:
        self._by_spelling: dict[str, str | None] = dict.fromkeys(missing_codes)
        self._by_spelling |= dict.fromkeys(MISSING_SPELLINGS, "")
        listed = {level.strip(): level for level in levels}
        self._by_spelling |= {_decoded(name): level for name, level in listed.items()} | listed
        equal = defaultdict(set)
        for spelling, level in self._by_spelling.items():
            equal[_pattern(spelling)].add(level)
        self._by_value = {key: found.pop() for key, found in equal.items() if len(found) == 1}
        for marker in set(MISSING_SPELLINGS).difference(listed):  # "none" is not "None".
            self._by_value.pop(_pattern(marker), None)

    def match(self, cell: object) -> str | None:
        """Return the category, "" if missing, None for a missing code, or else the cell's name."""
        text = cell.strip() if isinstance(cell, str) else category_name(cell)
        if text in self._by_spelling:
            return self._by_spelling[text]
        return self._by_value.get(_pattern(text), text) if self._by_value else text

    def patterns(self) -> dict[str, str]:
        """Return an RE2 expression for the strings that match each category, and "" (missing)."""
        options = defaultdict(list)
        for spelling, level in self._by_spelling.items():
            options[level or ""].append(re.escape(spelling))
        for pattern, level in self._by_value.items():
            options[level or ""].append(pattern)
        return {level: rf"[\s\pZ]*({'|'.join(own)})[\s\pZ]*" for level, own in options.items()}


def _decoded(name: str) -> str:
    """Return the text of a category such as "b'N'", which stored schemas have for bytes."""
    if _BYTES.fullmatch(name):
        with suppress(SyntaxError, TypeError, ValueError):
            return to_text(ast.literal_eval(name))
    return name


def _pattern(text: str) -> str:
    """Return an expression for all spellings of a value. Equal values have equal expressions."""
    if number := _number_pattern(text):
        return number
    words = plain_spelling(text.lower())
    forms = dict.fromkeys([words, unicodedata.normalize("NFD", words)])
    spaced = (r"[\s\pZ]+".join(map(re.escape, form.split())) for form in forms)
    return f"(?i:{'|'.join(spaced)})"


def _number_pattern(text: str) -> str:
    """Return an expression for all spellings of a number or boolean, or "" for other text.

    Equal numbers have equal expressions. Unlike floats, these tell codes of any length apart.
    """
    match = _DECIMAL.fullmatch(_BOOLEANS.get(text.lower(), text))
    if not match:
        return ""
    sign = "-" if match[1] == "-" else r"\+?"
    whole = match[2].lstrip("0") or "0"
    fraction = (match[3] or "")[1:].rstrip("0")
    endings = [rf"\.{fraction}0*"]
    if len(fraction) <= 2:
        endings.append(f",{fraction}" + "0?" * (2 - len(fraction)))
    pattern = f"{sign}0*{whole}({'|'.join(endings)})"
    if fraction:
        return pattern
    words = [f"(?i:{word})" for word, digit in _BOOLEANS.items() if digit == whole and sign != "-"]
    return "|".join([f"{pattern}?", *words])
