"""Differentially private vocabulary selection by thresholding noisy document frequencies.

The privacy unit is one added or removed document. Each released word list costs (ε, δ).

Proof. Let m be ``max_words_per_doc``. Adding a document increases at most m counts by 1 (L1
sensitivity m), so Laplace noise of scale m/ε gives ε-DP on the words common to both datasets (Dwork
et al., 2006). At most m other words have count 1, and each exceeds T = 1 + (m/ε) ln(m / 2δ) with
probability ½ exp(−(T − 1) ε/m) = δ/m, so the probability of releasing any is at most δ (Korolova et
al., WWW 2009; Gopi et al., ICML 2020). A higher threshold and rounding preserve the guarantee.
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
    """Return the minimum noisy count at which a word is released (at least 1)."""
    return max(1.0, 1 + max_words_per_doc / epsilon * math.log(max_words_per_doc / (2 * delta)))


def event(epsilon: float, delta: float) -> PrivacyEvent:
    """Return the privacy event for releasing one word list."""
    return PrivacyEvent(NAME, 1 / epsilon, delta=delta)


def add_noise(
    counts: Float64Array, epsilon: float, max_words_per_doc: int, stream: NoiseStream
) -> Float64Array:
    """Add Laplace noise of scale ``max_words_per_doc / epsilon`` to document frequencies."""
    return counts + max_words_per_doc / epsilon * stream.laplace(counts.shape)
