"""Perplexity of test documents."""

from __future__ import annotations

import numpy as np

from fedkd.errors import DataError


def perplexity(log_likelihood: float, num_tokens: float) -> float:
    """Return the per-token perplexity, given the total log-likelihood in nats.

    Raises:
        DataError: If the log-likelihood is positive or NaN, or there are no tokens.
    """
    if not num_tokens > 0 or not log_likelihood <= 0:
        raise DataError(
            "Perplexity needs a log-likelihood <= 0 and a positive token count, got $value.",
            code="undefined_perplexity",
            value=(log_likelihood, num_tokens),
            hint="Check that the test documents contain in-vocabulary words.",
        )
    return float(np.exp(-log_likelihood / num_tokens))
