"""What was said before: an utterance read with the last ones of its dialogue.

As in KNOT's published code, which reads up to eight, latest first.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

SEPARATOR = " [SEP] "


def join_context(
    texts: Sequence[str], dialogues: Sequence[str], turns: Sequence[str], count: int
) -> tuple[list[str], list[int]]:
    """Return each text with up to ``count`` earlier ones of its dialogue behind it.

    Args:
        texts: the utterances; an empty one stays empty and is nobody's context.
        dialogues: name of the dialogue of each.
        turns: its number there, in any order of rows; equal numbers go by the order of rows.
        count: how many earlier ones at most.

    Returns:
        The texts, and the positions of those without a dialogue or a number.
    """
    joined, lost = list(texts), []
    members: dict[str, list[tuple[float, int]]] = defaultdict(list)
    for row, (dialogue, turn) in enumerate(zip(dialogues, turns, strict=True)):
        number = _number(turn)
        if not dialogue or number is None:
            lost.append(row)
        elif texts[row]:
            members[dialogue].append((number, row))
    for rows in members.values():
        order = [row for _, row in sorted(rows)]
        for place, row in enumerate(order):
            before = order[max(0, place - count) : place]
            joined[row] = SEPARATOR.join(texts[at] for at in (row, *reversed(before)))
    return joined, lost


def _number(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None
