"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, expected


@dataclass(frozen=True)
class Prediction:
    """What a student says of texts, row i of text i.

    Attributes:
        classes: what each column stands for: a label, or a topic by its first words.
        probabilities: how probable the label is, or how much of the text the topic makes up,
            (texts, classes) float64. Rows sum to one; they are NaN where a topic model knows no
            word of the text.
    """

    classes: tuple[str, ...]
    probabilities: Float64Array

    @property
    def labels(self) -> tuple[str, ...]:
        """The most probable class of each text; "" where there is none."""
        return tuple(
            "" if np.isnan(row).any() else self.classes[row.argmax()] for row in self.probabilities
        )


def check_texts(texts: Sequence[str]) -> list[str]:
    """Return the texts as a list; raise :class:`ModelError` for one string, or what is no text."""
    if isinstance(texts, str):
        raise ModelError(expected("texts", texts, "be a list of texts", "predict([text])"))
    rows = list(texts)  # a generator can be read but once
    for place, text in enumerate(rows):
        if not isinstance(text, str):
            raise ModelError(
                expected(f"texts[{place}]", text, "be a text", "str(…), or no such row")
            )
    return rows


class Student(Protocol):
    """A distilled model, loaded from its folder."""

    def predict(self, texts: Sequence[str]) -> Prediction:
        """Return the probabilities of labels, or the shares of topics, for each text.

        Raises :class:`~fedkd.errors.ModelError` for anything but a list of strings.
        """
