"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError


@dataclass(frozen=True)
class Prediction:
    """A student's predictions for a list of texts.

    Attributes:
        classes: Column names: class names, or the top words of each topic.
        probabilities: Class probabilities or topic proportions, shape (num_texts, num_classes).
            Rows sum to 1, or are NaN if no word of the text is in a topic model's vocabulary.
    """

    classes: tuple[str, ...]
    probabilities: Float64Array

    @property
    def labels(self) -> tuple[str, ...]:
        """The most probable class of each text, or "" if its probabilities are NaN."""
        return tuple(
            "" if np.isnan(row).any() else self.classes[row.argmax()] for row in self.probabilities
        )


def check_texts(texts: Sequence[str]) -> list[str]:
    """Return ``texts`` as a list, raising :class:`ModelError` unless it is a list of strings."""
    if isinstance(texts, str):
        hint = "Wrap it in a list: `predict([text])`."
        raise ModelError("$key must be a list, not a string.", key="texts", value=texts, hint=hint)
    items = list(texts)  # a generator can only be consumed once
    for index, text in enumerate(items):
        if not isinstance(text, str):
            raise ModelError(
                "$key must be a string, got $value.", key=f"texts[{index}]", value=text
            )
    return items


class Student(Protocol):
    """A trained student model loaded from disk."""

    def predict(self, texts: Sequence[str]) -> Prediction:
        """Predict class probabilities or topic proportions for each text.

        Raises :class:`~fedkd.errors.ModelError` if ``texts`` is not a list of strings.
        """
