"""Classification metrics and their confidence intervals."""

from fedkd.metrics.semantics import semantic_distance

__all__ = ["semantic_distance"]
