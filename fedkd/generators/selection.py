"""Select the public texts whose words are most typical of the clients' released word counts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.text import tokenize

# Sums of integers do not depend on their order, or on the last bit of a machine's logarithm.
_WEIGHT_UNIT = 2**16


def rank_texts(pool: Sequence[str], frequencies: Mapping[str, float]) -> Int64Array:
    """Order texts by how much likelier their words are on the clients than in the pool.

    With the clients' word distribution p and the pool's q, each distinct word of a text adds
    log((p + q) / 2q), a smoothed cross-entropy difference (Moore and Lewis, 2010). The sum is
    divided by the square root of their number, so that neither short nor long texts always win.

    Args:
        pool: Public texts.
        frequencies: The number of private texts that contain each released word.

    Returns:
        Indices into ``pool``, the most typical first, shape (len(pool),). Ties keep their order.

    Example:
        >>> rank_texts(["rates rise", "a dull film", "a film"], {"dull": 9, "film": 20})
        array([1, 2, 0])
    """
    texts = [set(tokenize(text)) for text in pool]
    counts = Counter(word for words in texts for word in words)
    public_total = counts.total() + len(counts)  # with a pseudo-count for each word
    private_total = math.fsum(frequencies.values()) or 1.0
    weights = {}
    for word, count in counts.items():
        ratio = frequencies.get(word, 0.0) / private_total * public_total / (count + 1)
        weights[word] = round(_WEIGHT_UNIT * math.log((1 + ratio) / 2))
    scores = [
        sum(weights[word] for word in words) / math.sqrt(len(words)) if words else -math.inf
        for words in texts
    ]
    return np.argsort(-np.array(scores), kind="stable")
