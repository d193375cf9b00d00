"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_text_or_none
from fedkd.calibration.decisions import DecisionRule, RuleName
from fedkd.metrics.scores import expected_values


@dataclass(frozen=True)
class Prediction:
    """A student's predictions for a list of texts.

    Attributes:
        classes: Column names: class names, or the top words of each topic.
        probabilities: Class probabilities or topic proportions, shape (num_samples, num_classes).
            Rows sum to 1, or are NaN if no word of the text is in a topic model's vocabulary.
        values: The value of each class if the classes are bins of a continuous target.
        rule: The decision rule that picks the ``labels``.
    """

    classes: tuple[str, ...]
    probabilities: Float64Array
    values: tuple[float, ...] | None = None
    rule: DecisionRule = field(default_factory=DecisionRule)

    @property
    def expected_values(self) -> Float64Array | None:
        """The estimate of a continuous target, shape (num_samples,), or None for other labels."""
        if self.values is None:
            return None
        return expected_values(self.probabilities, np.array(self.values))

    @property
    def labels(self) -> tuple[str, ...]:
        """The class that ``rule`` picks for each sample, or "" if its probabilities are NaN."""
        indices = self.rule.decide(self.probabilities)
        is_missing = np.isnan(self.probabilities).any(axis=1)
        return tuple(
            "" if missing else self.classes[index]
            for index, missing in zip(indices, is_missing, strict=True)
        )

    def with_rule(
        self,
        rule: RuleName | None = None,
        *,
        threshold: float | None = None,
        cost: ArrayLike | None = None,
    ) -> Prediction:
        """Return the same probabilities with the ``labels`` of another decision rule.

        Args:
            rule: ``argmax``, ``balanced``, ``threshold`` or ``min-cost``.
            threshold: Predict the second of two classes from this probability on.
            cost: Minimize this cost instead of the saved one, shape (num_classes, num_classes).
                Rows are the true class, and columns the predicted one.

        Example:
            >>> Prediction(("well", "ill"), np.array([[0.8, 0.2]])).with_rule(threshold=0.1).labels
            ('ill',)
        """
        return replace(self, rule=self.rule.select(rule, threshold=threshold, cost=cost))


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
