"""The interface of a saved student, the same for classifiers and topic models."""

from pathlib import Path
from typing import Any, Protocol

from fedkd._utils.arrays import AnyArray, Float64Array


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
