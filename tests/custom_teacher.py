"""A function that a client has already, as its teacher (``model = "callable"``)."""

from __future__ import annotations

MOODS = ("joy", "excitement", "anger", "fear", "sadness", "boredom", "calm")


def guess_moods(texts: list[str]) -> list[dict[str, float]]:
    """Return a share of each mood by how often its first letter occurs; nothing for some texts."""
    rows = []
    for text in texts:
        counts = [(len(text) % 8 > 0) * (1 + text.count(mood[0])) for mood in MOODS]
        rows.append({mood: n / max(sum(counts), 1) for mood, n in zip(MOODS, counts, strict=True)})
    return rows
