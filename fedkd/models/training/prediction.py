"""The predictions of any classifier, within a run and once it is saved.

Importing PyTorch takes seconds and most of a gigabyte, so only a classifier that needs it does so.
"""

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array, softmax
from fedkd.models.base import Classifier
from fedkd.models.featurized import ModelInputs, Subset, eval_batches

ARRAY_BATCH_SIZE = 1024  # so that a batch's logits stay in the processor's cache


@runtime_checkable
class ArrayClassifier(Protocol):
    """A classifier that can predict with NumPy and SciPy. Its ``logits`` then serve training."""

    @property
    def needs_torch(self) -> bool:
        """Whether this instance predicts with ``logits`` after all."""

    def array_logits(self, inputs: Any, indices: Int64Array) -> Float32Array:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of ``featurize``.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """


def needs_torch(classifier: Classifier) -> bool:
    """Return whether a classifier predicts with PyTorch."""
    return not isinstance(classifier, ArrayClassifier) or classifier.needs_torch


def predict_proba(
    classifier: Classifier, samples: ModelInputs | Sequence[Any], batch_size: int | None = None
) -> Float64Array:
    """Return float64 class probabilities, shape (num_samples, num_classes)."""
    logits = predict_logits(classifier, samples, batch_size)
    with np.errstate(invalid="ignore"):  # The callers report a diverged model by its NaNs.
        return softmax(logits)


def predict_logits(
    classifier: Classifier, samples: ModelInputs | Sequence[Any], batch_size: int | None = None
) -> Float64Array:
    """Return float64 logits, shape (num_samples, num_classes)."""
    inputs = as_inputs(classifier, samples)
    if not isinstance(classifier, ArrayClassifier) or classifier.needs_torch:
        from fedkd.models.training.evaluation import module_logits  # noqa: PLC0415  # slow import

        return module_logits(classifier, inputs, batch_size)
    logits = np.empty((len(inputs), classifier.num_classes))
    positions = rows = np.arange(len(inputs))
    while isinstance(inputs, Subset):
        rows = inputs.indices[rows]
        inputs = inputs.source
    for batch in eval_batches(positions, None, batch_size or ARRAY_BATCH_SIZE):
        logits[batch] = classifier.array_logits(inputs, rows[batch])
    return logits


def as_inputs(classifier: Classifier, inputs: ModelInputs | Sequence[Any]) -> ModelInputs:
    """Featurize ``inputs`` unless they are already featurized."""
    return inputs if isinstance(inputs, ModelInputs) else classifier.featurize(inputs)
