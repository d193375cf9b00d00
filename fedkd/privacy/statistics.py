"""Density ratios between a client's private data and the public data.

The ratios are exact unless the teacher is trained with differential privacy. In that case they get
Gaussian noise, charged to the same privacy budget.

The ratios come from a logistic regression that separates private from public texts (FedAUX, Sattler
et al., 2021). They give the optimal teacher weights for a mixture of domains (Mansour et al.,
NeurIPS 2008). The privacy unit is one added or removed private sample.

Proof. The TF-IDF features are fitted on public texts only and have norm at most 1, so one sample
changes the gradient of the summed loss by at most 1. With the penalty λ‖w‖²/2, the minimizer has L2
sensitivity 1/λ (Chaudhuri et al., JMLR 2011). Adding noise with standard deviation σ/λ to w is a
Gaussian mechanism with noise multiplier σ, and the ratios are post-processing.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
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
LOG_RATIO_NOISE = 0.1  # Standard deviation σ/λ of the noise on the weights.
# Privacy cost composes as 1/σ², so using four times the noise that would exhaust the budget leaves
# 15/16 of it for training.
NOISE_FACTOR = 4.0
DEFAULT_NOISE = 8.0


def statistic_noise(policy: PrivacyPolicy) -> float | None:
    """Return the DP noise multiplier for private-to-public density ratios, or None if exact."""
    if get_mechanism(policy).protection != "dp-training":
        return None
    if policy.epsilon is None:
        return DEFAULT_NOISE
    gaussian = partial(PrivacyEvent, "gaussian")
    return NOISE_FACTOR * calibrate_noise(gaussian, policy.epsilon, policy.delta)


def statistic_events(policy: PrivacyPolicy) -> tuple[PrivacyEvent, ...]:
    """Return the DP events of releasing private-to-public density ratios; empty without noise."""
    noise = statistic_noise(policy)
    return () if noise is None else (PrivacyEvent("gaussian", noise),)


def density_ratios(
    private: Sequence[str],
    public: Sequence[str],
    test: Sequence[str],
    noise: float | None,
    stream: NoiseStream,
) -> Float64Array:
    """Estimate p_private(x) / p_public(x) for each text x in ``public``, then in ``test``.

    Args:
        private: The client's private texts.
        public: Transfer set texts. The ratios are normalized to mean 1 on these.
        test: Additional public texts to score.
        noise: Noise multiplier σ, or None for exact ratios.
        stream: Source of the noise.
    """
    if not any(map(WORD_PATTERN.search, public)):  # The vocabulary would be empty.
        return np.ones(len(public) + len(test))
    vectorizer = TfidfVectorizer(sublinear_tf=True).fit(public)  # Each row has norm 1 or 0.
    x_private, x_public, x_test = map(vectorizer.transform, (private, public, test))
    penalty = 1.0 if noise is None else noise / LOG_RATIO_NOISE
    regression = LogisticRegression(C=1 / penalty, fit_intercept=False, tol=1e-8, max_iter=1000)
    is_private = np.repeat([1, 0], [len(private), len(public)])
    weights = regression.fit(sparse.vstack([x_private, x_public]), is_private).coef_[0]
    if noise is not None:
        weights = weights + noise / penalty * stream.normal(weights.shape)
    scores = np.concatenate([x_public @ weights, x_test @ weights])
    ratios = np.exp(scores - scores.max())
    return np.asarray(ratios / ratios[: len(public)].mean(), np.float64)
