"""Aggregation of teacher predictions: weighting, averaging, prior correction and robustness."""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from fedkd.aggregation.functional import (
        aggregate,
        barycenter,
        correct_prior,
        prepare_teachers,
        soft_labels,
        teacher_weights,
    )

__all__ = [
    "aggregate",
    "barycenter",
    "correct_prior",
    "prepare_teachers",
    "soft_labels",
    "teacher_weights",
]
__getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"functional": __all__})
