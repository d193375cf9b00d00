"""The additive statistics with which clients judge the students of anchored rounds."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict
from typing import ClassVar, Literal

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.calibration.noisy_validation import OCTAVES, SAMPLE_NORM, Candidates
from fedkd.calibration.validation import MAX_LOSS, SCALES, UNITS, ValidationSums
from fedkd.federation.releases.base import WITHOUT_MECHANISM, Arrays, Protections
from fedkd.federation.releases.generators import refusing_invalid_plans
from fedkd.federation.releases.statistic import PrivateData, Query, Shapes, Statistic
from fedkd.generators.perturbation import COUNT_NOISE


class StudentValidation(Statistic):
    """The :class:`~fedkd.calibration.validation.ValidationSums` of one round's student.

    Its parameter is a ``validation_digest``, so that a masked sum is over the same students.
    """

    name: Literal["validation"] = "validation"

    reveals: ClassVar[str] = (
        "the summed loss of each round's student on a held-out tenth of the samples, and the "
        "class sizes and summed predictions of the rest, from which a student built for the "
        "purpose can reveal single samples, including their rare words and categories"
    )
    exact_note = f"with noise of {COUNT_NOISE:g} people in each class size"
    protected_by: ClassVar[Protections] = WITHOUT_MECHANISM
    parameter_names = ("sha256",)

    def shapes(self, query: Query) -> Shapes:
        """Declare the attributes of ``ValidationSums``."""
        return ValidationSums.shapes(query.num_classes)

    def sensitivity(self, query: Query) -> float:
        """Return the norm per sample that the server accepts. No DP guarantee rests on it."""
        return UNITS * math.hypot(1, MAX_LOSS * len(SCALES))

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Round the sums that the client computed when the student arrived."""
        assert data.validation is not None, "clients pass their sums to this statistic"
        sums = asdict(data.validation)
        return {name: np.rint(UNITS * array).astype(np.int64) for name, array in sums.items()}

    def check(self, arrays: Arrays, query: Query, num_samples: int) -> None:
        """Reject sums that this many samples cannot give."""
        self.decode(arrays, self.resolution(query)).check(num_samples, COUNT_NOISE)

    @staticmethod
    def decode(arrays: Mapping[str, AnyArray], resolution: int = 1) -> ValidationSums:
        """Convert computed arrays, or sent ones with their ``resolution``, to nats and samples."""
        divisor = float(UNITS * resolution)
        return ValidationSums(**{name: array / divisor for name, array in arrays.items()})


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
