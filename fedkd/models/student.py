"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any, Protocol

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.files import read_json_or_none, read_text_or_none


def find_text_column(student: Path) -> str:
    """Return a student's saved text column, or that of the run that contains it, or "text"."""
    metadata = read_json_or_none(student / "fedkd.json")  # Its constant would import PyTorch.
    if isinstance(metadata, dict) and metadata.get("text_column"):
        return str(metadata["text_column"])
    for folder in student.resolve().parents:
        is_run = (folder / "federation.json").is_file()
        text = read_text_or_none(folder / "scenario.toml") if is_run else None
        if text:
            return str(tomllib.loads(text).get("data", {}).get("text_column", "text"))
    return "text"


class Student(Protocol):
    """A trained student: a :class:`TrainedClassifier`, or a topic model.

    The inputs are a list or array of samples, or a DataFrame or Dataset with the input columns.
    A missing column raises ``ValueError``, and a sample of the wrong type ``TypeError``.
    """

    @property
    def classes_(self) -> AnyArray:
        """The class labels, or the top words of each topic, shape (num_classes,)."""

    def predict(self, inputs: Any, /) -> AnyArray:
        """Return the label or largest topic of each of the ``inputs``, shape (num_samples,)."""

    def predict_proba(self, inputs: Any, /) -> Float64Array:
        """Return class probabilities or topic proportions, shape (num_samples, num_classes).

        Rows sum to 1.

        Args:
            inputs: A batch of raw samples, such as a DataFrame or a list of texts.
        """

    def save(self, folder: str | Path) -> None:
        """Save the student and its model card in ``folder``, for ``fedkd.load_student``."""
