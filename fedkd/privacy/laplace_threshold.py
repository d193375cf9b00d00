"""Words with noisy document counts, and a threshold below which a word stays at home.

Proof. With one document more, at most ``cap`` counts rise by 1, so Laplace noise of scale cap/ε
costs ε on the words that both clients hold (Dwork et al. 2006). The other words, at most ``cap``,
have the count 1, and each passes T = 1 + (cap/ε) ln(cap / 2δ) with probability
½ exp(−(T − 1) ε/cap) = δ/cap: with at most δ the list shows any of them (Korolova et al., WWW 2009;
Gopi et al., ICML 2020). A higher threshold and rounding afterwards change nothing in this.
Sensitivity: cap in absolute sum. Event: ε, which is Laplace of 1/ε times that, and δ, once a list.
Unit: one document, added or removed.
"""

from __future__ import annotations

import math
from typing import Final

from fedkd._utils.arrays import Float64Array
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream

NAME: Final = "laplace-threshold"
UNIT = "document"


def threshold(epsilon: float, delta: float, max_words_per_doc: int) -> float:
    """Return the least noisy count with which a word may leave, 1 or more."""
    return max(1.0, 1 + max_words_per_doc / epsilon * math.log(max_words_per_doc / (2 * delta)))


def event(epsilon: float, delta: float) -> PrivacyEvent:
    """Return what one list of words costs."""
    return PrivacyEvent(NAME, 1 / epsilon, delta=delta)


def add_noise(
    counts: Float64Array, epsilon: float, max_words_per_doc: int, stream: NoiseStream
) -> Float64Array:
    """Return document counts of words with Laplace noise.

    Args:
        counts: how many documents hold each word, (words,).
        epsilon: what the whole list may cost.
        max_words_per_doc: most words that one document was counted for.
        stream: what the noise is drawn from.
    """
    return counts + max_words_per_doc / epsilon * stream.laplace(counts.shape)
