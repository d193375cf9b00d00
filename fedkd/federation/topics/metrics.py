"""Server-side validation of the metrics that topic modeling clients report.

Every check raises :class:`~fedkd.errors.ReleaseError` on invalid input.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from fedkd.errors import ReleaseError
from fedkd.federation.releases.topics import MAX_RANGE

MAX_TOPICS = 2_000
TRAINING_COUNTS = ("num_samples", "num_topics", "vocab_size", "num_empty_docs")


def check_training_metrics(metrics: Mapping[str, float], vocab_size: int) -> None:
    """Validate the metrics that a client reports after training.

    ``num_topics`` is bounded because it determines the size limit of the client's later replies.
    """
    _check_finite(metrics)
    for name in TRAINING_COUNTS:
        value = metrics.get(name)
        if value is None or value != int(value) or value < 0:
            raise ReleaseError("$key must be an integer >= 0, got $value.", key=name, value=value)
    topics = int(metrics["num_topics"])
    limit = min(vocab_size, MAX_TOPICS)
    if not 2 <= topics <= limit:
        raise ReleaseError(
            f"$key must be from 2 to {limit}, got $value.", key="num_topics", value=topics
        )


def check_evaluation_metrics(metrics: Mapping[str, float]) -> None:
    """Check that a client's test metrics are finite and imply a finite perplexity."""
    _check_finite(metrics)
    for prefix in ("", "local_"):
        total = metrics.get(f"{prefix}log_likelihood")
        words = metrics.get(f"{prefix}num_tokens")
        if total is None and words is None:
            continue
        if total is None or words is None or words < 0 or not -MAX_RANGE * words <= total <= 0:
            raise ReleaseError(
                f"$key divided by the token count must be in [-{MAX_RANGE:g}, 0], got $value.",
                key=f"{prefix}log_likelihood",
                value=(total, words),
            )


def _check_finite(metrics: Mapping[str, float]) -> None:
    names = sorted(name for name, value in metrics.items() if not math.isfinite(value))
    if names:
        raise ReleaseError("The metrics $value are NaN or infinite.", key="metrics", value=names)
