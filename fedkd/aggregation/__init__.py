"""Aggregation of teacher predictions: weighting, averaging, prior correction and robustness.

Start at :mod:`.functional`, which has the public functions on tensors and arrays. :mod:`.weights`
decides how much each teacher counts, as in KNOT, and :mod:`.means` averages the teachers. A run
reads predictions in chunks through :mod:`.ensemble`, because they may not fit in memory.
"""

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
