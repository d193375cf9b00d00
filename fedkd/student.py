"""The interface of a saved student, the same for classifiers and topic models."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_text_or_none
from fedkd.errors import ArgumentError, ArgumentTypeError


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


def find_text_column(student: Path) -> str:
    """Return ``data.text_column`` of the run that contains a student, or else "text"."""
    for folder in student.resolve().parents:
        is_run = (folder / "federation.json").is_file()
        if is_run and (text := read_text_or_none(folder / "scenario.toml")):
            return str(tomllib.loads(text).get("data", {}).get("text_column", "text"))
    return "text"


def column_names(data: Any) -> list[Any] | None:
    """Return the columns of a DataFrame, Dataset or mapping, or None for any other type."""
    if isinstance(data, Mapping):
        return list(data)
    names = getattr(data, "column_names", getattr(data, "columns", None))
    return None if names is None else list(names)


def check_texts(texts: Any, column: str = "text") -> list[str]:
    """Return a list of strings from an iterable, or from ``column`` of a DataFrame or Dataset."""
    if (names := column_names(texts)) is not None:
        if names.count(column) != 1:
            message = f"$key must have one column named {column!r}, but its columns are $value."
            hint = "Select the text column: `predict(df[name])`."
            raise ArgumentError(message, key="texts", value=names, hint=hint)
        texts = texts[column]
    elif hasattr(texts, "iloc") and column in texts.index:  # one row of a DataFrame
        texts = [texts[column]]
    if isinstance(texts, str | Mapping) or not isinstance(texts, Iterable):
        message, hint = "$key must be a list, got $value.", "For one text, use `predict([text])`."
        raise ArgumentTypeError(message, key="texts", value=texts, hint=hint)
    items = list(texts)  # a generator can only be consumed once
    for index, text in enumerate(items):
        if not isinstance(text, str):
            raise ArgumentTypeError(
                "$key must be a string, got $value.", key=f"texts[{index}]", value=text
            )
    return items


class Student(Protocol):
    """A trained student model loaded from disk."""

    def predict(self, texts: Iterable[Any]) -> Prediction:
        """Predict class probabilities or topic proportions for each text.

        Args:
            texts: Strings, or a DataFrame or Dataset with the run's ``data.text_column``.

        Raises:
            ValueError: If the text column is missing.
            TypeError: If a text is not a string.
        """
