"""Density ratios between a client's private data and the public data.

The ratios are exact unless the teacher is trained with differential privacy. In that case they get
Gaussian noise, charged to the same privacy budget.

How much likelier a public row is among the client's rows than among the public ones,
by a logistic regression that tells them apart (FedAUX, Sattler et al. 2021): with such weights a
mixture of teachers is the best one for a mixture of domains (Mansour et al., NeurIPS 2008). Proof:
words and their weights come from public texts alone and a text has norm 1 at most, so one row more
or less moves the gradient of the summed loss by at most 1, and its minimum, with the penalty
λ‖w‖²/2, by at most 1/λ (Chaudhuri, Monteleoni & Sarwate, JMLR 2011). Gaussian noise of deviation
σ/λ on w is a Gaussian mechanism; the ratios are post-processing. Sensitivity: 1/λ, in Euclidean
norm.

Event: Gaussian of σ. Unit: one private row, added or removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from scipy import sparse
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression

from fedkd._utils.arrays import Float64Array
from fedkd.models.bow.ngrams import WORD_PATTERN
from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.scenario.privacy import PrivacyPolicy

NAME: Final = "noisy-statistic"
LOG_RATIO_NOISE = 0.1  # deviation σ/λ; λ is 1 without noise
# Noise adds up as 1/σ²: a statistic with four times the noise that would spend the whole budget
# takes a sixteenth of what the training could have had.
NOISE_FACTOR = 4.0
DEFAULT_NOISE = 8.0


def statistic_noise(policy: PrivacyPolicy) -> float | None:
    """Return σ for the ratios under a policy; None where they leave as they are."""
    if get_mechanism(policy).protection != "dp-training":
        return None
    if policy.epsilon is None:
        return DEFAULT_NOISE
    whole = calibrate_noise(
        lambda noise: PrivacyEvent("gaussian", noise), policy.epsilon, policy.delta
    )
    return NOISE_FACTOR * whole


def statistic_events(policy: PrivacyPolicy) -> tuple[PrivacyEvent, ...]:
    """Return the privacy events of releasing the ratios; empty if no noise is added."""
    noise = statistic_noise(policy)
    return () if noise is None else (PrivacyEvent("gaussian", noise),)


def density_ratios(
    private: Sequence[str],
    public: Sequence[str],
    test: Sequence[str],
    noise: float | None,
    stream: NoiseStream,
) -> Float64Array:
    """Return how much likelier public texts are among private ones, (public + test,).

    Args:
        private: the client's texts.
        public: the transfer set, over which the ratios have the mean 1.
        test: other public texts.
        noise: σ; None for none.
        stream: what the noise is drawn from.
    """
    if not any(map(WORD_PATTERN.search, public)):  # nothing to go by, for any client
        return np.ones(len(public) + len(test))
    # Both take seconds to import.
    words = TfidfVectorizer(sublinear_tf=True).fit(public)  # rows of norm 1, or 0
    own, known, other = map(words.transform, (private, public, test))
    penalty = 1.0 if noise is None else noise / LOG_RATIO_NOISE
    regression = LogisticRegression(C=1 / penalty, fit_intercept=False, tol=1e-8, max_iter=1000)
    is_private = np.repeat([1, 0], [len(private), len(public)])
    weights = regression.fit(sparse.vstack([own, known]), is_private).coef_[0]
    if noise is not None:
        weights = weights + noise / penalty * stream.normal(weights.shape)
    scores = np.concatenate([known @ weights, other @ weights])
    ratios = np.exp(scores - scores.max())
    return np.asarray(ratios / ratios[: len(public)].mean(), np.float64)
