"""Augmentation of a transfer set, and the choice of samples that a student trains and validates on.

The transfer set consists of the unlabeled samples that teachers predict and students learn from.
Once augmented, it has these parts, in order:

- validation samples
- the original samples that students train on
- held-out samples, which evaluate the students if there is no test set
- augmented samples

Augmented samples derive from the second part alone, so that a student never trains on a variant of
a sample that validates or evaluates it.
"""

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.instance_weights import known_samples
from fedkd.data.config import DataConfig
from fedkd.data.split.transfer import held_out_start
from fedkd.data.types.base import Inputs
from fedkd.models.training.trainer import MIN_VALIDATION_SAMPLES

MAX_VALIDATION_SAMPLES = 500


@dataclass(frozen=True)
class StudentSamples:
    """The roles of the transfer samples in student training.

    Attributes:
        num_val: Number of leading samples reserved for validation, or 0 to split at random.
        held_out: Samples that stand in for a missing test set.
    """

    num_val: int = 0
    held_out: range = range(0)

    @classmethod
    def of(
        cls, num_original: int, num_augmented: int, held_out: range = range(0)
    ) -> StudentSamples:
        """Assign the roles. ``num_original`` counts neither held-out nor augmented samples."""
        if not num_augmented:
            return cls(0, held_out)
        # Ignore the student's `validation_fraction`. This split decides which samples are
        # augmented, and the teachers' predictions on those must stay usable for any other student.
        num_val = max(num_original // 20, min(MIN_VALIDATION_SAMPLES, num_original // 4))
        return cls(min(num_val, MAX_VALIDATION_SAMPLES), held_out)

    def split(self, predictions: Ensemble) -> tuple[Int64Array, Int64Array]:
        """Return the indices to fit on and those reserved for validation.

        Samples without predictions, and those unknown to every teacher, are in neither.
        """
        usable = predictions.read_mask(slice(0, predictions.num_samples)).any(axis=0)
        indices = np.setdiff1d(np.flatnonzero(usable & known_samples(predictions)), self.held_out)
        return indices[indices >= self.num_val], indices[indices < self.num_val]

    def representative(self, predictions: Ensemble) -> Int64Array:
        """Return the indices that stand in for the clients' data in calibration.

        Augmented samples are left out if possible, since they lie between the classes.
        """
        indices = np.sort(np.concatenate(self.split(predictions)))
        originals = indices[indices < predictions.num_samples - predictions.num_augmented]
        return originals if len(originals) else indices


def augmented_samples(
    inputs: Inputs, count: int, seed: int, *, num_held_out: int = 0, exclude: Inputs | None = None
) -> Inputs | None:
    """Generate new samples from the part of a transfer set that students train on.

    Args:
        inputs: The original transfer set.
        count: Number of samples to draw. Duplicates are then dropped.
        seed: Run seed.
        num_held_out: Number of trailing ``inputs`` that stand in for a missing test set.
        exclude: Further samples, such as the test set, that no new one may duplicate.

    Returns:
        The new samples, or None if the input type has no augmentation.
    """
    stop = len(inputs) - num_held_out
    sources = inputs[StudentSamples.of(stop, count).num_val : stop]
    augmented = sources.augment(count, make_rng(seed, "", 0, "augment"))
    if augmented is None:
        return None
    unique = {key: index for index, key in enumerate(augmented.duplicate_keys())}
    taken = {*inputs.duplicate_keys(), *(() if exclude is None else exclude.duplicate_keys())}
    return augmented[[index for key, index in unique.items() if key not in taken]]


def student_samples(data: DataConfig, num_transfer: int, num_augmented: int) -> StudentSamples:
    """Assign the roles of ``num_transfer`` samples, including ``num_augmented`` at the end."""
    stop = num_transfer - num_augmented
    start = stop if data.has_test_scores else held_out_start(stop)
    return StudentSamples.of(start, num_augmented, held_out=range(start, stop))
