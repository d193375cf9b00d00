"""Makes a finished classifier as sure as it is right, by rows whose labels are known.

Students learn what many teachers say on average, which is less sure than any of them, and less than
the student is right. One temperature T for all logits mends that and leaves the likeliest label as
it is (Guo et al., ICML 2017). It goes into the weights of the last layer, so that whatever reads
the saved student has it.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from scipy.optimize import minimize_scalar
from torch import nn

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.inputs import Inputs
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.training import trainer

MIN_TEMPERATURE = 0.05  # of many labels, one that is right may have had a tenth
MAX_TEMPERATURE = 10.0
LOG_TEMPERATURE_STD = 0.5  # Gaussian prior that keeps T near 1 on small samples
MIN_PROB = 1e-9
TINY = float(np.finfo(np.float64).tiny)
TOLERANCE = 0.02  # on average over the rows; single ones are further off in bfloat16


def temper(probs: Float64Array, temperature: float) -> Float64Array:
    """Apply temperature scaling to probabilities of shape (num_samples, num_classes)."""
    return softmax(np.log(np.maximum(probs, MIN_PROB)) / temperature)


def estimate_temperature(probs: Float64Array, label: Int64Array) -> float:
    """Return the likeliest T of answers (rows, labels) for rows with these true labels, (rows,)."""

    def loss(log_temperature: float) -> float:
        scaled = temper(probs, float(np.exp(log_temperature)))
        nll = -np.log(np.maximum(scaled[np.arange(len(label)), label], MIN_PROB)).sum()
        return float(nll + (log_temperature / LOG_TEMPERATURE_STD) ** 2 / 2)

    bounds = (np.log(MIN_TEMPERATURE), np.log(MAX_TEMPERATURE))
    return float(np.exp(minimize_scalar(loss, bounds=bounds, method="bounded").x))


def calibrate(
    classifier: Classifier, inputs: Inputs, label: Int64Array
) -> tuple[Classifier, float]:
    """Divide a classifier's logits by the likeliest T; return it, and T.

    Args:
        classifier: whose weights are changed.
        inputs: rows that it has not learned.
        label: their true labels, (rows,).

    Raises:
        ModelError: the outputs of this kind of classifier are not linear in its last layer; it is
            as it was.
    """
    probs = trainer.predict_proba(classifier, inputs)
    temperature = estimate_temperature(probs, label)
    calibrated = fold_temperature(classifier, temperature)
    due = softmax(np.log(np.maximum(probs, TINY)) / temperature)
    if np.abs(trainer.predict_proba(calibrated, inputs) - due).max(axis=1).mean() > TOLERANCE:
        fold_temperature(calibrated, 1 / temperature)
        relation = "end in a linear layer, whose weights hold a temperature"
        remedy = "another kind of model, or calibrate = false under [server]"
        raise ModelError(expected("student", type(classifier).__name__, relation, remedy))
    return calibrated, temperature


def fold_temperature(classifier: Classifier, temperature: float) -> Classifier:
    """Divide a classifier's logits by T, in its last layer's weights; return it."""
    if isinstance(classifier, MarginalizedClassifier):
        # τ log Σ exp(f/τ) is divided by T where f and τ are.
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
    with torch.no_grad():
        for weights in layers[-1].parameters(recurse=False) if layers else ():
            weights.div_(temperature)
    return classifier
