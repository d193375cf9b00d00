"""Perplexity of held-out documents."""

from __future__ import annotations

import numpy as np

from fedkd.errors import DataError, expected


def perplexity(log_likelihood: float, num_tokens: float) -> float:
    """Return the perplexity per word, exp(−Σ x log p / Σ x), of held-out documents.

    ``log_likelihood`` is Σ_dv x_dv log p_dv (natural), ``num_tokens`` is Σ_dv x_dv. At least 1, and the
    size of the vocabulary for a uniform guess. Raises :class:`DataError` for other sums.
    """
    if not num_tokens > 0 or not log_likelihood <= 0:
        raise DataError(
            expected(
                "(log-likelihood, words)",
                (log_likelihood, num_tokens),
                "be at most 0 and above 0",
                "held-out documents with words",
            )
        )
    return float(np.exp(-log_likelihood / num_tokens))
