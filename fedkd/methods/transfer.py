"""Augmentation of a transfer set, and the choice of samples that a student trains and validates on.

The transfer set consists of the unlabeled samples that teachers predict and students learn from.
Once augmented, it has these parts, in order:

- validation samples
- the original samples that students train on
- held-out samples, which evaluate the students if there is no test set
- augmented samples

Augmented samples derive from the second part alone, so that a student never trains on a variant of
a sample that validates or evaluates it. Some augmented texts mention a class's name, which is often
the only word of that class that few or foreign texts would otherwise lack. The names reveal
nothing new, since every client and the student have them.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import regex

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.instance_weights import known_samples
from fedkd.data.class_overlap import names_as_words
from fedkd.data.config import TOP_UP_SIZE, DataConfig
from fedkd.data.split.transfer import held_out_start
from fedkd.data.types.base import Inputs
from fedkd.data.types.text import Texts
from fedkd.models.training.trainer import MIN_VALIDATION_SAMPLES

MAX_VALIDATION_SAMPLES = 500
MENTIONS_PER_CLASS = 32
_WORD = regex.compile(r"[\p{L}\p{M}]{2,}|\p{Han}")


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


def top_up_size(inputs: Inputs, class_names: Sequence[str]) -> int:
    """Return the default number of samples to add. Even many texts get the classes' names."""
    num_mentions = MENTIONS_PER_CLASS * len(class_phrases(class_names)) * isinstance(inputs, Texts)
    return max(TOP_UP_SIZE - len(inputs), min(num_mentions, TOP_UP_SIZE))


def class_phrases(class_names: Sequence[str]) -> list[str]:
    """Return the names that have a word of their own, in an order that is not that of the classes.

    Example:
        >>> class_phrases(["TopUp", "lost_card", "7", "B"]), class_phrases(["LABEL_0", "LABEL_1"])
        (['lost card', 'top up'], [])
    """
    words = {phrase: set(_WORD.findall(phrase)) for phrase in names_as_words(class_names)}
    shared = set.intersection(*words.values()) if words else set()
    return sorted(phrase for phrase in words if words[phrase] - shared)


def augmented_samples(
    inputs: Inputs,
    count: int,
    seed: int,
    *,
    class_names: Sequence[str] = (),
    num_held_out: int = 0,
    exclude: Inputs | None = None,
) -> Inputs | None:
    """Generate new samples from the part of a transfer set that students train on.

    Args:
        inputs: The original transfer set.
        count: Number of samples to draw. Duplicates are then dropped.
        seed: Run seed.
        class_names: The classes. Up to 32 of the new texts mention each one that is a word.
        num_held_out: Number of trailing ``inputs`` that stand in for a missing test set.
        exclude: Further samples, such as the test set, that no new one may duplicate.

    Returns:
        The new samples, or None if the input type has no augmentation.
    """
    stop = len(inputs) - num_held_out
    sources = inputs[StudentSamples.of(stop, count).num_val : stop]
    rng = make_rng(seed, "", 0, "augment")
    augmented = sources.augment(count, rng)
    if augmented is None:
        return None
    if isinstance(sources, Texts) and (phrases := class_phrases(class_names)):
        mentions = sources.mention(phrases, min(count, MENTIONS_PER_CLASS * len(phrases)), rng)
        # Shuffle the two kinds, since a quota may cut the list short.
        augmented = augmented[len(mentions) :].concat([mentions])[rng.permutation(count)]
    unique = {key: index for index, key in enumerate(augmented.duplicate_keys())}
    taken = {*inputs.duplicate_keys(), *(() if exclude is None else exclude.duplicate_keys())}
    return augmented[[index for key, index in unique.items() if key not in taken]]


def student_samples(data: DataConfig, num_transfer: int, num_augmented: int) -> StudentSamples:
    """Assign the roles of ``num_transfer`` samples, including ``num_augmented`` at the end."""
    stop = num_transfer - num_augmented
    start = stop if data.has_test_scores else held_out_start(stop)
    return StudentSamples.of(start, num_augmented, held_out=range(start, stop))
