"""A user-defined teacher function for ``model = "callable"``."""

MOODS = ("joy", "excitement", "anger", "fear", "sadness", "boredom", "calm")


def guess_moods(texts: list[str]) -> list[dict[str, float]]:
    """Score each mood by the count of its first letter, or abstain with zeros for some texts."""
    predictions = []
    for text in texts:
        counts = [(len(text) % 8 > 0) * (1 + text.count(mood[0])) for mood in MOODS]
        predictions.append(
            {mood: n / max(sum(counts), 1) for mood, n in zip(MOODS, counts, strict=True)}
        )
    return predictions


def guess_sentiment(texts: list[str]) -> list[dict[str, float]]:
    """Consider longer texts more positive."""
    return [{"neg": 20 / (20 + len(text)), "pos": len(text) / (20 + len(text))} for text in texts]


def guess_some_sentiments(texts: list[str]) -> list[dict[str, float]]:
    """Like :func:`guess_sentiment`, but abstain on about every fifth text."""
    pairs = zip(texts, guess_sentiment(texts), strict=True)
    return [row if sum(text.encode()) % 5 else dict.fromkeys(row, 0.0) for text, row in pairs]
