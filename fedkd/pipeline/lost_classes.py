"""Find the classes that a student has an output for, but that nobody has taught it."""

from collections.abc import Sequence
from itertools import compress
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.instance_weights import reported_priors
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.models import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import predict_proba


def find_declared(teachers: Ensemble, abstentions: float = 1.0) -> BoolArray | None:
    """Mark the classes of the teachers that have answered, or return None if none lists any.

    A teacher lists them, or its class frequencies, unless it has them all or is under DP. It
    counts if it has no answer for less than the fraction ``abstentions`` of the samples.
    """
    priors = reported_priors(teachers)
    if teachers.coverage is None and not priors.any():
        return None
    has_class = (priors > 0) | ~priors.any(axis=1, keepdims=True)
    if teachers.coverage is not None:
        has_class &= teachers.coverage > 0
    if teachers.nesting is not None:
        has_class |= teachers.nesting >= 0
    if teachers.mask is not None:
        has_class &= (~teachers.mask).mean(axis=1, keepdims=True) < abstentions
    return np.asarray(has_class.any(axis=0))


def check_lost_classes(
    student: Classifier, samples: Sequence[Any], class_names: Sequence[str], is_untaught: BoolArray
) -> Notice | None:
    """Name the classes without a known teacher that the student predicts for no sample.

    A later round may have taught such a class. And a class with a teacher is not lost if the
    student never predicts it, since it may be rare, or have been resolved into finer ones.

    Args:
        student: The final student.
        samples: The transfer set.
        class_names: The names of its outputs.
        is_untaught: Marks the classes that no teacher is known to have, shape (num_classes,).
    """
    with single_thread():
        answers = predict_proba(student, samples).argmax(axis=1)
    is_lost = is_untaught & (np.bincount(answers, minlength=len(class_names)) == 0)
    if not (names := list(compress(class_names, is_lost))):
        return None
    text = f"The student does not predict {format_truncated(names)}, which no teacher taught it."
    return Notice(text, code="lost_classes", classes=names)
