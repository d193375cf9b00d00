"""How column names are compared, and which ones denote IDs."""

from __future__ import annotations

import re

# Patterns for `matches`. Columns of either kind identify a person, or else are categories.
IDENTIFIER = (
    "(.* )?(id|uuid|key|name|surname|address|email|phone)|index|identifier|mrn"
    "|(row|case|record|sample|serial|account) (no|number)"
)
NUMBERED = ".* (no|nr|nbr|number)|nr"


def column_name(heading: object) -> str:
    """Return the name by which a column is found, in files and in memory alike.

    Example:
        >>> column_name(" glucose"), column_name(3)
        ('glucose', '3')
    """
    return str(heading).strip()


def matches(name: str, *patterns: str) -> bool:
    """Return whether the lowercase words of a name match one of the regular expressions.

    Example:
        >>> matches("StarRating", "star rating"), matches("ward_id", IDENTIFIER)
        (True, True)
    """
    words = re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", " ", name).strip().lower()
    return any(re.fullmatch(pattern, words) for pattern in patterns)
