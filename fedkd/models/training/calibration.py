"""Calibration of a trained classifier by temperature scaling (Guo et al., ICML 2017).

Students trained on averaged teacher predictions tend to be underconfident. Dividing the logits by a
temperature corrects this without changing the predicted class. The temperature is folded into the
output layer, so saved and exported models need no extra step.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import scipy
import torch
from torch import nn

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.inputs import ModelInputs
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training import trainer

MIN_TEMPERATURE = 0.05  # with many classes, correct predictions can have a confidence of 0.1
MAX_TEMPERATURE = 10.0
LOG_TEMPERATURE_STD = 0.5  # Gaussian prior that keeps T near 1 on small samples
MIN_PROB = 1e-9
TINY = float(np.finfo(np.float64).tiny)
TOLERANCE = 0.02  # applies to the mean error, since single samples deviate more in bfloat16


def temper(probs: Float64Array, temperature: float) -> Float64Array:
    """Apply temperature scaling to probabilities of shape (num_samples, num_classes)."""
    return softmax(np.log(np.maximum(probs, MIN_PROB)) / temperature)


def estimate_temperature(probs: Float64Array, label: Int64Array | FloatArray) -> float:
    """Fit a temperature by minimizing the negative log-likelihood, regularized toward 1.

    Args:
        probs: Predictions on held-out samples, shape (num_samples, num_classes).
        label: Their class indices, shape (num_samples,), or soft labels shaped like ``probs``.
    """

    def loss(log_temperature: float) -> float:
        scaled = temper(probs, float(np.exp(log_temperature)))
        log_probs = np.log(np.maximum(scaled, MIN_PROB))
        if label.ndim == 2:
            nll = -(label * log_probs).sum()
        else:
            nll = -log_probs[np.arange(len(label)), label.astype(np.int64)].sum()
        return float(nll + (log_temperature / LOG_TEMPERATURE_STD) ** 2 / 2)

    bounds = (np.log(MIN_TEMPERATURE), np.log(MAX_TEMPERATURE))
    return float(np.exp(scipy.optimize.minimize_scalar(loss, bounds=bounds, method="bounded").x))


def calibrate(
    classifier: Classifier, inputs: ModelInputs, label: Int64Array | FloatArray
) -> tuple[Classifier, float]:
    """Calibrate a classifier by temperature scaling and return it with the fitted temperature.

    Args:
        classifier: The classifier, whose weights are modified in place.
        inputs: Featurized validation samples.
        label: Their labels, shape (num_samples,), or soft labels, (num_samples, num_classes).

    Raises:
        ModelError: If the output layer is not linear. The scaling is then undone.
    """
    probs = trainer.predict_proba(classifier, inputs)
    temperature = estimate_temperature(probs, label)
    calibrated = fold_temperature(classifier, temperature)
    target = softmax(np.log(np.maximum(probs, TINY)) / temperature)
    if np.abs(trainer.predict_proba(calibrated, inputs) - target).max(axis=1).mean() > TOLERANCE:
        fold_temperature(calibrated, 1 / temperature)
        raise ModelError(
            "The student ($value) cannot be calibrated because its output layer is not linear.",
            key="student",
            value=type(classifier).__name__,
            hint="Use another model or set `server.calibrate = false`.",
        )
    return calibrated, temperature


def fold_temperature(classifier: Classifier, temperature: float) -> Classifier:
    """Divide the output layer's parameters by ``temperature`` in place; return the classifier."""
    if isinstance(classifier, MarginalizedClassifier):
        # Dividing both f and τ by T divides τ log Σ exp(f/τ) by T.
        layout = classifier.layout
        return replace(
            classifier,
            inner=fold_temperature(classifier.inner, temperature),
            layout=replace(layout, temperature=layout.temperature / temperature),
        )
    layers = [
        layer
        for layer in classifier.module.modules()
        if (isinstance(layer, nn.Linear) and layer.out_features == classifier.num_classes)
        or (isinstance(layer, SparseEmbeddingBag) and len(layer.bias) == classifier.num_classes)
    ]
    if layers:
        with torch.no_grad():
            for weights in layers[-1].parameters(recurse=False):
                weights.div_(temperature)
    return classifier
