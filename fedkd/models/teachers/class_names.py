"""Suggestions for mapping a pretrained classifier's class names to the student's."""

from __future__ import annotations

import re
from collections.abc import Sequence


def are_placeholders(names: Sequence[str]) -> bool:
    """Return whether these are the names that Transformers gives a model without ``id2label``."""
    return all(re.fullmatch(r"LABEL_\d+", name) for name in names)


def match_spellings(names: Sequence[str], class_names: Sequence[str]) -> dict[str, str]:
    """Map the ``names`` that differ from exactly one class only in case or word separators.

    Example:
        >>> match_spellings(["VERY_GOOD", "bad", "other"], ["very good", "bad"])
        {'VERY_GOOD': 'very good'}
    """
    candidates: dict[str, list[str]] = {}
    for name in class_names:
        candidates.setdefault(_normalize(name), []).append(name)
    # A model that has both spellings distinguishes them.
    matches = {name: candidates.get(_normalize(name), []) for name in names}
    return {
        name: found[0]
        for name, found in matches.items()
        if len(found) == 1 and found[0] not in names
    }


def _normalize(name: str) -> str:
    """Lowercase a name and unify the separators between its words. A leading minus sign stays."""
    return re.sub(r"(?<=\w)[-_ ](?=\w)", " ", name.casefold())
