"""The additive statistic with which clients judge the last student of rounds under DP."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Literal

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.calibration.noisy_validation import OCTAVES, SAMPLE_NORM, Candidates
from fedkd.federation.releases.base import Protections
from fedkd.federation.releases.generators import refusing_invalid_plans
from fedkd.federation.releases.statistic import PrivateData, Query, Shapes, Statistic


class NoisyValidation(Statistic):
    """The sums that calibrate the last student of rounds under DP.

    Its parameter is the :class:`~fedkd.calibration.noisy_validation.Candidates`. The sensitivity
    holds for any of them and any student, since all terms are functions of probabilities.
    """

    name: Literal["noisy_validation"] = "noisy_validation"

    reveals: ClassVar[str] = "the last student's summed residuals on the training samples"
    protected_by: ClassVar[Protections] = frozenset({"noisy-sums"})
    parameter_names = ("candidates",)
    units: ClassVar[int] = 2**11  # per sample

    def shapes(self, query: Query) -> Shapes:
        """Declare the sums, or raise ``PolicyError`` if the candidates are invalid."""
        return {"sums": (len(self._candidates(query).prior) + len(OCTAVES),)}

    def sensitivity(self, query: Query) -> float:
        """Return the largest norm of one sample's terms."""
        return self.units * SAMPLE_NORM

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Sum the terms of the student's logits. Rounding toward zero never raises their norm."""
        assert data.predictions is not None, "clients pass the student's logits to this statistic"
        terms = self._candidates(query).terms(data.predictions, data.labels)
        return {"sums": (self.units * terms).astype(np.int64).sum(axis=0)}

    def _candidates(self, query: Query) -> Candidates:
        with refusing_invalid_plans():
            return Candidates.from_json(query.parameters.get("candidates"), query.num_classes)
