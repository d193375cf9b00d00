"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_text_or_none
from fedkd.metrics.scores import expected_values


@dataclass(frozen=True)
class Prediction:
    """A student's predictions for a list of texts.

    Attributes:
        classes: Column names: class names, or the top words of each topic.
        probabilities: Class probabilities or topic proportions, shape (num_samples, num_classes).
            Rows sum to 1, or are NaN if no word of the text is in a topic model's vocabulary.
        values: The value of each class if the classes are bins of a continuous target.
    """

    classes: tuple[str, ...]
    probabilities: Float64Array
    values: tuple[float, ...] | None = None

    @property
    def expected_values(self) -> Float64Array | None:
        """The estimate of a continuous target, shape (num_samples,), or None for other labels."""
        if self.values is None:
            return None
        return expected_values(self.probabilities, np.array(self.values))

    @property
    def labels(self) -> tuple[str, ...]:
        """The most probable class of each text, or "" if its probabilities are NaN."""
        return tuple(
            "" if np.isnan(row).any() else self.classes[row.argmax()] for row in self.probabilities
        )


def find_text_column(student: Path) -> str:
    """Return ``data.text_column`` of the run that contains a student, or else "text"."""
    for folder in student.resolve().parents:
        is_run = (folder / "federation.json").is_file()
        text = read_text_or_none(folder / "scenario.toml") if is_run else None
        if text:
            return str(tomllib.loads(text).get("data", {}).get("text_column", "text"))
    return "text"


class Student(Protocol):
    """A trained student model loaded from disk."""

    def predict(self, inputs: Iterable[Any], /) -> Prediction:
        """Predict class probabilities or topic proportions for each sample.

        Args:
            inputs: A list or array of samples, or a DataFrame or Dataset with the input columns.

        Raises:
            ValueError: If an input column is missing.
            TypeError: If a sample has the wrong type.
        """
