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
from dataclasses import dataclass
from typing import Final

from fedkd._utils.arrays import Float64Array
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseStream

NAME: Final = "laplace-threshold"
UNIT = "document"


@dataclass(frozen=True)
class WordNoise:
    """Thresholded Laplace mechanism for word counts, with document-level (ε, δ)-DP.

    To bound the sensitivity, only a document's first ``max_words_per_doc`` distinct words count.
    """

    epsilon: float
    delta: float
    max_words_per_doc: int

    @property
    def threshold(self) -> float:
        """Minimum noisy count for a word to be released (at least 1)."""
        sensitivity = self.max_words_per_doc
        return max(1.0, 1 + sensitivity / self.epsilon * math.log(sensitivity / (2 * self.delta)))

    @property
    def stream_id(self) -> str:
        """The DP parameters as a string that seeds the noise; reformatting it changes the noise."""
        return (
            f"WordNoise(epsilon={self.epsilon}, delta={self.delta}, cap={self.max_words_per_doc})"
        )

    @property
    def event(self) -> PrivacyEvent:
        """Privacy cost of one release of word counts."""
        return PrivacyEvent(NAME, 1 / self.epsilon, delta=self.delta)

    def add_noise(self, counts: Float64Array, stream: NoiseStream) -> Float64Array:
        """Add Laplace noise of scale ``max_words_per_doc / epsilon`` to document frequencies.

        Args:
            counts: Number of documents that contain each word, shape (num_words,).
            stream: Source of the noise.
        """
        return counts + self.max_words_per_doc / self.epsilon * stream.laplace(counts.shape)
