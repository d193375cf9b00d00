"""The roster of clients that validate and teach in anchored rounds, with notices about the rest."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

from fedkd.aggregation.priors import cap_client_sizes
from fedkd.calibration.validation import MIN_HELD_OUT_SAMPLES, VALIDATION_FRACTION, can_validate
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice


@dataclass(frozen=True)
class Roster:
    """The clients, grouped by the steps that they accept.

    Attributes:
        sizes: The number of samples of each client that trains anchored teachers, and validates.
        others: The clients that only predict once, such as those with pretrained teachers.
        has_corrections: Whether any teacher has another architecture than the student.
        other_validators: The number of samples of those ``others`` that validate students.
        is_small: Whether even all clients together have too few samples to validate.
        num_folds: The number of folds, if validation takes place in those.
    """

    sizes: Mapping[str, int]
    others: Collection[str] = ()
    has_corrections: bool = False
    other_validators: Mapping[str, int] = field(default_factory=dict)
    is_small: bool = False
    num_folds: int | None = None

    @property
    def validators(self) -> dict[str, int]:
        """The number of samples of each client that validates students."""
        return {**self.sizes, **self.other_validators}

    @property
    def can_judge(self) -> bool:
        """Whether the clients hold out enough samples to tell if a round helps."""
        return can_validate(sum(self.validators.values()), self.num_folds)

    def is_capped(self, max_client_weight: float) -> bool:
        """Return whether a limit on a client's share of the samples binds."""
        sizes = np.array(list(self.validators.values()), np.float64)
        return bool(sizes.size) and bool((cap_client_sizes(sizes, max_client_weight) < sizes).any())


def explain_roster(
    roster: Roster, max_client_weight: float, *, has_rounds: bool
) -> Iterator[Notice]:
    """Say why the clients' policies allow less than the scenario asks for."""
    minimum = round(MIN_HELD_OUT_SAMPLES / VALIDATION_FRACTION)
    if roster.is_small or (roster.validators and not roster.can_judge):
        text = (
            "The run is one-shot distillation: independent teachers predict once. Validation "
            f"and anchored rounds need {minimum} training samples among the consenting clients"
            f"{', in each fold' if roster.num_folds else ''}. The student may be overconfident. "
            "For a table, also try logistic regression as teachers and student."
        )
        yield Notice(text, code="too_little_validation")
    elif not roster.validators:
        text = (
            "No client validates students, so the teachers predict once and the student keeps "
            "their confidence. Validation needs labeled data and 'validation' in `allow`, on "
            "every client if there is secure aggregation. A deployment's roster must also list "
            f"{minimum} samples in total."
        )
        yield Notice(text, code="no_validation")
    elif roster.is_capped(max_client_weight):
        text = (
            "`aggregation.max_client_weight` limits a client that the statistics and the held-out "
            "loss count in full, so the teachers predict once, without validation."
        )
        yield Notice(text, code="no_validation")
    elif has_rounds and roster.others:
        text = (
            f"These clients predict only once: {format_truncated(list(roster.others))}. "
            "Anchored rounds need a trainable teacher and both 'anchored_rounds' and 'validation' "
            "in `allow`, on every client if there is secure aggregation."
        )
        if set(roster.others) - set(roster.validators):
            text += " Without 'validation' in `allow`, their data has no say in when rounds stop."
        yield Notice(text, code="rounds_declined", clients=list(roster.others))
