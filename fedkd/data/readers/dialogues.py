"""Dialogue context, as in KNOT's reference code (which appends up to eight previous turns)."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

SEPARATOR = " [SEP] "


def join_context(
    texts: Sequence[str], dialogues: Sequence[str], turns: Sequence[str], count: int
) -> tuple[list[str], list[int]]:
    """Append up to ``count`` previous turns of its dialogue to each text, most recent first.

    Empty texts stay empty and are never used as context. Rows may be in any order, and ties between
    turn numbers are broken by row order.

    Args:
        texts: The utterance of each row.
        dialogues: The dialogue ID of each row.
        turns: The turn number of each row, as written in the file.
        count: Maximum number of previous turns to append.

    Returns:
        The joined texts, and the indices of rows without a dialogue ID or turn number.
    """
    joined = list(texts)
    invalid = []
    members: dict[str, list[tuple[float, int]]] = defaultdict(list)
    for row, (dialogue, turn) in enumerate(zip(dialogues, turns, strict=True)):
        number = _parse_turn(turn)
        if not dialogue or number is None:
            invalid.append(row)
        elif texts[row]:
            members[dialogue].append((number, row))
    for rows in members.values():
        order = [row for _, row in sorted(rows)]
        for position, row in enumerate(order):
            previous = order[max(0, position - count) : position]
            joined[row] = SEPARATOR.join(texts[index] for index in (row, *reversed(previous)))
    return joined, invalid


def _parse_turn(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None
